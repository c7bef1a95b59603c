"""A program of the drop-in gets the findings, the sanitizer and the verdict of a C program."""

import json
import signal
import subprocess
import sys
import time
from contextlib import closing

import pytest

import emulator.pyverbs
from emulator.devices import fabric
from emulator.devices.family_findings import MOST_REPEATS, FamilyFindings
from emulator.findings.ledger import Findings
from emulator.findings.reasons import Reason
from emulator.pyverbs import libibverbs_enums as e
from emulator.pyverbs import mem_alloc
from emulator.pyverbs.mr import MR
from emulator.pyverbs.wr import SGE, SendWR
from emulator.sanitizer.state import FIRST_HOLD_NS
from tests.support.programs import environment
from tests.support.rdma.pyverbs_endpoints import ALL_ACCESS, connected, poll
from tests.support.waiting import wait_until


@pytest.fixture
def ends():
    with emulator.pyverbs.devices(sanitize=True):
        client, server = connected("kvlane0", nbytes=1 << 16, with_channel=True)
        yield client, server
        client.close()
        server.close()


def request(opcode, client, target, length=5001, **options):
    wr = client.send_wr(opcode, length, **options)
    wr.set_wr_rdma(target.rkey, target.buf)
    return wr


def kinds():
    return [each["kind"] for each in emulator.pyverbs.findings()]


def acts():
    (finding,) = emulator.pyverbs.findings()
    return {act["act"]: act["frames"][0] for act in finding["places"][0]["acts"]}


def test_a_changed_buffer_is_reported_with_the_line_of_its_post(ends):
    client, server = ends
    for is_wrong in False, True:
        client.mr.write(bytes(range(256)) * 20, 5001)
        client.qp.post_send(request(e.IBV_WR_RDMA_WRITE, client, server.mr))
        line = sys._getframe().f_lineno - 1
        client.mr.write(b"x", int(is_wrong), 5000)
        poll(client.cq)
        assert kinds() == ["changed_buffer"] * is_wrong
    assert acts()["posted"].endswith(f"{__file__}:{line}")


def test_a_held_write_lands_while_its_poster_sleeps():
    def lands_before_the_hold_is_over():
        with emulator.pyverbs.devices(sanitize=True):
            client, server = connected("kvlane0")
            client.mr.write(b"new" * 20, 60)
            began_ns = time.monotonic_ns()
            client.qp.post_send(request(e.IBV_WR_RDMA_WRITE, client, server.mr, 60))
            wait_until(lambda: server.mr.read(60, 0) == b"new" * 20)
            return time.monotonic_ns() - began_ns < FIRST_HOLD_NS

    wait_until(lands_before_the_hold_is_over)  # a busy machine may need several tries


def test_a_change_after_an_older_completion_is_reported(ends):
    client, server = ends
    client.qp.post_send(request(e.IBV_WR_RDMA_WRITE, client, server.mr))
    fabric.finish_sends()
    client.qp.post_send(request(e.IBV_WR_RDMA_WRITE, client, server.mr))
    for _ in range(2):
        poll(client.cq)
        client.mr.write(b"x", 1)
    assert kinds() == ["changed_buffer"]


@pytest.mark.parametrize("fence", [0, e.IBV_SEND_FENCE])
def test_a_send_of_a_reads_target_needs_a_fence(ends, fence):
    client, server = ends
    server.mr.write(b"abc", 3)
    server.qp.post_recv(server.recv_wr(8000, 16))
    client.qp.post_send(request(e.IBV_WR_RDMA_READ, client, server.mr))
    client.qp.post_send(client.send_wr(send_flags=fence))
    poll(server.cq)
    assert kinds() == ([] if fence else ["missing_fence"])
    assert not fence or server.mr.read(3, 8000) == b"abc"


def test_a_reads_payload_comes_with_its_poll(ends):
    client, server = ends
    server.mr.write(b"abc", 3)
    client.cq.req_notify()
    client.qp.post_send(request(e.IBV_WR_RDMA_READ, client, server.mr))
    client.channel.get_cq_event(client.cq)
    assert not {*client.mr.read(3, 0)} & {0, *b"abc"}
    poll(client.cq)
    assert client.mr.read(3, 0) == b"abc"


def test_a_payload_that_is_never_polled_comes_at_last(ends):
    client, server = ends
    server.mr.write(b"abc", 3)
    client.qp.post_send(request(e.IBV_WR_RDMA_READ, client, server.mr))
    wait_until(lambda: client.mr.read(3, 0) == b"abc")


@pytest.mark.parametrize(("act", "kind"), [("freed", "freed_buffer"), ("unmapped", "stale_region")])
def test_lost_memory_in_use_is_reported(ends, act, kind):
    client, server = ends
    address = mem_alloc.malloc(64) if act == "freed" else mem_alloc.mmap(length=4096)
    mr = MR(client.pd, 64, ALL_ACCESS, address)
    if act == "freed":
        mem_alloc.free(address)
    else:
        mem_alloc.munmap(address, 4096)
    server.qp.post_recv(server.recv_wr(0, 64))
    client.qp.post_send(SendWR(num_sge=1, sg=[SGE(address, 64, mr.lkey)]))
    poll(client.cq)
    assert kinds() == [kind]
    assert list(acts()) == ["posted", act, "registered"]


def test_a_refused_request_is_explained_without_the_sanitizer():
    with emulator.pyverbs.devices():
        client, server = connected("kvlane0", nbytes=8192)
        target = MR(server.pd, 8, ALL_ACCESS)
        client.qp.post_send(request(e.IBV_WR_RDMA_WRITE, client, target))
        poll(client.cq)
        assert (kinds(), list(acts())) == (["remote_range"], ["posted", "registered"])


