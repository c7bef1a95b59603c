"""One lane's means to read blocks from SSD: its AIO context, and the records of its kernels."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from dpu_agent.data.tiering import ssd_state
from dpu_agent.data.tiering._waiter_kernels import ATTEND
from dpu_agent.data.tiering.ssd_state import READINGS, SUBMITTED_AT_ONCE, Reader, SsdTier
from dpu_agent.segments.reads.aio import IO_EVENT, IOCB, IOVEC, AioContext
from kvlane.kernels.native.records import Address


class SsdReader:
    """The lane's thread works on it. Any thread may read the figures."""

    def __init__(self, tier_address: Address[SsdTier], commands: int, wake_fd: int) -> None:
        """``commands`` may wait at a time. Raise ``OSError`` without an AIO context."""
        self._context = context = AioContext(ssd_state.QUEUE_DEPTH, wake_fd)
        requests = np.full(SUBMITTED_AT_ONCE, context.blank, IOCB)
        self._arrays: dict[str, Any] = {
            "requests": requests,
            "request_addresses": requests.ctypes.data + np.arange(len(requests)) * IOCB.itemsize,
            "vectors": np.zeros((SUBMITTED_AT_ONCE, ssd_state.REQUEST_PAGES), IOVEC),
            "events": np.zeros(ssd_state.QUEUE_DEPTH, IO_EVENT),
            "no_wait": np.zeros(2, np.int64),
            "readings": np.zeros(READINGS, ssd_state.READING),
            "free": np.arange(READINGS),
            "queued": np.zeros(READINGS, np.int64),
            "arrived": np.zeros(READINGS, np.int64),
            "ended": np.zeros(READINGS, np.int64),
            "waiters": np.zeros(commands, ssd_state.WAITER),
        }
        self._record = record = np.zeros(1, ssd_state.READER)
        for field, array in self._arrays.items():
            record[field] = array.ctypes.data
        record["tier"], record["context"] = tier_address, context.handle
        record["attend"] = ATTEND.address
        record["io_submit"] = context.calls.io_submit
        record["io_getevents"] = context.calls.io_getevents
        record["free_count"], record["waiter_size"] = READINGS, commands
        record["depth"] = ssd_state.QUEUE_DEPTH
        self.address: Address[Reader] = Address(record.ctypes.data)
        self.on_close: Callable[[], None] = lambda: None

    def limit(self, requests: int) -> None:
        """Keep no more requests in flight from now on, but at least one. Any thread may call."""
        self._record["depth"] = min(max(requests, 1), ssd_state.QUEUE_DEPTH)

    def count(self, name: str) -> int:
        """Return one of the counters of ``READER``."""
        return int(self._record[name][0])

    def take_slowest_ns(self, now: int) -> int:
        """Return the time of the slowest read that runs, or has ended since the last call."""
        ended_ns, self._record["slowest_ns"] = self.count("slowest_ns"), 0
        begun_at = self._arrays["readings"]["begun_at"].copy()
        return max(ended_ns, now - int(begun_at[begun_at != 0].min(initial=now)))

    def close(self) -> None:
        """Wait for the reads in flight. The lane's thread must have ended."""
        self._context.close()
        self._arrays["readings"]["begun_at"] = 0
        self.on_close()
