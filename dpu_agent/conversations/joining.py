"""Joins the beginnings of stored blocks into a new one, so that a host need not send them again."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import numpy as np

from dpu_agent.conversations.absent_rows import unfinished_write
from dpu_agent.conversations.tree import StoredBlock
from dpu_agent.core.block_entries import Bytes
from dpu_agent.core.local_blocks import ON_THE_LOOP_BYTES, LocalBlocks, NewBlocks
from dpu_agent.core.other_writers import WriterPatience
from dpu_agent.data.cipher.frame_mark import MARK_BYTES, mark_of
from dpu_agent.offload.calibrated import BlockPast
from dpu_agent.offload.frames import plain_length
from dpu_agent.offload.missing_keys import ForeignKeyError
from dpu_agent.offload.pipelines import Pipeline
from dpu_agent.offload.summing import crc32_of
from dpu_agent.tiers.lower_tier import key_rows
from kvlane.capsule import KeyArray
from kvlane.errors import CodecError, MissingTablesError

_VAIN_TRIES = 2
_MOST_READ_BLOCKS = 4
"""The sources of a join have at most the bytes of so many longest blocks."""


async def join_blocks(
    blocks: LocalBlocks,
    joined: StoredBlock,
    sources: KeyArray,
    pipeline: Pipeline,
    owner: int,
    max_age_s: int,
) -> None:
    """Store the first bytes of some blocks as one of the oldest's age, unless one is missing.

    If another writer has the block's key, wait for it, and take over if it fails.
    """
    keys = key_rows([joined.stored_key])
    if blocks.is_readable(keys)[0] or not blocks.is_readable(sources).all():
        return
    end_s = int(blocks.ages.ends_s(sources, max_age_s).min()) if max_age_s else 0
    pieces = await _read(blocks, sources)
    if len(pieces) < len(sources):
        return
    stored = [(sources[row].tobytes(), pieces[row]) for row in range(len(sources))]
    if pipeline.text or joined.length > ON_THE_LOOP_BYTES:
        block = await asyncio.to_thread(_joined, joined, stored, pipeline)
    else:
        block = _joined(joined, stored, pipeline)
    if block is not None:
        checksums = np.array([crc32_of(block.data)], np.uint32)
        new = NewBlocks(keys, [block], checksums, np.array([owner], np.int64))
        await _put(blocks, new._replace(stored_s=max_age_s and max(end_s - max_age_s, 1)))


async def _put(blocks: LocalBlocks, joined: NewBlocks) -> None:
    """``put`` passes over a key that has a writer, and that one may have failed a moment later."""
    patience, keys, vain_tries = WriterPatience(blocks.store), joined.keys, 0
    while vain_tries < _VAIN_TRIES and not blocks.is_readable(keys)[0]:
        await blocks.put(joined)
        if not blocks.store.being_written(keys)[0]:
            vain_tries += 1
        elif not await patience.await_writers(keys):
            raise unfinished_write()


async def _read(blocks: LocalBlocks, sources: KeyArray) -> dict[int, Bytes]:
    """Copy the sources by position. Some lack if they have gone, or are too long together."""
    pieces: dict[int, Bytes] = {}
    left_bytes = _MOST_READ_BLOCKS * blocks.store.block_bytes
    async for rows, slots in blocks.pinned_pieces(sources):
        try:
            for row, slot in zip(rows.tolist(), slots.tolist(), strict=True):
                block = blocks.pinned_bytes(slot)
                left_bytes -= len(block)
                if left_bytes < 0:
                    return pieces
                pieces[row] = block.copy()
        finally:
            blocks.unpin(slots)
    return pieces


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
    except (CodecError, ForeignKeyError, MissingTablesError):
        return None
