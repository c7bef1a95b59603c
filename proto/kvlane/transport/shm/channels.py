"""The helper threads that act as an shm device's DMA channels."""

from __future__ import annotations

import ctypes
import logging
import os
import threading
import weakref
from contextlib import suppress
from functools import partial

from kvlane.base.system.processors import usable_processors
from kvlane.kernels.jit import JIT_ENABLED
from kvlane.kernels.native.calls import Callbacks
from kvlane.kernels.native.records import Address
from kvlane.limits import MAX_CHANNELS
from kvlane.transport.shm import _channel_kernels as kernels
from kvlane.transport.shm._channel_kernels import CHANNELS, HELPER, MAX_PATIENCE_NS
from kvlane.transport.verbs.records import RecordArray, new_records

AUTO_CHANNELS = 0
"""The channel count that selects ``automatic_channels``."""
_MOST_BY_ITSELF = 4

_libc = ctypes.CDLL(None)
_log = logging.getLogger(__name__)


def channels_for(processors: int, devices: int = 1) -> int:
    """Return the default channels per device. Together they get half of the processors, or both of
    two, because the peer sleeps during a copy."""
    together = max(processors // 2, min(processors, 2))
    return min(max(together // devices, 1), _MOST_BY_ITSELF)


def automatic_channels(devices: int = 1) -> int:
    """Return ``channels_for`` the processors that this process may use."""
    return channels_for(usable_processors(), devices)


class Channels:
    """A device's DMA channels: the driving thread, and one helper thread for each other channel.

    Helpers start at the first large copy. They need compiled atomics, so plain Python has none.
    """

    def __init__(self, count: int = AUTO_CHANNELS) -> None:
        self.count = min(count or automatic_channels(), MAX_CHANNELS)
        self._records = new_records(CHANNELS, 1)
        self._record = self._records[0]
        self._helpers = new_records(HELPER, max(self.count - 1, 1))
        self._helpers.event_fd[:] = -1
        self._helpers.patience_ns[:] = MAX_PATIENCE_NS
        self._threads: list[threading.Thread] = []
        self._callbacks = Callbacks()
        self.address: Address[kernels.Channels] = Address(self._records.ctypes.data)
        # A reference to self would be a cycle and would delay finalisation.
        start = partial(_start, self._records, self._helpers, self._threads)
        self._record.start = self._callbacks.add(start)
        self._record.table = self._helpers.ctypes.data
        self._record.count = self.count if JIT_ENABLED else 1
        self._compile()
        self._end = weakref.finalize(self, _end, self._records, self._helpers, self._threads)
        self._end.atexit = False
        _all.add(self)

    def _compile(self) -> None:
        """Compile now: a fork during compilation would leave the child's compiler locked."""
        self._record.closing = 1
        kernels.serve(self.address, 0)
        self._record.closing = 0

    def take_fault(self) -> BaseException | None:
        """Return and clear the exception that interrupted the start of helpers."""
        return self._callbacks.take_fault()

    def counters(self) -> dict[str, int]:
        """Return the counters of shared copies and of the helpers."""
        return {
            "channel_jobs": int(self._record.jobs),
            "channel_wakes": int(self._record.wakes),
            "channel_helper_pieces": int(self._helpers.pieces.sum()),
            "channel_helper_sleeps": int(self._helpers.sleeps.sum()),
        }

    def close(self) -> None:
        """Stop the helpers. No copy may follow."""
        self._end()

    def abandon(self) -> None:
        """Close the channels in a forked child, which has no helper threads."""
        self._threads.clear()
        self._end()


def _start(
    records: RecordArray, helpers: RecordArray, threads: list[threading.Thread], *_: int
) -> int:
    """Start the helper threads. The kernels call this at the first large copy."""
    records[0].started = 1
    count = int(records[0].count)
    try:
        for index in range(count - 1):
            helpers.event_fd[index] = os.eventfd(0, os.EFD_CLOEXEC)
            busy = {_libc.sched_getcpu()}
            arguments = (records, helpers, index, os.sched_getaffinity(0) - busy or busy)
            name = f"kvlane-channel-{index + 1}"
            thread = threading.Thread(target=_serve, args=arguments, name=name, daemon=True)
            thread.start()
            threads.append(thread)
            records[0].helpers = index + 1
    except (OSError, RuntimeError) as error:
        began = len(threads) + 1
        _log.warning("the shm transport copies with %d of %d channels: %s", began, count, error)
    return 0


def _serve(records: RecordArray, _helpers: RecordArray, index: int, processors: set[int]) -> None:
    # Linux often runs a woken thread on the waker's processor, which is busy with the same job.
    with suppress(OSError):
        os.sched_setaffinity(0, processors)
    kernels.serve(Address(records.ctypes.data), index)


def _end(records: RecordArray, helpers: RecordArray, threads: list[threading.Thread]) -> None:
    record = records[0]
    record.closing = 1
    record.count = 1
    record.helpers = 0
    for thread, fd in zip(threads, helpers.event_fd, strict=False):
        os.eventfd_write(int(fd), 1)
        if thread is not threading.current_thread():
            thread.join()
    for fd in helpers.event_fd[helpers.event_fd >= 0]:
        os.close(int(fd))
    helpers.event_fd[:] = -1


_all: weakref.WeakSet[Channels] = weakref.WeakSet()


def _abandon_all() -> None:
    for channels in list(_all):
        channels.abandon()


os.register_at_fork(after_in_child=_abandon_all)
