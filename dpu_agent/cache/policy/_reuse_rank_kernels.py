"""The eviction order of the policy ``reuse``: rows ranked by their Gittins index.

For a stratum, hazard level and age, the index is the best ratio of reuse probability to expected
time in the cache, over all times of eviction. A row whose reuse is likely but distant therefore
gains value as it ages. All blocks of a row have the same index.

Each index has a list of candidate rows, and a bitmap in index order marks the non-empty lists. A
row is a candidate while its top block has no resident child, so a chain is evicted from its end.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.policy._list_kernels import append, oldest, unlink
from dpu_agent.cache.policy._reuse_layout_kernels import (
    BINS,
    DEPARTED,
    EDGES_MS,
    LEVEL_STEP,
    LEVELS,
    LISTS,
    MIDDLE_LEVEL,
    NONE,
    STRATA,
    block_at,
    reals_at,
    row_at,
    small_at,
    state_at,
)
from dpu_agent.cache.records import record_type
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.rawmem import record_accessor, words_at

_OVERHEAD_MS = 1000.0
"""Added to every expected time, so that very short waits do not inflate an index."""
_TINY = 1e-250

Reals = NDArray[np.float64]

_WORD_BITS = 32
_DIGIT_BITS = 12
_DIGITS = 1 << _DIGIT_BITS
_UNTOLD_BITS = 64 - 2 * _DIGIT_BITS
"""Low bits of a double that sorting ignores. The 12 fraction bits above resolve 1 part in 4096."""
_WORDS = LISTS // _WORD_BITS + 1
_GROUPS = _WORDS // _WORD_BITS + 1
BITMAP_WORDS = _WORDS + _GROUPS

RANKED = record_type(i8="bitmap rank_of list_at")
"""``bitmap`` has a bit for each list by rank, then one for each word of it that is not 0."""
_ranked_at = record_accessor(RANKED)


@kernel
def _survive(hazards: Reals, stratum: int, factor: float, alive: Reals, spent: Reals) -> None:
    """The probability to reach each bin without reuse, and the expected time in it."""
    alive[0] = 1.0
    for which in range(BINS):
        width = EDGES_MS[which + 1] - EDGES_MS[which]
        hazard = hazards[stratum * BINS + which] * factor
        alive[which + 1] = max(alive[which] * math.exp(-hazard * width), _TINY)
        if hazard * width > 1e-9:
            spent[which] = (alive[which] - alive[which + 1]) / hazard
        else:
            spent[which] = alive[which] * width


@kernel
def _push(point_times: Reals, alive_at: Reals, size: int, time: float, alive: float) -> int:
    """Add a point to the convex hull, remove the points that it hides, and return the new size."""
    while size >= 2:
        first, second = size - 1, size - 2
        rise = (alive - alive_at[first]) * (point_times[second] - point_times[first])
        if rise > (alive_at[first] - alive_at[second]) * (point_times[first] - time):
            break
        size -= 1
    point_times[size], alive_at[size] = time, alive
    return size + 1


@kernel
def _best_on(point_times: Reals, alive_at: Reals, size: int, begin: float, alive: float) -> float:
    """Return the steepest slope from the point (begin, alive) to a point of the hull."""
    best = size - 1
    while best > 0:
        after = best - 1
        won, won_after = alive - alive_at[best], alive - alive_at[after]
        # Fractions are compared without division, which would take most of the time.
        if won_after * (point_times[best] - begin) <= won * (point_times[after] - begin):
            break
        best = after
    return float((alive - alive_at[best]) / (point_times[best] - begin))


@kernel
def _find_best(alive: Reals, spent: Reals, hull: Reals, indices: Reals) -> None:
    """Compute the index at the middle of each bin.

    Evicting at the end of a bin is a point: (expected time spent, probability of no reuse). The
    best later point lies on the convex hull, which is built from the last bin backwards.
    """
    point_times, alive_at = hull[0], hull[1]
    size, time = 0, 0.0
    for which in range(BINS - 1, -1, -1):
        # Times are counted backwards from the end, so that no sum is needed first.
        size = _push(point_times, alive_at, size, time, alive[which + 1])
        now = 0.5 * (alive[which] + alive[which + 1])
        begin = time - 0.5 * spent[which] - _OVERHEAD_MS * now
        indices[which] = _best_on(point_times, alive_at, size, begin, now)
        time -= spent[which]


@kernel
def list_of(stratum: int, level: int, which: int) -> int:
    """The number of the list of rows with the same index."""
    return (stratum * LEVELS + level) * BINS + which


@kernel
def find_indices(context: int) -> None:
    """Compute the index of every list."""
    state = state_at(context, 0)
    hazards = reals_at(state.hazards, STRATA * BINS)
    indices = reals_at(state.indices, LISTS)
    alive, spent, hull = np.empty(BINS + 1), np.empty(BINS), np.empty((2, BINS))
    for stratum in range(STRATA):
        for level in range(LEVELS):
            factor = math.exp((level - MIDDLE_LEVEL) * LEVEL_STEP)
            _survive(hazards, stratum, factor, alive, spent)
            first = list_of(stratum, level, 0)
            _find_best(alive, spent, hull, indices[first : first + BINS])


@kernel
def level_of(risk: float) -> int:
    """The level of a row's hazard."""
    steps = math.floor(math.log(risk) / LEVEL_STEP + 0.5)
    return min(max(steps + MIDDLE_LEVEL, 0), LEVELS - 1)


