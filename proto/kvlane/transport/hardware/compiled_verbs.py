"""The compiled data path of one device: its records, its lock, and the errors of its kernels."""

from __future__ import annotations

import errno
import math
import os
import select
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.errors import DeviceLostError, QueueFullError, VerbsError, cause_in
from kvlane.kernels.native.calls import PROTOTYPE
from kvlane.limits import MAX_DEVICE_QUEUES
from kvlane.transport.hardware import _verb_kernels as kernels
from kvlane.transport.hardware.core import Sleepers
from kvlane.transport.hardware.failures import GONE, POSTING, explained
from kvlane.transport.hardware.records import (
    COMPLETION_BYTES,
    DEVICE,
    POLL_BATCH,
    QUEUE,
    REQUEST_BYTES,
    RING,
    DataFault,
)
from kvlane.transport.verbs.calls import FAULT, PostResult, VerbCalls
from kvlane.transport.verbs.device_lock import waking_lock
from kvlane.transport.verbs.records import RECV_WR, SEND_WR, WC, RecordArray, new_records
from kvlane.transport.verbs.structs import IbvContext

_GENERATIONS = 1 << 29
"""A handle is a generation and a slot, and must leave 17 bits of a ticket free."""
_LONGEST_MESSAGE_BYTES = 0xFFFFFFFF
_TEXTS = {
    DataFault.QP_CLOSED: "the queue pair is closed",
    DataFault.CQ_CLOSED: "the completion queue is closed",
    DataFault.NOT_CONNECTED: "nothing can be posted before the queue pair is connected",
    DataFault.BAD_OPCODE: "opcode {value} is not SEND, RDMA WRITE or RDMA READ",
    DataFault.BAD_LENGTH: "a work request moves 0 to {most} bytes, not {value}",
    DataFault.INLINE: "queue pairs are created without inline data; leave INLINE out",
    DataFault.SUMS: "this device cannot checksum READs; leave sum_addr at 0",
    DataFault.POLL_FAILED: f"polling a completion queue failed; it has overrun, or {GONE}",
    DataFault.ARMING_FAILED: f"arming a completion queue failed; {GONE}",
    DataFault.CHANNEL_FAILED: f"a completion channel has failed; {GONE}",
    DataFault.LOST: "the RDMA port is being opened again; connect again",
}
_FATAL = (DataFault.POLL_FAILED, DataFault.ARMING_FAILED, DataFault.CHANNEL_FAILED)
_REFUSALS = {
    DataFault.SENDS_REFUSED: "posting sends",
    DataFault.RECEIVES_REFUSED: "posting receives",
    DataFault.QP_ENDED: "the queue pair has ended, since posting",
}


class QueueRecord:
    """A queue's record, with the memory that it points to."""

    def __init__(self, pointer: int, *memory: NDArray[Any]) -> None:
        array = new_records(QUEUE, 1)
        self._memory = array, *memory
        self.address = int(array.ctypes.data)
        self.fields = array[0]
        self.fields.pointer = pointer
        self.handle = 0
        self.on_refusal: Callable[[], None] = lambda: None


