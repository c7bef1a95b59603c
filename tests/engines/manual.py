"""Runs the commands of the README and the manual as they are printed, but on free ports."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support.ports import held_address
from tests.support.repository import ROOT

_PRINTED_TARGET = "127.0.0.1:50057"
_LIMIT_S = 600


def printed_block(page: str, word: str) -> str:
    """The page's only block of code that has this word."""
    blocks = re.findall(r"^```\w*\n(.*?)^```", (ROOT / page).read_text(), re.MULTILINE | re.DOTALL)
    (block,) = (each for each in blocks if word in each)
    return block


def printed(page: str, word: str) -> list[list[str]]:
    """The commands of that block, as a shell splits them."""
    lines = re.split(r"\n(?=\w)", printed_block(page, word).replace("\\\n", ""))
    commands = [shlex.split(line.strip().removesuffix("&")) for line in lines]
    return [[str(Path(sys.executable).with_name(name)), *rest] for name, *rest in commands]


def aimed_at(target: str, command: list[str]) -> list[str]:
    """A printed command for the agent at ``target``."""
    return [word.replace(_PRINTED_TARGET, target) for word in command]


@contextmanager
def running(command: list[str], is_ready: Callable[[], bool]) -> Iterator[subprocess.Popen[bytes]]:
    """A server and its children, from when it is ready. It writes to the test's output."""
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True) as server:
        try:
            give_up = time.monotonic() + _LIMIT_S
            while not is_ready():
                assert server.poll() is None, f"{command[:3]} has ended"
                assert time.monotonic() < give_up, f"{command[:3]} does not get ready"
                time.sleep(1)
            yield server
            server.terminate()
            server.wait(_LIMIT_S)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)


@contextmanager
def printed_agent(command: list[str]) -> Iterator[tuple[str, subprocess.Popen[bytes]]]:
    """Run a printed ``kvlane agent``; yield its target and its process."""

    def answers() -> bool:
        return subprocess.run([command[0], "status", target], capture_output=True).returncode == 0

    with held_address() as target, running([*command, "--listen", target], answers) as agent:
        yield target, agent
