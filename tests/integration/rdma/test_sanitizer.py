"""``sanitize`` reports or provokes each data race of a C program, and blames no correct one."""

import os
import re
import subprocess

import pytest

from emulator.devices.config import FabricConfig
from emulator.ibverbs.server import DeviceServer
from tests.support.rdma.races import WRONG_DATA, build_races, line_of, lines_in, named_lines, scenes

SLOW = pytest.mark.slow
KINDS = {
    **dict.fromkeys(scenes("changed"), "changed_buffer"),
    **dict.fromkeys(scenes("read_then", "unpolled_read", "atomic_then"), "missing_fence"),
    **dict.fromkeys(scenes("freed"), "freed_buffer"),
}
PROVOKED = scenes("early", "relaxed")
CORRECT = [*KINDS, *PROVOKED, *scenes("late", "lawful")]
QUICK = ("changed_order", "read_then_send", "freed_receive", "early_read", "relaxed_last_byte")
SETUPS = {
    "one device": {},
    "two strict devices": {"devices": 2, "like": "connectx"},
    "bounced": {"devices": 2, "bounces": True},
}


def cases(names):
    return [
        pytest.param(name, setup, marks=() if name in QUICK and not SETUPS[setup] else SLOW)
        for name in names
        for setup in SETUPS
    ]


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    return build_races(tmp_path_factory.mktemp("races"))


@pytest.fixture(scope="module")
def with_asan(tmp_path_factory):
    return build_races(tmp_path_factory.mktemp("asan"), "-fsanitize=address")


def run(program, *scenes_and_forms, bounces=False, sanitize=True, **settings):
    """Return the last process, and the server after the end of all."""
    with DeviceServer(FabricConfig(sanitize=sanitize, **settings), bounces=bounces) as server:
        variables = server.environment({**os.environ, "ASAN_OPTIONS": "detect_leaks=0"})
        for words in scenes_and_forms:
            command = [program, *words.split()]
            done = subprocess.run(command, env=variables, capture_output=True, text=True)
            if done.returncode:
                break
    return done, server


def kinds_of(server):
    return [each["kind"] for each in server.findings.as_mapping()["findings"]]


@pytest.mark.parametrize(("name", "setup"), cases(KINDS))
def test_a_race_is_reported_with_its_lines(program, name, setup):
    done, server = run(program, f"{name} wrong", **SETUPS[setup])
    assert done.returncode == 0, done.stderr
    assert kinds_of(server) == [KINDS[name]]
    assert named_lines(name) <= lines_in(server.findings.texts()[0])


@pytest.mark.parametrize(("name", "setup"), cases(PROVOKED))
def test_an_early_read_gets_wrong_data_and_a_hint(program, name, setup):
    done, server = run(program, f"{name} wrong", **SETUPS[setup])
    assert done.returncode == WRONG_DATA, done.stderr
    (hint,) = server.watch.hints()
    assert ("relaxed ordering" in hint) == name.startswith("relaxed")


@SLOW
@pytest.mark.parametrize("name", scenes("early"))
def test_control_an_early_read_passes_without_the_sanitizer(program, name):
    assert run(program, f"{name} wrong", sanitize=False)[0].returncode == 0


@pytest.mark.parametrize("sanitize", [True, pytest.param(False, marks=SLOW)])
@pytest.mark.parametrize(("name", "setup"), cases(scenes("late")))
def test_wrong_data_of_a_plain_run_is_wrong_with_the_sanitizer_too(program, name, setup, sanitize):
    done, _ = run(program, f"{name} wrong", sanitize=sanitize, **SETUPS[setup])
    assert done.returncode == WRONG_DATA, done.stderr


@pytest.mark.parametrize(("name", "setup"), cases(CORRECT))
def test_a_correct_program_gets_its_data_and_no_finding(program, name, setup):
    done, server = run(program, f"{name} right", **SETUPS[setup])
    assert (done.returncode, server.findings.texts()) == (0, []), done.stderr


@SLOW
def test_correct_programs_have_no_finding_on_a_lossy_link(program):
    names = [name for name in CORRECT if name != "changed_datagram"]
    faults = "drop=0.01,dup=0.01,reorder=0.01"
    done, server = run(program, *(f"{name} right" for name in names), faults=faults, seed=1)
    assert (done.returncode, server.findings.texts()) == (0, []), done


@SLOW
@pytest.mark.parametrize("name", scenes("early"))
def test_address_sanitizer_names_the_line_of_an_early_read(with_asan, name):
    done, _ = run(with_asan, f"{name} wrong")
    assert re.search(
        rf"use-after-poison.*#0 [^\n]*{line_of('the early read')}\b", done.stderr, re.S
    )


@SLOW
@pytest.mark.parametrize("name", ["freed_receive", "freed_by_realloc", "beyond_block"])
def test_a_buffer_that_address_sanitizer_forbids_is_reported(with_asan, name):
    _, server = run(with_asan, f"{name} wrong")
    assert "freed_buffer" in kinds_of(server)
    (text,) = (each for each in server.findings.texts() if each.startswith("a request's buffer"))
    assert named_lines(name) <= lines_in(text)


@SLOW
def test_correct_programs_pass_under_address_sanitizer(with_asan):
    names = [*CORRECT, "beyond_block"]
    done, server = run(with_asan, *(f"{name} right" for name in names), devices=2)
    assert (done.returncode, server.findings.texts()) == (0, []), done
