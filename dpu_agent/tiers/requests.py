"""The requests by which lanes and features ask the lower tiers.

Any thread may submit one. Requests begin in the tier thread in the order of their submission, and
each is answered once, in that thread.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.ages import AgeClock, stored_s_in
from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.cache.stamps import UNDATED
from dpu_agent.cache.store import BlockStore, Statuses
from dpu_agent.data.tiering.room_queue import Need, RoomQueue
from dpu_agent.tiers.lower_tier import Mask, fitting_count, reserve_for
from dpu_agent.tiers.movers.mover import TierMover
from dpu_agent.tiers.movers.promotion import Wish
from dpu_agent.tiers.movers.replacement import Replacement
from dpu_agent.tiers.movers.stacked_mover import Mover
from dpu_agent.tiers.ssd.nvme import NvmeTier
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.keys import key_names

Release = Callable[[], None]
type Answer[T] = Callable[[T, Release], None]
"""Receives a result, and a function that it must call once to end the request's pins."""


def no_pins() -> None:
    """The ``Release`` of a request that has pinned nothing."""


@dataclass(frozen=True, slots=True)
class TierStack:
    """The parts on which requests work."""

    mover: Mover
    """Serves all tiers."""
    lowest: TierMover
    """Serves the last two."""
    memories: Sequence[BlockStore]
    """The tiers in memory, from the top."""
    room: RoomQueue
    """Gives out the room of the top tier."""
    files: NvmeTier | None = None


@dataclass(eq=False)
class Request[T](ABC):
    """Work on some blocks, whose result is a ``T``."""

    keys: KeyArray

    def __post_init__(self) -> None:
        self.keys = self.keys.copy()  # a cancelled caller may reuse its array

    @abstractmethod
    def begin(self, tiers: TierStack, answer: Answer[T], now: int) -> None:
        """Start the work without blocking. The answer may come before this returns."""


class Promote(Request[Statuses]):
    """Brings as many blocks as fit into the top tier, and pins them."""

    def begin(self, tiers: TierStack, answer: Answer[Statuses], now: int) -> None:
        """Answer with each key's final refusal or OK; with no statuses if none is refused."""

        def end(wish: Wish) -> None:
            names = key_names(self.keys) if wish.refusals else []
            refusals = [wish.refusals.get(name, KeyStatus.OK) for name in names]
            answer(np.array(refusals, np.uint8), partial(tiers.mover.end, wish))

        tiers.mover.want(self.keys, end, now)


class Persist(Request[None]):
    """Syncs blocks to the lowest tier as persistent ones."""

    def begin(self, tiers: TierStack, answer: Answer[None], _now: int) -> None:
        """Answer with the copies pinned, so that the caller can check which exist."""

        def end() -> None:
            copies = tiers.mover.hold_copies(self.keys)
            files = tiers.files
            if files and len(refused := self.keys[files.store.exist(self.keys) != KeyStatus.OK]):
                for store in tiers.memories:  # or a clear would wait for their persistence for ever
                    store.unspare(refused)
            answer(None, copies.end)

        tiers.mover.keep(self.keys, end)


class CopyDown(Request[Mask]):
    """Copies blocks to the lowest tier without making them persistent."""

    def begin(self, tiers: TierStack, answer: Answer[Mask], _now: int) -> None:
        """Answer with the blocks that the lowest tier has."""

        def end() -> None:
            answer(tiers.lowest.lower.has(self.keys), no_pins)

        tiers.mover.keep(self.keys, end, persistent=False)


@dataclass(eq=False)
class Reserve(Request[tuple[SlotArray, Statuses]]):
    """Waits in the room queue, and reserves the top tier's slots for as many blocks as fit."""

    lengths: NDArray[np.int64]
    owners: NDArray[np.int64]
    _is_cancelled: bool = field(default=False, init=False)

    def cancel(self) -> None:
        """End the wait without slots, unless the answer is under way. Any thread may call."""
        self._is_cancelled = True

    def begin(self, tiers: TierStack, answer: Answer[tuple[SlotArray, Statuses]], now: int) -> None:
        """Answer as ``BlockStore.reserve`` does; with NO_SPACE for all only after the deadline.

        The caller must publish or abort the slots.
        """
        top = tiers.memories[0]
        rooms = top.shape.rooms_of(np.minimum(self.lengths, top.block_bytes))
        need = Need(int(rooms[0]), int(rooms.sum()))

        def take_turn(_now: int, is_last: bool) -> Need | None:
            slots = np.full(len(rooms), -1)
            statuses = np.full(len(rooms), KeyStatus.NO_SPACE, np.uint8)
            if not self._is_cancelled and top.make_hole(need.first_bytes, spares_kept=True):
                fit = slice(fitting_count(rooms, top.open_bytes))
                slots[fit], statuses[fit] = reserve_for(
                    top, self.keys[fit], self.lengths[fit], self.owners[fit], evicts=False
                )
            if (statuses == KeyStatus.NO_SPACE).all() and not is_last:
                return need
            answer((slots, statuses), no_pins)
            return None

        tiers.room.wait(need, take_turn, now, lambda: self._is_cancelled)


