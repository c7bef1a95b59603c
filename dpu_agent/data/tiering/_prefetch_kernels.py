"""Prefetch by the lanes: one queue of guesses, from which each idle lane takes some."""

from __future__ import annotations

from typing import Any

import numpy as np

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cache._index_kernels import KeyWords
from dpu_agent.cache._promotion_kernels import states_of
from dpu_agent.data._capsule_kernels import KEY_WORDS
from dpu_agent.data.state import Serving
from dpu_agent.data.tiering import _reading_kernels as readings
from dpu_agent.data.tiering.ssd_state import (
    GUESS,
    GUESSES,
    PIECE_BLOCKS,
    PIECE_BYTES,
    READINGS,
    WAITER,
    guess_at,
    ssd_tier_at,
    waiter_at,
)
from dpu_agent.segments.reads._map_kernels import map_at
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import copy_elements, stack_words, words_at

_GUESS_BYTES, _WAITER_WORDS = GUESS.itemsize, WAITER.itemsize // 8
_NS_PER_S = 1_000_000_000
_UNUSED_PART = 8
"""Guesses that no host has read fill at most this part of the top tier."""
_LOOK_AGAIN_NS = 1_000_000


@kernel
def lanes_prefetch(tier: Any) -> bool:
    """Return whether guesses go to the lanes, and not to the tier thread."""
    return bool(tier.prefetches != 0 and map_at(tier.map, 0).is_open != 0)


@kernel
def _key_of(tier: Any, number: int) -> Any:
    return words_at(tier.guesses + number % GUESSES * _GUESS_BYTES + 8, KEY_WORDS)


@kernel
def queue_guesses(address: int, keys: KeyWords, now: int) -> None:
    """Queue blocks of the SSD tier at ``address``. A full queue skips them."""
    tier = ssd_tier_at(address, 0)
    enter(tier.gate)
    count = min(len(keys), GUESSES - (tier.guess_tail - tier.guess_head))
    for i in range(count):
        guess_at(tier.guesses, tier.guess_tail % GUESSES).at = now
        copy_elements(_key_of(tier, tier.guess_tail), keys[i])
        tier.guess_tail += 1
    tier.guesses_skipped += len(keys) - count
    leave(tier.gate)


@kernel
def _allowed_bytes(serving: Serving, reader: Any, tier: Any, now: int) -> int:
    """Return how much the lane may begin to prefetch. One block may exceed that."""
    book = serving.store.ledger[0]
    open_readings = READINGS - reader.free_count - reader.ended_count
    is_asked = reader.waiter_count > 0 or open_readings > reader.open_guesses
    if is_asked or book["waiting"] > 0:
        return 0
    unused_bytes = book["guessed_bytes"] + reader.open_bytes
    allowed = min(
        book["capacity_bytes"] // _UNUSED_PART - unused_bytes,
        book["free_bytes"] - book["kept_bytes"],
        PIECE_BYTES - reader.open_bytes,
    )
    if tier.guess_bytes_per_s != 0:
        tier.guesses_paid_at = max(tier.guesses_paid_at, now - _NS_PER_S)  # a second's burst
        earned_bytes = (now - tier.guesses_paid_at) / _NS_PER_S * tier.guess_bytes_per_s
        allowed = min(allowed, int(earned_bytes))
    return int(allowed) if reader.free_count >= 2 * PIECE_BLOCKS else 0


@kernel
def _oldest(tier: Any, now: int) -> Any:
    """Drop the stale guesses, and return the keys of the next ones."""
    while tier.guess_head < tier.guess_tail:
        if now - guess_at(tier.guesses, tier.guess_head % GUESSES).at <= tier.guess_life_ns:
            break
        tier.guess_head += 1
        tier.guesses_skipped += 1
    keys = np.empty((min(tier.guess_tail - tier.guess_head, PIECE_BLOCKS), KEY_WORDS), np.int64)
    for i in range(len(keys)):
        copy_elements(keys[i], _key_of(tier, tier.guess_head + i))
    return keys


@kernel
def _begin(serving: Serving, reader: Any, tier: Any, keys: KeyWords, now: int) -> int:
    """Start the guesses that are allowed; return how many of the first keys are settled."""
    states, settled = states_of(serving.store, keys), 0
    while settled < len(keys) and states[settled] != 0:  # a RETRIEVE has been quicker
        settled += 1
    allowed_bytes = _allowed_bytes(serving, reader, tier, now)
    if settled == len(keys) or allowed_bytes <= 0:
        return settled
    words = stack_words(_WAITER_WORDS)
    nobody = waiter_at(np.int64(words.ctypes.data), 0)
    nobody.connection = nobody.serial = nobody.row = nobody.number = -1
    before_bytes = reader.open_bytes
    for outcome in readings.begin(serving, keys[settled:], nobody, allowed_bytes, now):
        if outcome in (readings.LEFT, readings.NO_ROOM):
            break
        tier.guesses_skipped += outcome == readings.UNREADABLE
        settled += 1
    if tier.guess_bytes_per_s != 0:
        spent_s = (reader.open_bytes - before_bytes) / tier.guess_bytes_per_s
        tier.guesses_paid_at += int(spent_s * _NS_PER_S)
    return settled


@kernel
def prefetch(serving: Serving, reader: Any, now: int) -> bool:
    """Take guesses from the queue; return whether that has settled any."""
    tier = ssd_tier_at(reader.tier, 0)
    if tier.guess_head == tier.guess_tail or now < reader.guess_at:
        return False
    enter(tier.gate)
    settled = _begin(serving, reader, tier, _oldest(tier, now), now)
    tier.guess_head += settled
    leave(tier.gate)
    reader.guess_at = now + _LOOK_AGAIN_NS * (settled == 0)
    if settled > 0:
        readings.keep_room(serving)
    return bool(settled > 0)
