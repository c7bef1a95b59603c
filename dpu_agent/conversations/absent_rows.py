"""The checks and errors of calls that would else promise rows which the agent lacks."""

from __future__ import annotations

import numpy as np

from dpu_agent.core.local_blocks import LocalBlocks
from dpu_agent.offload.frames import BODY_AT, plain_length, recipe_of
from kvlane.capsule import KeyArray
from kvlane.errors import ConfigError, ConversationUnavailableError


async def require_lengths(
    blocks: LocalBlocks, keys: KeyArray, lengths: list[int], *, has_frames: bool
) -> None:
    """Raise ``ConfigError`` if a key's first writer has stored a block of another length.

    If the session ``has_frames``, the stored lengths say nothing, so each block's header is read.
    """
    stored = blocks.lengths(keys)
    doubtful = np.flatnonzero((stored != 0) & ((stored != lengths) | has_frames))
    async for rows, slots in blocks.pinned_pieces(keys[doubtful]):
        try:
            for row, slot in zip(doubtful[rows].tolist(), slots.tolist(), strict=True):
                head = blocks.pinned_bytes(slot, BODY_AT)
                is_frame = recipe_of(keys[row].tobytes(), head) is not None
                if (plain_length(head) if is_frame else stored[row]) != lengths[row]:
                    raise ConfigError(
                        "a block of another length is stored under these tokens' key; give rows "
                        "and other blocks a namespace each"
                    )
        finally:
            blocks.unpin(slots)


def unfinished_write() -> ConversationUnavailableError:
    """Return the error for rows whose first writer has stalled or failed."""
    return ConversationUnavailableError(
        "another host has begun to store the same rows, and has not finished; call again"
    )