class Renew(Request[None]):
    """Replaces the lower copies of blocks that the caller has pinned in the top tier."""

    def begin(self, tiers: TierStack, answer: Answer[None], _now: int) -> None:
        """Answer when the writes have ended. After a failed one, the former copy still counts."""
        copied = self.keys[tiers.lowest.lower.has(self.keys)]

        def end() -> None:
            if tiers.files is not None:
                tiers.files.outdate(copied, are_outdated=False)
            answer(None, no_pins)

        for store in tiers.memories[1:]:
            store.delete(self.keys)
        if tiers.files is not None:
            tiers.files.outdate(copied, are_outdated=True)
        tiers.mover.keep(copied, end, persistent=False)


@dataclass(eq=False)
class Replace(Request[None]):
    """Frees keys for other bytes. An ``EndReplace`` must follow, and need not await the answer."""

    replacement: Replacement = field(init=False, repr=False)

    def begin(self, tiers: TierStack, answer: Answer[None], _now: int) -> None:
        """Answer when STOREs can bring the successors."""
        self.replacement = Replacement(self.keys, tiers.memories, tiers.mover, tiers.lowest)
        self.replacement.begin(partial(answer, None, no_pins))


class EndReplace(Request[None]):
    """Writes the successors that have come since a ``Replace``."""

    def __init__(self, begun: Replace) -> None:
        super().__init__(begun.keys)
        self._begun = begun

    def begin(self, _tiers: TierStack, answer: Answer[None], _now: int) -> None:
        """Answer when each persistent block is either replaced in the files, or as it was."""
        self._begun.replacement.end(partial(answer, None, no_pins))


class SyncStamps(Request[bool]):
    """Writes the raised stamps of blocks to the files."""

    def begin(self, tiers: TierStack, answer: Answer[bool], _now: int) -> None:
        """Answer whether the stamps are durable."""
        assert tiers.files is not None
        tiers.files.sync_stamps(self.keys, lambda is_durable: answer(is_durable, no_pins))


class Deletion(NamedTuple):
    """The result of a ``Delete``."""

    removed: Mask
    is_durable: bool


class Delete(Request[Deletion]):
    """Deletes blocks from all tiers."""

    def begin(self, tiers: TierStack, answer: Answer[Deletion], now: int) -> None:
        """Answer when the deletion is durable, or has failed to become so."""
        removed: Mask | None = None
        early: list[bool] = []

        def end(is_durable: bool) -> None:
            if removed is None:  # the mover has not returned yet
                early.append(is_durable)
            else:
                answer(Deletion(removed, is_durable), no_pins)

        removed = tiers.mover.delete(self.keys, end, now)
        if early:
            end(early[0])


@dataclass(eq=False)
class Expire(Request[None]):
    """Deletes the blocks that have reached an age.

    A STORE of such a key waits for this request too, so its block cannot be taken for the old one.
    """

    max_age_s: int

    def begin(self, tiers: TierStack, answer: Answer[None], now: int) -> None:
        """Answer at once, because a block that returns after a crash is still expired."""
        top, files = tiers.memories[0], [tiers.files.store] if tiers.files else []
        stored_s = stored_s_in([*tiers.memories, *files], self.keys)
        last_s = AgeClock(top).read_s(now) - self.max_age_s
        if len(keys := self.keys[(stored_s > UNDATED) & (stored_s <= last_s)]):
            removed = tiers.mover.delete(np.unique(keys, axis=0), lambda _is_durable: None, now)
            top.stamps.record["expired_blocks"] += np.count_nonzero(removed)
        answer(None, no_pins)


@dataclass(eq=False)
class Discard(Request[int]):
    """Deletes the blocks that are not persistent, or with ``takes_persistent`` all.

    Only the tier thread marks blocks persistent, so no mark falls between check and deletion.
    """

    tell: Callable[[bool], None]
    """Is told later whether the deletion is durable."""
    takes_persistent: bool = False

    def begin(self, tiers: TierStack, answer: Answer[int], now: int) -> None:
        """Answer at once with the number of deleted blocks."""
        keys = self.keys
        if tiers.files is not None and not self.takes_persistent:
            keys = keys[~tiers.files.may_be_persistent(keys)]
        if not len(keys):
            self.tell(True)
        removed = tiers.mover.delete(keys, self.tell, now) if len(keys) else ()
        answer(int(np.count_nonzero(removed)), no_pins)
