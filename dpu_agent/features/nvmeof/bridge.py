"""The device of the target's lane. Its queue pairs lead to the target, not to a wire.

So NVMe commands pass the same state table as a host's capsules. A capsule is a receive completion,
a READ or WRITE is a copy between a block and a buffer, and a SEND is the response.
"""

from __future__ import annotations

import ctypes
import itertools
import struct
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.interface import RemoteRegion
from dpu_agent.data.arena import SEEN, Arena
from dpu_agent.features.nvmeof.exchange import Buffer, QueueEndedError
from dpu_agent.features.nvmeof.tasks import Allowance, Promise
from dpu_agent.features.nvmeof.wire import NvmeStatusError, Status
from kvlane.capsule import COMMAND_MAGIC, HEADER_BYTES, CommandStatus, Opcode
from kvlane.errors import VerbsError
from kvlane.limits import CAPSULE_VERSION, KEY_BYTES
from kvlane.native.calls import PROTOTYPE, Callbacks
from kvlane.system.anonymous_pages import anonymous_memory
from kvlane.verbs.calls import VerbCalls
from kvlane.verbs.enums import AccessFlags, QpState, WcStatus, WrOpcode
from kvlane.verbs.protocols import QpEndpoint, QpOptions
from kvlane.verbs.pump import COMPLETION_ROW, RECEIVE_ROW, SEND_ROW
from kvlane.verbs.records import RecordArray

ALL_BUFFERS = RemoteRegion(addr=0, length=1 << 63, rkey=1)
"""Only the target writes descriptors, and they name its own buffers."""
_HEADER = struct.Struct("<IBBHI2xHQIH34x")
_DESCRIPTOR = struct.Struct("<QII8x")
_RESPONSE = struct.Struct("<6xHI")
"""The status and the command id."""
_RESULT = struct.Struct("<B3xI")
_RESPOND, _READ = int(WrOpcode.SEND), int(WrOpcode.RDMA_READ)
_ARENA_KEY, _OTHER_KEY = 1, 2
assert _HEADER.size == HEADER_BYTES


class _Region(NamedTuple):
    addr: int
    length: int
    lkey: int
    rkey: int
    memory: object

    def close(self) -> None:
        """Do nothing."""


class BridgeSession:
    """One session: a queue pair for the lane, and a ``LaneSession`` for the target."""

    state = QpState.RTS

    def __init__(self, bridge: NvmeBridge, handle: int) -> None:
        self._bridge, self.handle = bridge, handle
        self.endpoint = QpEndpoint(bytes(16), 0, handle, 0, 0)
        self.receives: deque[tuple[int, ...]] = deque()
        self.awaited: dict[int, Promise[bytes]] = {}
        self.id, self._credits = 0, Allowance(0)
        self._on_end: Callable[[], None] = lambda: None
        self._numbers = itertools.cycle(range(1 << 16))
        self._is_open = True

    def begin(self, session_id: int, credits: int, on_end: Callable[[], None]) -> None:  # noqa: A002
        """Take the agent's answer to the opening."""
        self.id, self._credits, self._on_end = session_id, Allowance(credits), on_end

    async def ask(self, opcode: Opcode, keys: list[bytes]) -> bytes:
        """Send an EXIST or DELETE, and return each key's status."""
        return (await self._call(opcode, 0, len(keys), b"".join(keys)))[: len(keys)]

    async def move(
        self, opcode: Opcode, key: bytes, buffer: Buffer, nbytes: int, flags: int = 0
    ) -> tuple[int, int]:
        """Send a STORE or RETRIEVE, and return the key's status and the block's length."""
        body = key + _DESCRIPTOR.pack(buffer.address, ALL_BUFFERS.rkey, nbytes)
        return _RESULT.unpack_from(await self._call(opcode, flags, 1, body))

    async def _call(self, opcode: Opcode, flags: int, count: int, body: bytes) -> bytes:
        await self._credits.take(1)
        try:
            if not self._is_open:
                raise QueueEndedError
            number, length = next(self._numbers), HEADER_BYTES + len(body)
            while number in self.awaited:
                number = next(self._numbers)
            facts = flags, number, count, self.id, length, len(body) > count * KEY_BYTES
            header = _HEADER.pack(COMMAND_MAGIC, CAPSULE_VERSION, opcode, *facts)
            work_id, address, _, _ = self.receives.popleft()
            ctypes.memmove(address, header + body, length)
            self._bridge.complete(work_id, length)
            response = await self.awaited.setdefault(number, Promise())
        finally:
            self._credits.give_back(1)
        if status := _RESPONSE.unpack_from(response)[0]:
            is_full = status == CommandStatus.OVER_QUOTA and opcode == Opcode.STORE
            raise NvmeStatusError(Status.CAPACITY_EXCEEDED if is_full else Status.INTERNAL_ERROR)
        return response[HEADER_BYTES:]

    def connect(self, remote: QpEndpoint) -> None:
        """Do nothing."""

    def rouse_peer(self) -> None:
        """Do nothing."""

    def post_recv(self, requests: RecordArray) -> None:
        """Take buffers for capsules."""
        self.receives += requests.tolist()

    def post_send(self, requests: RecordArray) -> None:
        """Carry the requests out at once."""
        self._bridge.post_send(0, self.handle, requests.ctypes.data, len(requests))

    def close(self) -> None:
        """End the waits for responses."""
        self._is_open = False
        self._bridge.sessions.pop(self.handle, None)
        while self.awaited:
            self.awaited.popitem()[1].give(b"", QueueEndedError())
        self._on_end()


