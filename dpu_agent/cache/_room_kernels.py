"""A store's room: take it for a block, give it back, and make it by evicting and gathering.

A block's *room* is its length in whole units, and at least the store's least room. All functions
need the store's lock. ``make_room`` and ``gather`` let other threads have it in between.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import Gate, enter, is_locked, leave
from dpu_agent.cache import _extent_kernels as allocator
from dpu_agent.cache import _gathering_kernels as gathering
from dpu_agent.cache import _slot_kernels as slot_table
from dpu_agent.cache._customer_kernels import count_room, customer_in
from dpu_agent.cache._extent_kernels import NO_ROW, Allocator
from dpu_agent.cache._index_kernels import IndexArrays, find, remove
from dpu_agent.cache._slot_kernels import Ledger, Slot
from dpu_agent.cache._source_kernels import MAX_SOURCE, share_of
from dpu_agent.cache.policy import base
from kvlane.customers import NO_CUSTOMER
from kvlane.kernels.jit import CHECKS, as_int, by_reference, check, kernel
from kvlane.kernels.native.atomics import fetch_add
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import NULL, Address, Function, Records

_WRITING = int(slot_table.SlotState.WRITING)
_PUBLISHED = int(slot_table.SlotState.PUBLISHED)
_CONDEMNED = int(slot_table.SlotState.CONDEMNED)

UNFIT = -2
"""``UNFIT - slot`` reports that the policy chose a slot that cannot be evicted."""
NO_ROOM, HAS_ROOM, HAS_ROOM_AFTER_PAUSE = -1, 0, 1
"""Results of ``make_room``. After a pause, other threads may have changed the store."""
_EVICTED_AT_ONCE = 256
"""The most evictions for one hold of the lock."""
_SLACK_BLOCKS, _SLACK_PART = 5, 13
"""Before blocks are moved for a new one, eviction goes on until so many times its room is free
beside it, or this part of the store. Scattered room would make moves long."""
_HOPEFUL_TRIES = 3
SKETCH_AT = MAX_SOURCE + 1
"""The last word in the table of ``_tally_kernels``."""


@by_reference
class StoreArrays(NamedTuple):
    """All metadata of one store."""

    by_key: IndexArrays
    table: Records[Slot]
    ledger: Records[Ledger]
    """One record."""
    policy: base.PolicyCalls
    block_bytes: int
    """The length of the longest block."""
    may_refuse: bool
    """Whether the policy may refuse a new block. False if a lower tier could take the block."""
    gate: Address[Gate]
    """The lock that ``_shared_store_kernels`` take."""
    sources: NDArray[np.uint16]
    """The namespace of each slot's block. Empty unless ``BlockStore.note_sources`` was called."""
    extents: Address[Allocator] = NULL
    """NULL if slots are equal, or the payload lies in files."""


@kernel
def ask_policy(
    arrays: StoreArrays, function: Address[Function], first: int, second: int = 0, third: int = 0
) -> int:
    """Call a policy function and return its answer, which is negative after a fault. A policy that
    has failed may have lost track of its slots, so it is never called again."""
    if CHECKS:
        check(is_locked(arrays.gate))
    check(function != base.NOT_INTERESTED)
    book = arrays.ledger[0]
    if book.policy_faults != 0:
        return base.NO_VICTIM
    answer: int = call(function, arrays.policy.context, first, second, third)
    if answer < 0 and answer != base.NO_VICTIM:
        book.policy_faults += 1
    return answer


@kernel
def serve(arrays: StoreArrays, owner: int) -> None:
    """Tell the policy which owner the next calls are for, if it implements ``serving``."""
    if arrays.policy.serving != base.NOT_INTERESTED:
        ask_policy(arrays, arrays.policy.serving, share_of(owner))


@kernel
def tell_move(arrays: StoreArrays, slot: int, what: int) -> None:
    """Report an event of a slot to the policy, if it implements ``moving``."""
    if arrays.policy.moving != base.NOT_INTERESTED:
        units = room_in(arrays, slot) // arrays.ledger[0].unit_bytes
        ask_policy(arrays, arrays.policy.moving, slot, what, units)


