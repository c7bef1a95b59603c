"""A finding names its process and lines, a hang is explained, and a run ends by its findings."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from emulator.devices.config import FabricConfig
from emulator.ibverbs.server import DeviceServer
from tests.support.programs import environment
from tests.support.rdma.races import build_races, lines_in, named_lines, scenes
from tests.support.rdma.verbs_checks import SOURCE, build_program
from tests.support.waiting import wait_until

SLOW = pytest.mark.slow
RUN = [sys.executable, "-m", "host_driver.cli.main", "run"]
HANGS = {
    "hang_no_receive": "SEND of 8 bytes finds no receive at queue pair",
    "hang_unsignaled": "its last 1 sends are done and unsignaled",
    "hang_unarmed": "1 completions are unpolled, and their queue is not armed",
    "hang_armed_late": "was armed after they came",
    "hang_unsolicited": "is armed only for later solicited ones",
    "hang_wrong_queue": "1 lie unpolled in another queue",
    "hang_nothing_posted": "no send and no receive of its queue is outstanding",
    "hang_peer_gone": "waits for a message .* which does not exist",
    "hang_unacknowledged": "waits for the acknowledgement of 1 events",
    "hang_destroyed_id": "pass each event to rdma_ack_cm_event",
    "hang_migrated_id": "pass each event to rdma_ack_cm_event",
}
UNACKNOWLEDGED = "1 events; pass each event to ibv_ack_cq_events or ibv_ack_async_event"
SILENT = "no ID of its channel listens, connects or is connected; listen or connect first"
ENDLESS_CALLS = {
    "destroy_ep": UNACKNOWLEDGED,
    "destroy_qp_with_cq_event": UNACKNOWLEDGED,
    "destroy_qp_with_async_event": UNACKNOWLEDGED,
    "destroy_srq": UNACKNOWLEDGED,
    "destroy_listener": "1 events; pass each event to rdma_ack_cm_event",
    "unaccepted": "1 events; accept or destroy each ID from rdma_get_request",
    "get_send_comp": "no send and no receive of its queue is outstanding; post one",
    "get_recv_comp": "which has no send outstanding; an idle server looks so too",
    "get_request": SILENT,
    "disconnect_again": SILENT,
    "get_cm_event": SILENT,
    "destroyed_channel": "its channel is destroyed; end the thread first",
    "get_cq_event": "a channel that no queue has; pass it to ibv_create_cq",
    "poll_again": "ibv_start_poll has taken; call ibv_end_poll",
    "poll_after_other_thread": "ibv_start_poll has taken; call ibv_end_poll",
    "batch_again": "ibv_wr_start has taken; call ibv_wr_complete or ibv_wr_abort",
    "post_in_batch": "ibv_wr_start has taken; call ibv_wr_complete or ibv_wr_abort",
}


@pytest.fixture(scope="module")
def waits(tmp_path_factory):
    return build_program("waits", tmp_path_factory.mktemp("waits"), "-g", "-lrdmacm")


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    return build_races(tmp_path_factory.mktemp("races"))


def findings_of(program, *names, **settings):
    with DeviceServer(FabricConfig(**settings)) as server:
        for name in names:
            subprocess.run([program, name, "wrong"], env=server.environment(os.environ), check=True)
    return server.findings


@contextmanager
def hanging(server, program, name):
    words = [program, name, "wrong"]
    variables = server.environment(os.environ)
    with subprocess.Popen(words, env=variables, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline() == b"waiting\n"
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("devices", [1, pytest.param(2, marks=SLOW)])
@pytest.mark.parametrize("name", ["beyond_region", "old_key", "ignored_refusal"])
def test_a_finding_names_the_lines_of_both_ends(program, name, devices):
    (text,) = findings_of(program, name, devices=devices).texts()
    assert named_lines(name) <= lines_in(text)
    assert re.search(rf"by process \d+ \({re.escape(str(program))} {name} wrong\)", text)


@SLOW
@pytest.mark.parametrize("flags", [["-O2"], ["-no-pie"], ["-O2", "-fomit-frame-pointer"]])
def test_a_finding_names_the_lines_of_any_build(tmp_path, flags):
    (text,) = findings_of(build_races(tmp_path, *flags), "old_key").texts()
    assert named_lines("old_key") <= lines_in(text)


@SLOW
def test_a_program_without_debug_information_gets_modules_and_offsets(tmp_path):
    program = build_program("races", tmp_path, "-D_GNU_SOURCE", "-rdynamic", "-ldl", "-lrdmacm")
    (text,) = findings_of(program, "old_key").texts()
    assert re.search(rf"^    {re.escape(str(program))}\+0x[0-9a-f]+$", text, re.M)


def test_each_place_of_a_kind_is_logged_once(program, caplog):
    names = "freed_receive", "freed_by_realloc", "freed_receive"
    (finding,) = findings_of(program, *names, sanitize=True).as_mapping()["findings"]
    assert [each["count"] for each in finding["places"]] == [2, 1]
    assert len([each for each in caplog.records if "findings" in each.name]) == 2


@pytest.mark.parametrize(
    ("ignore", "left"),
    [
        ("remote_key:old_key", ["remote_range"]),
        pytest.param("remote_range", ["remote_key"], marks=SLOW),
        pytest.param(f"*:{min(named_lines('old_key'))}", ["remote_range"], marks=SLOW),
        pytest.param("remote_range:old_key", ["remote_range", "remote_key"], marks=SLOW),
        pytest.param("*:races * wrong", [], marks=SLOW),
    ],
)
def test_a_kind_or_a_place_can_be_ignored(program, ignore, left, caplog):
    told = findings_of(program, "beyond_region", "old_key", ignore=ignore).as_mapping()
    assert [each["kind"] for each in told["findings"]] == left
    assert sum(told["ignored"].values()) == 2 - len(left)
    assert len([each for each in caplog.records if "findings" in each.name]) == len(left)


@SLOW
@pytest.mark.parametrize("name", scenes("hang"))
def test_a_hang_is_explained_while_it_lasts_and_is_no_finding(program, name, monkeypatch):
    monkeypatch.setattr("emulator.findings.watch.STALL_S", 0)

    def notes():
        return [each for each in findings.texts(of_waits=True) if re.search(HANGS[name], each)]

    with DeviceServer(FabricConfig()) as server, hanging(server, program, name):
        findings = server.findings
        wait_until(lambda: any(named_lines(name) <= lines_in(each) for each in notes()))
    assert findings.texts() == []


@SLOW
@pytest.mark.parametrize("name", ENDLESS_CALLS)
def test_an_endless_call_gets_a_note_with_cause_remedy_and_line(waits, name, monkeypatch):
    monkeypatch.setattr("emulator.findings.watch.STALL_S", 0)
    before, _ = SOURCE.with_name("waits.c").read_text().split(f"CASE({name},")
    parts = ENDLESS_CALLS[name], f"waits.c:{before.count('\n') + 1}"

    def is_explained():
        assert process.poll() is None
        notes = server.findings.texts(of_waits=True)
        return any(all(part in note for part in parts) for note in notes)

    with (
        DeviceServer(FabricConfig()) as server,
        subprocess.Popen([waits, name], env=server.environment(os.environ)) as process,
    ):
        try:
            wait_until(is_explained)
        finally:
            process.kill()
    assert server.findings.texts() == []


@SLOW
def test_a_listener_for_datagrams_ends_while_an_id_that_it_has_accepted_lives(waits):
    with DeviceServer(FabricConfig()) as server:
        variables = server.environment(os.environ)
        subprocess.run([waits, "accepted_datagrams"], env=variables, check=True, timeout=120)


def test_a_hang_is_explained_when_a_signal_ends_it(program, monkeypatch):
    monkeypatch.setattr("emulator.findings.watch.STALL_S", float("inf"))
    monkeypatch.setattr("emulator.ibverbs.program_waits.ENDED_STALL_S", 0)
    with DeviceServer(FabricConfig()) as server, hanging(server, program, "hang_no_receive"):
        wait_until(lambda: server.ports[0].nic.counters()["rnr_nak_sent"] > 1)
        assert server.findings.texts(of_waits=True) == []
    assert HANGS["hang_no_receive"] in server.findings.texts(of_waits=True)[0]


def test_a_program_that_exits_with_work_outstanding_gets_no_note(program, monkeypatch):
    monkeypatch.setattr("emulator.findings.watch.STALL_S", float("inf"))
    monkeypatch.setattr("emulator.ibverbs.program_waits.ENDED_STALL_S", 0)
    assert findings_of(program, "read_then_send").texts(of_waits=True) == []


def summary_of(tmp_path, *words):
    path = tmp_path / "summary.json"
    command = [*RUN, "--error-exitcode=7", f"--summary={path}", *map(str, words)]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True)
    summary = json.loads(path.read_text())
    assert summary["exit_code"] == done.returncode
    return summary


@SLOW
@pytest.mark.parametrize(
    ("words", "code", "kinds", "opened"),
    [
        ("{} old_key right", 0, [], 2),
        ("{} ignored_refusal wrong", 7, ["refused_call"], 2),
        ("--sanitize {} changed_order wrong", 7, ["changed_buffer"], 2),
        ("--ignore=bind --ignore=remote_key {} old_key wrong", 0, [], 2),
        ("true", 7, ["no_device_opened"], 0),
        ("false", 1, ["no_device_opened"], 0),
        ("--ignore=no_device_opened true", 0, [], 0),
    ],
)
def test_a_run_is_green_only_if_it_has_tested_and_found_nothing(
    program, tmp_path, words, code, kinds, opened
):
    summary = summary_of(tmp_path, *words.format(program).split())
    assert (summary["exit_code"], summary["opened_devices"]) == (code, opened)
    assert [each["kind"] for each in summary["findings"]] == kinds


@SLOW
def test_a_hung_run_prints_its_waits_and_has_them_in_its_summary(program, tmp_path):
    path = tmp_path / "summary.json"
    words = [*RUN, f"--summary={path}", program, "hang_nothing_posted", "wrong"]
    with subprocess.Popen(words, env=environment(), stderr=subprocess.PIPE) as run:
        next(line for line in run.stderr if line.startswith(b"kvlane: note: "))
        run.terminate()
        run.communicate()
    summary = json.loads(path.read_text())
    assert (summary["status"], summary["requests"]) == (-signal.SIGTERM, 0)
    assert HANGS["hang_nothing_posted"] in summary["waits"][0]["message"]


TESTS = """
import pytest

