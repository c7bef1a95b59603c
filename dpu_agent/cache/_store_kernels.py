"""The batch loops of the block store: each walks the keys or slots of one command.

They keep index, slot table, ledger and eviction policy consistent.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import is_locked
from dpu_agent.cache import _room_kernels as rooms
from dpu_agent.cache import _slot_kernels as slot_table
from dpu_agent.cache._chain_kernels import place
from dpu_agent.cache._extent_kernels import start_of
from dpu_agent.cache._gathering_kernels import await_move, rest, resting_pins
from dpu_agent.cache._index_kernels import (
    KeyWords,
    find,
    find_all,
    identity_of,
    insert,
    remove,
)
from dpu_agent.cache._room_kernels import StoreArrays, ask_policy, serve, tally, tell_move
from dpu_agent.cache._slot_kernels import Ledger
from dpu_agent.cache._source_kernels import source_of
from dpu_agent.cache.policy import base
from kvlane.capsule import KeyStatus
from kvlane.kernels.jit import CHECKS, as_int, check, kernel
from kvlane.kernels.native.atomics import prefetch
from kvlane.kernels.native.rawmem import keep
from kvlane.kernels.native.records import NULL, Address

Statuses = NDArray[np.uint8]
"""Shape (n,): a ``KeyStatus`` a key."""

UNHURRIED, HAS_WAITED, ANY_FREE, AT_ONCE = range(4)
"""The urgency of a ``reserve``. Only a caller with ``AT_ONCE`` evicts, and never has to wait."""
_FREE = int(slot_table.SlotState.FREE)
_SLOT_BYTES = int(slot_table.SLOT.itemsize)
_WRITING = int(slot_table.SlotState.WRITING)
_PUBLISHED = int(slot_table.SlotState.PUBLISHED)
_CONDEMNED = int(slot_table.SlotState.CONDEMNED)

# Numbers, not members: the kernel cache notices edits of kernel modules only.
_OK, _EXISTS, _NOT_FOUND, NO_SPACE, _BAD_LENGTH = 0, 1, 2, 3, 4
assert (_OK, _EXISTS, _NOT_FOUND) == (KeyStatus.OK, KeyStatus.EXISTS, KeyStatus.NOT_FOUND)
assert (NO_SPACE, _BAD_LENGTH) == (KeyStatus.NO_SPACE, KeyStatus.BAD_LENGTH)


@kernel
def find_published(arrays: StoreArrays, keys: KeyWords) -> base.SlotArray:
    """The slot of each key that is published, else -1."""
    if CHECKS:
        check(is_locked(arrays.gate))
    slots = find_all(arrays.by_key, keys)
    table: Address[slot_table.Slot] = Address(arrays.table.ctypes.data)
    for i in range(len(slots)):
        if slots[i] >= 0:
            prefetch(table + _SLOT_BYTES * slots[i])
    for i in range(len(slots)):
        if slots[i] >= 0 and slot_table.state_of(arrays.table, slots[i]) != _PUBLISHED:
            slots[i] = -1
    return slots


@kernel
def slot_offset(arrays: StoreArrays, slot: int) -> int:
    """Return the byte offset of a pinned or reserved slot in the payload memory."""
    check(0 <= slot < len(arrays.table))
    if arrays.extents == NULL:
        return slot * arrays.block_bytes
    await_move(arrays.extents, slot)
    return int(start_of(arrays.extents, slot))


@kernel
def slot_offsets(arrays: StoreArrays, slots: base.SlotArray) -> NDArray[np.int64]:
    offsets = np.empty(len(slots), np.int64)
    for i in range(len(slots)):
        offsets[i] = slot_offset(arrays, slots[i])
    return offsets


@kernel
def exist(arrays: StoreArrays, keys: KeyWords) -> Statuses:
    """OK or NOT_FOUND for each key."""
    slots = find_published(arrays, keys)
    statuses = np.empty(len(keys), np.uint8)
    for i in range(len(keys)):
        statuses[i] = _OK if slots[i] >= 0 else _NOT_FOUND
    return statuses


@kernel
def being_written(arrays: StoreArrays, keys: KeyWords) -> NDArray[np.bool_]:
    """True for each key whose slot is reserved, and not yet published."""
    slots, found = find_all(arrays.by_key, keys), np.empty(len(keys), np.bool_)
    for i in range(len(keys)):
        found[i] = slots[i] >= 0 and slot_table.state_of(arrays.table, slots[i]) == _WRITING
    return found


@kernel
def announce(arrays: StoreArrays, keys: KeyWords, now: int, owner: int) -> int:
    """Report a request's chain to the policy, if it implements ``asked``. Return the keys sent."""
    if arrays.policy.asked == base.NOT_INTERESTED:
        return 0
    serve(arrays, owner)
    identities = np.empty(len(keys), np.int64)
    for i in range(len(keys)):
        identities[i] = identity_of(arrays.by_key.secrets, keys, i)
    ask_policy(arrays, arrays.policy.asked, Address(identities.ctypes.data), len(keys), now)
    keep(identities)
    return len(keys)


