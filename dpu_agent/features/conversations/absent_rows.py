"""The errors of calls that would else promise rows which the agent lacks."""

from __future__ import annotations

from kvlane.control.v1.conversations_pb2 import Conversation
from kvlane.errors import ConversationUnavailableError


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
