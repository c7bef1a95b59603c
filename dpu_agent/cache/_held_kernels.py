"""The held keys of a store: a hash table with linear probing, which Python and a policy share.

It goes by keys and not by slots, so a hold also covers a block that comes later. An entry has 31
bits of its key's fingerprint. Two keys that share them protect each other, which costs only room.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import Gate, enter, leave
from dpu_agent.cache._index_kernels import KEY_WORDS, SECRETS, KeyWords, identity_of
from dpu_agent.cache._slot_kernels import Slot, slot_at
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.rawmem import accessor, words_at
from kvlane.kernels.native.records import Address, dtype_of, field
from kvlane.limits import KEY_BYTES


class Entry:
    """The holds of one key by one account."""

    hashed: int = field("i4")
    holds: int = field("i4")
    room: int = field("i4")  # the longest block that is protected; 0 = only never refused
    account: int = field("i4")


class HeldTable:
    """The entries of the held keys. The last three fields point into the store."""

    entries: Address[Entry]
    mask: int
    used: int
    releases: int  # counts the ends of protection
    secrets: Address[int]
    keys: Address[int]
    gate: Address[Gate]


TABLE, ENTRY = dtype_of(HeldTable), dtype_of(Entry)
table_at, _entry_at = accessor(HeldTable), accessor(Entry)


@kernel
def _count_at(table: HeldTable, at: int) -> int:
    check(0 <= at <= table.mask)
    return int(_entry_at(table.entries, at).holds)


@kernel
def protects(table: HeldTable, identity: int, length: int) -> bool:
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
def _identity_at(table: HeldTable, key_address: Address[int]) -> int:
    key = words_at(key_address, KEY_WORDS).reshape(1, KEY_WORDS)
    return int(identity_of(words_at(table.secrets, SECRETS), key, 0))


@kernel
def identity_in(table: HeldTable, slot: int) -> int:
    """Return the fingerprint of a slot's key."""
    return _identity_at(table, Address(table.keys) + KEY_BYTES * slot)


@kernel
def is_held(table: HeldTable, slot_table: Address[Slot], slot: int) -> bool:
    """Return whether a slot's block is protected."""
    check(slot >= 0)
    length = int(slot_at(slot_table, slot).length)
    return bool(table.used != 0 and protects(table, identity_in(table, slot), length))


@kernel
def are_protected(
    address: Address[HeldTable], keys: KeyWords, lengths: NDArray[np.int64]
) -> NDArray[np.bool_]:
    """Return ``protects`` for each key, under the store's lock."""
    table, found = table_at(address, 0), np.zeros(len(keys), np.bool_)
    enter(table.gate)
    for i in range(len(keys)):
        identity = _identity_at(table, Address(keys.ctypes.data) + KEY_BYTES * i)
        found[i] = protects(table, identity, lengths[i])
    leave(table.gate)
    return found


@kernel
def _place_of(table: HeldTable, hashed: int, room: int, account: int) -> int:
    """Return the position of an entry, or the free one at which it belongs."""
    at = hashed & int(table.mask)
    while _count_at(table, at) != 0:
        entry = _entry_at(table.entries, at)
        if entry.hashed == hashed and entry.room == room and entry.account == account:
            break
        at = (at + 1) & int(table.mask)
    return at


@kernel
def _put(table: HeldTable, entry: Entry) -> None:
    at = _place_of(table, int(entry.hashed), int(entry.room), int(entry.account))
    new = _entry_at(table.entries, at)
    check(new.holds == 0)  # no key has two entries
    holds, entry.holds = entry.holds, 0
    new.hashed, new.room, new.account, new.holds = entry.hashed, entry.room, entry.account, holds


@kernel
def _close_gap(table: HeldTable, gap: int) -> None:
    """Move the entries behind a freed one up, so that every search still reaches them."""
    at = (gap + 1) & table.mask
    while _count_at(table, at) != 0:
        entry = _entry_at(table.entries, at)
        if _place_of(table, int(entry.hashed), int(entry.room), int(entry.account)) != at:
            _put(table, entry)
        at = (at + 1) & table.mask


@kernel
def change(
    address: Address[HeldTable], keys: KeyWords, rooms: NDArray[np.int64], account: int, sign: int
) -> int:
    """Count keys up or down. Return the room of the entries that have come or gone."""
    check(abs(sign) == 1)
    table, nbytes = table_at(address, 0), 0
    enter(table.gate)
    for i in range(len(keys)):
        hashed, room = (
            _identity_at(table, Address(keys.ctypes.data) + KEY_BYTES * i) >> 31,
            rooms[i],
        )
        at = _place_of(table, hashed, room, account)
        entry = _entry_at(table.entries, at)
        entry.hashed, entry.room, entry.account = hashed, room, account
        entry.holds += sign
        check(entry.holds >= 0)  # no hold ends twice
        if entry.holds == (sign > 0):
            table.used += sign
            check(0 <= table.used <= table.mask)  # a free entry ends each search
            nbytes += int(room)
        if entry.holds == 0:
            table.releases += as_int(room > 0)
            _close_gap(table, at)
    leave(table.gate)
    return nbytes


@kernel
def move_to(address: Address[HeldTable], entries: Address[Entry], count: int) -> None:
    """Move all entries into zeroed memory for ``count`` of them, which is a power of two."""
    table = table_at(address, 0)
    enter(table.gate)
    check(table.used < count and count & (count - 1) == 0)
    former, former_count = table.entries, table.mask + 1
    table.entries, table.mask = entries, count - 1
    for at in range(former_count):
        if _entry_at(former, at).holds != 0:
            _put(table, _entry_at(former, at))
    leave(table.gate)
