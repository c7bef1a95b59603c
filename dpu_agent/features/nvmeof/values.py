"""The values of one NVMe namespace, and a cluster's Key Value commands as a few capsules.

Blocks cannot be overwritten, so a new value takes another place of its key. In a cluster, the block
with the highest stamp counts, and the member ends the older ones. The lanes of an agent that works
alone need no Python; see ``data._value_kernels``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Protocol, TypeVar

import numpy as np
from numpy.typing import NDArray

from dpu_agent.config.nvmeof import NvmeNamespaceConfig
from dpu_agent.core.replicas import SharedValues, ValueKey
from dpu_agent.features.nvmeof.data._value_kernels import RETRIEVE_STATUS, STORE_STATUS
from dpu_agent.features.nvmeof.data.records import TURN_COUNT
from dpu_agent.features.nvmeof.exchange import Buffer
from dpu_agent.features.nvmeof.keys import EMPTY, FIRST, PLACES, KeyMap
from dpu_agent.features.nvmeof.tasks import Allowance
from dpu_agent.features.nvmeof.wire import ONLY_IF_ABSENT, ONLY_IF_PRESENT, NvmeStatusError, Status
from dpu_agent.tiers.lower_tier import key_rows
from kvlane.capsule import HEARTBEAT_KEY, CommandFlags, KeyStatus, Opcode
from kvlane.errors import KvlaneError

T = TypeVar("T")
_OK, _ABORTED = int(KeyStatus.OK), int(KeyStatus.ABORTED)
_PART = int(CommandFlags.PART)
_EMPTY_BLOCK_BYTES = 1
_STORE_TRIES = _READ_TRIES = 4
_CONDITIONS = {ONLY_IF_PRESENT: True, ONLY_IF_ABSENT: False}
"""Whether the key must have a value."""
OnLoop = Callable[[Coroutine[Any, Any, T]], Awaitable[T]]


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


class Values:
    """The commands need ``share``. They take a key's places, and need its turn: see ``in_turn``."""

    def __init__(self, name: str, config: NvmeNamespaceConfig) -> None:
        self.name, self.config, self.keys = name, config, KeyMap(name)
        self._turns: dict[bytes, Allowance] = {}
        self.is_shared = False

    @cached_property
    def tickets(self) -> NDArray[np.int64]:
        """For each hash of a key, the lanes' next ticket and the one being served.

        Each namespace has its own, because a command keeps its turn while its quota holds it back.
        """
        return np.zeros((TURN_COUNT, 2), np.int64)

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

    def share(self, shared: SharedValues, on_loop: OnLoop[Any]) -> None:
        """Order the values with those of a cluster from now on."""
        self._shared, self._on_loop, self.is_shared = shared, on_loop, True

    async def _find(
        self, session: LaneSession, places: list[bytes], *, fetches: bool = False
    ) -> int | None:
        """Return the place of the value, without counting a lookup."""
        statuses = await session.ask(Opcode.EXIST, [HEARTBEAT_KEY, *places])
        taken = [place for place in PLACES if statuses[1 + place] == _OK]
        if not self._shared.is_settled(key := self._key_of(places), taken):
            return await self._ask_cluster(self._shared.locate(key, fetches=fetches))
        return taken[0] if taken else None

    def _key_of(self, places: list[bytes]) -> ValueKey:
        return ValueKey(self.name, self.config.persistent, key_rows(places))

    async def _ask_cluster(self, work: Coroutine[Any, Any, T]) -> T:
        try:
            result: T = await self._on_loop(work)
        except KvlaneError:
            raise NvmeStatusError(Status.INTERNAL_ERROR) from None
        return result

    async def store(
        self, session: LaneSession, places: list[bytes], buffer: Buffer, nbytes: int, options: int
    ) -> None:
        """Store a value, unless a condition in ``options`` fails (KV 3.2.5)."""
        must_exist = _CONDITIONS.get(options & (ONLY_IF_PRESENT | ONLY_IF_ABSENT))
        if nbytes == 0:
            buffer.view[0] = 0
        status = await self._store_shared(session, places, buffer, nbytes, must_exist)
        if status is None:
            raise NvmeStatusError(Status.KEY_DOES_NOT_EXIST if must_exist else Status.KEY_EXISTS)
        if status != _OK:
            raise NvmeStatusError(Status(STORE_STATUS[status]))

    async def _store_shared(
        self,
        session: LaneSession,
        places: list[bytes],
        buffer: Buffer,
        nbytes: int,
        must_exist: bool | None,
    ) -> int | None:
        """Put the value into the place that the cluster chooses. It does the rest."""
        status, key, is_empty = _ABORTED, self._key_of(places), nbytes == 0
        for _ in range(_STORE_TRIES):  # a read may bring the place's former block back
            beginning = self._shared.begin_store(key, must_exist, is_empty=is_empty)
            if (store := await self._ask_cluster(beginning)) is None:
                return None
            try:
                block = places[store.place], buffer, max(nbytes, _EMPTY_BLOCK_BYTES)
                status, _ = await session.move(Opcode.STORE, *block)
                status = _OK if is_empty and status == KeyStatus.EXISTS else status
            finally:
                await self._ask_cluster(store.end(is_stored=status == _OK))
            if status != KeyStatus.EXISTS:
                break
        return status

    async def retrieve(
        self, session: LaneSession, places: list[bytes], buffer: Buffer, nbytes: int
    ) -> int:
        """Fill the buffer with up to ``nbytes`` of the value; return its length (KV 3.2.3)."""
        place = await self._find(session, places, fetches=True)
        status, length = await self._read(session, _block_at(places, place), buffer, nbytes)
        for tries_left in reversed(range(_READ_TRIES)):
            if status != KeyStatus.NOT_FOUND or place is None:
                break
            if not tries_left:
                raise NvmeStatusError(Status.INTERNAL_ERROR)
            # Another member has overwritten it, or its block here was damaged.
            place = await self._ask_cluster(self._shared.locate(self._key_of(places), fetches=True))
            status, length = await self._read(session, _block_at(places, place), buffer, nbytes)
        if status != _OK:
            raise NvmeStatusError(Status(RETRIEVE_STATUS[status]))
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
        place = await self._find(session, places)
        await session.ask(Opcode.EXIST, [_block_at(places, place)])
        return place is not None

    async def delete(self, session: LaneSession, places: list[bytes]) -> bool:
        """Delete the value; return whether there was one."""
        statuses = await session.ask(Opcode.DELETE, places)
        if _ABORTED in statuses:
            self._shared.refusal("a member or a disk has not confirmed its deletion")
            raise NvmeStatusError(Status.INTERNAL_ERROR)
        return _OK in statuses


def _block_at(places: list[bytes], place: int | None) -> bytes:
    """A key without a value asks for a block that cannot exist, so that the miss is counted."""
    return places[FIRST][:-1] + bytes([places[FIRST][-1] ^ 1]) if place is None else places[place]
