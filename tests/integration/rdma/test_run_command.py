"""``kvlane run`` as a process: arguments, exit codes, signals."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.programs import environment
from tests.support.rdma.verbs_checks import SOURCE, build_checks, require_headers

RUN = (sys.executable, "-m", "host_driver.cli.main", "run")
PIPES = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}


@pytest.fixture(autouse=True)
def headers() -> None:
    require_headers()


def test_arguments_input_and_exit_code_are_the_programs() -> None:
    script = 'cat; echo "$@" /sys/class/infiniband/*; exit 7'
    words = ("--devices=2", "sh", "-c", script, "sh", "--help", "$(x) ;")
    done = subprocess.run([*RUN, *words], env=environment(), input="in\n", **PIPES)
    devices = "/sys/class/infiniband/kvlane0 /sys/class/infiniband/kvlane1"
    assert (done.returncode, done.stdout) == (7, f"in\n--help $(x) ; {devices}\n")


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        (["no-such-\x1b[2Jprogram"], 127, "cannot be started"),
        (["--faults=drop=2", "true"], 2, "not a probability"),
        (["--summary=/dev/full", "true"], 2, "--summary cannot be written"),
        (["sh", "-c", "kill -PIPE $$"], 128 + signal.SIGPIPE, ""),
        (["sh", "-c", "ulimit -c 0; kill -SEGV $$"], 128 + signal.SIGSEGV, "Segmentation fault"),
    ],
)
def test_failures(words: list[str], code: int, text: str) -> None:
    done = subprocess.run([*RUN, *words], env=environment(), **PIPES)
    assert done.returncode == code
    assert text in done.stderr
    assert "\x1b" not in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 5), (signal.SIGKILL, -9)])
def test_a_signal_reaches_the_program(number: int, code: int) -> None:
    script = "trap 'exit 5' TERM; echo ready; while sleep 0.05; do :; done"
    with subprocess.Popen([*RUN, "sh", "-c", script], env=environment(), **PIPES) as process:
        assert process.stdout.readline() == "ready\n"
        process.send_signal(number)
        process.communicate(timeout=60)  # the pipes close only when the program has ended too
    assert process.returncode == code


_PRINT_SENDERS = """
import signal
numbers = signal.SIGINT, signal.SIGTERM
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
print("ready")
while (sent := signal.sigtimedwait(numbers, 30)).si_signo == signal.SIGINT:
    print("process" if sent.si_pid else "key")
"""


@pytest.mark.slow
def test_in_a_terminal_each_sigint_arrives_once() -> None:
    keys, terminal = os.openpty()
    words = ["env", "--default-signal", "setsid", "--ctty", *RUN, sys.executable, "-uc"]
    with subprocess.Popen(
        [*words, _PRINT_SENDERS], env=environment(), stdin=terminal, **PIPES
    ) as process:
        assert process.stdout.readline() == "ready\n"
        process.send_signal(signal.SIGINT)
        assert process.stdout.readline() == "process\n"
        os.write(keys, b"\x03")
        assert process.stdout.readline() == "key\n"
        process.terminate()
        assert process.stdout.read() == ""
        assert process.wait() == 0
    os.close(keys)
    os.close(terminal)


@pytest.mark.slow
def test_payload_is_bounced_where_seccomp_forbids_direct_copies(tmp_path: Path) -> None:
    forbid, capture = tmp_path / "forbid", tmp_path / "packets.pcapng"
    subprocess.run(["cc", SOURCE.with_name("without_process_vm.c"), "-o", forbid], check=True)
    words = [forbid, *RUN, "--pcap", capture, build_checks(tmp_path), "bytes"]
    done = subprocess.run(words, env=environment(), **PIPES)
    assert done.returncode == 0, done.stderr
    assert capture.stat().st_size > 1 << 20
