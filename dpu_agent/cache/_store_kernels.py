"""The batch loops of the block store: each walks the keys or slots of one command.

They keep index, slot table, ledger and eviction policy consistent.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache import _slot_kernels as slot_table
from dpu_agent.cache._index_kernels import (
    IndexArrays,
    KeyWords,
    find,
    find_all,
    identity_of,
    insert,
    remove,
)
from dpu_agent.cache._source_kernels import share_of, source_of
from dpu_agent.cache._tally_kernels import tally
from dpu_agent.cache.policy import base
from kvlane.capsule import KeyStatus
from kvlane.jit import kernel
from kvlane.native.atomics import prefetch
from kvlane.native.calls import call
from kvlane.native.rawmem import keep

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


UNFIT = -2
"""``UNFIT - slot`` reports that the policy chose a slot that cannot be evicted."""


class StoreArrays(NamedTuple):
    """All metadata of one store."""

    by_key: IndexArrays
    table: slot_table.SlotTable
    ledger: slot_table.Ledger
    policy: base.PolicyCalls
    block_bytes: int
    """The size of a slot."""
    may_refuse: bool
    """Whether the policy may refuse a new block. False if a lower tier could take the block."""
    gate: int
    """Address of the lock of ``_ticket_kernels`` that ``_shared_store_kernels`` take."""
    sources: NDArray[np.uint16]
    """The namespace of each slot's block. Empty unless ``BlockStore.note_sources`` was called."""


@kernel
def find_published(arrays: StoreArrays, keys: KeyWords) -> base.SlotArray:
    """The slot of each key that is published, else -1."""
    slots = find_all(arrays.by_key, keys)
    table = int(arrays.table.ctypes.data)
    for i in range(len(slots)):
        if slots[i] >= 0:
            prefetch(table + _SLOT_BYTES * slots[i])
    for i in range(len(slots)):
        if slots[i] >= 0 and slot_table.state_of(arrays.table, slots[i]) != _PUBLISHED:
            slots[i] = -1
    return slots


@kernel
def slot_offset(arrays: StoreArrays, slot: Any) -> Any:
    """Return the byte offset of a slot, or of an array of slots, in the payload memory."""
    return slot * arrays.block_bytes


@kernel
def exist(arrays: StoreArrays, keys: KeyWords) -> Statuses:
    """OK or NOT_FOUND for each key."""
    slots = find_published(arrays, keys)
    statuses = np.empty(len(keys), np.uint8)
    for i in range(len(keys)):
        statuses[i] = _OK if slots[i] >= 0 else _NOT_FOUND
    return statuses


@kernel
def _ask_policy(
    arrays: StoreArrays, function: int, first: int, second: int = 0, third: int = 0
) -> int:
    """Call a policy function and return its answer, which is negative after a fault. A policy that
    has failed may have lost track of its slots, so it is never called again."""
    book = arrays.ledger[0]
    if book["policy_faults"] != 0:
        return base.NO_VICTIM
    answer: int = call(function, arrays.policy.context, first, second, third)
    if answer < 0 and answer != base.NO_VICTIM:
        book["policy_faults"] += 1
    return answer


@kernel
def serve(arrays: StoreArrays, owner: int) -> None:
    """Tell the policy which owner the next calls are for, if it implements ``serving``."""
    if arrays.policy.serving != base.NOT_INTERESTED:
        _ask_policy(arrays, arrays.policy.serving, share_of(owner))


@kernel
def tell_move(arrays: StoreArrays, slot: int, what: int) -> None:
    """Report an event of a slot to the policy, if it implements ``moving``."""
    if arrays.policy.moving != base.NOT_INTERESTED:
        _ask_policy(arrays, arrays.policy.moving, slot, what)


@kernel
def announce(arrays: StoreArrays, keys: KeyWords, now: int, owner: int) -> int:
    """Report a request's chain to the policy, if it implements ``asked``. Return the keys sent."""
    if arrays.policy.asked == base.NOT_INTERESTED:
        return 0
    serve(arrays, owner)
    identities = np.empty(len(keys), np.int64)
    for i in range(len(keys)):
        identities[i] = identity_of(arrays.by_key.secrets, keys, i)
    _ask_policy(arrays, arrays.policy.asked, int(identities.ctypes.data), len(keys), now)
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
def pin(arrays: StoreArrays, keys: KeyWords, now: int) -> base.SlotArray:
    """Pin the published blocks. Return their slots, -1 for other keys."""
    policy = arrays.policy
    book = arrays.ledger[0]
    slots = find_published(arrays, keys)
    for i in range(len(keys)):
        slot = slots[i]
        if slot >= 0:
            slot_table.add_pin(arrays.table, arrays.ledger, slot)
            slot_table.judge_guess(arrays.table, arrays.ledger, slot, True)
            _ask_policy(arrays, policy.touched, slot, now)
            book["hits"] += 1
        else:
            book["misses"] += 1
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
        if known and np.int64(table[slot]["generation"]) != generations[i]:
            continue
        if not known or slot_table.pins_of(table, slot) == 0:
            for j in range(i):
                if held[j]:
                    slot_table.add_pin(table, arrays.ledger, slots[j])
            return held, i
        slot_table.drop_pin(table, arrays.ledger, slot)
        held[i] = True
    for i in range(len(slots)):
        slot = slots[i]
        # A slot listed twice is FREE at its second turn, so it is freed once.
        if (
            held[i]
            and slot_table.state_of(table, slot) == _CONDEMNED
            and slot_table.pins_of(table, slot) == 0
        ):
            slot_table.give_free(table, arrays.ledger, slot)
    return held, -1


