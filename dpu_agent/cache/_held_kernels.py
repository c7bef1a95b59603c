"""The held keys of a store: a hash table with linear probing, which Python and a policy share.

It goes by keys and not by slots, so a hold also covers a block that comes later. An entry has 31
bits of its key's fingerprint. Two keys that share them protect each other, which costs only room.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cache._index_kernels import KEY_WORDS, SECRETS, KeyWords, identity_of
from dpu_agent.cache._slot_kernels import SLOT
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import accessor, record_accessor, words_at
from kvlane.kernels.native.records import Address, dtype_of, field
from kvlane.limits import KEY_BYTES


class Table:
    """``releases`` counts the ends of protection. The last three are addresses within the store."""

    entries: Address[Entry]
    mask: int
    used: int
    releases: int
    secrets: Address[int]
    keys: Address[Any]
    gate: Address[int]


TABLE = dtype_of(Table)


class Entry:
    """A block of up to ``room`` bytes is protected. With a room of 0, the key is only never refused."""

    hashed: int = field("i4")
    holds: int = field("i4")
    room: int = field("i4")
    account: int = field("i4")


ENTRY = dtype_of(Entry)
table_at = accessor(Table)
_entry_at, _slot_at = accessor(Entry), record_accessor(SLOT)


@kernel
def _count_at(table: Table, at: int) -> int:
    return int(_entry_at(table.entries, at).holds)


@kernel
def protects(table: Table, identity: int, length: int) -> bool:
    """Return whether a key has an entry with room for ``length`` bytes."""
    hashed = identity >> 31
    at = hashed & table.mask
    while _count_at(table, at) != 0:
        entry = _entry_at(table.entries, at)
        if entry.hashed == hashed and entry.room >= length:
            return True
        at = (at + 1) & table.mask
    return False


@kernel
def _identity_at(table: Table, key_address: Address[int]) -> int:
    key = words_at(key_address, KEY_WORDS).reshape(1, KEY_WORDS)
    return int(identity_of(words_at(table.secrets, SECRETS), key, 0))


@kernel
def identity_in(table: Table, slot: int) -> int:
    """Return the fingerprint of a slot's key."""
    return _identity_at(table, int(table.keys) + KEY_BYTES * slot)


@kernel
def is_held(table: Table, slot_table: Address[Any], slot: int) -> bool:
    """Return whether a slot's block is protected."""
    length = int(_slot_at(slot_table, slot).length)
    return bool(table.used != 0 and protects(table, identity_in(table, slot), length))


@kernel
def are_protected(address: Address[Table], keys: KeyWords, lengths: Any) -> Any:
    """Return ``protects`` for each key, under the store's lock."""
    table, found = table_at(address, 0), np.zeros(len(keys), np.bool_)
    enter(table.gate)
    for i in range(len(keys)):
        identity = _identity_at(table, int(keys.ctypes.data) + KEY_BYTES * i)
        found[i] = protects(table, identity, lengths[i])
    leave(table.gate)
    return found


@kernel
def _place_of(table: Table, hashed: int, room: int, account: int) -> int:
    """Return the position of an entry, or the free one at which it belongs."""
    at = hashed & int(table.mask)
    while _count_at(table, at) != 0:
        entry = _entry_at(table.entries, at)
        if entry.hashed == hashed and entry.room == room and entry.account == account:
            break
        at = (at + 1) & int(table.mask)
    return at


@kernel
def _put(table: Table, entry: Entry) -> None:
    at = _place_of(table, int(entry.hashed), int(entry.room), int(entry.account))
    new = _entry_at(table.entries, at)
    holds, entry.holds = entry.holds, 0
    new.hashed, new.room, new.account, new.holds = entry.hashed, entry.room, entry.account, holds


@kernel
def _close_gap(table: Table, gap: int) -> None:
    """Move the entries behind a freed one up, so that every search still reaches them."""
    at = (gap + 1) & table.mask
    while _count_at(table, at) != 0:
        entry = _entry_at(table.entries, at)
        if _place_of(table, int(entry.hashed), int(entry.room), int(entry.account)) != at:
            _put(table, entry)
        at = (at + 1) & table.mask


@kernel
def change(address: Address[Table], keys: KeyWords, rooms: Any, account: int, sign: int) -> int:
    """Count keys up or down. Return the room of the entries that have come or gone."""
    table, nbytes = table_at(address, 0), 0
    enter(table.gate)
    for i in range(len(keys)):
        hashed, room = _identity_at(table, int(keys.ctypes.data) + KEY_BYTES * i) >> 31, rooms[i]
        at = _place_of(table, hashed, room, account)
        entry = _entry_at(table.entries, at)
        entry.hashed, entry.room, entry.account = hashed, room, account
        entry.holds += sign
        if entry.holds == (sign > 0):
            table.used += sign
            nbytes += int(room)
        if entry.holds == 0:
            table.releases += np.int64(room > 0)
            _close_gap(table, at)
    leave(table.gate)
    return nbytes


@kernel
def move_to(address: Address[Table], entries: Address[Entry], count: int) -> None:
    """Move all entries into zeroed memory for ``count`` of them, which is a power of two."""
    table = table_at(address, 0)
    enter(table.gate)
    former, former_count = table.entries, table.mask + 1
    table.entries, table.mask = entries, count - 1
    for at in range(former_count):
        if _entry_at(former, at).holds != 0:
            _put(table, _entry_at(former, at))
    leave(table.gate)
