"""Servers of several processes that start slowly, and the processor time of their processes."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import socket
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

from kvlane_tools.bench.peers.interface import PeerUnavailableError
from kvlane_tools.bench.peers.processes import PeerProcess, find_program

LOOPBACK = "127.0.0.1"
_START_TIMEOUT_S = 1800.0
"""A first start fetches the model and compiles kernels, and several engines start at once."""
_LOOK_EVERY_S = 0.1
_LOG_TAIL_CHARS = 1000
_REDIS_ROOM = 1.27
"""Redis's memory for a byte of a block: its header takes a power of two to jemalloc's next size."""
_GROUP_FIELD = 2
"""The place of the process group among the fields that follow the name in proc_pid_stat(5)."""


def redis_cache_command(capacity_bytes: int, program: str = "redis-server") -> list[str]:
    """Return the command of Redis or Valkey as an LRU cache, without an address."""
    command = [find_program(program, f"install {program} (make bench-peers)")]
    command += ["--port", "0", "--save", "", "--maxmemory-policy", "allkeys-lru"]
    return [*command, "--maxmemory", str(int(capacity_bytes * _REDIS_ROOM))]


class GroupServer(PeerProcess):
    """A server and the processes that it starts. It does not inherit our PYTHONPATH."""

    def __init__(self, name: str, command: Sequence[str], environment: Mapping[str, str]) -> None:
        settings = [f"{variable}={value}" for variable, value in environment.items()]
        words = ["env", "-u", "PYTHONPATH", *settings, *command]
        if setpriv := shutil.which("setpriv"):
            # If we are killed, SIGKILL would leave the server no time to end its other processes.
            words = [setpriv, "--pdeathsig", "TERM", *words]
        super().__init__(name, lambda _: words)
        self.pid = self._process.pid

    def wait_for_port(self, port: int, host: str = LOOPBACK) -> None:
        """Return when the server listens, or raise ``PeerUnavailableError``."""
        deadline_s = time.monotonic() + _START_TIMEOUT_S
        while self._process.poll() is None and time.monotonic() < deadline_s:
            with socket.socket() as probe:
                if probe.connect_ex((host, port)) == 0:
                    return
            time.sleep(_LOOK_EVERY_S)
        raise PeerUnavailableError(f"{self._name} does not start; {self.last_output()}")

    def last_output(self) -> str:
        """Quote the end of the log, after its first exception, which is usually the cause."""
        log = self._log.read_text(errors="replace")
        first = re.search(r"\b\w+Error: .{1,300}", log[:-_LOG_TAIL_CHARS])
        cause = f"{first[0]}; " if first else ""
        return f"{cause}last output: {' '.join(log[-_LOG_TAIL_CHARS:].split())}"

    def close(self) -> None:
        """End the server, and then every process that it has left behind."""
        super().close()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)


class ProcessClocks:
    """The clocks of processor time of all processes that are now in some process groups."""

    def __init__(self, leaders: Mapping[str, int]) -> None:
        """``leaders`` has a name for each group; its other processes add their own names."""
        groups = {pid: name for name, pid in leaders.items()}
        self._names: dict[int, str] = {}
        self._seconds: dict[int, float] = {}
        for path in Path("/proc").glob("[0-9]*/stat"):
            with contextlib.suppress(OSError):  # the process has ended
                front, _, fields = path.read_text(errors="replace").rpartition(")")
                pid, group = int(path.parent.name), int(fields.split()[_GROUP_FIELD])
                if group in groups:
                    own_name = "" if pid == group else f": {front.partition('(')[2]}"
                    self._names[pid] = groups[group] + own_name

    def read_s(self) -> dict[str, float]:
        """Return the seconds so far by name. A process that has ended keeps its last reading."""
        seconds: dict[str, float] = defaultdict(float)
        for pid, name in self._names.items():
            with contextlib.suppress(OSError):
                self._seconds[pid] = time.clock_gettime(_clock_of(pid))
            seconds[name] += self._seconds.get(pid, 0.0)
        return dict(seconds)


def _clock_of(pid: int) -> int:
    """Return what clock_getcpuclockid(3) does. It counts nanoseconds, and /proc only ticks."""
    return (~pid << 3) | 2