class CompiledVerbs:
    """Every method that touches a record takes ``lock``, which compiled loops hold too."""

    def __init__(
        self, context: IbvContext, function: Callable[[str], int], max_message_bytes: int
    ) -> None:
        """``function(name)`` returns the address of a function of the context's libibverbs."""
        self._array = new_records(DEVICE, 1)
        self._record = record = self._array[0]
        self._memory: dict[str, NDArray[Any]] = {}
        self._queues: dict[int, QueueRecord] = {}
        self._generation = 0
        self.recovers = False
        """Whether the device's port is opened again after a failure."""
        self.failure = ""
        """The fault after which such a device has stopped using its completion queues."""
        self.bind(context, max_message_bytes)
        record.get_cq_event = function("ibv_get_cq_event")
        record.ack_cq_events = function("ibv_ack_cq_events")
        self._point("queues", np.zeros(MAX_DEVICE_QUEUES, np.int64))
        self._point("requests", np.zeros(REQUEST_BYTES, np.uint8))
        self._point("completions", np.zeros(POLL_BATCH * COMPLETION_BYTES, np.uint8))
        self._point("wanted", np.zeros(1, np.int64))
        self._watch_open_cqs()
        verbs = kernels.PROGRESS, kernels.POLL_CQ, kernels.POST_SEND, kernels.POST_RECV
        addresses = [verb.address for verb in (*verbs, kernels.SLEEP)]
        self.calls = VerbCalls._make([self._array.ctypes.data, int(record.wanted), *addresses, 0])
        self._arm = PROTOTYPE(kernels.ARM.address)
        self._waiters = Sleepers()
        record.waiters, record.waiters_fd = self._waiters.count_address, self._waiters.fd
        record.kick_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self.lock = waking_lock(record)

    def bind(self, context: IbvContext, max_message_bytes: int) -> None:
        """Call the provider of a context from now on; no queue of another one is in use."""
        for name in ("poll_cq", "req_notify_cq", "post_send", "post_recv"):
            self._record[name] = getattr(context, name)
        self._record.max_message_bytes = min(max_message_bytes, _LONGEST_MESSAGE_BYTES)
        self.failure = ""

    def use_regions(self, table: NDArray[Any]) -> None:
        """Look up the keys of requests in a port's REGION records."""
        self._point("regions", table)

    def _point(self, field: str, memory: NDArray[Any]) -> None:
        self._record[field] = memory.ctypes.data
        self._memory[field] = memory

    # Queues

    def add_cq(self, pointer: int, channel: int, fd: int) -> QueueRecord:
        """Enter a completion queue, whose channel has the non-blocking descriptor ``fd``. Without
        a ``pointer`` it is empty until ``repoint``."""
        peeked = np.zeros(COMPLETION_BYTES, np.uint8)
        queue = QueueRecord(pointer, peeked)
        queue.fields.channel, queue.fields.fd = channel, fd
        queue.fields.peeked = peeked.ctypes.data
        with self.lock:
            self._enter(queue)
            self._watch_open_cqs()
            self._waiters.kick()  # they do not watch the new queue yet
        return queue

    def repoint(self, cq: QueueRecord, pointer: int, channel: int, fd: int) -> None:
        """Put another of the device's queues behind a completion queue's handle."""
        with self.lock:
            cq.fields.pointer, cq.fields.channel, cq.fields.fd = pointer, channel, fd
            self._watch_open_cqs()
            self._waiters.kick()

    def suspend(self) -> None:
        """Stop using the device's completion queues. The next poll of each reports that."""
        with self.lock:
            for cq in self._open_cqs():
                cq.fields.pointer = cq.fields.is_armed = cq.fields.has_peeked = 0
                cq.fields.is_lost = 1
            self._watch_open_cqs()
            self._waiters.kick()

    def add_qp(self, pointer: int, send_depth: int, receive_depth: int) -> QueueRecord:
        """Enter a queue pair."""
        depths = send_depth, receive_depth
        wr_ids = [np.zeros(1 << (depth - 1).bit_length(), np.int64) for depth in depths]
        rings = new_records(RING, len(depths))
        rings.depth = depths
        rings.mask = [len(each) - 1 for each in wr_ids]
        rings.wr_ids = [each.ctypes.data for each in wr_ids]
        queue = QueueRecord(pointer, rings, *wr_ids)
        queue.fields.rings = rings.ctypes.data
        with self.lock:
            if len(self._memory["requests"]) < max(depths) * REQUEST_BYTES:
                self._point("requests", np.zeros(max(depths) * REQUEST_BYTES, np.uint8))
            self._enter(queue)
        return queue

    def remove(self, queue: QueueRecord) -> None:
        """Make a queue's handle invalid; kernels then leave its pointer alone."""
        with self.lock:
            if self._queues.pop(queue.handle, None) is None:
                return
            self._memory["queues"][queue.handle % MAX_DEVICE_QUEUES] = 0
            if queue.fields.channel:
                self._watch_open_cqs()
                self._waiters.kick()

    def _enter(self, queue: QueueRecord) -> None:
        if len(self._queues) == MAX_DEVICE_QUEUES:
            raise VerbsError(f"a device has at most {MAX_DEVICE_QUEUES} queues; close some")
        slots = self._memory["queues"]
        slot = int(slots[: len(self._queues) + 1].argmin())
        self._generation = self._generation % _GENERATIONS + 1
        queue.handle = queue.fields.handle = self._generation * MAX_DEVICE_QUEUES + slot
        self._queues[queue.handle] = queue
        slots[slot] = queue.address

    def _open_cqs(self) -> list[QueueRecord]:
        return [
            each for each in self._queues.values() if each.fields.channel and each.fields.pointer
        ]

    def _watch_open_cqs(self) -> None:
        cqs = self._open_cqs()
        self._record.watched_count = 0  # in case that a signal's exception comes in between
        self._point("watched", np.array([cq.address for cq in cqs], np.int64))
        self._point("descriptors", np.zeros(len(cqs) + 2, np.int64))
        self._record.watched_count = len(cqs)
        self._channel_fds = [int(cq.fields.fd) for cq in cqs]

    # The verbs, for callers in Python

    def poll(self, cq: QueueRecord, out: RecordArray) -> int:
        """Move completions into ``out``."""
        rows = np.zeros(len(out), WC)
        count = self._call(self.calls.poll_cq, cq, rows)
        out[:count] = rows[:count]
        return count

    def post_send(self, qp: QueueRecord, requests: RecordArray) -> None:
        """Post all requests or none."""
        self._post(self.calls.post_send, qp, np.ascontiguousarray(requests, SEND_WR))

    def post_recv(self, qp: QueueRecord, requests: RecordArray) -> None:
        """Post all requests or none."""
        self._post(self.calls.post_recv, qp, np.ascontiguousarray(requests, RECV_WR))

    def _post(self, verb: int, qp: QueueRecord, rows: NDArray[Any]) -> None:
        if self._call(verb, qp, rows) == PostResult.QUEUE_FULL:
            raise QueueFullError(
                f"the queue has no room for {len(rows)} work requests; take completions first, or "
                f"make the queue deeper"
            )

    def _call(self, verb: int, queue: QueueRecord, rows: NDArray[Any]) -> int:
        with self.lock:
            result = PROTOTYPE(verb)(self.calls.context, queue.handle, rows.ctypes.data, len(rows))
            return self._checked(result)

    def _checked(self, result: int) -> int:
        if result == FAULT:
            raise self.take_fault() or VerbsError("the device failed; open it anew")
        return result

    def wait(self, timeout_ms: float, wake_fd: int) -> None:
        """Sleep without the lock, so that another thread can post at once meanwhile."""
        with self.lock:
            if self._record.is_closed or self._checked(self._arm(self.calls.context, 0, 0, 0)):
                return
            channels = self._channel_fds
            self._waiters.enter()
        try:
            ready = _sleep([*channels, self._waiters.fd, wake_fd], timeout_ms)
        finally:
            self._waiters.leave()
        has_failed = any(ready.get(fd, 0) & (select.POLLERR | select.POLLHUP) for fd in channels)
        if has_failed:
            with self.lock:
                if channels is self._channel_fds:  # else a queue was closed meanwhile
                    raise VerbsError(_TEXTS[DataFault.CHANNEL_FAILED])

    def take_fault(self) -> VerbsError | None:
        """Return and clear the error of the first kernel that has failed."""
        with self.lock:
            record = self._record
            fault, value = DataFault(int(record.fault)), int(record.fault_value)
            record.fault = DataFault.NONE
            if fault is DataFault.NONE:
                return None
            if self.recovers and fault in _FATAL:
                self.failure = cause_in(_TEXTS[fault])
                self.suspend()
            if self.recovers and fault in (*_FATAL, DataFault.LOST):
                return DeviceLostError(_TEXTS[fault])
            if fault not in _REFUSALS:
                return VerbsError(_TEXTS[fault].format(value=value, most=record.max_message_bytes))
            if (queue := self._queues.get(int(record.fault_handle))) is not None:
                queue.on_refusal()
            code = errno.EIO if value == -1 else abs(value)
            return VerbsError(explained(_REFUSALS[fault], os.strerror(code), code, POSTING))

    def close(self) -> None:
        """Make all handles invalid, and end every sleep."""
        with self.lock:
            if self._record.is_closed:
                return
            self._record.is_closed = 1
            for queue in list(self._queues.values()):
                self.remove(queue)
            self._waiters.close()
            kick_fd, self._record.kick_fd = int(self._record.kick_fd), -1
            os.close(kick_fd)

    def leave_to_parent(self) -> None:
        """In a forked child: make all handles invalid, and replace the lock, which may be held."""
        self._memory["wanted"][0] = self._record.sleepers = 0
        self.lock = waking_lock(self._record)
        self._waiters.leave_to_parent()
        self.close()


def _sleep(descriptors: list[int], timeout_ms: float) -> dict[int, int]:
    """Sleep until input or timeout; return the events of the ready descriptors."""
    poller = select.poll()
    for fd in descriptors:
        if fd >= 0:
            poller.register(fd, select.POLLIN)
    return dict(poller.poll(math.ceil(max(timeout_ms, 0))))