@kernel
def match(arrays: StoreArrays, keys: KeyWords, now: int, owner: int) -> int:
    """Return the length of the longest prefix of ``keys`` that is published."""
    announce(arrays, keys, now, owner)
    slots = find_published(arrays, keys)
    for i in range(len(keys)):
        if slots[i] < 0:
            return i
    return len(keys)


@kernel
def pin_found(arrays: StoreArrays, slot: int, now: int) -> bool:
    """Pin a slot for a read, or count a miss for -1. Return whether that was a new use."""
    if slot < 0:
        arrays.ledger[0].misses += 1
        return False
    arrays.ledger[0].hits += 1
    slot_table.add_pin(arrays.table, arrays.ledger, slot)
    slot_table.judge_guess(arrays.table, arrays.ledger, slot, True)
    if slot_table.set_matched(arrays.table, slot, False):
        return False
    ask_policy(arrays, arrays.policy.touched, slot, now)
    return True


@kernel
def pin(arrays: StoreArrays, keys: KeyWords, now: int) -> base.SlotArray:
    """Pin the published blocks. Return their slots, -1 for other keys."""
    slots = find_published(arrays, keys)
    for slot in slots:
        pin_found(arrays, slot, now)
    return slots


@kernel
def unpin(
    arrays: StoreArrays, slots: base.SlotArray, generations: NDArray[np.int64]
) -> tuple[NDArray[np.bool_], int]:
    """Unpin all slots or none. Return which slots still had the given generation, and the position
    of the first slot without a pin, or -1."""
    table = arrays.table
    held = np.zeros(len(slots), np.bool_)
    for i in range(len(slots)):
        slot = slots[i]
        known = 0 <= slot < len(table)
        if known and as_int(table[slot].generation) != generations[i]:
            continue
        if not known or slot_table.pins_of(table, slot) == 0:
            for j in range(i):
                if held[j]:
                    slot_table.add_pin(table, arrays.ledger, slots[j])
            return held, i
        slot_table.drop_pin(table, arrays.ledger, slot)
        held[i] = True
        if CHECKS:
            check(resting_pins(arrays.extents, slot) <= slot_table.pins_of(table, slot))
    for i in range(len(slots)):
        slot = slots[i]
        # A slot listed twice is FREE at its second turn, so it is freed once.
        if (
            held[i]
            and slot_table.state_of(table, slot) == _CONDEMNED
            and slot_table.pins_of(table, slot) == 0
        ):
            rooms.free_slot(arrays, slot)
    return held, -1


@kernel
def _begin_writing(arrays: StoreArrays, keys: KeyWords, row: int, length: int, owner: int) -> int:
    slot = slot_table.take_free(arrays.table, arrays.ledger)
    insert(arrays.by_key, keys, row, slot)
    if len(arrays.sources) > 0:
        arrays.sources[slot] = source_of(owner)
    rooms.occupy(arrays, slot, length)
    slot_table.bump_generation(arrays.table, slot)
    slot_table.set_state(arrays.table, slot, _WRITING)
    tell_move(arrays, slot, base.BEGUN)
    arrays.ledger[0].writing += 1
    return int(slot)


