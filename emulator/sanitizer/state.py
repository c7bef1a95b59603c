"""The records of a sanitizer, and its limits."""

from __future__ import annotations

from enum import IntEnum
from typing import Any

from emulator.engines.state import Mkey
from emulator.roce.state import Nic
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, Function, dtype_of

HOLD_NS = 20_000_000
"""A send waits so long for its poster's next poll, unless the poster pauses."""
LOOK_NS = 1_000_000
"""The time between two looks at such a poster."""
PROMPT_NS = 100_000
"""A hold that lasts longer spoils its targets, since a card might have written them by then."""
FIRST_POSTS = 16
"""A source line's first posts return only when their targets are spoilt. This is their number."""
FIRST_HOLD_NS = 100_000_000
"""The hold of a first post, until one is in vain. A poster that waits may lose its processor."""
RELAXED_NS = 5_000_000
"""The body of a WRITE to a region with relaxed ordering comes so long after its end."""
UNPOLLED_NS = 1_000_000_000
"""Payload lands after this time without a poll, since its program may watch the memory."""
MAX_HOLDS = 64
MAX_LATE_WRITES = 256
MAX_PIECES = 64
"""The pieces of memory that are followed for one send."""
STAGE_BYTES = 16 << 20
PLACES = 4096
"""Origins that are equal modulo this number share a ``Place`` while both are in use."""
QPN_BITS = 24
EXEMPT_BYTES = 8
"""A send up to this size may be a counter, of which the peer may get any value."""
ASAN_FREE_BYTES = 8
"""AddressSanitizer notes in a freed block's first bytes who has freed it."""
SUM_MASK = (1 << 48) - 1
SUM_SHIFT = 14
"""A checksum is ``1 + (weighted ^ plain << SUM_SHIFT)``, of Fletcher's sums over 32-bit words."""


class Mistake(IntEnum):
    """The things that a sanitizer reports, each with the detail that ``on_mistake`` gets."""

    CHANGED = 0
    """The payload of a send, with the origin of the poll that came after the change, or 0."""
    SENDS_UNFETCHED = 1
    """A send takes bytes from a READ or atomic without a fence, with the origin of that."""
    OVERWRITES_UNREAD = 2
    """A send changes the source of a READ without a fence, with the origin of that."""
    FREED = 3
    """A region in use, with its key."""
    CHANGED_TARGET = 4
    """The target of a request while a card might write it, with that request's origin."""


class Order(IntEnum):
    """The things that a program's calls do to a sanitizer. Each has an address with its owner."""

    RELEASE = 0
    """A poll begins, so the program's held sends leave. The detail is its origin."""
    LAND = 1
    """A poll has taken completions, so their payload must be in place."""
    LAND_RANGE = 2
    """A queue or a region changes, so the payload for the detail's bytes must be in place."""
    DROP_RANGE = 3
    """The detail's bytes are unmapped, so their payload has nowhere to go."""
    NOTE_ASAN = 4
    """The program has AddressSanitizer."""
    SPOIL_RECEIVE = 5
    """A peer holds a SEND of the detail's bytes. In place of an address stand the QP number, and
    above ``QPN_BITS`` the receives that come before that of the SEND. Gives 0 without one."""
    WATCH_WRITE = 6
    """A peer holds a WRITE. In place of an address stands the QP number, and the detail is the
    address of an ``Rqe`` with the target."""


class Sanitizer:
    """State of the sanitizer of one NIC."""

    nic: Address[Nic]
    memory: Address[Any]  # context of the next three functions, or NULL for this process's memory
    read: Address[Function]  # as ``Nic.foreign_read``
    write: Address[Function]
    finish_writes: Address[Function]  # after it, the sources of ``write`` are free
    has_fault: Address[int]  # not 0 while those may have failed to read; or NULL
    on_mistake: Address[Function]  # (Mistake, Step, QP number, detail)
    on_hold: Address[Function]  # (QP number, whether to wait): have the peer spoil its targets
    has_paused: Address[Function]  # (QP number, owner, earlier looks since the newest post)
    random: int  # state of the generator that ends holds early
    places: Address[Place]
    pieces: Address[Piece]  # those of the send that is being checked
    earlier_pieces: Address[Piece]
    mkey: Address[Mkey]  # room for a copy
    holds: Address[Hold]
    hold_count: int
    holds_from: int  # see ``spend_delay``
    relaxes_from: int
    relaxed_until: int  # the time at which the late bytes of WRITEs land, or 0 without any
    completions: int  # those of the NIC at the last turn
    stage: Address[bytes]
    spoilt: Address[bytes]  # the bytes that targets have meanwhile, at the offsets of the stage
    stage_used: int
    unspoilt_bytes: int  # at the start of each target
    lates: Address[LateWrite]
    late_count: int  # landed entries count, until all have landed
    coming: Address[LateWrite]  # describes the next bytes that the NIC writes; its length is late
    delayed_targets: int  # of receives, READs and atomics
    delayed_writes: int


class Place:
    """The record of the requests from one source line."""

    origin: int
    used_ns: int
    vain_holds: int  # those that no poll has ended, less those that one has
    partial_releases: int
    posts: int
    slow_holds: int  # the latest holds in a row that have lasted beyond PROMPT_NS
    is_unpolled: int  # 1 once its payload has landed without a poll


class Piece:
    """A range of memory, by the transport engine's address."""

    start: Address[bytes]
    length: int


class Hold:
    """A queue pair whose newest sends wait."""

    qpn: int
    owner: int
    origin: int
    is_partly_released: int
    is_slow: int
    looks: int  # at the poster since its newest post, or -1 until the targets are spoilt
    ends: int


class LateWrite:
    """Payload that waits in the stage, or the old bytes of a target. No two of them overlap."""

    target: int
    length: int  # 0 once it has landed
    staged_at: Address[bytes]
    spoilt_bytes: int
    step: int  # RECEIVE, FETCH or WRITE
    qpn: int
    origin: int
    cq: int  # it lands when this queue is polled beyond the next field
    cq_tail: int
    due: int
    is_ahead: int  # 1 if it has the old bytes, since the payload is still to come


SANITIZER, PLACE, PIECE = map(dtype_of, (Sanitizer, Place, Piece))
HOLD, LATE_WRITE = map(dtype_of, (Hold, LateWrite))

sanitizer_at = accessor(Sanitizer)
place_at = accessor(Place)
piece_in = accessor(Piece)
hold_at = accessor(Hold)
late_write_at = accessor(LateWrite)
