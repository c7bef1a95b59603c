"""Gathering: move blocks aside until free bytes that lie scattered form one hole.

A hole grows towards higher addresses. Its neighbour moves into another hole if one fits, and else
slides to the hole's start. Blocks that are being read or written stay; a *resting* pin only keeps
its block from eviction. The store's lock is free during each copy: the allocator's ``spare`` row
holds the hole, and readers of the ``moving`` block wait in ``await_move``.
"""

from __future__ import annotations

import numpy as np

from dpu_agent.cache._extent_kernels import (
    NO_ROW,
    Allocator,
    bytes_of,
    extent_at,
    find_hole,
    hole_after,
    largest_holes,
    place,
    release,
    row_after,
    start_of,
    state_at,
)
from dpu_agent.cache._slot_kernels import SlotState, SlotTable, pins_of, state_of
from dpu_agent.cache.policy.base import SlotArray
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native._scheduling_kernels import yield_core
from kvlane.kernels.native.atomics import load_acquire, store_release
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import copy
from kvlane.kernels.native.records import NULL, Address

_WRITING = int(SlotState.WRITING)
_CANDIDATES = 32
"""The number of large holes whose growth is priced."""
_UNLIMITED = 1 << 62


@kernel
def rest(extents: Address[Allocator], slots: SlotArray, change: int) -> None:
    """Make a pin of each slot resting (1), or an ordinary one again (-1). Skip negative slots."""
    for i in range(len(slots) if extents != NULL else 0):
        if slots[i] >= 0:
            check(slots[i] < state_at(extents, 0).first)
            record = extent_at(state_at(extents, 0).rows, slots[i])
            check(as_int(record.resting) + change >= 0)
            record.resting = as_int(record.resting) + change


@kernel
def resting_pins(extents: Address[Allocator], slot: int) -> int:
    """Return the number of a slot's pins that rest; a store without extents has none."""
    if extents == NULL:
        return 0
    return int(as_int(extent_at(state_at(extents, 0).rows, slot).resting))


@kernel
def is_movable(extents: Address[Allocator], table: SlotTable, row: int) -> bool:
    """Return whether a row is the slot of a block whose pins all rest, or a reserved slot that
    rests because its batch has not ended."""
    if row >= len(table):
        return False
    resting = as_int(extent_at(state_at(extents, 0).rows, row).resting)
    check(state_of(table, row) == _WRITING or resting <= pins_of(table, row))
    return bool(resting > 0 if state_of(table, row) == _WRITING else resting == pins_of(table, row))


@kernel
def has_stretch(extents: Address[Allocator], table: SlotTable, nbytes: int) -> bool:
    """Return whether ``nbytes`` lie anywhere between two blocks that cannot move."""
    state = state_at(extents, 0)
    row, begin = int(state.first), 0
    while row != state.last:
        row = row_after(extents, row)
        if start_of(extents, row) - begin >= nbytes:
            return True
        if not is_movable(extents, table, row):
            begin = start_of(extents, row) + bytes_of(extents, row)
    return False


@kernel
def _price(
    extents: Address[Allocator],
    table: SlotTable,
    row: int,
    sizes: tuple[int, int, int],
    most_bytes: int,
) -> tuple[int, int]:
    """Return the bytes to copy for a hole behind ``row``, or -1, and the last row examined.

    ``sizes`` are the wanted bytes, all free bytes, and the largest block that other holes take.
    """
    nbytes, free_bytes, small_bytes = sizes
    gathered, copied = hole_after(extents, row), 0
    while gathered < nbytes:
        row = row_after(extents, row)
        if not is_movable(extents, table, row) or copied >= most_bytes:
            return -1, row
        block = bytes_of(extents, row)
        copied += block
        gathered += hole_after(extents, row)
        if block <= min(small_bytes, free_bytes - gathered):
            gathered += block
    return copied, row


@kernel
def choose_hole(
    extents: Address[Allocator], table: SlotTable, nbytes: int, free_bytes: int, hopes: bool
) -> int:
    """Return the row whose hole grows to ``nbytes`` with few copies, or ``NO_ROW``. A choice
    without ``hopes`` counts on sliding alone, which succeeds unless a pin gets in its way."""
    rows = np.empty(_CANDIDATES, np.int64)
    count = largest_holes(extents, rows)
    small_bytes = hole_after(extents, rows[count // 2]) if hopes and count > 1 else 0
    sizes, best, least = (nbytes, free_bytes, small_bytes), NO_ROW, _UNLIMITED
    for i in range(count):
        copied, _ = _price(extents, table, rows[i], sizes, least)
        if 0 <= copied < least:
            best, least = int(rows[i]), copied
    state = state_at(extents, 0)
    row = int(state.first)
    while best == NO_ROW and row != state.last:
        copied, stop = _price(extents, table, row, sizes, _UNLIMITED)
        best, row = row if copied >= 0 else NO_ROW, stop
    return best


@kernel
def hold_hole(extents: Address[Allocator], row: int) -> int:
    """Give the hole behind ``row`` to the spare row, and return the row behind it."""
    spare = int(state_at(extents, 0).spare)
    place(extents, spare, row, hole_after(extents, row))
    return int(row_after(extents, spare))


@kernel
def free_hole(extents: Address[Allocator]) -> int:
    """End ``hold_hole``, and return the row that names the hole."""
    return int(release(extents, int(state_at(extents, 0).spare)))


@kernel
def begin_move(extents: Address[Allocator], slot: int) -> int:
    """Give the spare row's neighbour its new place, hold its old one, and return the old start."""
    check(state_at(extents, 0).moving == NO_ROW)  # one block moves at a time
    check(row_after(extents, state_at(extents, 0).spare) == slot)
    source, nbytes = start_of(extents, slot), bytes_of(extents, slot)
    other = find_hole(extents, nbytes)
    before = free_hole(extents)
    release(extents, slot)
    if other in (NO_ROW, slot):
        other, before = before, slot
    place(extents, slot, other, nbytes)
    hold_hole(extents, before)
    store_release(extents, slot)
    return int(source)


@kernel
def end_move(extents: Address[Allocator], slot: int, source: int, length: int) -> bool:
    """Copy the block without the lock; return False if the device has failed to."""
    state, target, done = state_at(extents, 0), start_of(extents, slot), 0
    check(state.moving == slot and length <= bytes_of(extents, slot))
    if state.copier == NULL and state.memory != NULL and target != source:
        copy(state.memory + target, state.memory + source, length)
    while state.copier != NULL and target != source and 0 <= done < length:
        # A device's copy must not overlap its source.
        part, at = min(length - done, abs(source - target)), state.memory + done
        done = done + part if call(state.copier, at + target, at + source, part, 0) >= 0 else -1
    store_release(extents, NO_ROW)
    return done >= 0


@kernel
def await_move(extents: Address[Allocator], slot: int) -> None:
    """Wait while a block that was pinned during its move has not arrived."""
    while load_acquire(extents) == slot:
        yield_core()