@kernel
def trim(arrays: StoreArrays, slot: int, length: int) -> bool:
    """Shorten a reserved slot that has no bytes yet; False if it is shorter or not reserved."""
    row = arrays.table[slot]
    if slot_table.state_of(arrays.table, slot) != _WRITING or not 0 < length <= row.length:
        return False
    _resize(arrays, slot, length, base.TRIMMED)
    return True


@kernel
def shorten(arrays: StoreArrays, slot: int, former: int, length: int, checksum: int) -> bool:
    """Give a published block with one pin and the checksum ``former`` less room. Its offset may
    change, and the caller writes its new bytes before it frees the lock."""
    row, book = arrays.table[slot], arrays.ledger[0]
    is_alone = slot_table.pins_of(arrays.table, slot) == 1
    if slot_table.state_of(arrays.table, slot) != slot_table.SlotState.PUBLISHED.value:
        return False
    if not is_alone or as_int(row.checksum) != former or not 0 < length <= row.length:
        return False
    slot_table.judge_guess(arrays.table, arrays.ledger, slot, False)
    book.bytes += length - as_int(row.length)
    row.checksum = checksum
    _resize(arrays, slot, length, base.SHORTENED)
    return True


@kernel
def _resize(arrays: StoreArrays, slot: int, length: int, event: int) -> None:
    check(length <= arrays.table[slot].length)
    tally(arrays, slot, -rooms.room_in(arrays, slot))
    rooms.vacate(arrays, slot)
    rooms.occupy(arrays, slot, length)  # behind the block that was trimmed before, as a rule
    tell_move(arrays, slot, event)


@kernel
def _fits(arrays: StoreArrays, length: int) -> bool:
    return 0 < length <= arrays.block_bytes


@kernel
def _pin_existing(
    arrays: StoreArrays, keys: KeyWords, lengths: NDArray[np.int64]
) -> base.SlotArray:
    """Pin and return the slots of the keys that are published; -1 for other keys. The pins keep a
    batch from evicting its own chain."""
    existing = find_published(arrays, keys)
    for i in range(len(keys)):
        if not _fits(arrays, lengths[i]):
            existing[i] = -1
        elif existing[i] >= 0:
            slot_table.add_pin(arrays.table, arrays.ledger, existing[i])
    rest(arrays.extents, existing, 1)
    return existing


@kernel
def _is_to_wait(book: Ledger, room: int, urgency: int) -> bool:
    """Return whether the caller must leave the free room to other callers."""
    if urgency >= ANY_FREE:
        return bool(urgency == ANY_FREE and not rooms.is_free(book, room))
    is_behind = urgency == UNHURRIED and book.waiting > 0
    return bool(is_behind or not rooms.is_free(book, room + book.kept_bytes))


@kernel
def _is_taken(arrays: StoreArrays, keys: KeyWords, row: int, urgency: int) -> bool:
    """Return whether a key has a slot. A host's block goes before a lane's promotion, which fails
    if the lower tier evicts its block."""
    slot = find(arrays.by_key, keys, row)
    check(slot < 0 or _WRITING <= slot_table.state_of(arrays.table, slot) <= _PUBLISHED)
    if slot >= 0 and urgency != ANY_FREE and _is_promoted(arrays, slot):
        cancel(arrays, slot)
        return False
    return bool(slot >= 0)


@kernel
def _is_promoted(arrays: StoreArrays, slot: int) -> bool:
    """Return whether a lane is reading a lower tier's block into this slot."""
    is_reserved = slot_table.state_of(arrays.table, slot) == _WRITING
    return bool(is_reserved and slot_table.pins_of(arrays.table, slot) > 0)


