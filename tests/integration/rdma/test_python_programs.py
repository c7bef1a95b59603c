"""Python programs get their lines in findings: with both pyverbs, in children, and under pytest."""

import json
import multiprocessing
import os
import subprocess
import sys
import textwrap

import pytest

import emulator.pyverbs
from tests.support.programs import environment
from tests.support.rdma import pyverbs_build
from tests.support.repository import ROOT
from tests.support.requirements import lacking

SLOW = pytest.mark.slow
PROGRAM = ROOT / "tests/support/rdma/loopback_program.py"
LINES = PROGRAM.read_text().splitlines()
POST = f"write at {PROGRAM}:{next(n for n, line in enumerate(LINES, 1) if '# the post' in line)}"


def run(kind, *words, options=(), cwd=None):
    env, paths = environment(), [str(PROGRAM.parent)]
    options = "--sanitize", "--error-exitcode=7", *options
    command = [sys.executable, "-m", "emulator.pyverbs", *options, *words]
    if kind == "real":
        if not pyverbs_build.COMPLETE.exists():
            lacking("the real pyverbs, from make pyverbs")
        paths.append(str(pyverbs_build.PACKAGE.parent))
        command = [sys.executable, "-m", "host_driver.cli.main", "run", *options]
        command += [sys.executable, *words]
    env["PYTHONPATH"] = os.pathsep.join([*paths, env["PYTHONPATH"]])
    return subprocess.run(command, env=env, cwd=cwd, capture_output=True, text=True)


def found(kind, steps, folder):
    head = "from loopback_program import *\nif __name__ == '__main__':\n"
    (script := folder / "script.py").write_text(head + textwrap.indent(steps, "    "))
    done = run(kind, script, options=["--summary", folder / "summary.json"])
    findings = json.loads((folder / "summary.json").read_text())["findings"]
    assert done.returncode == (7 if findings else 0), done.stderr
    assert done.stderr.count(POST) == sum(len(each["places"]) for each in findings)
    return [
        (each["kind"], place["acts"][0]["frames"][:2])
        for each in findings
        for place in each["places"]
    ]


@SLOW
@pytest.mark.parametrize("kind", ["drop-in", "real"])
def test_a_finding_names_the_python_lines_of_each_caller(kind, tmp_path):
    steps = "write(races=False)\nwrite(races=True)\nwrite(races=True)"
    callers = (f"<module> at {tmp_path}/script.py:{line}" for line in (4, 5))
    assert found(kind, steps, tmp_path) == [("changed_buffer", [POST, each]) for each in callers]


@SLOW
@pytest.mark.parametrize("kind", ["drop-in", "real"])
def test_a_finding_of_an_exit_handler_names_its_line(kind, tmp_path):
    ((_, frames),) = found(kind, "import atexit; atexit.register(write, races=True)", tmp_path)
    assert frames[0] == POST


FINALISER = """
from loopback_program import CQ, Context

class Last:
    def __del__(self, CQ=CQ, context=Context(name="kvlane0")):
        CQ(context, 0)

last = Last()
"""


@SLOW
def test_a_finding_during_the_interpreters_shutdown_names_its_line():
    done = run("real", "-c", FINALISER)
    assert done.returncode == 7
    assert "\n    __del__ at <string>:6\n" in done.stderr


@SLOW
@pytest.mark.parametrize("races", [False, True])
@pytest.mark.parametrize("ending", ["keeps=False)", "keeps=True)", "keeps=True); os._exit(0)"])
def test_a_race_counts_if_the_program_ends_before_its_poll(races, ending, tmp_path):
    places = found("drop-in", f"write(races={races}, polls=False, {ending}", tmp_path)
    assert [kind for kind, _ in places] == ["changed_buffer"] * races


@pytest.mark.parametrize(
    "arguments",
    [
        "'forkserver'",
        *(pytest.param(f"'{each}'", marks=SLOW) for each in ("spawn", "fork", "subprocess")),
        pytest.param("'spawn', joins=False", marks=SLOW),
    ],
)
def test_a_child_has_devices_and_its_finding_counts(arguments, tmp_path):
    ((kind, frames),) = found("drop-in", f"in_child({arguments})", tmp_path)
    assert (kind, frames[0]) == ("changed_buffer", POST)


def device_names(names):
    from pyverbs.device import get_device_list

    names.put([each.name for each in get_device_list()])


@SLOW
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_a_child_has_the_devices_of_the_present_block(method):
    context, before = multiprocessing.get_context(method), (dict(os.environ), list(sys.path))
    names = context.SimpleQueue()
    for name in "first", "second":
        with emulator.pyverbs.devices(name=name):
            child = context.Process(target=device_names, args=(names,))
            child.start()
            child.join()
        assert child.exitcode == 0
        assert names.get() == [f"{name}0".encode()]
    assert (dict(os.environ), sys.path) == before


TESTS = """
import pytest
from loopback_program import write

@pytest.mark.parametrize("races", [False, True, False, True])
def test_write(races):
    write(races=races)

def test_unpolled():
    write(races=True, polls=False, keeps=True)

def test_innocent():
    write(races=False)

def test_failure():
    write(races=True)
    assert False
"""


@SLOW
@pytest.mark.parametrize("kind", ["drop-in", "real"])
@pytest.mark.parametrize("workers", ["0", "2"])
def test_a_finding_fails_the_test_that_caused_it(kind, workers, tmp_path):
    (tmp_path / "test_it.py").write_text(TESTS)
    done = run(kind, "-m", "pytest", "-n", workers, cwd=tmp_path)
    failed = {line.split()[1] for line in done.stdout.splitlines() if line.startswith("FAILED")}
    names = "write[True0]", "write[True1]", "unpolled", "failure"
    assert failed == {f"test_it.py::test_{name}" for name in names}, done.stdout + done.stderr
    assert done.stdout.count(POST) >= len(names)


BLOCKS = """
import emulator.pyverbs, pytest

@pytest.mark.parametrize("fetches", [False, True])
def test_block(fetches):
    with emulator.pyverbs.devices(sanitize=True):
        from loopback_program import write
        write(races=True)
        assert not fetches or emulator.pyverbs.findings()
"""


@SLOW
def test_a_sanitized_block_fails_its_test_unless_that_has_fetched_the_finding(tmp_path):
    (tmp_path / "test_it.py").write_text(BLOCKS)
    words = [sys.executable, "-m", "pytest", "-o", f"pythonpath={PROGRAM.parent}"]
    done = subprocess.run(words, env=environment(), cwd=tmp_path, capture_output=True, text=True)
    assert "FAILED test_it.py::test_block[False]" in done.stdout
    assert "1 failed, 1 passed" in done.stdout
