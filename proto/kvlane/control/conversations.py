"""The names of conversations and the lists of their blocks, as driver and agent check them."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from hashlib import blake2b
from typing import Any, NamedTuple

from kvlane.control.v1.conversations_pb2 import (
    Conversation,
    ConversationBlocks,
    ConversationVersion,
)
from kvlane.errors import ConfigError, ConversationUnavailableError
from kvlane.limits import MAX_CONVERSATION_NAME_CHARS, MAX_HOLD_S

ID_BYTES = 16
TOKEN_BYTES = 4
_HALF_ID_BITS = 32


class ListedBlock(NamedTuple):
    """One block of a conversation; ``ConversationBlocks`` describes the fields."""

    key: bytes
    start: int
    size: int
    """The number of tokens."""
    length: int
    tokens: bytes = b""

    @property
    def end(self) -> int:
        """The position after its last token."""
        return self.start + self.size


def blocks_message(blocks: Sequence[ListedBlock]) -> ConversationBlocks:
    """Turn a list of blocks into columns."""
    keys, starts, counts, lengths, tokens = zip(*blocks, strict=True) if blocks else [()] * 5
    return ConversationBlocks(
        keys=keys, starts=starts, counts=counts, lengths=lengths, tokens=tokens
    )


def blocks_of(message: ConversationBlocks) -> list[ListedBlock]:
    """Turn columns into a list of blocks; raise ``ConfigError`` if their lengths differ."""
    columns: list[Any] = [message.keys, message.starts, message.counts, message.lengths]
    columns.append(message.tokens)
    if len(set(map(len, columns))) > 1:
        raise ConfigError("the columns of the blocks differ in length; give each block all five")
    return list(map(ListedBlock._make, zip(*(column[:] for column in columns), strict=True)))


def scope_of(root_key: bytes) -> bytes:
    """Return the bytes that keep the names of other salts and models apart."""
    return blake2b(root_key, digest_size=ID_BYTES, person=b"kvlane-scope-v1").digest()


def conversation_id(namespace: str, scope: bytes, name: str) -> bytes:
    """Return the id of a conversation. Names are printable, so a zero byte parts the texts."""
    named = f"{namespace}\0{name}".encode()
    return blake2b(named, digest_size=ID_BYTES, key=scope, person=b"kvlane-name-v1").digest()


def require_name(name: object, what: str = "a conversation's name") -> None:
    """Raise ``ConfigError`` unless a name is printable text of a bounded length."""
    most = MAX_CONVERSATION_NAME_CHARS
    if not (isinstance(name, str) and 0 < len(name) <= most and name.isprintable()):
        raise ConfigError(f"{what} is {name!r:.60}; pass 1 to {most} printable characters")


def ttl_ms_of(ttl_s: object) -> int:
    """Check a hold's time, and return it in milliseconds; only 0 stays 0."""
    try:
        if not isinstance(ttl_s, str | bytes | bool) and 0 <= float(ttl_s) <= MAX_HOLD_S:  # type: ignore[arg-type]
            return -int(-float(ttl_s) * 1000 // 1)  # type: ignore[arg-type]
    except (TypeError, OverflowError):
        pass
    raise ConfigError(f"ttl_s is {ttl_s!r:.40}; pass 0 to {MAX_HOLD_S} seconds")


def version_made_by(facts: Conversation, commit_id: int) -> ConversationVersion | None:
    """Return the newest kept version that a try of a commit has made."""
    made = [each for each in facts.versions if commit_id and each.commit_id == commit_id]
    return made[-1] if made else None


def commit_id_for(lease: str) -> int:
    """Return a new id for a commit that asks for a hold: the lease's hash, then random bits."""
    return _hash_of(lease) << _HALF_ID_BITS | secrets.randbits(_HALF_ID_BITS)


def version_kept_by(facts: Conversation, lease: str) -> ConversationVersion | None:
    """Return the newest version whose commit has asked for a hold with this lease."""
    wanted = _hash_of(lease)
    asking = (e for e in reversed(facts.versions) if e.commit_id >> _HALF_ID_BITS == wanted)
    return next(asking, None)


def keeps_hold(committed: Conversation, held: Conversation, lease: str) -> bool:
    """Return whether a commit's answer has the lease of an earlier hold's, or its time is up.

    If a partition heals between the two calls, the side with the lease may become a fork.
    """
    end_ms = held.leases.get(lease, 0)
    return end_ms <= max(committed.leases.get(lease, 0), committed.versions[-1].committed_ms)


def _hash_of(lease: str) -> int:
    """Never 0, which stands for a commit without an id."""
    digest = blake2b(lease.encode(), digest_size=_HALF_ID_BITS // 8, person=b"kvlane-lease-v1")
    return int.from_bytes(digest.digest(), "big") or 1


def incomplete_hold(facts: Conversation, lost_blocks: int) -> ConversationUnavailableError:
    """Return the error for a hold that has come after an eviction."""
    remedy = "read it, and append its lost tokens" if facts.row_bytes else "repeat its request"
    return ConversationUnavailableError(
        f"conversation {facts.name!r} lacks {lost_blocks} of its blocks, so the hold protects "
        f"only the others; {remedy}"
    )