@kernel
def _admit(arrays: StoreArrays, keys: KeyWords, row: int, room: int) -> bool:
    """Tell the policy of a new block, and return whether the block is to be stored."""
    rooms.tell_plan(arrays, room)
    identity = identity_of(arrays.by_key.secrets, keys, row)
    units = room // arrays.ledger[0].unit_bytes
    answer = ask_policy(arrays, arrays.policy.missed, identity, units)
    return bool(answer != base.NOT_WORTH_A_SLOT or not arrays.may_refuse)


@kernel
def reserve(
    arrays: StoreArrays, keys: KeyWords, lengths: NDArray[np.int64], owner: int, urgency: int
) -> tuple[base.SlotArray, Statuses, int]:
    """Reserve a slot and room for each new key.

    Return the slots (-1 for none), the statuses, and -1 or a pinned or unpublished slot that the
    policy chose, which stops the batch. The room that is kept free needs ``ANY_FREE`` or more, and
    ``UNHURRIED`` also yields to waiting hosts. NO_SPACE then means: try again later.
    """
    check(UNHURRIED <= urgency <= AT_ONCE and len(lengths) == len(keys))
    serve(arrays, owner)
    book = arrays.ledger[0]
    slots = np.full(len(keys), -1, np.int64)
    statuses = np.full(len(keys), NO_SPACE, np.uint8)
    existing = _pin_existing(arrays, keys, lengths)
    # No pin need end during the batch, so a slow search in vain is not repeated.
    unfit, vain_room = -1, book.capacity_bytes + 1
    for i in range(len(keys)):
        room = slot_table.room_for(book, lengths[i])
        if not _fits(arrays, lengths[i]):
            statuses[i] = _BAD_LENGTH
        elif existing[i] >= 0 or _is_taken(arrays, keys, i, urgency):
            statuses[i] = _EXISTS
            book.already_stored += 1
        elif _is_to_wait(book, room, urgency):
            book.asked_bytes = max(book.asked_bytes, room)  # the policy is told at the retry
        elif room >= vain_room or not _admit(arrays, keys, i, room):
            book.refused += room < vain_room or urgency == AT_ONCE
        else:
            outcome = rooms.make_room(arrays, room, owner, urgency == AT_ONCE)
            if outcome <= rooms.UNFIT:
                unfit = rooms.UNFIT - outcome
                break
            if outcome == rooms.NO_ROOM:
                vain_room = room
                book.refused += urgency == AT_ONCE
            elif outcome == rooms.HAS_ROOM_AFTER_PAUSE and find(arrays.by_key, keys, i) >= 0:
                statuses[i] = _EXISTS
                book.already_stored += 1
            else:
                slots[i], statuses[i] = _begin_writing(arrays, keys, i, lengths[i], owner), _OK
                rest(arrays.extents, slots[i : i + 1], 1)
    rest(arrays.extents, slots, -1)
    rest(arrays.extents, existing, -1)
    for i in range(len(existing)):
        if existing[i] >= 0:
            rooms.drop_pin(arrays, existing[i])
    return slots, statuses, unfit


@kernel
def reserve_free(arrays: StoreArrays, keys: KeyWords, row: int, length: int, owner: int) -> int:
    """Reserve free room for one key that has no slot, in a store that refuses no block.

    Return the slot, or -1 without room, or -2 if another writer has come during a gathering.
    """
    serve(arrays, owner)
    room = slot_table.room_for(arrays.ledger[0], length)
    if not rooms.is_free(arrays.ledger[0], room):
        return -1
    _admit(arrays, keys, row, room)
    outcome = rooms.make_room(arrays, room, owner, False)
    if outcome < rooms.HAS_ROOM:
        return -1
    if outcome == rooms.HAS_ROOM_AFTER_PAUSE and find(arrays.by_key, keys, row) >= 0:
        return -2
    return int(_begin_writing(arrays, keys, row, length, owner))


