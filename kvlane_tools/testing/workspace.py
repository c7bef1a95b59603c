"""The files, processes and ports of one test, which end with it even if pytest is killed."""

from __future__ import annotations

import itertools
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from host_driver.emulated import tail_of
from kvlane.errors import ConfigError
from kvlane_tools.ports import reserved_port
from kvlane_tools.testing.launcher import AgentLauncher

CAPTURE_PACKETS = 1000
"""The default length of a capture. Capturing runs in Python, and would slow a long test."""
SHOWN_BYTES = 16 << 10

_SWEEPER = """
groups=
while read -r line; do groups=$line; done
for group in $groups; do kill -s KILL -- "-$group"; done
rm -rf -- "$1"
"""
"""Each input line lists the process groups that exist. The input ends only when its writer dies."""


def require_count(name: str, value: object, least: int = 0) -> None:
    """Raise ``ConfigError`` unless the value is a whole number of at least ``least``."""
    if not isinstance(value, int) or isinstance(value, bool) or value < least:
        raise ConfigError(f"{name}: {value!r} is not valid; write a whole number from {least} on")


def end_of(path: Path) -> str:
    """Return as much of a log's end as a report shows; nothing if the log is gone."""
    try:
        with path.open("rb") as file:
            return tail_of(file, SHOWN_BYTES)
    except FileNotFoundError:
        return ""


class FixtureWorkspace:
    """A folder under ``parent``, and everything that must be undone after the test."""

    def __init__(self, parent: Path, launcher: AgentLauncher | None = None) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="kvlane-", dir=parent))
        self.undo = ExitStack()
        self.launcher = launcher or self.undo.enter_context(closing(AgentLauncher()))
        self.logs: list[Callable[[], dict[str, str]]] = []
        """Functions that return texts by title, for the report of a failure."""
        self._numbers = itertools.count(1)
        self._groups: set[int] = set()
        self._is_kept = False
        self._sweeper = subprocess.Popen(
            ["/bin/sh", "-c", _SWEEPER, "kvlane-sweeper", self.folder],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env={"PATH": os.pathsep.join([*os.get_exec_path(), os.defpath])},
            start_new_session=True,
        )

    def new_path(self, name: str) -> Path:
        """Return an unused path that ends with ``name``."""
        return self.folder / f"{next(self._numbers):02}-{name}"

    def watch(self, group: int) -> None:
        """Have a process group killed if this process dies."""
        self._groups.add(group)
        self._tell_sweeper()

    def forget(self, group: int) -> None:
        """Stop watching a group that has ended, since Linux will reuse its number."""
        self._groups.discard(group)
        self._tell_sweeper()

    def _tell_sweeper(self) -> None:
        assert self._sweeper.stdin is not None
        self._sweeper.stdin.write(f"{' '.join(map(str, self._groups))}\n".encode())

    def free_port(self) -> int:
        """Return a port that stays reserved while this workspace is open."""
        return self.undo.enter_context(reserved_port())

    def keep_evidence(self) -> list[tuple[str, str]]:
        """Let the folder outlive the test, and return the titles and texts for its report."""
        self._is_kept = True
        sections = [section for read in self.logs for section in read().items()]
        sections.append(("captures", "\n".join(map(str, sorted(self.folder.glob("*.pcapng"))))))
        return [(f"kvlane: {title}", text) for title, text in sections if text]

    def close(self) -> None:
        """Undo everything, and remove the folder unless it is evidence."""
        try:
            self.undo.close()
        finally:
            if not self._is_kept:
                shutil.rmtree(self.folder, ignore_errors=True)
            with self._sweeper:
                self._sweeper.kill()
