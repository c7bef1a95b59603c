"""The device of one of the target's lanes. Its queue pairs lead to the target, not to a wire.

So NVMe commands pass the same state table as a host's capsules. A capsule is a receive completion,
a READ or WRITE is a copy between a block and a buffer, and a SEND is the response.
"""

from __future__ import annotations

import mmap
import os
import select
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import GATE_WORDS
from dpu_agent.config.nvmeof import CMX, NvmeofConfig
from dpu_agent.data.arena import Arena
from dpu_agent.nvmeof.data import _bridge_kernels as kernels
from dpu_agent.nvmeof.data import libraries, records
from dpu_agent.nvmeof.data._command_kernels import COMPLETION_WORDS
from dpu_agent.nvmeof.data.records import OwnedRecord
from dpu_agent.nvmeof.limits import MAX_CONNECTIONS
from dpu_agent.nvmeof.namespace_values import AgentFacts
from kvlane.errors import VerbsError
from kvlane.kernels.native._epoll_kernels import EVENT_WORDS, TAG_AT
from kvlane.kernels.native.calls import PROTOTYPE, Callbacks
from kvlane.transport.verbs.calls import VerbCalls
from kvlane.transport.verbs.enums import AccessFlags, QpState
from kvlane.transport.verbs.protocols import Device, QpEndpoint, QpOptions
from kvlane.transport.verbs.records import RECV_WR, RecordArray

_OTHER_KEY = kernels.ARENA_KEY + 1


class _Region(NamedTuple):
    addr: int
    length: int
    lkey: int
    rkey: int
    memory: object

    def close(self) -> None:
        """Do nothing."""