@kernel
def _begin_writing(arrays: StoreArrays, keys: KeyWords, row: int, length: int, slot: int) -> None:
    insert(arrays.by_key, keys, row, slot)
    tally(arrays.ledger[0], arrays.by_key.keys, slot, arrays.block_bytes)
    slot_table.bump_generation(arrays.table, slot)
    slot_table.set_state(arrays.table, slot, _WRITING)
    tell_move(arrays, slot, base.BEGUN)
    arrays.table[slot]["length"] = length
    arrays.ledger[0]["writing"] += 1


@kernel
def withdraw(arrays: StoreArrays, slot: int, evicted: int) -> None:
    """Remove a PUBLISHED block from index and policy. The caller sets the slot's next state."""
    slot_table.judge_guess(arrays.table, arrays.ledger, slot, False)
    _ask_policy(arrays, arrays.policy.removed, slot, evicted)
    tally(arrays.ledger[0], arrays.by_key.keys, slot, -arrays.block_bytes)
    remove(arrays.by_key, slot)
    book = arrays.ledger[0]
    book["blocks"] -= 1
    book["bytes"] -= np.int64(arrays.table[slot]["length"])


@kernel
def _is_evictable(arrays: StoreArrays, slot: int) -> bool:
    known = slot < len(arrays.table) and slot_table.state_of(arrays.table, slot) == _PUBLISHED
    return bool(known and slot_table.pins_of(arrays.table, slot) == 0)


@kernel
def _next_in_turn(arrays: StoreArrays) -> int:
    """Return the next evictable slot in round-robin order, or -1. Replaces a failed policy."""
    book = arrays.ledger[0]
    for _ in range(len(arrays.table)):
        slot: int = book["next_evicted"]
        book["next_evicted"] = slot + 1 if slot + 1 < len(arrays.table) else 0
        if _is_evictable(arrays, slot):
            return slot
    return -1


@kernel
def next_victim(arrays: StoreArrays) -> int:
    """Return the slot to evict next, -1 if none, or ``UNFIT - slot`` for an invalid choice."""
    slot = _ask_policy(arrays, arrays.policy.victim, int(arrays.table.ctypes.data))
    if arrays.ledger[0]["policy_faults"] != 0:
        slot = _next_in_turn(arrays)
    if slot < 0:
        return -1
    return slot if _is_evictable(arrays, slot) else UNFIT - slot


@kernel
def _fits(arrays: StoreArrays, length: int) -> bool:
    return 0 < length <= arrays.block_bytes


@kernel
def _pin_existing(
    arrays: StoreArrays, keys: KeyWords, lengths: NDArray[np.int64]
) -> base.SlotArray:
    """Pin and return the slots that already have these keys, published or being written; -1 for
    other keys. The pins keep a batch from evicting its own chain."""
    existing = find_all(arrays.by_key, keys)
    for i in range(len(keys)):
        if not _fits(arrays, lengths[i]):
            existing[i] = -1
        elif existing[i] >= 0:
            slot_table.add_pin(arrays.table, arrays.ledger, existing[i])
    return existing


@kernel
def _unpin_existing(arrays: StoreArrays, existing: base.SlotArray) -> None:
    for i in range(len(existing)):
        if existing[i] >= 0:
            slot_table.drop_pin(arrays.table, arrays.ledger, existing[i])


@kernel
def _room_for_one(arrays: StoreArrays) -> int:
    """Take a free slot, or evict a block. A negative result is that of ``next_victim``."""
    if arrays.ledger[0]["free"] > 0:
        return int(slot_table.take_free(arrays.table, arrays.ledger))
    slot: int = next_victim(arrays)
    if slot >= 0:
        withdraw(arrays, slot, 1)
        arrays.ledger[0]["displaced"] += 1
    return slot


