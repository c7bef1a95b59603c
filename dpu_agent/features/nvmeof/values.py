"""The values of one NVMe namespace: each Key Value command as a few capsules.

Blocks cannot be overwritten, so a new value takes the key's other place, and then the old block is
deleted. A crash between the two leaves both, and the first place counts.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

from dpu_agent.config.nvmeof import NvmeNamespaceConfig
from dpu_agent.features.nvmeof.exchange import Buffer
from dpu_agent.features.nvmeof.keys import EMPTY, FIRST, PLACES, SECOND, KeyMap
from dpu_agent.features.nvmeof.tasks import Allowance
from dpu_agent.features.nvmeof.wire import ONLY_IF_ABSENT, ONLY_IF_PRESENT, NvmeStatusError, Status
from kvlane.capsule import HEARTBEAT_KEY, CommandFlags, KeyStatus, Opcode

T = TypeVar("T")
_OK, _ABORTED = int(KeyStatus.OK), int(KeyStatus.ABORTED)
_PERSISTENT, _PART = int(CommandFlags.PERSISTENT), int(CommandFlags.PART)
_STORE_STATUS = {
    KeyStatus.NO_SPACE.value: Status.CAPACITY_EXCEEDED,
    KeyStatus.BAD_LENGTH.value: Status.INVALID_VALUE_SIZE,
    KeyStatus.BAD_DATA.value: Status.INVALID_VALUE_SIZE,
}
_RETRIEVE_STATUS = {
    KeyStatus.NOT_FOUND.value: Status.KEY_DOES_NOT_EXIST,
    KeyStatus.BAD_DATA.value: Status.UNRECOVERED_ERROR,
}
_EMPTY_BLOCK_BYTES = 1
_STORE_TRIES, _RACED = 8, (KeyStatus.OK, KeyStatus.EXISTS, KeyStatus.NOT_PERSISTENT)


class LaneSession(Protocol):
    """A session with the lane. A refused capsule raises ``NvmeStatusError``."""

    async def ask(self, opcode: Opcode, keys: list[bytes]) -> bytes:
        """Send an EXIST or DELETE, and return each key's status."""

    async def move(
        self, opcode: Opcode, key: bytes, buffer: Buffer, nbytes: int, flags: int = 0
    ) -> tuple[int, int]:
        """Send a STORE or RETRIEVE, and return the key's status and the block's length."""


@dataclass(frozen=True, slots=True)
class AgentFacts:
    """The properties of the agent that its namespaces depend on."""

    capacity_bytes: int
    value_bytes: int
    """The longest value."""
    has_files: bool = False
    is_member: bool = False


