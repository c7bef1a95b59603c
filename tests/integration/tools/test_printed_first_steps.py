"""The first commands of the README and the manual work, and print what they show.

Only the ports differ from the printed text. The installation is the subject of test_wheel.py.
"""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.documents import section
from tests.support.ports import held_address
from tests.support.repository import ROOT

LIMIT_S = 600


class Reader:
    """Follows a page block by block in one folder: saves files, runs commands, compares output."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self.stack = folder, stack
        self.agents: list[subprocess.Popen[str]] = []
        self.output = ""

    def follow(self, text: str) -> int:
        """Return the number of lines of output that were compared."""
        for address in "127.0.0.1:50057", "127.0.0.1:9464":
            text = text.replace(address, self.stack.enter_context(held_address()))
        compared = 0
        for kind, block in re.findall(r"^```(\w*)\n(.*?)^```$", text, re.M | re.S):
            lines = block.splitlines()
            if kind == "sh":
                self.output = ""
                for line in lines:
                    self.run(shlex.split(line, comments=True))
            elif kind == "text":
                seen = [line.split() for line in self.output.splitlines()]
                assert [line for line in lines if line.split() not in seen] == [], self.output
                compared += len(lines)
            else:
                (self.folder / lines[0].removeprefix("# ")).write_text(block)
        return compared

    def run(self, words: list[str]) -> None:
        if words[:2] == ["pip", "install"]:
            return
        if words[:2] == ["mkdir", "-p"]:
            (self.folder / words[2]).mkdir()
            return
        if words == ["kill", "$!"]:
            self.agents[-1].terminate()
            log, _ = self.agents[-1].communicate(timeout=LIMIT_S)
            assert self.agents[-1].returncode == 0, log
            return
        command = [str(Path(sys.executable).with_name(words[0])), *words[1:]]
        if command[-1] == "&":
            self.start(command[:-1])
            return
        done = subprocess.run(
            command, cwd=self.folder, capture_output=True, text=True, timeout=LIMIT_S
        )
        assert done.returncode == 0, done.stdout + done.stderr
        self.output += done.stdout

    def start(self, command: list[str]) -> None:
        agent = subprocess.Popen(
            command, cwd=self.folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        self.agents.append(self.stack.enter_context(agent))
        self.stack.callback(agent.kill)
        assert agent.stdout is not None
        log = ""
        while "serving at" not in log:
            line = agent.stdout.readline()
            assert line, log
            log += line


@pytest.mark.slow
@pytest.mark.parametrize(
    ("page", "heading"),
    [
        ("README.md", "Install"),
        ("docs/quick-start.md", "Start an agent"),
        ("docs/security.md", "Two teams on one agent"),
    ],
)
def test_a_page_prints_what_it_shows(page: str, heading: str, tmp_path: Path) -> None:
    text = section((ROOT / page).read_text(), heading)
    with ExitStack() as stack:
        assert Reader(tmp_path, stack).follow(text) > 0


def test_control_other_output_is_noticed(tmp_path: Path) -> None:
    page = "```sh\npython -c 'print(1)'\n```\n\n```text\n2\n```\n"
    with ExitStack() as stack, pytest.raises(AssertionError):
        Reader(tmp_path, stack).follow(page)
