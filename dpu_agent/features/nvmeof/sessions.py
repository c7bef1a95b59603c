"""A controller's session with the agent, which is open in all lanes of the target."""

from __future__ import annotations

import ctypes
import itertools
import struct
from collections.abc import Callable

import numpy as np

from dpu_agent.base.interface import RemoteRegion
from dpu_agent.features.nvmeof.bridge import BridgeQueuePair, Bridges, NvmeBridge
from dpu_agent.features.nvmeof.data import _bridge_kernels as kernels
from dpu_agent.features.nvmeof.data._value_kernels import BUFFERS_RKEY
from dpu_agent.features.nvmeof.exchange import Buffer, QueueEndedError
from dpu_agent.features.nvmeof.tasks import Allowance, Promise
from dpu_agent.features.nvmeof.values import Values
from dpu_agent.features.nvmeof.wire import NvmeStatusError, Status
from kvlane.capsule import COMMAND_MAGIC, HEADER_BYTES, CommandStatus, Opcode
from kvlane.errors import SessionNotFoundError
from kvlane.limits import CAPSULE_VERSION, KEY_BYTES
from kvlane.verbs.protocols import QpEndpoint

ALL_BUFFERS = RemoteRegion(addr=0, length=1 << 63, rkey=BUFFERS_RKEY)
"""Only the target writes descriptors, and they name its own buffers."""
_HEADER = struct.Struct("<IBBHI2xHQIH34x")
_DESCRIPTOR = struct.Struct("<QII8x")
_RESPONSE = struct.Struct("<6xHI")
"""The status and the command id."""
_RESULT = struct.Struct("<B3xI")
assert _HEADER.size == HEADER_BYTES


class BridgeSession:
    """The lanes send its capsules. In a cluster Python does, as a ``LaneSession``."""

    def __init__(self, token: int, first: NvmeBridge) -> None:
        self.peer, self._first = QpEndpoint(bytes(16), 0, token, 0, 0), first
        self.pairs: dict[NvmeBridge, BridgeQueuePair] = {}
        self.awaited: dict[int, Promise[bytes]] = {}
        self.id, self._credits = 0, Allowance(0)
        self._numbers = itertools.cycle(range(1 << 16))

    @property
    def handle(self) -> int:
        """The address of its record in the first lane."""
        return self.pairs[self._first].handle

    @property
    def is_open(self) -> bool:
        """Whether the agent has not closed it in the first lane."""
        return bool(self.pairs[self._first].record.is_open)

    def begin(self, session_id: int, credits: int, values: Values) -> None:  # noqa: A002
        """Take the agent's answer to the opening."""
        self.id, self._credits = session_id, Allowance(credits)
        for pair in self.pairs.values():
            record = pair.record
            record.id, record.credit_count = session_id, credits
            record.is_pythons, record.is_persistent = values.is_shared, values.config.persistent
            record.places, record.turns = values.keys.table.ctypes.data, values.tickets.ctypes.data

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
            if not self.is_open:
                raise QueueEndedError
            number, length = next(self._numbers), HEADER_BYTES + len(body)
            while number in self.awaited:
                number = next(self._numbers)
            facts = flags, number, count, self.id, length, len(body) > count * KEY_BYTES
            header = _HEADER.pack(COMMAND_MAGIC, CAPSULE_VERSION, opcode, *facts)
            kernels.submit(self.handle, np.frombuffer(header + body, np.uint8))
            response = await self.awaited.setdefault(number, Promise())
        finally:
            self._credits.give_back(1)
        if status := _RESPONSE.unpack_from(response)[0]:
            is_full = status == CommandStatus.OVER_QUOTA and opcode == Opcode.STORE
            raise NvmeStatusError(Status.CAPACITY_EXCEEDED if is_full else Status.INTERNAL_ERROR)
        return response[HEADER_BYTES:]


class Sessions:
    """The sessions of all controllers; for the first lane's thread."""

    def __init__(self, bridges: Bridges) -> None:
        self._bridges, self._tokens = bridges, itertools.count(1)
        self._opening: dict[int, BridgeSession] = {}
        self._open: dict[int, BridgeSession] = {}
        bridges.on_connect = self._join
        bridges.record.respond = bridges.callbacks.add(self._respond)

    def prepare(self) -> BridgeSession:
        """Return a session that the agent can open with its ``peer``. ``end_opening`` follows."""
        token = next(self._tokens)
        return self._opening.setdefault(token, BridgeSession(token, self._bridges.each[0]))

    def end_opening(self, session: BridgeSession) -> None:
        """Note that the agent has opened or refused a session."""
        del self._opening[session.peer.qp_num]

    def watch(self, session: BridgeSession, on_end: Callable[[], None]) -> None:
        """Call ``on_end`` when the agent closes a session; raise if it has done so already."""
        if not session.is_open:
            raise SessionNotFoundError("the agent has closed the session; connect again")

        def end() -> None:
            del self._open[session.handle]
            while session.awaited:
                session.awaited.popitem()[1].give(b"", QueueEndedError())
            on_end()

        self._open[session.handle] = session
        session.pairs[self._bridges.each[0]].on_close = end

    def _join(self, token: int, pair: BridgeQueuePair) -> None:
        """Each lane calls this from its own thread, perhaps after another has failed to open."""
        if (session := self._opening.get(token)) is not None:
            session.pairs[pair.bridge] = pair

    def _respond(self, handle: int, address: int, nbytes: int, _unused: int) -> int:
        response = ctypes.string_at(address, nbytes)
        self._open[handle].awaited.pop(_RESPONSE.unpack_from(response)[1]).give(response)
        self._bridges.want_python()
        return 0