class Bridges:
    """The bridges of all lanes, and what they share. The first one's lane runs the Python."""

    def __init__(self, arena: Arena, count: int, config: NvmeofConfig, facts: AgentFacts) -> None:
        self._owned, self.callbacks = OwnedRecord(records.TARGET), Callbacks()
        self.record, self.address = self._owned.fields, self._owned.address
        self.nic: Device | None = None
        self.on_connect: Callable[[int, BridgeQueuePair], None] = lambda _token, _pair: None
        """Gets each new queue pair, with the ``qp_num`` that its opener has given as the peer's."""
        record = self.record
        record.event_words, record.event_fd_at = EVENT_WORDS, TAG_AT
        record.lane_count, record.control_fd = count, -1
        record.value_bytes, record.has_files = facts.value_bytes, facts.has_files
        record.refusals = facts.refusals_address
        record.takes_delete = config.profile != CMX
        record.aes, record.crc32c = libraries.aes_address(), libraries.crc32c_address()
        record.links = self._owned.words(1 << records.LINK_BITS)
        record.work = self._owned.words(records.WORK_BYTES // 8)
        self.each = [NvmeBridge(self, arena) for _ in range(count)]
        record.first = self.each[0].address
        record.bridges = self._owned.keep(np.array([bridge.address for bridge in self.each]))

    def want_python(self) -> None:
        """Have the first lane call Python in its next turn; only that lane's thread may ask."""
        self.record.is_python_wanted = self.each[0].record.has_news = 1

    def least_used(self) -> NvmeBridge:
        """Return the bridge for a new queue. Of equal ones it is the last, which runs no Python."""
        return min(reversed(self.each), key=lambda bridge: bridge.io_queues)

    def close(self) -> None:
        """Close the descriptors, after the lanes have stopped."""
        for bridge in self.each:
            bridge.close_descriptors()


class BridgeQueuePair:
    """A session's queue pair in one lane."""

    state = QpState.RTS

    def __init__(self, bridge: NvmeBridge, room: int) -> None:
        self.bridge, self._owned = bridge, OwnedRecord(records.SESSION)
        self.record, self.handle = self._owned.fields, self._owned.address
        self.endpoint = QpEndpoint(bytes(16), 0, 0, 0, 0)
        self.on_close: Callable[[], None] = lambda: None
        record = self.record
        record.bridge, record.is_open, record.receive_room = bridge.address, 1, room
        record.credits = self._owned.keep(np.arange(room))
        record.awaited = self._owned.words(room)
        record.receives = self._owned.keep(np.zeros(room, RECV_WR))

    def connect(self, remote: QpEndpoint) -> None:
        """Join the session that the target is opening."""
        self.bridge.shared.on_connect(remote.qp_num, self)

    def rouse_peer(self) -> None:
        """Do nothing."""

    def post_recv(self, requests: RecordArray) -> None:
        """Take buffers for capsules."""
        self._post(self.bridge.calls.post_recv, requests)

    def post_send(self, requests: RecordArray) -> None:
        """Carry the requests out at once."""
        self._post(self.bridge.calls.post_send, requests)

    def _post(self, verb: int, requests: RecordArray) -> None:
        PROTOTYPE(verb)(self.bridge.address, self.handle, requests.ctypes.data, len(requests))

    def close(self) -> None:
        """End the session's commands."""
        if self.record.is_open:
            kernels.end_session(self.handle)
            self.on_close()


class NvmeBridge:
    """A ``Device`` and its only completion queue. ``poller`` has all that wakes its lane."""

    name, max_message_bytes, moves_alone, handle = "NVMe over Fabrics", 1 << 31, False, 1

    def __init__(self, shared: Bridges, arena: Arena) -> None:
        self.shared, self._arena, self._owned = shared, arena, OwnedRecord(records.BRIDGE)
        self.record, self.address = self._owned.fields, self._owned.address
        self.io_queues = 0
        """The number of its connections that are I/O queues, or may become such."""
        self.poller = select.epoll()
        self._verbs = [verb.address for verb in kernels.VERBS]
        self._never_wanted = self._owned.words(1)
        record = self.record
        record.address, record.target, record.copier = self.address, shared.address, arena.copier
        record.epoll_fd = self.poller.fileno()
        record.bell = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        record.gate, record.queues = map(self._owned.words, (GATE_WORDS, MAX_CONNECTIONS))
        record.stocks = self._owned.keep(np.zeros(2 * records.SIZE_COUNT, records.STOCK))
        record.scratch = self._owned.words(records.SCRATCH_BYTES // 8)
        self.poller.register(record.bell, select.EPOLLIN)

    @property
    def _nic(self) -> Device | None:
        """The RDMA port's device, if this bridge's lane drives it."""
        return self.shared.nic if self is self.shared.each[0] else None

    @property
    def calls(self) -> VerbCalls:
        """The verbs for the lane's loop."""
        wanted = self._nic.calls.wanted if self._nic else self._never_wanted
        return VerbCalls._make([self.address, wanted, *self._verbs, 0])

    def hold(self) -> AbstractContextManager[Any]:
        """Hold the NIC. The first lane has been in Python, which may have woken a task."""
        if self is self.shared.each[0]:
            self.shared.want_python()
        return self._nic.hold() if self._nic else nullcontext()

    def alloc(self, nbytes: int) -> NDArray[np.uint8]:
        """Return zeroed memory in small pages, because a capsule touches little of its buffer."""
        area = mmap.mmap(-1, nbytes, mmap.MAP_PRIVATE)
        with suppress(OSError):  # Linux may lack huge pages
            area.madvise(mmap.MADV_NOHUGEPAGE)
        return np.frombuffer(area, np.uint8)

    def register(self, buffer: NDArray[np.uint8], access: AccessFlags) -> _Region:  # noqa: ARG002
        """Return a region whose key tells whether the memory needs the arena's copier."""
        key = kernels.ARENA_KEY if buffer is self._arena.buffer else _OTHER_KEY
        return _Region(int(buffer.ctypes.data), buffer.nbytes, key, key, buffer)

    def create_cq(self, depth: int) -> NvmeBridge:
        """Return the completion queue."""
        self.record.completions = self._owned.words(depth * COMPLETION_WORDS)
        self.record.completion_room = depth
        return self

    def create_qp(self, cq: object, options: QpOptions) -> BridgeQueuePair:  # noqa: ARG002
        """Return a new session's queue pair."""
        return BridgeQueuePair(self, options.max_recv_wr)

    def poll(self, out: RecordArray) -> int:
        """Move completions into ``out``."""
        return int(PROTOTYPE(self.calls.poll_cq)(self.address, 0, out.ctypes.data, len(out)))

    def progress(self) -> bool:
        """Refuse: only the lane's compiled loop drives this device."""
        raise VerbsError("only a lane drives the NVMe target")

    def wait(self, timeout_ms: float, wake_fd: int = -1) -> None:
        """Sleep until the target has work."""
        PROTOTYPE(self.calls.sleep)(self.address, int(timeout_ms * 1e6), wake_fd, 0)

    def take_fault(self) -> BaseException | None:
        """Return and clear the error of a failed function in ``calls``."""
        return self.shared.callbacks.take_fault() or (self._nic.take_fault() if self._nic else None)

    def counters(self) -> dict[str, int]:
        """Return no counters."""
        return {}

    def close(self) -> None:
        """Do nothing: the lane closes its completion queue while other lanes still run."""

    def close_descriptors(self) -> None:
        """Close the bell and the poller."""
        os.close(self.record.bell)
        self.poller.close()
