"""The records of the rings through which a lane passes fingerprints of keys to one reader.

A fingerprint has 63 bits. Its low ``RANK_BITS`` are its rank, and a sample has the keys whose rank
lies below a threshold.

Invariants:
- Only the lane moves ``tail``, and only the reader ``head``.
- A command is written whole or not at all, so a full ring never delays the lane.
"""

from __future__ import annotations

from enum import IntEnum

from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, dtype_of

RANK_BITS = 32
RANKS = 1 << RANK_BITS


class Event(IntEnum):
    """The things that happen to a sampled key."""

    LOOKUP_HIT = 0
    LOOKUP_MISS = 1
    RETRIEVE_HIT = 2
    RETRIEVE_MISS = 3
    STORED = 4
    NOT_ADMITTED = 5
    DELETED = 6
    REFRESHED = 7


EVENT_BITS = 3
EVENT_WORDS = 4
"""An entry of a sample: time, fingerprint, the block's length above the ``Event``, and a label."""
CUSTOMER_BITS = 32
CUSTOMER_MASK = (1 << CUSTOMER_BITS) - 1
"""A label has the session's owner above these bits of the key's customer. 0 stands for none."""

CHAIN_HINT, LACK = 0, 3
"""They stand for a chain hint and a check with ``Mark.LACK`` where a recording has an opcode."""
LOOKUP_WORDS = 5
"""The head of a recorded lookup: the complement of its key count, which is the ring's only negative
word, then time, session, owner and opcode. The fingerprints follow."""


class Ring:
    """A ring's positions and counters. Positions count words, and only go up."""

    tail: int
    words: Address[int]
    mask: int  # the number of words, less 1
    threshold: int  # of a sample
    looked_up: int  # keys of the counted lookups that a sample covers
    requested: int  # the same for RETRIEVE
    lost: int  # commands that have found the ring full
    padding: int  # to the end of the lane's cache line
    head: int


RING = dtype_of(Ring)
HEAD_AT = 64
ring_at = accessor(Ring)

assert RING.names is not None
assert (RING.names.index("tail"), RING.names.index("head") * 8) == (0, HEAD_AT)