class Values:
    """The methods but ``in_turn`` take a key's places, and need its turn."""

    def __init__(self, name: str, config: NvmeNamespaceConfig, facts: AgentFacts) -> None:
        self.name, self.config, self.keys = name, config, KeyMap(name)
        self._facts = facts
        self._turns: dict[bytes, Allowance] = {}

    async def in_turn(
        self,
        key: bytes,
        session: Callable[[Values], Awaitable[LaneSession]],
        method: Callable[..., Coroutine[Any, Any, T]],
        *arguments: object,
    ) -> T:
        """Run a method after the key's earlier commands. No method waits for a host."""
        turn = self._turns.get(key) or self._turns.setdefault(key, Allowance(1))
        await turn.take(1)
        try:
            return await method(await session(self), self.keys.places_of(key), *arguments)
        finally:
            turn.give_back(1)
            if turn.left:
                del self._turns[key]

    async def _find(self, session: LaneSession, places: list[bytes]) -> int | None:
        """Return the place of the value, without counting a lookup."""
        statuses = await session.ask(Opcode.EXIST, [HEARTBEAT_KEY, *places])
        taken = [place for place in PLACES if statuses[1 + place] == _OK]
        # In a cluster, the second block may be that of a Store which another member is running.
        if len(taken) > 1 and not self._facts.is_member:
            await self._remove(session, [places[place] for place in taken[1:]])
        return taken[0] if taken else None

    async def _remove(self, session: LaneSession, blocks: list[bytes]) -> bool:
        statuses = await session.ask(Opcode.DELETE, blocks)
        if _ABORTED in statuses:
            raise NvmeStatusError(Status.INTERNAL_ERROR)
        return _OK in statuses

    async def store(
        self, session: LaneSession, places: list[bytes], buffer: Buffer, nbytes: int, options: int
    ) -> None:
        """Store a value, unless a condition in ``options`` fails (KV 3.2.5)."""
        old = await self._find(session, places)
        if old is None and options & ONLY_IF_PRESENT:
            raise NvmeStatusError(Status.KEY_DOES_NOT_EXIST)
        if old is not None and options & ONLY_IF_ABSENT:
            raise NvmeStatusError(Status.KEY_EXISTS)
        for _ in range(_STORE_TRIES):
            status = await self._overwrite(session, places, old, buffer, nbytes)
            if not self._facts.is_member or status not in _RACED:
                break
            # Two members' Stores may delete each other's blocks. The last to delete sees that.
            old = await self._find(session, places)
            if old is not None and status != KeyStatus.EXISTS:
                break
            status = _ABORTED
        if status != _OK:
            raise NvmeStatusError(_STORE_STATUS.get(status, Status.INTERNAL_ERROR))

    async def _overwrite(
        self,
        session: LaneSession,
        places: list[bytes],
        old: int | None,
        buffer: Buffer,
        nbytes: int,
    ) -> int:
        """Put the value into a free place, delete the old one, and return a ``KeyStatus``."""
        new = EMPTY if nbytes == 0 else SECOND if old == FIRST else FIRST
        if self._facts.has_files or self._facts.is_member:
            # An evicted block may return after a crash, and the directory may not know a block yet.
            await self._remove(session, [places[place] for place in PLACES if place != old])
        if new == EMPTY:
            buffer.view[0], nbytes = 0, _EMPTY_BLOCK_BYTES
        flags = _PERSISTENT * self.config.persistent
        status, _ = await session.move(Opcode.STORE, places[new], buffer, nbytes, flags)
        if status == KeyStatus.NOT_PERSISTENT and new != old:
            await self._remove(session, [places[new]])
        if status != _OK and not (status == KeyStatus.EXISTS and new == old):
            return status
        if old is not None and old != new:
            await self._remove(session, [places[old]])
        return _OK

    async def retrieve(
        self, session: LaneSession, places: list[bytes], buffer: Buffer, nbytes: int
    ) -> int:
        """Fill the buffer with up to ``nbytes`` of the value; return its length (KV 3.2.3)."""
        place = await self._find(session, places) or FIRST
        status, length = await self._read(session, places[place], buffer, nbytes)
        if status == KeyStatus.NOT_FOUND and self._facts.is_member:
            place = await self._find(session, places) or FIRST  # another member has overwritten it
            status, length = await self._read(session, places[place], buffer, nbytes)
        if status != _OK:
            raise NvmeStatusError(_RETRIEVE_STATUS.get(status, Status.INTERNAL_ERROR))
        return 0 if place == EMPTY else length

    async def _read(
        self, session: LaneSession, block: bytes, buffer: Buffer, nbytes: int
    ) -> tuple[int, int]:
        nbytes = max(nbytes, _EMPTY_BLOCK_BYTES)
        status, length = await session.move(Opcode.RETRIEVE, block, buffer, nbytes)
        if status == KeyStatus.BAD_LENGTH:
            status, _ = await session.move(Opcode.RETRIEVE, block, buffer, nbytes, _PART)
        return status, length

    async def exist(self, session: LaneSession, places: list[bytes]) -> bool:
        """Return whether the key has a value, and count that as one lookup."""
        place = await self._find(session, places) or FIRST
        return _OK in await session.ask(Opcode.EXIST, [places[place]])

    async def delete(self, session: LaneSession, places: list[bytes]) -> bool:
        """Delete the value; return whether there was one."""
        return await self._remove(session, places)