@pytest.mark.slow
def test_a_hang_is_explained(ends, monkeypatch):
    monkeypatch.setattr("emulator.findings.watch.STALL_S", 0)
    ends[0].qp.post_send(ends[0].send_wr())
    findings = fabric.current().watch.findings
    wait_until(lambda: "finds no receive" in "".join(findings.texts(of_waits=True)))


def test_a_queue_that_was_never_armed_is_explained_without_a_waiting_verb(ends):
    client, server = ends
    client.qp.post_send(request(e.IBV_WR_RDMA_WRITE, client, server.mr))
    wait_until(lambda: client.cq.port.nic._engine.cqs.fill(client.cq.index))
    client.cq.port.program.explain_waits()
    (note,) = fabric.current().watch.findings.texts(of_waits=True)
    assert "their queue is not armed" in note


PROGRAM = """
import os, signal, sys
from tests.support.rdma.pyverbs_endpoints import connected, poll
if sys.argv[1] != "idle":
    client, server = connected("kvlane0")
    server.qp.post_recv(server.recv_wr(0, 64))
    server.cq.poll()
    if sys.argv[1] == "ended":
        os.kill(os.getpid(), signal.SIGTERM)
    client.qp.post_send(client.send_wr())
    client.mr.write(b"x", sys.argv[1] == "racy")
    poll(client.cq)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "code", "said"),
    [
        ("correct", 0, ""),
        ("racy", 7, "kvlane: the buffer of a SEND of 16 bytes was changed"),
        ("idle", 7, "kvlane: the program has opened no device"),
        ("ended", -signal.SIGTERM, "kvlane: note: a program waits for a message"),
    ],
)
def test_the_command_ends_by_the_findings(tmp_path, form, code, said):
    options = "--sanitize", "--error-exitcode", "7", "--summary", tmp_path / "summary.json"
    words = [sys.executable, "-m", "emulator.pyverbs", *options, "-c", PROGRAM, form]
    done = subprocess.run(words, env=environment(), capture_output=True, text=True)
    assert done.returncode == code, done.stderr
    assert said in done.stderr
    assert json.loads(options[-1].read_text())["opened_devices"] == (form != "idle")


ENDINGS = """
import atexit, multiprocessing, os, signal, sys, threading
from emulator.pyverbs.wr import SGE, SendWR
from tests.support.rdma.pyverbs_endpoints import connected, poll

def err():
    client, _ = connected("kvlane0")
    client.qp.post_send(SendWR(num_sge=1, sg=[SGE(client.mr.buf, 1 << 20, client.mr.lkey)]))
    poll(client.cq)

def fork(*steps):
    if not (pid := os.fork()):
        for step in steps:
            step()
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)

def start():
    child = multiprocessing.get_context("fork").Process(target=err)
    child.start()
    child.join()

exec(sys.argv[1])
"""


def ending(steps, code, count, printed="", *options, marks=pytest.mark.slow):
    return pytest.param(steps, code, count, printed, options, marks=marks, id=steps)


@pytest.mark.parametrize(
    ("steps", "code", "count", "printed", "options"),
    [
        ending("fork(err); os._exit(0)", 7, 1, "0", marks=()),
        ending("fork(err, sys.exit)", 7, 1, "0"),
        ending("fork(err, lambda: os.kill(os.getpid(), signal.SIGKILL))", 7, 1, "-9"),
        ending("fork(lambda: fork(err))", 7, 1, "0 0"),
        ending("start()", 7, 1),
        ending("err(); fork(); fork()", 7, 1, "0 0"),
        ending("err(); os._exit(0)", 7, 1),
        ending("err(); os._exit(-1)", 255, 1),
        ending("err(); atexit.register(os._exit, 0)", 7, 1),
        ending("atexit.register(err)", 7, 1),
        ending("atexit.register(err); 1 / 0", 1, 1),
        ending("atexit.register(err); sys.exit(3)", 3, 1),
        ending("x = type('X', (), {'__del__': lambda _: err()})(); x.x = x; del x", 7, 1),
        ending("threading.Timer(0.01, err).start()", 7, 1),
        ending("fork(lambda: (connected('kvlane0'), os._exit(3))); os._exit(0)", 0, 0, "3"),
        ending("fork(err)", 0, 0, "0", "--ignore", "local_range:err"),
    ],
)
def test_a_finding_counts_once_however_its_process_ends(
    tmp_path, steps, code, count, printed, options
):
    options += "--error-exitcode", "7", "--summary", tmp_path / "summary.json"
    words = [sys.executable, "-m", "emulator.pyverbs", *options, "-c", ENDINGS, steps]
    env = environment() | {"TMPDIR": str(tmp_path)}
    done = subprocess.run(words, env=env, capture_output=True, text=True)
    assert (done.returncode, done.stdout.split()) == (code, printed.split()), done.stderr
    assert not list(tmp_path.rglob("pyverbs.py"))
    summary = json.loads(options[-1].read_text())
    assert summary["exit_code"] == code
    found = [(each["kind"], each["count"]) for each in summary["findings"]]
    assert found == [("local_range", 1)] * count
    assert done.stderr.count("posted by process") == count


def test_a_child_passes_on_a_limited_number_of_repeats_and_each_new_kind(monkeypatch):
    with closing(FamilyFindings("")) as findings:
        with monkeypatch.context() as child:
            child.setattr("os.getpid", lambda: 0)
            child.setattr(Findings, "add", lambda *_: None)
            for kind in ["overrun"] * (MOST_REPEATS + 1) + ["bind"]:
                findings.add(Reason(kind, "cause", "remedy"))
        assert findings.summary() == [f"findings: {MOST_REPEATS} overrun, 1 bind"]