@kernel
def tell_plan(arrays: StoreArrays, room: int) -> None:
    """Tell the policy how many blocks the store will hold, before a block of ``room`` comes."""
    book = arrays.ledger[0]
    if arrays.policy.planned == base.NOT_INTERESTED or book.least_bytes >= arrays.block_bytes:
        return
    blocks, free_bytes = len(arrays.table) - book.free, book.free_bytes
    if free_bytes >= room:
        mean_bytes = (book.capacity_bytes - free_bytes + room) // (blocks + 1)
        blocks = min(blocks + free_bytes // mean_bytes, len(arrays.table))
    ask_policy(arrays, arrays.policy.planned, max(blocks, 1), room // book.unit_bytes)


@kernel
def room_in(arrays: StoreArrays, slot: int) -> int:
    """Return the room of a slot's block."""
    return int(slot_table.room_for(arrays.ledger[0], as_int(arrays.table[slot].length)))


@kernel
def tally(arrays: StoreArrays, slot: int, nbytes: int) -> None:
    """Add to the tally of the tenant whose block is in a slot, and to that of its customer."""
    table = arrays.ledger[0].tallies
    if table != NULL and len(arrays.sources) > 0:
        addresses = words_at(table, SKETCH_AT + 1)
        address = addresses[as_int(arrays.sources[slot])]
        if address != NULL:
            fetch_add(address, nbytes)
        customer = customer_in(arrays.by_key.keys[slot])
        if customer != NO_CUSTOMER:
            count_room(addresses[SKETCH_AT], customer, nbytes)


@kernel
def occupy(arrays: StoreArrays, slot: int, length: int) -> None:
    """Give a slot with a key the room for ``length`` bytes; there must be a hole for it."""
    check(length > 0)
    arrays.table[slot].length = length
    book, room = arrays.ledger[0], room_in(arrays, slot)
    book.free_bytes -= room
    check(book.free_bytes >= 0)
    tally(arrays, slot, room)
    if arrays.extents != NULL:
        allocator.place(arrays.extents, slot, allocator.find_hole(arrays.extents, room), room)


@kernel
def vacate(arrays: StoreArrays, slot: int) -> None:
    """Give a slot's room back."""
    arrays.ledger[0].free_bytes += room_in(arrays, slot)
    check(arrays.ledger[0].free_bytes <= arrays.ledger[0].capacity_bytes)
    if arrays.extents != NULL:
        check(allocator.bytes_of(arrays.extents, slot) == room_in(arrays, slot))
        allocator.release(arrays.extents, slot)


@kernel
def free_slot(arrays: StoreArrays, slot: int) -> None:
    """Free a slot whose key has left the index, and its room."""
    vacate(arrays, slot)
    slot_table.give_free(arrays.table, arrays.ledger, slot)
    if CHECKS:
        book = arrays.ledger[0]
        check(gathering.resting_pins(arrays.extents, slot) == 0)
        check(find(arrays.by_key, arrays.by_key.keys, slot) != slot)
        check((book.free == len(arrays.table)) == (book.free_bytes == book.capacity_bytes))


@kernel
def drop_pin(arrays: StoreArrays, slot: int) -> None:
    """Remove a pin. The last pin of a deleted block frees its slot."""
    table = arrays.table
    slot_table.drop_pin(table, arrays.ledger, slot)
    if CHECKS:
        check(is_locked(arrays.gate))
        check(gathering.resting_pins(arrays.extents, slot) <= slot_table.pins_of(table, slot))
    if slot_table.state_of(table, slot) == _CONDEMNED and slot_table.pins_of(table, slot) == 0:
        free_slot(arrays, slot)


@kernel
def withdraw(arrays: StoreArrays, slot: int, evicted: int) -> None:
    """Remove a PUBLISHED block. Its slot is free at once, or else after its last pin."""
    check(slot_table.state_of(arrays.table, slot) == _PUBLISHED)
    book = arrays.ledger[0]
    slot_table.judge_guess(arrays.table, arrays.ledger, slot, False)
    ask_policy(arrays, arrays.policy.removed, slot, evicted)
    tally(arrays, slot, -room_in(arrays, slot))
    remove(arrays.by_key, slot)
    slot_table.note_change(arrays.ledger, slot)
    book.blocks -= 1
    book.bytes -= as_int(arrays.table[slot].length)
    check(0 <= book.blocks <= book.bytes and (book.blocks > 0 or book.bytes == 0))
    if slot_table.pins_of(arrays.table, slot) > 0:
        slot_table.set_state(arrays.table, slot, _CONDEMNED)
    else:
        free_slot(arrays, slot)


@kernel
def _is_evictable(arrays: StoreArrays, slot: int) -> bool:
    known = slot < len(arrays.table) and slot_table.state_of(arrays.table, slot) == _PUBLISHED
    return bool(known and slot_table.pins_of(arrays.table, slot) == 0)


@kernel
def _next_in_turn(arrays: StoreArrays) -> int:
    """Return the next evictable slot in round-robin order, or -1. Replaces a failed policy."""
    book = arrays.ledger[0]
    for _ in range(book.fresh):
        slot: int = book.next_evicted
        book.next_evicted = slot + 1 if slot + 1 < book.fresh else 0
        if _is_evictable(arrays, slot):
            return slot
    return -1


@kernel
def next_victim(arrays: StoreArrays, wanted_units: int, previous: int = -1) -> int:
    """Return the slot to evict next, -1 if none, or ``UNFIT - slot`` for an invalid choice."""
    table: Address[Slot] = Address(arrays.table.ctypes.data)
    slot = ask_policy(arrays, arrays.policy.victim, table, wanted_units, previous + 1)
    if arrays.ledger[0].policy_faults != 0:
        slot = _next_in_turn(arrays)
    if slot < 0:
        return -1
    return slot if _is_evictable(arrays, slot) else UNFIT - slot


@kernel
def is_free(book: Ledger, room: int) -> bool:
    """Return whether a slot and so many bytes are free, in one piece or not."""
    return bool(book.free > 0 and book.free_bytes >= room)


@kernel
def has_hole(arrays: StoreArrays, room: int) -> bool:
    """Return whether ``occupy`` would succeed."""
    if not is_free(arrays.ledger[0], room):
        return False
    return bool(arrays.extents == NULL or allocator.find_hole(arrays.extents, room) != NO_ROW)


@kernel
def _grow_hole(arrays: StoreArrays, row: int, room: int) -> None:
    """Move the blocks behind a hole until it holds ``room``, or a block cannot move."""
    extents, book = arrays.extents, arrays.ledger[0]
    while allocator.hole_after(extents, row) < room and not has_hole(arrays, room):
        slot = allocator.row_after(extents, row)
        if not gathering.is_movable(extents, arrays.table, slot):
            return
        gathering.hold_hole(extents, row)
        if slot_table.state_of(arrays.table, slot) == _WRITING:  # it has no bytes yet
            gathering.end_move(extents, slot, gathering.begin_move(extents, slot), 0)
            row = gathering.free_hole(extents)
            continue
        slot_table.add_pin(arrays.table, arrays.ledger, slot)
        source = gathering.begin_move(extents, slot)
        length = as_int(arrays.table[slot].length)
        book.moved_bytes += length if allocator.start_of(extents, slot) != source else 0
        leave(arrays.gate)
        has_arrived = gathering.end_move(extents, slot, source, length)
        enter(arrays.gate)
        if not has_arrived and slot_table.state_of(arrays.table, slot) == _PUBLISHED:
            withdraw(arrays, slot, 1)
            book.displaced += 1
        drop_pin(arrays, slot)
        row = gathering.free_hole(extents)
    allocator.prefer(extents, row)


@kernel
def gather(arrays: StoreArrays, room: int) -> bool:
    """Move blocks until a hole holds ``room``; return False if pins or too few bytes prevent it."""
    if has_hole(arrays, room) or not is_free(arrays.ledger[0], room):
        return bool(has_hole(arrays, room))
    # One thread gathers at a time. It needs the store's lock, so wait without that.
    extents, book = arrays.extents, arrays.ledger[0]
    check(extents != NULL)  # with equal slots, free room is always a hole
    turn = allocator.state_at(extents, 0).gate
    leave(arrays.gate)
    enter(turn)
    enter(arrays.gate)
    for tries in range(_HOPEFUL_TRIES + 1):
        if has_hole(arrays, room) or not is_free(book, room):
            break
        hopes = tries < _HOPEFUL_TRIES
        row = gathering.choose_hole(extents, arrays.table, room, book.free_bytes, hopes)
        if row == NO_ROW:
            break
        _grow_hole(arrays, row, room)
    leave(turn)
    return bool(has_hole(arrays, room))


@kernel
def make_room(arrays: StoreArrays, room: int, owner: int, evicts: bool) -> int:
    """Make a hole for a block of ``owner``. Eviction follows the policy alone, never a block's
    place. A result up to ``UNFIT`` is that of ``next_victim``."""
    book, result, evicted = arrays.ledger[0], HAS_ROOM, 0
    # A tier above another loses what it evicts here, so it moves blocks first.
    slack = min(_SLACK_BLOCKS * room, book.capacity_bytes // _SLACK_PART) * arrays.may_refuse
    enough = room + slack
    while not has_hole(arrays, room):
        if is_free(book, enough if evicts else room):
            result, is_gathered = HAS_ROOM_AFTER_PAUSE, gather(arrays, room)
            serve(arrays, owner)
            if is_gathered:
                break
            if not evicts or not gathering.has_stretch(arrays.extents, arrays.table, room):
                book.crowded += 1
                return NO_ROOM
            enough = book.free_bytes + room
        if not evicts:
            return NO_ROOM
        # Asking for more than is free keeps the slack from being taken out of another's share.
        slot = next_victim(arrays, max(room // book.unit_bytes, _free_units(book) + 1))
        if slot == -1 and is_free(book, room):
            evicts = False
            continue
        if slot < 0:
            return int(slot)
        withdraw(arrays, slot, 1)
        book.displaced += 1
        evicted += 1
        if evicted % _EVICTED_AT_ONCE == 0 and arrays.extents != NULL:
            leave(arrays.gate)
            enter(arrays.gate)
            serve(arrays, owner)
            result = HAS_ROOM_AFTER_PAUSE
    return result


@kernel
def _free_units(book: Ledger) -> int:
    return int(book.free_bytes // book.unit_bytes) if book.free > 0 else 0
