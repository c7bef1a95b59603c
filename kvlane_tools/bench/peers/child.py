"""Runs a peer in its own interpreter, and calls it with JSON lines over pipes."""

from __future__ import annotations

import contextlib
import json
import selectors
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from host_driver.config import EMULATED_START_TIMEOUT_MS
from host_driver.emulated import agent_environment
from kvlane_tools.bench.peers.children import serve
from kvlane_tools.bench.peers.interface import PeerUnavailableError
from kvlane_tools.bench.peers.processes import PEERS_FOLDER, Pausable, dying_with_us

PEERS_PYTHON = PEERS_FOLDER / "bin" / "python"
_ANSWER_TIMEOUT_S = 120.0
_LOG_TAIL_BYTES = 500


class Child(Pausable):
    """A running program with a ``PEER``; ``close`` ends it."""

    answer_timeout_s = _ANSWER_TIMEOUT_S

    def __init__(
        self,
        module: str,
        environment: Mapping[str, str],
        python: Path = PEERS_PYTHON,
        prefix: Sequence[str] = (),
    ):
        if not python.exists():
            raise PeerUnavailableError(f"no {python}; run make bench-peers")
        self._module = module
        self._log = tempfile.TemporaryFile()  # noqa: SIM115 (lives with us)
        self._pending = b""
        try:
            self._process = subprocess.Popen(
                dying_with_us([*prefix, *_command(module, environment, python)]),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._log,
                start_new_session=True,
            )
        except BaseException:
            self._log.close()
            raise
        try:
            self._answer()
        except BaseException as error:
            self.close()
            if isinstance(error, RuntimeError):
                raise PeerUnavailableError(str(error)) from error
            raise

    def call(self, name: str, **arguments: Any) -> Any:
        """Call a method of the peer; its errors are raised as ``RuntimeError``."""
        assert self._process.stdin is not None
        line = json.dumps({"call": name, "arguments": arguments}).encode() + b"\n"
        try:
            self._process.stdin.write(line)
            self._process.stdin.flush()
        except BrokenPipeError as error:
            raise self._failure("has ended") from error
        return self._answer()

    def _answer(self) -> Any:
        answer = json.loads(self._line())
        if "error" in answer:
            raise self._failure(str(answer["error"]))
        return answer["result"]

    def _line(self) -> bytes:
        assert self._process.stdout is not None
        with selectors.DefaultSelector() as selector:
            selector.register(self._process.stdout, selectors.EVENT_READ)
            while b"\n" not in self._pending:
                if not selector.select(self.answer_timeout_s):
                    raise self._failure("does not answer")
                part = self._process.stdout.read1(1 << 16)  # type: ignore[attr-defined]
                if not part:
                    raise self._failure("has ended")
                self._pending += part
        line, _, self._pending = self._pending.partition(b"\n")
        return line

    def _failure(self, what: str) -> RuntimeError:
        size = self._log.seek(0, 2)
        self._log.seek(max(0, size - _LOG_TAIL_BYTES))
        tail = " ".join(self._log.read().decode(errors="replace").split())
        said = f"; last output: {tail}" if tail else ""
        return RuntimeError(f"{self._module}: {what}{said}")

    def close(self) -> None:
        """Close the child's input, and kill the child if it does not exit in time."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self.resume()
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.close()
        self._wait_or_kill()
        self._process.stdout.close()
        self._log.close()


def own_child(module: str, prefix: Sequence[str] = ()) -> Child:
    """Start a child in our own environment."""
    environment = {"PYTHONPATH": agent_environment()["PYTHONPATH"]}
    child = Child(module, environment, Path(sys.executable), prefix)
    child.answer_timeout_s = EMULATED_START_TIMEOUT_MS / 1000  # it may compile kernels
    return child


def _command(module: str, environment: Mapping[str, str], python: Path) -> Sequence[str]:
    """Return the command line. It unsets PYTHONPATH, which is meant for our interpreter."""
    settings = [f"{name}={value}" for name, value in environment.items()]
    return ["env", "-u", "PYTHONPATH", *settings, str(python), serve.__file__, module]
