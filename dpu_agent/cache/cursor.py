"""The cursor over an agent's blocks, which lists them in pieces beside other work."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache._demotion_kernels import peek
from dpu_agent.cache._presence_kernels import read_published
from dpu_agent.cache._source_kernels import SHARE_BITS, SHARE_MASK
from dpu_agent.cache.index import key_words
from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.cache.store import BlockStore
from kvlane.capsule import KeyArray, KeyStatus

PIECE_SLOTS = 4096
"""The slots that one hold of a store's lock reads."""


class Piece(NamedTuple):
    """Blocks of one tier, with a row for each. They are not pinned, so any may have gone."""

    tier: int
    slots: SlotArray
    keys: KeyArray
    generations: NDArray[np.int64]
    lengths: NDArray[np.int64]
    checksums: NDArray[np.int64]
    owners: NDArray[np.int64]

    def only(self, rows: NDArray[np.bool_]) -> Piece:
        """Return the blocks of a mask."""
        columns: list[Any] = [column[rows] for column in self[1:]]
        return Piece(self.tier, *columns)


def pieces(
    stores: Sequence[BlockStore], *, once: bool = True, tiers: int | None = None
) -> Iterator[Piece]:
    """Yield the blocks of stores from the top tier down, as blocks move; a piece may be empty.

    With ``once``, a tier leaves out the blocks that a lower one has. A block that is demoted
    meanwhile still comes twice. One that is stored or rewritten meanwhile may not come. The walk
    ends after so many ``tiers``.
    """
    for tier, store in enumerate(stores[:tiers]):
        for first in range(0, len(store.used_table), PIECE_SLOTS):
            slots = np.arange(first, min(first + PIECE_SLOTS, store.capacity_blocks))
            piece = piece_at(stores, tier, slots)
            for lower in stores[tier + 1 :] if once else ():
                piece = piece.only(lower.exist(piece.keys) != KeyStatus.OK)
            yield piece


def piece_at(stores: Sequence[BlockStore], tier: int, slots: SlotArray) -> Piece:
    """Return the blocks in some slots of a tier."""
    blocks, sources = read_published(stores[tier].arrays, slots)
    owners = stores[tier].owners(blocks.slots) & SHARE_MASK | sources << SHARE_BITS
    return Piece(tier, blocks.slots, blocks.keys.view(np.uint8), *blocks[2:], owners)


def copies_of(stores: Sequence[BlockStore], keys: KeyArray) -> Iterator[tuple[Piece, SlotArray]]:
    """Yield each tier's copies of some blocks, with their positions in ``keys``."""
    for first in range(0, len(keys), PIECE_SLOTS):
        words = key_words(keys[first : first + PIECE_SLOTS])
        for tier, store in enumerate(stores):
            slots = peek(store.arrays, words)[:, 0]
            rows = np.flatnonzero(slots >= 0)
            piece = piece_at(stores, tier, slots[rows])
            rows = first + rows[np.isin(slots[rows], piece.slots)]
            is_same = (piece.keys == keys[rows]).all(axis=1)  # a slot may have another block by now
            yield piece.only(is_same), rows[is_same]


class ChangedSlots:
    """Follows the slots of a store that gain or lose a block. One thread may call."""

    def __init__(self, store: BlockStore) -> None:
        """It begins with the next change."""
        self._store = store
        self._taken = self._count()

    def _count(self) -> int:
        return int(self._store.ledger[0]["changed"])

    @property
    def has_any(self) -> bool:
        """Whether ``take`` has news. This takes no lock."""
        return self._count() != self._taken

    @property
    def untaken_changes(self) -> int:
        """The gains and losses since the last ``take``. This takes no lock."""
        return self._count() - self._taken

    def _slots_since(self, first: int) -> NDArray[np.int32] | None:
        """Return the ring's slots from ``first`` to the last taken one, unless they exceed it."""
        ring = self._store.changed_slots
        if self._taken - first > len(ring):
            return None
        return ring[np.arange(first, self._taken) % len(ring)]

    def take(self) -> SlotArray | None:
        """Return the slots since the last call, ascending; None if the store's ring has wrapped."""
        with self._store.quiet():
            first, self._taken = self._taken, self._count()
        if (changed := self._slots_since(first)) is None:
            return None
        with self._store.quiet():
            has_wrapped = self._count() - first > len(self._store.changed_slots)
        slots = np.sort(changed).astype(np.int64)  # np.unique hashes, too slowly for an event loop
        return None if has_wrapped else slots[np.diff(slots, prepend=-1) != 0]

    def take_keys(self) -> KeyArray | None:
        """Do as ``take``, but return the slots' last keys, whether or not they have a block.

        They are read in the same hold of the lock, so no block moves on unseen.
        """
        with self._store.quiet():
            first, self._taken = self._taken, self._count()
            if (slots := self._slots_since(first)) is None:
                return None
            keys: KeyArray = self._store.arrays.by_key.keys[slots].view(np.uint8)
        return keys
