"""The tables, the lock and the compiled verbs that a TCP device and its queue pairs share."""

from __future__ import annotations

import itertools
import os
import select
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.errors import VerbsError
from kvlane.kernels.native._active_set_kernels import new_active_set
from kvlane.kernels.native.calls import PROTOTYPE, Exported
from kvlane.limits import MAX_TCP_QUEUE_PAIRS, MAX_TCP_REGIONS
from kvlane.transport.tcp import _verb_kernels as kernels
from kvlane.transport.tcp._readiness_kernels import MAX_DESCRIPTORS
from kvlane.transport.tcp._socket_kernels import SCRATCH_WORDS
from kvlane.transport.tcp.buffers import BufferPool
from kvlane.transport.tcp.records import DEVICE, MAX_MESSAGE_BYTES, RANGE, Fault
from kvlane.transport.verbs.calls import FAULT, VerbCalls
from kvlane.transport.verbs.device_lock import waking_lock
from kvlane.transport.verbs.records import new_records

_LEAST_SUMMED_BYTES = 64 << 10
"""Shorter blocks share a frame with their neighbours, which saves a system call for each."""
_GENERATIONS = (1 << 24) // MAX_TCP_QUEUE_PAIRS
"""A handle is also a queue pair's number, which has 24 bits."""
_FAULTS = {
    Fault.QP_CLOSED: "the queue pair is closed",
    Fault.CQ_CLOSED: "the completion queue is closed",
    Fault.NOT_CONNECTED: "the queue pair is not connected; call connect first",
    Fault.BAD_REQUEST: f"a request is no SEND, WRITE or READ of up to {MAX_MESSAGE_BYTES} bytes, "
    "or it is inline",
}
_VERBS = (kernels.PROGRESS, kernels.POLL_CQ, kernels.POST_SEND, kernels.POST_RECV, kernels.SLEEP)


class DeviceCore:
    """All but ``run`` and ``wait`` needs ``lock``."""

    def __init__(self, regions: NDArray[Any] | None = None) -> None:
        """``regions`` is the table of another device, to share."""
        self._functions = {
            each: PROTOTYPE(each.address) for each in (*_VERBS, kernels.PREPARE_WAIT, kernels.WAIT)
        }
        records = new_records(DEVICE, 1)
        self.record = records[0]
        self.buffers = BufferPool(self.record)
        self.regions = np.zeros(MAX_TCP_REGIONS, RANGE) if regions is None else regions
        self.cqs = np.zeros(MAX_TCP_QUEUE_PAIRS, np.int64)
        self.qps = np.zeros(MAX_TCP_QUEUE_PAIRS, np.int64)
        self._arrays: dict[str, Any] = {
            "regions": self.regions,
            "cqs": self.cqs,
            "qps": self.qps,
            "active": new_active_set(MAX_TCP_QUEUE_PAIRS),
            "wanted": np.zeros(1, np.int64),
            "scratch": np.zeros(SCRATCH_WORDS, np.int64),
            "descriptors": _new_descriptors(),
        }
        for name, array in self._arrays.items():
            self.record[name] = array.ctypes.data
        for name in ("kick_fd", "waiters_fd"):
            self.record[name] = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._epoll = select.epoll()
        self.record["epoll_fd"] = self._epoll.fileno()
        self._handles = itertools.count()
        self.lock = waking_lock(self.record)
        context = [int(records.ctypes.data), int(self.record["wanted"])]
        addresses = [verb.address for verb in _VERBS]
        self.calls = VerbCalls._make([*context, *addresses, _LEAST_SUMMED_BYTES])

    def free_row(self, column: NDArray[np.int64], what: str) -> int:
        """Return the first row of a table that holds 0, or raise ``VerbsError``."""
        if self.record["is_closed"]:
            raise VerbsError("the device is closed")
        if column[row := int(column.argmin())]:
            raise VerbsError(f"all {len(column)} {what} of the TCP device are in use; close one")
        return row

    def new_handle(self, row: int) -> int:
        """Return a handle that differs from those which the row has had lately."""
        generation = 1 + next(self._handles) % (_GENERATIONS - 1)
        return generation * MAX_TCP_QUEUE_PAIRS + row

    def set_qp(self, handle: int, address: int) -> None:
        """Show a queue pair's record to the kernels, or with 0 take it away."""
        self.qps[handle % MAX_TCP_QUEUE_PAIRS] = address
        self.record["qp_rows"] = max(self.record["qp_rows"], handle % MAX_TCP_QUEUE_PAIRS + 1)
        self.wake_waiters()

    def run(self, verb: Exported, first: int = 0, second: int = 0, third: int = 0) -> int:
        """Call a verb, and raise its fault."""
        with self.lock:
            result: int = self._functions[verb](self.calls.context, first, second, third)
            if result == FAULT and (error := self.take_fault()):
                raise error
        return result

    def take_fault(self) -> VerbsError | None:
        """Return and clear the error of a failed verb."""
        fault = int(self.record["fault"])
        self.record["fault"] = 0
        return VerbsError(_FAULTS[Fault(fault)]) if fault else None

    def wait(self, timeout_ms: float, wake_fd: int) -> None:
        """Sleep until there may be work; other threads may use the device meanwhile."""
        descriptors = _new_descriptors()
        address = descriptors.ctypes.data
        with self.lock:
            if not (count := self.run(kernels.PREPARE_WAIT, address, wake_fd)):
                return
            self.record["waiters"] += 1
        try:
            self._functions[kernels.WAIT](0, address, count, max(int(timeout_ms * 1e6), 0))
        finally:
            with self.lock:
                self.record["waiters"] -= 1
                self._settle()

    def wake_waiters(self) -> None:
        """Have the next turn, and the threads in ``wait``, look at all sockets anew."""
        self.record["sweep_at"] = 0
        if self.record["waiters"]:
            self.record["has_rung"] = 1
            os.eventfd_write(int(self.record["waiters_fd"]), 1)

    def close(self) -> None:
        """Refuse new queues and regions, and end all sleeps."""
        if not self.record["is_closed"]:
            self.record["is_closed"] = 1
            self.wake_waiters()
            self._settle()

    def forget_threads(self) -> None:
        """Drop the parent's threads in a forked child."""
        self.lock = waking_lock(self.record)
        for name in ("waiters", "sleepers", "has_rung"):
            self.record[name] = 0

    def _settle(self) -> None:
        """Reset or close the descriptors once no thread waits on them."""
        record = self.record
        if record["waiters"]:
            return
        if record["has_rung"]:
            record["has_rung"] = 0
            os.eventfd_read(int(record["waiters_fd"]))
        if record["is_closed"]:
            os.close(int(record["waiters_fd"]))
            os.close(int(record["kick_fd"]))
            self._epoll.close()
            record["epoll_fd"] = -1


def _new_descriptors() -> NDArray[np.int64]:
    return np.empty(MAX_DESCRIPTORS, np.int64)
