"""Server processes of peers, which end with the benchmark however it exits."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from kvlane.kernels.jit import CACHE_DIR
from kvlane_tools.bench.peers.interface import PeerUnavailableError

PEERS_FOLDER = CACHE_DIR.parent / "bench-peers"
"""The environment that ``make bench-peers`` makes."""
_READY_TIMEOUT_S = 20.0
_STOP_TIMEOUT_S = 5.0
_LOG_TAIL_CHARS = 500


def find_program(name: str, needs: str) -> str:
    """Return a program's path, or raise ``PeerUnavailableError`` with the remedy ``needs``."""
    path = shutil.which(name, path=PEERS_FOLDER / "bin") or shutil.which(name)
    if path is None:
        raise PeerUnavailableError(f"no {name} on the search path; {needs}")
    return path


def dying_with_us(command: Sequence[str]) -> list[str]:
    """Wrap a command in setpriv, if installed, so that it is killed when this process dies.

    The signal is SIGKILL, because no other signal ends a paused process.
    """
    setpriv = shutil.which("setpriv")
    prefix = [setpriv, "--pdeathsig", "KILL"] if setpriv else []
    return [*prefix, *command]


class Pausable:
    """A process that leads its own process group, and can be paused with that group."""

    _process: subprocess.Popen[bytes]

    def pids(self) -> list[int]:
        """Return the process's id, as ``BenchPeer.pids`` does."""
        return [self._process.pid]

    def pause(self) -> None:
        """Suspend the process group."""
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resume the process group."""
        self._signal(signal.SIGCONT)

    def _signal(self, number: signal.Signals) -> None:
        if self._process.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, number)

    def _wait_or_kill(self) -> None:
        try:
            self._process.wait(_STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()


class PeerProcess(Pausable):
    """A server process with its own temporary folder."""

    def __init__(self, name: str, command: Callable[[Path], Sequence[str]]) -> None:
        self._name = name
        self._folder = tempfile.TemporaryDirectory(prefix=f"kvlane-bench-{name}-")
        self.folder = Path(self._folder.name)
        self._log = self.folder / "log"
        try:
            with self._log.open("wb") as log:
                # A session of its own, or Ctrl-C would end it before its client.
                self._process = subprocess.Popen(
                    dying_with_us(command(self.folder)),
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
        except BaseException:
            self._folder.cleanup()
            raise
        self.pid = self._process.pid

    def connect(self, address: str | tuple[str, int]) -> socket.socket:
        """Wait until the server listens, and connect by TCP or Unix socket."""
        family = socket.AF_UNIX if isinstance(address, str) else socket.AF_INET
        deadline = time.monotonic() + _READY_TIMEOUT_S
        while True:
            sock = socket.socket(family, socket.SOCK_STREAM)
            try:
                sock.connect(address)
            except OSError as error:
                sock.close()
                if self._process.poll() is not None or time.monotonic() > deadline:
                    raise PeerUnavailableError(f"{self._name} {self._failure_text()}") from error
                time.sleep(0.02)
            else:
                return sock

    def _failure_text(self) -> str:
        tail = self._log.read_text(errors="replace")[-_LOG_TAIL_CHARS:]
        return f"does not listen; last output: {' '.join(tail.split())}"

    def close(self) -> None:
        """End the process and delete its folder."""
        self.resume()
        self._process.terminate()
        self._wait_or_kill()
        with contextlib.suppress(OSError):
            self._folder.cleanup()
