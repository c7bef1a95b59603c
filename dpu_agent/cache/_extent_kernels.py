"""The allocator of a tier's memory: one extent for each slot, by two-level segregated fit.

The extents form a list in the order of their addresses. A hole is the gap behind an extent and is
named by that extent's row, so freeing merges holes by itself. Rows with a hole are listed by the
hole's class: its power of two, in 16 steps (Masmano et al., "TLSF", 2004). All records lie outside
the tier's memory, which may be a GPU's.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import GATE_WORDS, Gate
from dpu_agent.cache.records import KernelState
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.rawmem import accessor, words_at
from kvlane.kernels.native.records import Address, Function, dtype_of, field

NO_ROW = -1
_STEPS, _LEVELS = 16, 52
CLASSES = _STEPS * _LEVELS
_LOOKED_AT = 8
"""Holes that a search examines in the block's own class, where some are too small."""


class Extent:
    """The place of one slot's block.

    ``before`` and ``after`` are neighbours in memory, ``previous`` and ``next`` in a class.
    """

    start: int
    room: int = field("u4")
    resting: int = field("u4")  # the pins that let the block move
    before: int = field("i4")
    after: int = field("i4")
    previous: int = field("i4")
    next: int = field("i4")


EXTENT = dtype_of(Extent)


class Allocator:
    """The state of ``Extents``.

    ``first`` and ``last`` are empty extents at both ends. ``steps`` and ``levels`` are bitmaps of
    the classes with holes. ``moving``, ``spare`` and ``gate`` serve ``_gathering_kernels``.
    """

    moving: int
    rows: Address[Extent]
    first: int
    spare: int
    last: int
    heads: Address[int]
    steps: Address[int]
    levels: int
    memory: Address[bytes]
    copier: Address[Function]
    gate: Address[Gate]


_STATE = dtype_of(Allocator)
state_at, extent_at = accessor(Allocator), accessor(Extent)
assert _STATE.names is not None
assert _STATE.names[0] == "moving", "it is read by the state's address"


class Extents(KernelState):
    """The allocator of ``capacity_bytes`` at ``address``, or of no memory if that is 0."""

    address: Address[Allocator]

    def __init__(
        self,
        slots: int,
        capacity_bytes: int,
        address: int = 0,
        copier: int = 0,
        owner: object = None,
    ) -> None:
        """``copier`` is as in ``Arena``. ``owner`` keeps the memory alive."""
        self.rows, self._owner = np.zeros(slots + 3, EXTENT), owner
        self.first, spare, self.last = range(slots, slots + 3)
        self.rows["after"][self.first], self.rows["before"][self.last] = self.last, self.first
        self.rows["start"][self.last] = capacity_bytes
        self.heads = np.full(CLASSES, NO_ROW, np.int64)
        ends = {"first": self.first, "spare": spare, "last": self.last}
        lists = {"heads": self.heads, "steps": np.zeros(_LEVELS, np.int64)}
        moves = {"moving": NO_ROW, "gate": np.zeros(GATE_WORDS, np.int64), "copier": copier}
        super().__init__(_STATE, rows=self.rows, memory=address, **ends, **lists, **moves)
        _list(self.address, self.first)


@kernel
def _highest_bit(word: int) -> int:
    return math.frexp(float(word))[1] - 1


@kernel
def class_of(nbytes: int) -> int:
    check(nbytes > 0)
    level = _highest_bit(nbytes)
    return int(level * _STEPS + ((nbytes * _STEPS) >> level) - _STEPS)


@kernel
def start_of(extents: Address[Allocator], row: int) -> int:
    check(0 <= row <= state_at(extents, 0).last)
    return int(extent_at(state_at(extents, 0).rows, row).start)


@kernel
def bytes_of(extents: Address[Allocator], row: int) -> int:
    check(0 <= row <= state_at(extents, 0).last)
    return int(as_int(extent_at(state_at(extents, 0).rows, row).room))


@kernel
def row_after(extents: Address[Allocator], row: int) -> int:
    check(0 <= row < state_at(extents, 0).last)
    return int(as_int(extent_at(state_at(extents, 0).rows, row).after))


@kernel
def hole_after(extents: Address[Allocator], row: int) -> int:
    """Return the free bytes between an extent and the next."""
    end = start_of(extents, row) + bytes_of(extents, row)
    check(end <= start_of(extents, row_after(extents, row)))  # no two extents overlap
    return int(start_of(extents, row_after(extents, row)) - end)