def test_racy(rdma_devices):
    rdma_devices.run(PROGRAM, "changed_order", "wrong")

def test_correct(rdma_devices):
    rdma_devices.run(PROGRAM, "changed_order", "right")

def test_expecting(rdma_devices):
    rdma_devices.run(PROGRAM, "old_key", "wrong")
    assert rdma_devices.findings()[0]["kind"] == "remote_key"

def test_repeating(rdma_devices):
    test_expecting(rdma_devices)
    rdma_devices.run(PROGRAM, "old_key", "wrong")

@pytest.mark.rdma_devices(ignore=["remote_key"])
def test_ignoring(rdma_devices):
    rdma_devices.run(PROGRAM, "old_key", "wrong")

def test_hanging(rdma_devices):
    rdma_devices.start(PROGRAM, "hang_nothing_posted", "wrong").wait_for_output("waiting")
    assert False

pytestmark = pytest.mark.rdma_devices(sanitize=True)
"""


@SLOW
def test_a_finding_fails_the_test_that_has_caused_it(program, tmp_path):
    (tmp_path / "test_it.py").write_text(f"PROGRAM = {str(program)!r}\n{TESTS}")
    words = [sys.executable, "-m", "pytest", f"--basetemp={tmp_path / 'files'}"]
    done = subprocess.run(words, cwd=tmp_path, env=environment(), capture_output=True, text=True)
    failed = re.findall(r"^FAILED \S+::(\w+)", done.stdout, re.M)
    assert failed == ["test_racy", "test_repeating", "test_hanging"]
    assert "3 passed" in done.stdout
    assert named_lines("changed_order") <= lines_in(done.stdout)
    assert HANGS["hang_nothing_posted"] in done.stdout
