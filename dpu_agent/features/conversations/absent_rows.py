"""The checks and errors of calls that would else promise rows which the agent lacks."""

from __future__ import annotations

import numpy as np

from dpu_agent.core.local_blocks import LocalBlocks
from dpu_agent.offload.frames import BODY_AT, plain_length, recipe_of
from kvlane.capsule import KeyArray
from kvlane.control.v1.conversations_pb2 import Conversation
from kvlane.errors import ConfigError, ConversationUnavailableError


async def require_lengths(blocks: LocalBlocks, keys: KeyArray, lengths: list[int]) -> None:
    """Raise ``ConfigError`` if a key's first writer has stored a block of another length."""
    stored = blocks.lengths(keys)
    differing = np.flatnonzero((stored != 0) & (stored != lengths))
    async for rows, slots in blocks.pinned_pieces(keys[differing]):
        try:
            for row, slot in zip(differing[rows].tolist(), slots.tolist(), strict=True):
                head = blocks.pinned_bytes(slot, BODY_AT)
                is_frame = recipe_of(keys[row].tobytes(), head) is not None
                if not is_frame or plain_length(head) != lengths[row]:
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


def incomplete_hold(facts: Conversation, lost_blocks: int) -> ConversationUnavailableError:
    """Return the error for a hold that has come after an eviction."""
    remedy = "read it, and append its lost tokens" if facts.row_bytes else "repeat its request"
    return ConversationUnavailableError(
        f"conversation {facts.name!r} lacks {lost_blocks} of its blocks, so the hold protects "
        f"only the others; {remedy}"
    )