class NvmeBridge:
    """A ``Device`` and its only completion queue. ``step(now)`` does the target's pending work, and
    ``sleep(timeout_ns, wake_fd)`` waits for more."""

    name, max_message_bytes, moves_alone, handle = "NVMe over Fabrics", 1 << 31, False, 1

    def __init__(
        self, arena: Arena, step: Callable[[int], bool], sleep: Callable[[int, int], None]
    ) -> None:
        self.sessions: dict[int, BridgeSession] = {}
        self._arena, self._step, self._sleep = arena, step, sleep
        self._copy_arena = PROTOTYPE(arena.copier) if arena.copier != SEEN else None
        self._completions: deque[bytes] = deque()
        self._handles = itertools.count(1)
        self._callbacks, self._never_wanted = Callbacks(), np.zeros(1, np.int64)
        verbs = self._progress, self._poll_cq, self.post_send, self._post_recv, self._doze
        addresses = map(self._callbacks.add, verbs)
        self.calls = VerbCalls._make([0, self._never_wanted.ctypes.data, *addresses, 0])

    def complete(self, work_id: int, nbytes: int, status: int = 0) -> None:
        """Queue a completion for the lane."""
        self._completions.append(COMPLETION_ROW.pack(work_id, status, 0, nbytes, 0, 0, 0, 0))

    def _progress(self, _context: int, now: int, _second: int, _third: int) -> int:
        # While the lane has completions, a step would only find its own work unfinished.
        return bool(self._completions) or self._step(now)

    def _doze(self, _context: int, timeout_ns: int, wake_fd: int, _patient: int) -> int:
        if not self._completions:
            self._sleep(timeout_ns, wake_fd)
        return 0

    def _poll_cq(self, _context: int, _handle: int, out: int, most: int) -> int:
        if count := min(most, len(self._completions)):
            taken = b"".join([self._completions.popleft() for _ in range(count)])
            ctypes.memmove(out, taken, len(taken))
        return count

    def _post_recv(self, _context: int, handle: int, requests: int, count: int) -> int:
        rows = RECEIVE_ROW.iter_unpack(ctypes.string_at(requests, count * RECEIVE_ROW.size))
        self.sessions[handle].receives += rows
        return 0

    def post_send(self, _context: int, handle: int, requests: int, count: int) -> int:
        """Carry out the ``SEND_WR`` records at an address."""
        rows = SEND_ROW.iter_unpack(ctypes.string_at(requests, count * SEND_ROW.size))
        for work_id, opcode, is_signaled, _, local, nbytes, lkey, remote, _, _ in rows:
            ends = (local, remote) if opcode == _READ else (remote, local)
            if opcode == _RESPOND:
                response = ctypes.string_at(local, nbytes)
                self.sessions[handle].awaited.pop(_RESPONSE.unpack_from(response)[1]).give(response)
            elif self._copy_arena is None or lkey != _ARENA_KEY:
                ctypes.memmove(*ends, nbytes)
            elif self._copy_arena(*ends, nbytes, 0) < 0:
                self.complete(work_id, 0, WcStatus.LOC_PROT_ERR)
                break
            if is_signaled:
                self.complete(work_id, nbytes)
        return 0

    # The rest of ``Device`` and ``CompletionQueue``

    def alloc(self, nbytes: int) -> NDArray[np.uint8]:
        """Page-aligned zeroed memory."""
        return anonymous_memory(nbytes)

    def register(self, buffer: NDArray[np.uint8], access: AccessFlags) -> _Region:  # noqa: ARG002
        """Return a region whose key tells whether the memory needs the arena's copier."""
        key = _ARENA_KEY if buffer is self._arena.buffer else _OTHER_KEY
        return _Region(int(buffer.ctypes.data), buffer.nbytes, key, key, buffer)

    def create_cq(self, depth: int) -> NvmeBridge:  # noqa: ARG002
        """Return the completion queue."""
        return self

    def create_qp(self, cq: object, options: QpOptions) -> BridgeSession:  # noqa: ARG002
        """Return a new session, which ``sessions`` has under its endpoint's number."""
        handle = next(self._handles)
        return self.sessions.setdefault(handle, BridgeSession(self, handle))

    def poll(self, out: RecordArray) -> int:
        """Move completions into ``out``."""
        return self._poll_cq(0, 0, out.ctypes.data, len(out))

    def progress(self) -> bool:
        """Refuse: only the lane's compiled loop drives this device."""
        raise VerbsError("only a lane drives the NVMe target")

    def wait(self, timeout_ms: float, wake_fd: int = -1) -> None:
        """Sleep until the target has work."""
        self._doze(0, int(timeout_ms * 1e6), wake_fd, 0)

    def hold(self) -> AbstractContextManager[None]:
        """Hold nothing: one thread uses the device."""
        return nullcontext()

    def take_fault(self) -> BaseException | None:
        """Return and clear the error of a failed function in ``calls``."""
        return self._callbacks.take_fault()

    def counters(self) -> dict[str, int]:
        """Return no counters."""
        return {}

    def close(self) -> None:
        """Do nothing."""
