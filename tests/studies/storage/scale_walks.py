"""The part of ``scale`` that walks a whole tier: backups, an NVMe List, and the log's cursor.

The blocks have 4 KiB, because a backup reads them all. Its memory follows their number.
"""

from __future__ import annotations

import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, closing
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

import host_driver
from dpu_agent.nvmeof.values.keys import NO_NAMES, PLACES, KeyMap, name_of
from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.io_queue import Workers
from dpu_agent.segments.segment_log import SegmentLog
from host_driver.emulated import LaunchedAgent
from kvlane.capsule import KeyArray
from kvlane.errors import KvlaneError
from kvlane_tools.bench.report import BenchResult, Better, Goal, summarise
from kvlane_tools.bench.rounds import Progress
from kvlane_tools.nvme_host import NvmeHost
from kvlane_tools.ports import reserved_port
from tests.studies.storage.sparse_log import SparseLog

_BLOCK_BYTES, _SEGMENT_BLOCKS, _PAGE_BYTES = 4096, 1024, 1 << 20
_MOST_MB, _MOST_HOLD_MS = 100, 10
StartAgent = Callable[..., AbstractContextManager[LaunchedAgent]]
"""Takes the directories and further settings."""


def memory_bytes(agent: LaunchedAgent, name: str) -> int:
    """Return a figure of the agent's ``/proc/PID/status``."""
    status = Path(f"/proc/{agent.pid}/status").read_text()
    return int(status.partition(f"{name}:")[2].split()[0]) << 10


def _more_mb(agent: LaunchedAgent, work: Callable[[], int], blocks: int) -> float:
    """Return the agent's peak memory during some work, beyond that before it."""
    Path(f"/proc/{agent.pid}/clear_refs").write_text("5")  # this resets the peak
    before_bytes = memory_bytes(agent, "VmRSS")
    if (found := work()) != blocks:
        raise KvlaneError(f"a walk has found {found} of {blocks} blocks; see the agent's log")
    return (memory_bytes(agent, "VmHWM") - before_bytes) / 1e6


def _count_keys(address: str) -> int:
    with NvmeHost(address) as host:
        count, page = 1, host.list_keys(nbytes=_PAGE_BYTES)
        while len(page) > 1:  # a page begins with the last key of the one before
            count += len(page) - 1
            page = host.list_keys(page[-1], _PAGE_BYTES)
    return count


def _value_keys(keys: KeyMap, segment: int, count: int) -> KeyArray:
    names = [name_of(b"%016d" % (segment * count + number)) for number in range(count)]
    return keys.blocks_of(np.array(names, NO_NAMES.dtype))[:: len(PLACES)]


class _TimedLock(threading.Condition):
    """Notes the longest processor time that a thread has spent inside."""

    longest_s = _began_s = 0.0

    def __enter__(self) -> bool:
        is_taken = super().__enter__()
        self._began_s = time.thread_time()
        return is_taken

    def __exit__(self, *error: Any) -> None:
        self.longest_s = max(self.longest_s, time.thread_time() - self._began_s)
        super().__exit__(*error)


def _longest_hold_ms(config: SegmentLogConfig) -> float:
    lock = _TimedLock()
    with closing(SegmentLog.open(config, workers=Workers(new_lock=lambda: lock))) as log:
        lock.longest_s = 0.0
        for _ in log.cursor().rest():
            pass
        return 1000 * lock.longest_s


def walks(name: str, start: StartAgent, progress: Progress, blocks: int) -> list[BenchResult]:
    """Measure each walk once, in an agent of its own, because a first backup takes minutes."""
    log = SparseLog(_BLOCK_BYTES, _SEGMENT_BLOCKS, partial(_value_keys, KeyMap("nvme")))
    segments = max(blocks // _SEGMENT_BLOCKS, 1)
    blocks, capacity_bytes = segments * _SEGMENT_BLOCKS, (segments * 6 // 5 + 9) * log.segment_bytes
    found = {}
    with tempfile.TemporaryDirectory(prefix="kvlane-bench-scale-") as root:
        log.write(folder := Path(root, "files"), segments)
        (target := Path(root, "target")).mkdir()
        settings = [f"nvme.capacity_bytes={capacity_bytes}", f"store.block_bytes={_BLOCK_BYTES}"]
        for row in ("first-backup", "next-backup"):
            progress(f"{row} of {blocks} blocks")
            with start([folder], *settings, f"backup.target={target}") as agent:
                create = host_driver.AdminClient(agent.control).create_backup
                found[row] = _more_mb(agent, lambda: create().figures["blocks"], blocks)  # noqa: B023
        progress(f"a List of {blocks} keys")
        with reserved_port() as port:
            address = f"tcp://127.0.0.1:{port}"
            with start([folder], *settings, f"nvmeof.listen=[{address}]") as agent:
                found["list"] = _more_mb(agent, partial(_count_keys, address), blocks)
        config = SegmentLogConfig((folder,), capacity_bytes, log.segment_bytes, _BLOCK_BYTES)
        hold_ms = _longest_hold_ms(config)
    rows = [(row, "more MB", value, _MOST_MB) for row, value in found.items()]
    return [
        summarise(
            f"{name}-{row}-{blocks}", unit, [value], "the budget", [most], Goal(1, Better.LOWER)
        )
        for row, unit, value, most in [*rows, ("longest-lock", "ms", hold_ms, _MOST_HOLD_MS)]
    ]
