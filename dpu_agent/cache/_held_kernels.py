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
from dpu_agent.cache.records import record_type
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import record_accessor, words_at
from kvlane.limits import KEY_BYTES

TABLE = record_type(i8="entries mask used releases secrets keys gate")
"""``releases`` counts the ends of protection. The last three are addresses within the store."""
ENTRY = record_type(i4="hashed holds room account")
"""A block of up to ``room`` bytes is protected. With a room of 0, the key is only never refused."""
table_at = record_accessor(TABLE)
_entry_at, _slot_at = record_accessor(ENTRY), record_accessor(SLOT)


@kernel
def _count_at(table: Any, at: int) -> int:
    return int(_entry_at(table.entries, at).holds)


@kernel
def protects(table: Any, identity: int, length: int) -> bool:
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
def _identity_at(table: Any, key_address: int) -> int:
    key = words_at(key_address, KEY_WORDS).reshape(1, KEY_WORDS)
    return int(identity_of(words_at(table.secrets, SECRETS), key, 0))


@kernel
def identity_in(table: Any, slot: int) -> int:
    """Return the fingerprint of a slot's key."""
    return _identity_at(table, int(table.keys) + KEY_BYTES * slot)


@kernel
def is_held(table: Any, slot_table: int, slot: int) -> bool:
    """Return whether a slot's block is protected."""
    length = int(_slot_at(slot_table, slot).length)
    return bool(table.used != 0 and protects(table, identity_in(table, slot), length))


@kernel
def are_protected(address: int, keys: KeyWords, lengths: Any) -> Any:
    """Return ``protects`` for each key, under the store's lock."""
    table, found = table_at(address, 0), np.zeros(len(keys), np.bool_)
    enter(table.gate)
    for i in range(len(keys)):
        identity = _identity_at(table, int(keys.ctypes.data) + KEY_BYTES * i)
        found[i] = protects(table, identity, lengths[i])
    leave(table.gate)
    return found


@kernel
def _place_of(table: Any, hashed: int, room: int, account: int) -> int:
    """Return the position of an entry, or the free one at which it belongs."""
    at = hashed & int(table.mask)
    while _count_at(table, at) != 0:
        entry = _entry_at(table.entries, at)
        if entry.hashed == hashed and entry.room == room and entry.account == account:
            break
        at = (at + 1) & int(table.mask)
    return at


@kernel
def _put(table: Any, entry: Any) -> None:
    at = _place_of(table, int(entry.hashed), int(entry.room), int(entry.account))
    new = _entry_at(table.entries, at)
    holds, entry.holds = entry.holds, 0
    new.hashed, new.room, new.account, new.holds = entry.hashed, entry.room, entry.account, holds


@kernel
def _close_gap(table: Any, gap: int) -> None:
    """Move the entries behind a freed one up, so that every search still reaches them."""
    at = (gap + 1) & table.mask
    while _count_at(table, at) != 0:
        entry = _entry_at(table.entries, at)
        if _place_of(table, int(entry.hashed), int(entry.room), int(entry.account)) != at:
            _put(table, entry)
        at = (at + 1) & table.mask


@kernel
def change(address: int, keys: KeyWords, rooms: Any, account: int, sign: int) -> int:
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
def move_to(address: int, entries: int, count: int) -> None:
    """Move all entries into zeroed memory for ``count`` of them, which is a power of two."""
    table = table_at(address, 0)
    enter(table.gate)
    former, former_count = table.entries, table.mask + 1
    table.entries, table.mask = entries, count - 1
    for at in range(former_count):
        if _entry_at(former, at).holds != 0:
            _put(table, _entry_at(former, at))
    leave(table.gate)
