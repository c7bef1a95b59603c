"""The work that conversations ask of the tiers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from concurrent import futures

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache._demotion_kernels import describe, hold, unpin_held
from dpu_agent.cache.index import key_words
from dpu_agent.data.blocks import Blocks
from dpu_agent.data.frame_mark import MARK_BYTES, mark_of
from dpu_agent.features.conversations.tree import StoredBlock
from dpu_agent.offload.calibrated import BlockPast
from dpu_agent.offload.frames import plain_length
from dpu_agent.offload.pipelines import Pipeline
from dpu_agent.offload.slots import SlotBytes
from dpu_agent.offload.summing import crc32_of
from dpu_agent.tiers.access import OK, TierAccess
from dpu_agent.tiers.eviction import reserve_blocks, rooms_in
from dpu_agent.tiers.lower_tier import fitting_count, key_rows
from dpu_agent.tiers.lower_tiers import LowerTiers
from kvlane.capsule import KeyArray, KeyStatus, Opcode
from kvlane.errors import CodecError, MissingTablesError, StorageError

Bytes = NDArray[np.uint8]
_KEPT_AT_ONCE, _ROOM_TRIES = 256, 4
_ON_THE_LOOP_BYTES = 1 << 20
"""A longer join, and one with a pipeline, runs in a thread."""
_TIERS_ANSWER_S = 30.0


class ConversationBlocks(TierAccess):
    """All methods but ``discard`` belong to the agent's loop."""

    def __init__(self, blocks: Blocks, lower: LowerTiers | None) -> None:
        super().__init__(blocks, lower)
        self._slots = SlotBytes(blocks.store, blocks.pool.arena)
        self.has_files = blocks.cold is not None

    @property
    def piece_blocks(self) -> int:
        """The number of blocks that can come into the top tier together without evicting others."""
        return max(1, reserve_blocks(self.store.usual_blocks) // 2)

    async def keep(self, keys: KeyArray) -> None:
        """Copy the present blocks to the lowest tier, or raise ``StorageError``."""
        for first in range(0, len(keys) if self._lower else 0, _KEPT_AT_ONCE):
            assert self._lower is not None
            piece = keys[first : first + _KEPT_AT_ONCE]
            for _ in range(2):  # a tier with a few large blocks may have no room at once
                piece = piece[~await asyncio.wrap_future(self._lower.keep(piece))]
                if not len(piece := piece[self.is_readable(piece)]):
                    break
            else:
                raise StorageError(
                    f"{len(piece)} blocks have not reached the lowest tier, which is full or has "
                    f"failed; see the conditions in `kvlane status`, and call again"
                )

    async def prefetch(self, keys: KeyArray) -> None:
        """Promote blocks, or renew them in the top tier, as far as they fill half of it."""
        rooms = np.max([rooms_in(self.store, store, keys) for store in self.stores], axis=0)
        keys = keys[: fitting_count(rooms, self.store.shape.capacity_bytes // 2)]
        keys = keys[self.exist(keys) == OK]
        for first in range(0, len(keys), _KEPT_AT_ONCE):
            async for _, slots in self.pinned_pieces(keys[first : first + _KEPT_AT_ONCE]):
                self.unpin(slots)

    def demote(self, keys: KeyArray) -> None:
        """Evict from the upper tiers the blocks that the lowest has."""
        if self.has_files:
            keys = keys[self.is_in_files(keys)]
        self.evict_from_upper_tiers(keys[self.stores[-1].exist(keys) == OK])

    def evict_from_upper_tiers(self, keys: KeyArray) -> None:
        """Evict the unpinned blocks from all tiers but the lowest."""
        for store in self.stores[:-1]:
            slots = hold(store.arrays, key_words(keys))
            leaving = describe(store.arrays, slots[slots >= 0])
            unpin_held(store.arrays, leaving.slots, leaving.generations, True)

    def count_by_tier(self, keys: KeyArray) -> list[int]:
        """Count the blocks by the highest tier that has them."""
        counts = []
        for store in self.stores:
            is_here = store.exist(keys) == OK
            counts.append(int(is_here.sum()))
            keys = keys[~is_here]
        return counts

    def discard(self, names: Sequence[bytes]) -> int:
        """Delete the blocks that are not persistent, and count them. This blocks its thread."""
        keys = key_rows(names)
        if (lower := self._lower) is None:
            return int(np.count_nonzero(self.store.delete(keys) == OK))
        try:
            return lower.discard(keys).result(_TIERS_ANSWER_S)
        except futures.TimeoutError:
            raise StorageError("the tiers do not answer; see the agent's log") from None

    async def join(
        self, joined: StoredBlock, sources: KeyArray, pipeline: Pipeline, owner: int
    ) -> None:
        """Store the first bytes of some blocks as one, unless one of them is missing."""
        keys = key_rows([joined.stored_key])
        if self.is_readable(keys)[0] or not self.is_readable(sources).all():
            return
        pieces: dict[int, Bytes] = {}
        nbytes = 0
        async for rows, slots in self.pinned_pieces(sources):
            try:
                for row, slot in zip(rows.tolist(), slots.tolist(), strict=True):
                    if (nbytes := nbytes + self._slots.length(slot)) > 4 * self.store.block_bytes:
                        return
                    pieces[row] = self._slots.read(slot).copy()
            finally:
                self.unpin(slots)
        if len(pieces) < len(sources):
            return
        stored = [(sources[row].tobytes(), pieces[row]) for row in range(len(sources))]
        if pipeline.text or joined.length > _ON_THE_LOOP_BYTES:
            block = await asyncio.to_thread(_joined, joined, stored, pipeline)
        else:
            block = _joined(joined, stored, pipeline)
        if block is not None:
            await self._store(keys, block, owner)

    async def _store(self, keys: KeyArray, block: Bytes, owner: int) -> None:
        store, lengths = self.store, np.array([len(block)])
        for _ in range(_ROOM_TRIES):
            slots, statuses = store.reserve(keys, lengths, owner, evicts=self._lower is None)
            if statuses[0] != KeyStatus.NO_SPACE or self._lower is None:
                break
            await self._ask_lower(Opcode.STORE, keys, len(block))
        if slots[0] < 0:
            return
        if self._slots.write(int(slots[0]), block):
            store.publish(slots, np.array([crc32_of(block.data)], np.uint32), time.monotonic_ns())
        else:
            store.abort(slots)


def _joined(
    joined: StoredBlock, sources: Sequence[tuple[bytes, Bytes]], pipeline: Pipeline
) -> Bytes | None:
    """Return the block as the tiers are to have it; None if the sources are unreadable or short."""
    block, end, passes = np.empty(length := joined.length, np.uint8), 0, 0
    try:
        for source, stored in sources:
            plain = stored
            if end < length and stored[:MARK_BYTES].tobytes() == mark_of(source):
                plain = np.empty(plain_length(stored), np.uint8)
                passes = max(passes, pipeline.undo(source, stored, plain)[0].passes)
            taken = plain[: length - end]
            block[end : end + len(taken)] = taken
            end += len(taken)
        if end < length or not pipeline.text:
            return block if end == length else None
        frame = np.empty(pipeline.bound(length), np.uint8)
        past = BlockPast(joined.start, passes)
        return frame[: pipeline.encode(joined.stored_key, block, frame, past)]
    except (CodecError, MissingTablesError):
        return None