@kernel
def _list(extents: Address[Allocator], row: int) -> None:
    """Put a row into the class of its hole, if it has one."""
    hole, state = hole_after(extents, row), state_at(extents, 0)
    if hole == 0:
        return
    which, heads, record = (
        class_of(hole),
        words_at(state.heads, CLASSES),
        extent_at(state.rows, row),
    )
    check(heads[which] != row)  # no row is listed twice
    record.previous, record.next = NO_ROW, heads[which]
    if heads[which] != NO_ROW:
        extent_at(state.rows, heads[which]).previous = row
    heads[which] = row
    words_at(state.steps, _LEVELS)[which // _STEPS] |= 1 << which % _STEPS
    state.levels |= 1 << which // _STEPS


@kernel
def _unlist(extents: Address[Allocator], row: int) -> None:
    """Take a row out of its class, before its hole changes."""
    hole, state = hole_after(extents, row), state_at(extents, 0)
    if hole == 0:
        return
    record = extent_at(state.rows, row)
    previous, following = as_int(record.previous), as_int(record.next)
    if following != NO_ROW:
        check(extent_at(state.rows, following).previous == row)
        extent_at(state.rows, following).previous = previous
    if previous != NO_ROW:
        check(extent_at(state.rows, previous).next == row)
        extent_at(state.rows, previous).next = following
        return
    which, steps = class_of(hole), words_at(state.steps, _LEVELS)
    check(words_at(state.heads, CLASSES)[which] == row)  # its hole is as when it was listed
    words_at(state.heads, CLASSES)[which] = following
    if following == NO_ROW:
        steps[which // _STEPS] &= ~(1 << which % _STEPS)
        if steps[which // _STEPS] == 0:
            state.levels &= ~(1 << which // _STEPS)


@kernel
def find_hole(extents: Address[Allocator], nbytes: int) -> int:
    """Return a row with one of the smallest holes that hold ``nbytes``, or ``NO_ROW``."""
    state, which = state_at(extents, 0), class_of(nbytes)
    heads, steps = words_at(state.heads, CLASSES), words_at(state.steps, _LEVELS)
    row = int(heads[which])
    for _ in range(_LOOKED_AT):
        if row == NO_ROW:
            break
        if hole_after(extents, row) >= nbytes:
            return row
        row = int(as_int(extent_at(state.rows, row).next))
    level = which // _STEPS
    larger = int(steps[level]) & -(2 << which % _STEPS)
    if larger == 0:
        levels = int(state.levels) & -(2 << level)
        if levels == 0:
            return NO_ROW
        level = _highest_bit(levels & -levels)
        larger = int(steps[level])
        check(larger != 0)  # the two bitmaps agree
    return int(heads[level * _STEPS + _highest_bit(larger & -larger)])


@kernel
def largest_holes(extents: Address[Allocator], rows: NDArray[np.int64]) -> int:
    """Fill ``rows`` with holes of the highest classes, the highest first; return their number."""
    state, count = state_at(extents, 0), 0
    heads = words_at(state.heads, CLASSES)
    for which in range((_highest_bit(int(state.levels)) + 1) * _STEPS - 1, -1, -1):
        row = heads[which]
        while row != NO_ROW:
            rows[count] = row
            count += 1
            if count == len(rows):
                return count
            row = as_int(extent_at(state.rows, row).next)
    return count


@kernel
def place(extents: Address[Allocator], row: int, before: int, nbytes: int) -> None:
    """Give a row the first ``nbytes`` of the hole behind ``before``."""
    rows, after = state_at(extents, 0).rows, row_after(extents, before)
    check(0 <= row < state_at(extents, 0).last and row != before and row != after)
    check(extent_at(rows, after).before == before)
    check(0 <= nbytes <= hole_after(extents, before))
    _unlist(extents, before)
    record = extent_at(rows, row)
    record.start = start_of(extents, before) + bytes_of(extents, before)
    record.room, record.before, record.after = nbytes, before, after
    check(record.room == nbytes)  # the narrow field holds it
    extent_at(rows, before).after = extent_at(rows, after).before = row
    _list(extents, row)


@kernel
def release(extents: Address[Allocator], row: int) -> int:
    """Free a row's extent, and return the row that names the hole."""
    rows, after = state_at(extents, 0).rows, row_after(extents, row)
    before = int(as_int(extent_at(rows, row).before))
    check(row != state_at(extents, 0).first)
    check(extent_at(rows, before).after == row and extent_at(rows, after).before == row)
    _unlist(extents, before)
    _unlist(extents, row)
    extent_at(rows, before).after, extent_at(rows, after).before = after, before
    _list(extents, before)
    return before


@kernel
def prefer(extents: Address[Allocator], row: int) -> None:
    """Make a hole the first of its class, so that ``find_hole`` cannot miss it."""
    _unlist(extents, row)
    _list(extents, row)
