"""Programs that a test starts."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from emulator.cm.rendezvous import has_cm_listener
from kvlane.errors import ConfigError, DeadlineError, ProgramFailedError
from kvlane_tools.testing.workspace import FixtureWorkspace, end_of

TIMEOUT_S = 60.0
_LOOK_EVERY_S = 0.01
_TCP_LISTEN = "0A"


def as_text(value: object) -> str:
    """Return a number, a path or bytes as a word of a command or the value of a variable."""
    return os.fsdecode(value) if isinstance(value, bytes | os.PathLike) else str(value)


def _has_listener(port: int) -> bool:
    """Ask Linux, because a server would take a trial connection for its only client."""
    if has_cm_listener(port):
        return True
    tables = filter(Path.exists, (Path("/proc/net/tcp"), Path("/proc/net/tcp6")))
    rows = (line.split() for table in tables for line in table.read_text().splitlines())
    return any(row[1].endswith(f":{port:04X}") and row[3] == _TCP_LISTEN for row in rows)


class StartedProgram:
    """A program in its own process group. ``popen`` are arguments of ``subprocess.Popen``."""

    def __init__(self, workspace: FixtureWorkspace, words: Sequence[object], **popen: Any) -> None:
        if not words or any(isinstance(word, list | tuple) for word in words):
            raise ConfigError(f"{words} is no command; pass each word, as in run('ls', '-l')")
        command = [as_text(word) for word in words]
        self._workspace, self._name = workspace, shlex.join(command)
        self._log = workspace.new_path("program.log")
        self._is_swept = False
        with self._log.open("wb") as log:
            popen = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, **popen}
            popen["start_new_session"] = True
            try:
                self.process = subprocess.Popen(command, **popen)
            except FileNotFoundError as error:
                if error.filename != command[0]:
                    raise
                raise ConfigError(
                    f"the program {command[0]!r} does not exist; "
                    "install it, and pass each word, as in run('ls', '-l')"
                ) from None
        workspace.undo.callback(self._close_pipes)
        workspace.undo.callback(self.kill)
        workspace.watch(self.process.pid)
        workspace.logs.append(lambda: {f"output of {self._name}": end_of(self._log)})

    @property
    def output(self) -> str:
        """Standard output and standard error so far."""
        return self._log.read_text(errors="replace")

    @property
    def returncode(self) -> int | None:
        """The exit status, or ``None`` while the program runs."""
        return self.process.poll()

    def wait(self, timeout_s: float = TIMEOUT_S, *, check: bool = True) -> StartedProgram:
        """Wait for the end, and kill what is left. With ``check``, the status must be 0."""
        __tracebackhide__ = True
        self._wait_until(lambda: self.returncode is not None, "ended", timeout_s)
        self.kill()
        if check and self.returncode:
            raise self._failure()
        return self

    def wait_for_port(self, port: int, timeout_s: float = TIMEOUT_S) -> StartedProgram:
        """Wait until a port of TCP or of librdmacm has a listener."""
        __tracebackhide__ = True
        self._wait_until(lambda: _has_listener(port), f"opened port {port}", timeout_s)
        return self

    def wait_for_output(self, text: str, timeout_s: float = TIMEOUT_S) -> StartedProgram:
        """Wait until the program has written and flushed a text."""
        __tracebackhide__ = True
        self._wait_until(lambda: text in self.output, f"printed {text!r}", timeout_s)
        return self

    def kill(self) -> None:
        """Kill the program and the rest of its process group."""
        if self._is_swept:
            return
        self._is_swept = True
        group = self.process.pid
        is_reused = self.process.returncode is not None and os.path.exists(f"/proc/{group}")
        if not is_reused:
            with suppress(ProcessLookupError):
                os.killpg(group, signal.SIGKILL)
        self._workspace.forget(group)
        self.process.wait()

    def _close_pipes(self) -> None:
        with suppress(BrokenPipeError), self.process:  # closing flushes the unread input
            pass

    def _wait_until(self, holds: Callable[[], bool], deed: str, timeout_s: float) -> None:
        __tracebackhide__ = True
        deadline_s = time.monotonic() + timeout_s
        while not holds():
            if self.returncode is not None and not holds():
                raise self._failure(f" before it {deed}")
            if time.monotonic() > deadline_s:
                raise DeadlineError(
                    f"`{self._name}` has not {deed} within {timeout_s:g} s; "
                    "see its output, or raise timeout_s"
                )
            time.sleep(_LOOK_EVERY_S)

    def _failure(self, when: str = "") -> ProgramFailedError:
        last_line = end_of(self._log).rpartition("\n")[2]
        return ProgramFailedError(
            f"`{self._name}` ended with status {self.returncode}{when}; last output: {last_line!r}"
        )
