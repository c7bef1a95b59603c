"""LRU caches of several capacities over one log of uses.

Each use appends its key to the log and leaves a gap at the key's former row. A cache is then the
end of the log from its ``oldest`` row on, so a use costs the same at any capacity.
"""

from __future__ import annotations

from typing import Any

from dpu_agent.data.sampling.rings import EVENT_BITS, RANK_BITS, Event
from kvlane.kernels.jit import kernel

LOG_COLUMNS = 4
FINGERPRINT, ROOM, LABEL, STORED_NS = range(LOG_COLUMNS)
"""The columns of the log. A room is 0 in a gap, and negative for a block that was not admitted.
The index names a gap only for a deleted block. A block whose STORE was not seen has the time of its
first use."""
CACHE_COLUMNS = 4
CAPACITY, USED, KEYS, OLDEST = range(CACHE_COLUMNS)
"""The columns of a cache."""
FACTORS = (0.5, 1, 2, 8)
"""The capacity of each cache, as a multiple of the agent's."""
REUSES = len(FACTORS)
NEVER_SEEN, EVICTED, DELETED, NOT_ADMITTED, LOOKUPS = range(REUSES + 1, REUSES + 6)
"""The counts of lookups: the hits of each cache, all lookups of keys in the log, the agent's misses
by cause, and all."""
COUNTS = LOOKUPS + 1
_EVENT_MASK = (1 << EVENT_BITS) - 1
_MISSES = (Event.LOOKUP_MISS.value, Event.RETRIEVE_MISS.value)


@kernel
def _place_of(index: Any, log: Any, fingerprint: int) -> int:
    """Return a key's place in the index, or the free one at which it belongs."""
    at = (fingerprint >> RANK_BITS ^ fingerprint) & (len(index) - 1)
    while index[at] != 0 and log[index[at], FINGERPRINT] != fingerprint:
        at = (at + 1) & (len(index) - 1)
    return at


@kernel
def _count(counts: Any, caches: Any, log: Any, row: int, is_miss: bool) -> None:
    room = log[row, ROOM]
    counts[LOOKUPS] += 1
    if room != 0:
        counts[REUSES] += 1
        for cache in range(len(caches)):
            counts[cache] += row >= caches[cache, OLDEST]
    if is_miss and room == 0:
        counts[NEVER_SEEN if row == 0 else DELETED] += 1
    elif is_miss:
        counts[EVICTED if room > 0 else NOT_ADMITTED] += 1


@kernel
def _remove(caches: Any, log: Any, row: int) -> None:
    for cache in range(len(caches)):
        if row >= caches[cache, OLDEST]:
            caches[cache, USED] -= abs(log[row, ROOM])
            caches[cache, KEYS] -= log[row, ROOM] != 0
    log[row, ROOM] = 0


@kernel
def _append(caches: Any, log: Any, row: int, fingerprint: int, room: int) -> None:
    log[row, FINGERPRINT] = fingerprint
    log[row, ROOM] = room
    for cache in range(len(caches)):
        caches[cache, USED] += abs(room)
        caches[cache, KEYS] += room != 0
        while caches[cache, USED] > caches[cache, CAPACITY]:
            caches[cache, USED] -= abs(log[caches[cache, OLDEST], ROOM])
            caches[cache, KEYS] -= log[caches[cache, OLDEST], ROOM] != 0
            caches[cache, OLDEST] += 1


@kernel
def follow(
    events: Any, log: Any, end: int, index: Any, caches: Any, counts: Any, usual_room: int
) -> int:
    """Apply events that have rooms for lengths; return the new ``end`` of the log.

    Row 0 is a gap, which stands for unknown keys. ``counts`` has a row for lookups and one for
    RETRIEVEs. Events of one time are all counted first, because a chain is looked up at once.
    """
    counted = 0
    for at in range(len(events)):
        while counted < len(events) and events[counted, 0] == events[at, 0]:
            event = events[counted, 2] & _EVENT_MASK
            if event <= Event.RETRIEVE_MISS.value:
                row = index[_place_of(index, log, events[counted, 1])]
                _count(counts[event >> 1], caches, log, row, event in _MISSES)
            counted += 1
        event = events[at, 2] & _EVENT_MASK
        if event in _MISSES:  # its STORE is the use
            continue
        place = _place_of(index, log, events[at, 1])
        new_room = events[at, 2] >> EVENT_BITS
        room = new_room or abs(log[index[place], ROOM]) or usual_room
        _remove(caches, log, index[place])
        if event != Event.DELETED.value:
            sign = -1 if event == Event.NOT_ADMITTED.value else 1
            _append(caches, log, end, events[at, 1], sign * room)
            log[end, LABEL] = events[at, 3] or log[index[place], LABEL]
            is_new = new_room != 0 or index[place] == 0
            log[end, STORED_NS] = events[at, 0] if is_new else log[index[place], STORED_NS]
            index[place] = end
            end += 1
    return end
