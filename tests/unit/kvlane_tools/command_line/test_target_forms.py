"""Every command takes its agent as an argument and as ``--target``, and q ends ``top``."""

from __future__ import annotations

import os
import pty
import subprocess
import sys
import termios
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvlane_tools.command_line.main import main
from tests.support.agent_process import AgentProcess
from tests.support.waiting import wait_until

COMMANDS = {
    "status": "serving",
    "top --count=1 --interval=0.1": "serving",
    "support-bundle": "wrote",
    "replay --requests 1 --block-bytes 4096": "{target}",
    "cluster status": "{target} is in no cluster",
    "cluster members": "{target} is in no cluster",
    "cluster drain": "{target} is in no cluster",
    f"cluster where {'0' * 64}": "{target} is in no cluster",
}


@pytest.fixture(scope="module")
def target() -> Iterator[str]:
    with AgentProcess("--capacity=16MiB", "--block-bytes=4KiB") as agent:
        yield agent.control


@pytest.mark.slow
@pytest.mark.parametrize("form", [[], ["--target"]])
@pytest.mark.parametrize("command", COMMANDS)
def test_both_forms_name_the_agent(
    command: str, form: list[str], target: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    output = CliRunner().invoke(main, [*command.split(), *form, target]).output
    assert COMMANDS[command].format(target=target) in output
    assert "left out status.json" not in output


@pytest.mark.slow
def test_q_ends_top_and_leaves_the_terminal_as_it_was(target: str) -> None:
    ours, theirs = pty.openpty()
    modes = termios.tcgetattr(theirs)
    words = [sys.executable, "-m", "host_driver.cli.main", "top", target, "--interval=3600"]
    with subprocess.Popen(words, stdin=theirs, stdout=theirs) as top:
        try:
            wait_until(lambda: termios.tcgetattr(theirs) != modes)
            os.write(ours, b"xq")
            assert top.wait(60) == 0
            assert termios.tcgetattr(theirs) == modes
        finally:
            top.kill()
            os.close(ours)
            os.close(theirs)
