"""The interface between a mover and its lower tier, and helpers that both sides use."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache._demotion_kernels import hold
from dpu_agent.cache._store_kernels import Statuses
from dpu_agent.cache.index import key_words
from dpu_agent.cache.policy.base import ANYBODY, SlotArray
from dpu_agent.cache.store import BlockStore
from dpu_agent.segments.record_batch import RecordBatch
from dpu_agent.segments.requests import Completion, ItemStatus
from dpu_agent.tiers.ssd.medium import Told
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.limits import KEY_BYTES

Mask = NDArray[np.bool_]


class LowerTier(ABC):
    """A tier below another. No method blocks, and one thread calls them all.

    ``write`` and ``read`` return a ticket, whose completion ``poll`` reports later. The defaults
    suit a tier that is neither durable nor ever short of space for a reserved slot.
    """

    store: BlockStore

    def has(self, keys: KeyArray) -> Mask:
        """Return which keys have a usable copy in this tier."""
        return present(self.store, keys)

    def keeps(self, keys: KeyArray) -> Mask:
        """Return which keys have a usable copy in this tier or below."""
        return self.has(keys)

    def takes(self, lengths: NDArray[np.int64]) -> int:
        """Return how many of these blocks, from the first, may be demoted to this tier now."""
        return fitting_count(self.store.shape.rooms_of(lengths), self.store.shape.capacity_bytes)

    def works(self, now: int) -> bool:  # noqa: ARG002
        """Return False while no room can come, because a tier further down takes no blocks."""
        return True

    def has_room(self) -> bool:
        """Return whether to retry writes that got NO_SPACE."""
        return True

    def waits_for_copies(self) -> bool:
        """Return whether such writes get room only after long copying."""
        return False

    def forced_evictions(self) -> int:
        """Return a count that grows whenever blocks are evicted against the policy."""
        return 0

    def may_skip(self, keys: KeyArray) -> Mask:
        """Return which blocks may leave the upper tier unwritten."""
        return np.zeros(len(keys), np.bool_)

    def make_room_for(self, slots: SlotArray, are_persistent: Mask) -> Mask:  # noqa: ARG002
        """Start making room for the reserved slots of such writes; return those that get none."""
        return np.zeros(len(slots), np.bool_)

    def reserve(
        self,
        keys: KeyArray,
        lengths: NDArray[np.int64],
        owners: NDArray[np.int64] | None = None,
        *,
        persistent: bool = False,  # noqa: ARG002
    ) -> SlotArray:
        """Reserve a slot for each key; -1 if the key exists or there is no room."""
        owners = np.full(len(keys), ANYBODY) if owners is None else owners
        return reserve_for(self.store, keys, lengths, owners)[0]

    @abstractmethod
    def write(self, records: RecordBatch, slots: SlotArray) -> int:
        """Start writing blocks into reserved slots. The tier may fill in more of ``records``."""

    @abstractmethod
    def end_write(self, done: Completion, blocks: WrittenBlocks, now: int) -> None:
        """Publish or abort the slots of these blocks. The write's other slots stay reserved."""

    @abstractmethod
    def read(self, slots: SlotArray, addresses: NDArray[np.int64]) -> int:
        """Start reading pinned blocks to these addresses."""

    def end_read(self, done: Completion, slots: Sequence[int]) -> None:  # noqa: B027
        """Record which of the pinned blocks were readable."""

    def promise(self, keys: KeyArray, tell: Callable[[], None]) -> None:  # noqa: ARG002
        """Record that a host stored these blocks as persistent, then call ``tell()``."""
        tell()

    def remove(self, keys: KeyArray, now: int) -> Mask:  # noqa: ARG002
        """Delete blocks; return which of them existed."""
        removed: Mask = self.store.delete(keys) == KeyStatus.OK
        return removed

    def bury(self, keys: KeyArray, told: Told) -> None:  # noqa: ARG002
        """Make earlier removals of these keys durable, then call ``told(succeeded)``."""
        told(True)

    @abstractmethod
    def poll(self, finish: Callable[[Completion], bool], now: int) -> bool:
        """Pass completions to ``finish``, which says if it knew the ticket; True if any came."""

    def next_try_in_ns(self) -> int | None:
        """Return the delay until ``poll`` has timed work, or None."""
        return None


class WrittenBlocks(NamedTuple):
    """Blocks of a finished write, one row for each; ``positions`` index the completion."""

    positions: NDArray[np.intp]
    slots: SlotArray
    checksums: NDArray[np.int64]
    are_deleted: Mask

    def are_sound(self, done: Completion) -> Mask:
        """Return which blocks were written, and not deleted meanwhile."""
        sound: Mask = done.have(ItemStatus.OK)[self.positions] & ~self.are_deleted
        return sound


def present(store: BlockStore, keys: KeyArray) -> Mask:
    """Return which keys a store has."""
    found: Mask = store.exist(keys) == KeyStatus.OK
    return found


def fitting_count(rooms: NDArray[np.int64], nbytes: int) -> int:
    """Return how many of the first blocks fit into ``nbytes``."""
    return int(np.searchsorted(np.cumsum(rooms), nbytes, "right"))


def soonest(*delays: int | None) -> int | None:
    """Return the shortest delay; None means never."""
    return min((delay for delay in delays if delay is not None), default=None)


class Held:
    """A set of pins that neither the statistics nor the policy count as uses. Blocks may move."""

    def __init__(self, store: BlockStore) -> None:
        self._store = store
        self._pins: list[tuple[SlotArray, NDArray[np.uint32]]] = []

    def add(self, keys: KeyArray) -> SlotArray:
        """Pin blocks and return their slots, -1 if absent. A key added twice is pinned twice."""
        slots = hold(self._store.arrays, key_words(keys))
        held = slots[slots >= 0]
        self._store.let_move(held, may=True)
        self._pins.append((held, self._store.generations(held)))
        return slots

    def end(self) -> None:
        """Unpin all blocks."""
        for slots, generations in self._pins:
            self._store.let_move(slots, may=False)
            self._store.unpin(slots, generations)
        self._pins.clear()


def reserve_for(
    store: BlockStore,
    keys: KeyArray,
    lengths: NDArray[np.int64],
    owners: NDArray[np.int64],
    *,
    evicts: bool = True,
) -> tuple[SlotArray, Statuses]:
    """Call ``BlockStore.reserve`` for blocks of several owners."""
    if len(owners) and (owners == owners[0]).all():
        return store.reserve(keys, lengths, owners.item(0), evicts=evicts)
    slots = np.full(len(keys), -1)
    statuses = np.zeros(len(keys), np.uint8)
    for owner in np.unique(owners).tolist():
        theirs = owners == owner
        slots[theirs], statuses[theirs] = store.reserve(
            keys[theirs], lengths[theirs], owner, evicts=evicts
        )
    return slots, statuses


def key_rows(names: Sequence[bytes]) -> KeyArray:
    """Convert keys from ``bytes`` to the array that a block store takes."""
    return np.frombuffer(b"".join(names), np.uint8).reshape(-1, KEY_BYTES)
