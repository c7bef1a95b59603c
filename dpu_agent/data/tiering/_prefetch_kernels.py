"""Prefetch by the lanes: each idle lane takes some blocks from the queue of guesses."""

from __future__ import annotations

import numpy as np

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cache._index_kernels import KeyWords
from dpu_agent.cache._promotion_kernels import states_of
from dpu_agent.data._capsule_kernels import KEY_WORDS
from dpu_agent.data.state import Serving
from dpu_agent.data.tiering import _reading_kernels as readings
from dpu_agent.data.tiering._guess_queue_kernels import Queue, key_of, queue_at, refill, skip_stale
from dpu_agent.data.tiering.ssd_state import (
    PIECE_BLOCKS,
    PIECE_BYTES,
    READINGS,
    WAITER,
    Reader,
    SsdTier,
    ssd_tier_at,
    waiter_at,
)
from dpu_agent.segments.reads._map_kernels import map_at
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.rawmem import copy_elements, stack_words
from kvlane.kernels.native.records import NULL, Address

_WAITER_WORDS = WAITER.itemsize // 8
_UNUSED_PART = 8
"""Guesses that no host has read fill at most this part of the top tier."""
_LOOK_AGAIN_NS = 1_000_000


@kernel
def lanes_prefetch(tier: SsdTier) -> bool:
    """Return whether guesses go to the lanes, and not to the tier thread."""
    return bool(tier.guesses != NULL and map_at(tier.map, 0).is_open != 0)


@kernel
def _allowed_bytes(serving: Serving, reader: Reader, queue: Queue, now: int) -> int:
    """Return how much the lane may begin to prefetch. One block may exceed that."""
    book = serving.store.ledger[0]
    open_readings = READINGS - reader.free_count - reader.ended_count
    check(0 <= reader.open_guesses <= open_readings)
    is_asked = reader.waiter_count > 0 or open_readings > reader.open_guesses
    if is_asked or book.waiting > 0:
        return 0
    unused_bytes = book.guessed_bytes + reader.open_bytes
    allowed = min(
        book.capacity_bytes // _UNUSED_PART - unused_bytes,
        book.free_bytes - book.kept_bytes,
        PIECE_BYTES - reader.open_bytes,
        refill(queue, now),
    )
    return int(allowed) if reader.free_count >= 2 * PIECE_BLOCKS else 0


@kernel
def _oldest(queue: Queue, now: int) -> KeyWords:
    """Drop the stale guesses, and return the keys of the next ones."""
    keys = np.empty((min(skip_stale(queue, now), PIECE_BLOCKS), KEY_WORDS), np.int64)
    for i in range(len(keys)):
        copy_elements(keys[i], key_of(queue, queue.head + i))
    return keys


@kernel
def _begin(serving: Serving, reader: Reader, queue: Queue, keys: KeyWords, now: int) -> int:
    """Start the guesses that are allowed; return how many of the first keys are settled."""
    states, settled = states_of(serving.store, keys), 0
    while settled < len(keys) and states[settled] != 0:  # a RETRIEVE has been quicker
        settled += 1
    allowed_bytes = _allowed_bytes(serving, reader, queue, now)
    if settled == len(keys) or allowed_bytes <= 0:
        return settled
    words = stack_words(_WAITER_WORDS)
    nobody = waiter_at(Address(as_int(words.ctypes.data)), 0)
    nobody.connection = nobody.serial = nobody.row = nobody.number = -1
    before_bytes = reader.open_bytes
    for outcome in readings.begin(serving, keys[settled:], nobody, allowed_bytes, now):
        if outcome in (readings.LEFT, readings.NO_ROOM):
            break
        queue.skipped += outcome == readings.UNREADABLE
        settled += 1
    queue.earned_bytes -= reader.open_bytes - before_bytes
    return settled


@kernel
def prefetch(serving: Serving, reader: Reader, now: int) -> bool:
    """Take guesses from the queue; return whether that has settled any."""
    tier = ssd_tier_at(reader.tier, 0)
    if not lanes_prefetch(tier):
        return False
    queue = queue_at(tier.guesses, 0)
    if queue.head == queue.tail or now < reader.guess_at:
        return False
    enter(queue.gate)
    settled = _begin(serving, reader, queue, _oldest(queue, now), now)
    queue.head += settled
    check(queue.head <= queue.tail)
    leave(queue.gate)
    reader.guess_at = now + _LOOK_AGAIN_NS * (settled == 0)
    if settled > 0:
        readings.keep_room(serving)
    return bool(settled > 0)