@kernel
def publish(
    arrays: StoreArrays, slots: base.SlotArray, checksums: NDArray[np.int64], now: int
) -> int:
    """Publish all slots or none. Return -1, or the position of the first unreserved slot."""
    wrong = slot_table.move_state(arrays.table, slots, _WRITING, _PUBLISHED)
    if wrong >= 0:
        return wrong
    # ``place`` must not find a predecessor that the policy does not have yet.
    slot_table.move_state(arrays.table, slots, _PUBLISHED, _WRITING)
    book = arrays.ledger[0]
    policy = arrays.policy
    for i in range(len(slots)):
        record = arrays.table[slots[i]]
        if CHECKS:
            check(resting_pins(arrays.extents, slots[i]) == 0)  # its reservation has ended
        record.checksum = checksums[i]
        identity = identity_of(arrays.by_key.secrets, arrays.by_key.keys, slots[i])
        ask_policy(arrays, policy.inserted, slots[i], identity, now)
        slot_table.set_state(arrays.table, slots[i], _PUBLISHED)
        place(arrays, slots[i], identity, i == 0)
        slot_table.note_change(arrays.ledger, slots[i])
        book.bytes += as_int(record.length)
    book.blocks += len(slots)
    book.stored += len(slots)
    book.writing -= len(slots)
    check(book.writing >= 0 and book.blocks + book.writing + book.free <= len(arrays.table))
    check(book.bytes + book.free_bytes <= book.capacity_bytes)
    check(book.pinned + book.free <= len(arrays.table))
    return -1


@kernel
def abort(arrays: StoreArrays, slots: base.SlotArray) -> int:
    """Free all reserved slots or none. Return -1, or the position of the first unreserved slot."""
    wrong = slot_table.move_state(arrays.table, slots, _WRITING, _FREE)
    if wrong >= 0:
        return wrong
    for i in range(len(slots)):
        tally(arrays, slots[i], -rooms.room_in(arrays, slots[i]))
        if find(arrays.by_key, arrays.by_key.keys, slots[i]) == slots[i]:  # or it is cancelled
            remove(arrays.by_key, slots[i])
        tell_move(arrays, slots[i], base.GIVEN_UP)
        rooms.free_slot(arrays, slots[i])
    book = arrays.ledger[0]
    book.writing -= len(slots)
    check(book.writing >= 0 and book.blocks + book.writing + book.free <= len(arrays.table))
    book.aborted += len(slots)
    return -1


@kernel
def cancel(arrays: StoreArrays, slot: int) -> None:
    """Free the key of a reserved slot that has a pin. Its room is free after the pin."""
    check(_is_promoted(arrays, slot))
    book = arrays.ledger[0]
    tally(arrays, slot, -rooms.room_in(arrays, slot))
    remove(arrays.by_key, slot)
    tell_move(arrays, slot, base.GIVEN_UP)
    slot_table.set_state(arrays.table, slot, _CONDEMNED)
    book.writing -= 1
    check(book.writing >= 0)
    book.aborted += 1


@kernel
def cancel_stores(arrays: StoreArrays, keys: KeyWords) -> None:
    """Free the keys of the cancellable slots, which their writers then abort."""
    arrays.ledger[0].cancellations += 1
    for i in range(len(keys)):
        slot = find(arrays.by_key, keys, i)
        is_reserved = slot >= 0 and slot_table.state_of(arrays.table, slot) == _WRITING
        if is_reserved and slot_table.set_cancellable(arrays.table, slot, False):
            remove(arrays.by_key, slot)


@kernel
def delete(arrays: StoreArrays, keys: KeyWords) -> Statuses:
    """Delete published blocks, and cancel their promotions by lanes. Return OK for each published
    key, or else NOT_FOUND."""
    statuses = np.full(len(keys), _NOT_FOUND, np.uint8)
    for i in range(len(keys)):
        # One at a time: the second of two equal keys finds nothing.
        slot = find(arrays.by_key, keys, i)
        if slot < 0:
            continue
        if slot_table.state_of(arrays.table, slot) != _PUBLISHED:
            if _is_promoted(arrays, slot):
                cancel(arrays, slot)
            continue
        statuses[i] = _OK
        rooms.withdraw(arrays, slot, 0)
        arrays.ledger[0].deleted += 1
    return statuses
