"""A binary min-heap of slots, ranked by (major, minor), with each slot's position.

The search for the least unpinned slot descends only below pinned slots. Its cost therefore depends
on the number of pins, not on the size of the heap.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache._slot_kernels import Slot, is_pinned_at
from dpu_agent.cache.policy.base import NO_VICTIM
from dpu_agent.cache.records import KernelState, record_type
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.rawmem import record_accessor
from kvlane.kernels.native.records import Address

_HEAP = record_type(i8="entries places filled")
_ENTRY = record_type(i8="major minor slot")
"""The rank is stored beside the slot, so a comparison reads no other array."""
_PLACE = record_type(i4="place")
_heap_at = record_accessor(_HEAP)
_entry_at = record_accessor(_ENTRY)
_place_at = record_accessor(_PLACE)


class SlotHeap(KernelState):
    """The memory of a heap that can hold all slots."""

    def __init__(self, capacity_blocks: int) -> None:
        self._entries = np.zeros(capacity_blocks, _ENTRY)
        super().__init__(_HEAP, entries=self._entries, places=np.zeros(capacity_blocks, _PLACE))

    def ordered(self) -> NDArray[np.int64]:
        """Return the heap's slots, the least first."""
        entries = self._entries[: self._state["filled"][0]]
        order = np.lexsort((entries["minor"], entries["major"]))
        slots: NDArray[np.int64] = entries["slot"][order]
        return slots


@kernel
def _is_less(entries: int, place: int, major: int, minor: int) -> bool:
    """Whether the entry at a place goes before a rank."""
    entry = _entry_at(entries, place)
    return bool(entry.major < major or (entry.major == major and entry.minor < minor))


@kernel
def _put(heap: int, place: int, slot: int, major: int, minor: int) -> None:
    state = _heap_at(heap, 0)
    entry = _entry_at(state.entries, place)
    entry.slot = slot
    entry.major = major
    entry.minor = minor
    _place_at(state.places, slot).place = place


@kernel
def _copy(heap: int, target: int, source: int) -> None:
    entry = _entry_at(_heap_at(heap, 0).entries, source)
    _put(heap, target, as_int(entry.slot), as_int(entry.major), as_int(entry.minor))


@kernel
def _rise(heap: int, place: int, major: int, minor: int) -> int:
    """Move the gap at a place up to where a rank belongs."""
    entries = as_int(_heap_at(heap, 0).entries)
    while place > 0 and not _is_less(entries, (place - 1) >> 1, major, minor):
        _copy(heap, place, (place - 1) >> 1)
        place = (place - 1) >> 1
    return place


@kernel
def _lesser_child(heap: int, place: int) -> int:
    """Return the position of the lesser child; for a leaf, a position beyond the heap."""
    state = _heap_at(heap, 0)
    child = 2 * place + 1
    if child + 1 < state.filled:
        first = _entry_at(state.entries, child)
        if _is_less(state.entries, child + 1, as_int(first.major), as_int(first.minor)):
            child += 1
    return child


@kernel
def _sink(heap: int, place: int, major: int, minor: int) -> int:
    """Move the gap at a place down to where a rank belongs."""
    state = _heap_at(heap, 0)
    child = _lesser_child(heap, place)
    while child < state.filled and _is_less(state.entries, child, major, minor):
        _copy(heap, place, child)
        place = child
        child = _lesser_child(heap, place)
    return place


@kernel
def _sink_through(heap: int, place: int) -> int:
    """Move the gap at a place down to the end: one comparison a level instead of two."""
    size = as_int(_heap_at(heap, 0).filled)
    child = _lesser_child(heap, place)
    while child < size:
        _copy(heap, place, child)
        place = child
        child = _lesser_child(heap, place)
    return place


@kernel
def push(heap: int, slot: int, major: int, minor: int) -> None:
    """Add a slot that is not in the heap."""
    state = _heap_at(heap, 0)
    state.filled += 1
    _put(heap, _rise(heap, state.filled - 1, major, minor), slot, major, minor)


@kernel
def major_of(heap: int, slot: int) -> int:
    state = _heap_at(heap, 0)
    place = as_int(_place_at(state.places, slot).place)
    return int(as_int(_entry_at(state.entries, place).major))


@kernel
def change(heap: int, slot: int, major: int, minor: int) -> None:
    """Change the rank of a slot in the heap."""
    place = as_int(_place_at(_heap_at(heap, 0).places, slot).place)
    place = _sink(heap, _rise(heap, place, major, minor), major, minor)
    _put(heap, place, slot, major, minor)


@kernel
def discard(heap: int, slot: int) -> None:
    state = _heap_at(heap, 0)
    place = as_int(_place_at(state.places, slot).place)
    state.filled -= 1
    if place == state.filled:
        return
    last = _entry_at(state.entries, state.filled)
    major, minor = as_int(last.major), as_int(last.minor)
    # The last entry usually belongs near the leaves, so search upwards from there.
    place = _rise(heap, _sink_through(heap, place), major, minor)
    _put(heap, place, as_int(last.slot), major, minor)


@kernel
def _beside(place: int) -> int:
    """The next place, depth first, that is not below this one; 0 when there is none."""
    while place > 0 and place & 1 == 0:
        place = (place - 1) >> 1
    return place + 1 if place > 0 else 0


@kernel
def least_unpinned(heap: int, slot_table: Address[Slot]) -> int:
    """The slot of least rank without a pin, or ``NO_VICTIM``."""
    state = _heap_at(heap, 0)
    least = as_int(NO_VICTIM)
    major, minor = as_int(0), as_int(0)
    place = 0
    while True:
        if place < state.filled:
            entry = _entry_at(state.entries, place)
            # Descendants have no lesser rank, so descend only below pinned slots.
            if is_pinned_at(slot_table, as_int(entry.slot)):
                place = 2 * place + 1
                continue
            if least == NO_VICTIM or _is_less(state.entries, place, major, minor):
                least = as_int(entry.slot)
                major, minor = as_int(entry.major), as_int(entry.minor)
        place = _beside(place)
        if place == 0:
            return int(least)
