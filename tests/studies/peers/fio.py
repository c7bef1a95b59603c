"""fio: the raw rate of the disk.

It runs one libaio job with O_DIRECT and our block size and depth, on a prewritten file in the same
directory. Writes call fdatasync every ``depth`` blocks, like our group commit, and sync at the end.
io_uring was no faster (1.0).
"""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

from kvlane_tools.bench.peers.interface import PeerFailedError
from kvlane_tools.bench.peers.processes import dying_with_us, find_program

FIO = "fio"
_TIMEOUT_S = 300.0


class Fio:
    """Runs fio once a turn."""

    def __init__(self, folder: Path, block_bytes: int, depth: int, total_bytes: int) -> None:
        self._program = find_program(FIO, "make bench-peers installs it")
        self._file = folder / "fio"
        self._block_bytes, self._depth, self._total_bytes = block_bytes, depth, total_bytes

    def write_gbps(self) -> float:
        """One turn of writes that are durable at its end."""
        return _gbps_of(self._run("write", f"--fdatasync={self._depth}", "--end_fsync=1"), "write")

    def read_gbps(self) -> float:
        """One turn of random reads, each block once."""
        return _gbps_of(self._run("randread"), "read")

    def read_seconds_per_gb(self) -> float:
        """The processor time of such a turn."""
        job = self._run("randread")
        return float(job["usr_cpu"] + job["sys_cpu"]) / 100 / _gbps_of(job, "read")

    def _run(self, pattern: str, *more: str) -> Any:
        command = [
            *(self._program, "--name=kvlane", f"--filename={self._file}", "--output-format=json"),
            *(f"--rw={pattern}", "--direct=1", "--ioengine=libaio", "--overwrite=1"),
            *(f"--bs={self._block_bytes}", f"--iodepth={self._depth}"),
            *(f"--size={self._total_bytes}", *more),
        ]
        ran = subprocess.run(
            dying_with_us(command), capture_output=True, text=True, timeout=_TIMEOUT_S, check=False
        )
        if ran.returncode:
            raise PeerFailedError(FIO, " ".join(ran.stderr.split())[-300:])
        (job,) = json.loads(ran.stdout)["jobs"]
        return job


def _gbps_of(job: Any, side: str) -> float:
    """Use the whole job's run time, because fio's own rate excludes the syncs."""
    return float(job[side]["io_bytes"]) / (float(job["job_runtime"]) / 1e3) / 1e9
