"""An agent's tiers as its event loop uses them: look up, pin, persist and delete."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterator

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.cache.store import Statuses
from dpu_agent.data.blocks import Blocks
from dpu_agent.data.tiering.awaited import NONE_REFUSED, NONE_REMOVED, AwaitedBlocks
from dpu_agent.tiers.lower_tier import Mask
from dpu_agent.tiers.lower_tiers import LowerTiers
from kvlane.capsule import KeyArray, KeyStatus, Opcode
from kvlane.seams import Clock

OK, NOT_FOUND = int(KeyStatus.OK), int(KeyStatus.NOT_FOUND)
Positions = NDArray[np.intp]


class TierAccess:
    """All methods belong to the agent's loop."""

    def __init__(
        self, blocks: Blocks, lower: LowerTiers | None, clock: Clock = time.monotonic_ns
    ) -> None:
        self._clock = clock
        self.store = blocks.store
        self.stores = blocks.stores
        self._blocks, self._lower = blocks, lower

    def close(self) -> None:
        """Leave the lower tiers alone, which are about to close."""
        self._lower = None

    def exist(self, keys: KeyArray) -> Statuses:
        """OK for each key that some tier has, else NOT_FOUND."""
        statuses = self.store.exist(keys)
        for store in self.stores[1:]:
            statuses[store.exist(keys) == OK] = OK
        return statuses

    def is_readable(self, keys: KeyArray) -> Mask:
        """True for each key with a block in some tier, unless its last read has failed."""
        found = self.is_in_files(keys)
        for store in self.stores:
            if store is not self._blocks.cold:
                found |= store.exist(keys) == OK
        return found

    def is_in_files(self, keys: KeyArray) -> Mask:
        """True for each key with a copy in the files, unless its last read has failed."""
        files, unreadable = self._blocks.cold, self._blocks.unreadable
        if files is None or unreadable is None:
            return np.zeros(len(keys), np.bool_)
        slots = files.peek(keys)[:, 0]
        found: Mask = (slots >= 0) & ~unreadable[slots]
        return found

    @contextlib.contextmanager
    def kept(self, keys: KeyArray) -> Iterator[KeyArray]:
        """Pin blocks of the first tier without counting a use; gives the keys that no tier has."""
        slots = self.store.hold(keys)
        self.store.let_move(slots, may=True)
        try:
            missing = keys[slots < 0]
            for store in self.stores[1:]:
                missing = missing[store.exist(missing) != OK]
            yield missing
        finally:
            self.store.let_move(slots, may=False)
            self.unpin(slots)

    async def pinned_pieces(self, keys: KeyArray) -> AsyncIterator[tuple[Positions, SlotArray]]:
        """Pin blocks in the first tier, as many at a time as fit; yield their positions and slots.

        The caller unpins each piece. A block that never comes is absent, or has found no room.
        """
        rows = np.arange(len(keys))
        while len(rows):
            left = keys[rows]
            if self._lower is not None and (self.exist(left) != self.store.exist(left)).any():
                await self._ask_lower(Opcode.RETRIEVE, left)
            slots = self.store.pin(left, self._clock())
            if not (is_pinned := slots >= 0).any():
                return
            yield rows[is_pinned], slots[is_pinned]
            rows = rows[~is_pinned & self.is_readable(left)]

    def promote(self, keys: KeyArray, done: Callable[[Callable[[], None]], None]) -> None:
        """Promote as many blocks as fit; any thread may call. The tier thread then calls
        ``done(release)``, and the blocks stay in the first tier until ``release()``."""

        def resume(awaited: AwaitedBlocks, then: Callable[[], None], **_: object) -> None:  # noqa: ARG001
            done(then)

        if (lower := self._lower) is not None:
            now = self._clock()
            lower.take(AwaitedBlocks(Opcode.RETRIEVE, keys, 0, 0, 0, 0, now, False), resume)

    def unpin(self, slots: SlotArray) -> None:
        """Give pins back; any thread may call."""
        pinned = slots[slots >= 0]
        self.store.unpin(pinned, self.store.generations(pinned))

    async def persist(self, keys: KeyArray) -> Statuses:
        """Sync blocks to the files; each is then OK, NOT_PERSISTENT or NOT_FOUND."""
        if self._lower is not None:
            await self._ask_lower(Opcode.STORE, keys)
        statuses = self.exist(keys)
        statuses[(statuses == OK) & ~self.is_in_files(keys)] = KeyStatus.NOT_PERSISTENT
        return statuses

    async def delete(self, keys: KeyArray) -> Statuses:
        """Delete blocks from all tiers, with the statuses of a host's DELETE."""
        statuses = self.exist(keys)
        self.store.delete(keys)
        if self._lower is not None and not await self._ask_lower(Opcode.DELETE, keys):
            statuses[:] = KeyStatus.ABORTED
        return statuses

    async def _ask_lower(self, opcode: Opcode, keys: KeyArray, room_for: int = 0) -> bool:
        """Hand the lower tiers a command; a STORE may ask for the room of so many bytes. Promoted
        blocks and granted room stay until the next ``await``."""
        loop = asyncio.get_running_loop()
        result: asyncio.Future[bool] = loop.create_future()

        def deliver(succeeded: bool, release: Callable[[], None]) -> None:
            if not result.done():
                result.set_result(succeeded)
            loop.call_soon(lambda: None if self._lower is None else release())

        def resume(
            awaited: AwaitedBlocks,  # noqa: ARG001 - the tiers pass both by name
            then: Callable[[], None],
            *,
            succeeded: bool = True,
            removed: Mask = NONE_REMOVED,  # noqa: ARG001
            refusals: Statuses = NONE_REFUSED,  # noqa: ARG001
        ) -> None:
            loop.call_soon_threadsafe(deliver, succeeded, then)

        assert self._lower is not None
        waiting = self._clock(), bool(room_for), [room_for]
        awaited = AwaitedBlocks(opcode, keys.copy(), 0, 0, 0, 0, *waiting)
        self._lower.take(awaited, resume)
        return await result