@kernel
def _is_to_wait(book: Any, urgency: int) -> bool:
    """Return whether the caller must leave the free slots to other callers."""
    if urgency >= ANY_FREE:
        return bool(urgency == ANY_FREE and book["free"] == 0)
    return bool(book["free"] <= book["kept"] or (urgency == UNHURRIED and book["waiting"] > 0))


@kernel
def reserve(
    arrays: StoreArrays, keys: KeyWords, lengths: NDArray[np.int64], owner: int, urgency: int
) -> tuple[base.SlotArray, Statuses, int]:
    """Reserve a slot for each new key.

    Return the slots (-1 for none), the statuses, and -1 or a pinned or unpublished slot that the
    policy chose, which stops the batch. The slots that are kept free need ``ANY_FREE`` or more, and
    ``UNHURRIED`` also yields to waiting hosts. NO_SPACE then means: try again later.
    """
    serve(arrays, owner)
    book = arrays.ledger[0]
    slots = np.full(len(keys), -1, np.int64)
    statuses = np.full(len(keys), NO_SPACE, np.uint8)
    existing = _pin_existing(arrays, keys, lengths)
    unfit, is_full = -1, False
    for i in range(len(keys)):
        if not _fits(arrays, lengths[i]):
            statuses[i] = _BAD_LENGTH
        elif existing[i] >= 0 or find(arrays.by_key, keys, i) >= 0:
            statuses[i] = _EXISTS
            book["already_stored"] += 1
        elif is_full:
            book["refused"] += 1
        elif _is_to_wait(book, urgency):
            continue  # the caller will retry, so the policy is not told yet
        else:
            identity = identity_of(arrays.by_key.secrets, keys, i)
            answer = _ask_policy(arrays, arrays.policy.missed, identity)
            if answer == base.NOT_WORTH_A_SLOT and arrays.may_refuse:
                book["refused"] += 1
                continue
            slot = _room_for_one(arrays)
            if slot <= UNFIT:
                unfit = UNFIT - slot
                break
            if slot < 0:
                # No pin ends during the batch, so do not repeat the slow search.
                is_full = True
                book["refused"] += 1
                continue
            _begin_writing(arrays, keys, i, lengths[i], slot)
            if len(arrays.sources) > 0:
                arrays.sources[slot] = source_of(owner)
            slots[i] = slot
            statuses[i] = _OK
    _unpin_existing(arrays, existing)
    return slots, statuses, unfit


@kernel
def publish(
    arrays: StoreArrays, slots: base.SlotArray, checksums: NDArray[np.int64], now: int
) -> int:
    """Publish all slots or none. Return -1, or the position of the first unreserved slot."""
    wrong = slot_table.move_state(arrays.table, slots, _WRITING, _PUBLISHED)
    if wrong >= 0:
        return wrong
    book = arrays.ledger[0]
    policy = arrays.policy
    for i in range(len(slots)):
        record = arrays.table[slots[i]]
        record["checksum"] = checksums[i]
        identity = identity_of(arrays.by_key.secrets, arrays.by_key.keys, slots[i])
        _ask_policy(arrays, policy.inserted, slots[i], identity, now)
        book["bytes"] += np.int64(record["length"])
    book["blocks"] += len(slots)
    book["stored"] += len(slots)
    book["writing"] -= len(slots)
    return -1


@kernel
def abort(arrays: StoreArrays, slots: base.SlotArray) -> int:
    """Free all reserved slots or none. Return -1, or the position of the first unreserved slot."""
    wrong = slot_table.move_state(arrays.table, slots, _WRITING, _FREE)
    if wrong >= 0:
        return wrong
    for i in range(len(slots)):
        tally(arrays.ledger[0], arrays.by_key.keys, slots[i], -arrays.block_bytes)
        remove(arrays.by_key, slots[i])
        tell_move(arrays, slots[i], base.GIVEN_UP)
        slot_table.give_free(arrays.table, arrays.ledger, slots[i])
    book = arrays.ledger[0]
    book["writing"] -= len(slots)
    book["aborted"] += len(slots)
    return -1


@kernel
def delete(arrays: StoreArrays, keys: KeyWords) -> Statuses:
    """Delete published blocks. Return OK or NOT_FOUND for each key."""
    statuses = np.full(len(keys), _NOT_FOUND, np.uint8)
    for i in range(len(keys)):
        # One at a time: the second of two equal keys finds nothing.
        slot = find(arrays.by_key, keys, i)
        if slot < 0 or slot_table.state_of(arrays.table, slot) != _PUBLISHED:
            continue
        statuses[i] = _OK
        withdraw(arrays, slot, 0)
        if slot_table.pins_of(arrays.table, slot) > 0:
            slot_table.set_state(arrays.table, slot, _CONDEMNED)
        else:
            slot_table.give_free(arrays.table, arrays.ledger, slot)
        arrays.ledger[0]["deleted"] += 1
    return statuses