@kernel
def _lowest_bit(word: int) -> int:
    """The place of the lowest bit of a word that is not 0."""
    place = 0
    if word & 0xFFFF == 0:
        word >>= 16
        place += 16
    if word & 0xFF == 0:
        word >>= 8
        place += 8
    if word & 0xF == 0:
        word >>= 4
        place += 4
    if word & 0x3 == 0:
        word >>= 2
        place += 2
    return place if word & 1 else place + 1


@kernel
def _mark(ranked: int, rank: int) -> None:
    bitmap = words_at(_ranked_at(ranked, 0).bitmap, BITMAP_WORDS)
    word = rank // _WORD_BITS
    bitmap[word] |= 1 << (rank % _WORD_BITS)
    bitmap[_WORDS + word // _WORD_BITS] |= 1 << (word % _WORD_BITS)


@kernel
def _clear(ranked: int, rank: int) -> None:
    bitmap = words_at(_ranked_at(ranked, 0).bitmap, BITMAP_WORDS)
    word = rank // _WORD_BITS
    bitmap[word] &= ~(1 << (rank % _WORD_BITS))
    if bitmap[word] == 0:
        bitmap[_WORDS + word // _WORD_BITS] &= ~(1 << (word % _WORD_BITS))


@kernel
def next_rank(context: int, rank: int) -> int:
    """The lowest rank from this one on whose list has a row, or ``NONE``."""
    bitmap = words_at(_ranked_at(state_at(context, 0).ranked, 0).bitmap, BITMAP_WORDS)
    word = rank // _WORD_BITS
    if word < _WORDS:
        rest = bitmap[word] >> (rank % _WORD_BITS)
        if rest != 0:
            return int(rank + _lowest_bit(rest))
        word += 1
    group = word // _WORD_BITS
    if group >= _GROUPS:
        return NONE
    rest = (bitmap[_WORDS + group] >> (word % _WORD_BITS)) << (word % _WORD_BITS)
    while rest == 0:
        group += 1
        if group == _GROUPS:
            return NONE
        rest = bitmap[_WORDS + group]
    word = group * _WORD_BITS + _lowest_bit(rest)
    return int(word * _WORD_BITS + _lowest_bit(bitmap[word]))


@kernel
def head_at(context: int, rank: int) -> int:
    """The head of the list of a rank, in the candidates' links."""
    state = state_at(context, 0)
    lists = small_at(_ranked_at(state.ranked, 0).list_at, LISTS)
    return int(as_int(state.row_count) + as_int(lists[rank]))


@kernel
def least(context: int) -> int:
    """A row of the least index, or ``NONE``."""
    rank = next_rank(context, 0)
    if rank == NONE:
        return NONE
    return oldest(state_at(context, 0).candidate_links, head_at(context, rank))


@kernel
def _list_of_row(context: int, row: int) -> int:
    record = row_at(state_at(context, 0).rows, row)
    return int(list_of(as_int(record.stratum), as_int(record.level), as_int(record.bin)))


@kernel
def index_of(context: int, row: int) -> float:
    """Return a row's current index: the value of keeping one of its blocks."""
    indices = reals_at(state_at(context, 0).indices, LISTS)
    return float(indices[_list_of_row(context, row)])


@kernel
def strike(context: int, row: int) -> None:
    """Remove a row from the candidates. Call this before changing the row's index."""
    state = state_at(context, 0)
    record = row_at(state.rows, row)
    if not record.is_candidate:
        return
    record.is_candidate = 0
    unlink(state.candidate_links, row)
    number = _list_of_row(context, row)
    head = as_int(state.row_count) + number
    if oldest(state.candidate_links, head) == head:
        _clear(state.ranked, as_int(small_at(_ranked_at(state.ranked, 0).rank_of, LISTS)[number]))


@kernel
def staying_top(context: int, row: int) -> int:
    """Return a row's highest block that is not leaving, or ``NONE``."""
    state = state_at(context, 0)
    block = as_int(row_at(state.rows, row).top)
    while block >= 0 and block_at(state.blocks, block).parent == DEPARTED:
        block = as_int(block_at(state.blocks, block).below)
    return int(block)


@kernel
def consider(context: int, row: int) -> None:
    """Make a row a candidate if its top block has no resident child; otherwise remove it."""
    state = state_at(context, 0)
    record = row_at(state.rows, row)
    top = staying_top(context, row)
    if top < 0 or as_int(block_at(state.blocks, top).children) > 0:
        strike(context, row)
    elif not record.is_candidate:
        record.is_candidate = 1
        number = _list_of_row(context, row)
        append(state.candidate_links, as_int(state.row_count) + number, row)
        _mark(state.ranked, as_int(small_at(_ranked_at(state.ranked, 0).rank_of, LISTS)[number]))


@kernel
def _sort_by(
    words: NDArray[np.int64], shift: int, source: NDArray[np.int32], target: NDArray[np.int32]
) -> None:
    """Do one stable pass of a radix sort."""
    places = np.zeros(_DIGITS + 1, np.int64)
    for i in range(len(source)):
        places[((words[source[i]] >> shift) & (_DIGITS - 1)) + 1] += 1
    for digit in range(_DIGITS):
        places[digit + 1] += places[digit]
    for i in range(len(source)):
        digit = (words[source[i]] >> shift) & (_DIGITS - 1)
        target[places[digit]] = source[i]
        places[digit] += 1


@kernel
def _sort(indices: NDArray[np.float64], order: NDArray[np.int32]) -> None:
    """Sort the lists by their indices' leading bits. Non-negative doubles sort like integers."""
    words = indices.view(np.int64)
    between = np.empty(LISTS, np.int32)
    for number in range(LISTS):
        order[number] = number
    _sort_by(words, _UNTOLD_BITS, order, between)
    _sort_by(words, _UNTOLD_BITS + _DIGIT_BITS, between, order)


@kernel
def rank_lists(context: int) -> None:
    """Rank the lists again after their indices have changed."""
    state = state_at(context, 0)
    ranked = _ranked_at(state.ranked, 0)
    rank_of, list_at = small_at(ranked.rank_of, LISTS), small_at(ranked.list_at, LISTS)
    words_at(ranked.bitmap, BITMAP_WORDS)[:] = 0
    _sort(reals_at(state.indices, LISTS), list_at)
    for rank in range(LISTS):
        number = as_int(list_at[rank])
        rank_of[number] = rank
        head = as_int(state.row_count) + number
        if oldest(state.candidate_links, head) != head:
            _mark(state.ranked, rank)
