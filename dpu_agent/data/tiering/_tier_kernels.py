"""Look keys up in all tiers, and hand waiting commands and MATCH chains on.

Lookups go from the top tier down, because a demotion copies a block before it frees the slot.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache import _shared_store_kernels as store_kernels
from dpu_agent.cache._demotion_kernels import peek
from dpu_agent.cache._index_kernels import KeyWords
from dpu_agent.cache._promotion_kernels import stamp_of
from dpu_agent.cache._room_kernels import StoreArrays
from dpu_agent.cache._slot_kernels import LEDGER
from dpu_agent.cache._use_kernels import match_chain, order_chain, use_copies
from dpu_agent.cache.policy._protection_kernels import PERSISTENT_CLASS
from dpu_agent.cluster.protocol.stamps import ABSENT
from dpu_agent.data._capsule_kernels import (
    SUCCEEDED,
    descriptor_of,
    offsets,
    results_of,
    stored_length,
)
from dpu_agent.data._counting_kernels import count_for_tenant
from dpu_agent.data.command_states import IS_WAITING, CommandState
from dpu_agent.data.counting import NOWHERE, Depth, TenantWord
from dpu_agent.data.fairness._customer_kernels import owner_of_key
from dpu_agent.data.state import (
    Command,
    Connection,
    Notices,
    Server,
    Serving,
    command_at,
    server_at,
)
from dpu_agent.data.tiering._guess_queue_kernels import add_guesses
from dpu_agent.data.tiering._prefetch_kernels import lanes_prefetch
from dpu_agent.data.tiering.ssd_state import reader_at, ssd_tier_at, waiter_at
from kvlane.capsule import HEADER_BYTES, KeyArray, KeyStatus, Opcode
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.atomics import load_acquire
from kvlane.kernels.native.rawmem import bytes_at, copy, copy_elements, words_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import KEY_BYTES, MAX_BLOCK_BYTES

WANTED, AWAITS_SLOT, AWAITED_WARM, AWAITED_COLD = 0xFC, 0xFD, 0xFE, 0xFF
"""Internal statuses of a key that waits for a member, a slot or a lower tier. Never sent."""
PUT_OFF = 0xFB
"""The internal status of a key that a search has left for the next piece of its RETRIEVE."""
GIVEN_UP = 0xFA
"""A search reports this for a key whose block is unreadable here, and has not come from others."""
assert max(KeyStatus) < GIVEN_UP < PUT_OFF < WANTED
UNWRITTEN = -1
"""The checksum of a key for which a command has written no block."""
Depths = NDArray[np.uint8]
"""Each key's ``Depth``, or ``NOWHERE``."""
NOTICED_KEYS = 8192
NOTICED_CHAINS = 256
(_BLOCKS_AT,) = offsets(LEDGER, "blocks")
_HOT, _WARM, _COLD = map(int, Depth)
_ALL_KEYS_WAIT = (
    CommandState.AWAITING_CLUSTER.value,
    CommandState.AWAITING_DELETION.value,
    CommandState.AWAITING_PURGE.value,
    CommandState.AWAITING_EXPIRY.value,
)
_STORED_KEYS_WAIT = (CommandState.AWAITING_PERSISTENCE.value, CommandState.AWAITING_COPIES.value)


@kernel
def _has_blocks(arrays: StoreArrays) -> bool:
    """Read a tier's count without its lock. The acquire keeps the reads of lower tiers later."""
    return bool(load_acquire(Address(as_int(arrays.ledger.ctypes.data)) + _BLOCKS_AT) != 0)


@kernel
def has_lower_blocks(serving: Serving) -> bool:
    """Return whether a lower tier has blocks. Takes no lock, so the answer may be stale."""
    return _has_blocks(serving.warm) or _has_blocks(serving.cold)


@kernel
def _search_tier(arrays: StoreArrays, keys: KeyWords, depths: Depths, depth: int) -> None:
    """Look in one more tier for the keys that were not found yet."""
    check(len(depths) == len(keys))
    if not _has_blocks(arrays):
        return
    statuses = store_kernels.exist(arrays, keys)
    for i in range(len(keys)):
        if depths[i] == NOWHERE and statuses[i] == KeyStatus.OK.value:
            depths[i] = depth


@kernel
def depths_of(serving: Serving, keys: KeyWords, first: int) -> Depths:
    """Return each key's tier or ``NOWHERE``, searching down from the tier ``first``."""
    check(first in (_HOT, _WARM))
    depths = np.full(len(keys), NOWHERE, np.uint8)
    if first == _HOT:
        _search_tier(serving.store, keys, depths, _HOT)
    _search_tier(serving.warm, keys, depths, _WARM)
    _search_tier(serving.cold, keys, depths, _COLD)
    return depths


@kernel
def copies_in_files(serving: Serving, keys: KeyWords) -> NDArray[np.int64]:
    """Return the rows of ``peek`` for the files. A copy whose last read failed counts as none."""
    copies, unreadable = peek(serving.cold, keys), server_at(serving.server, 0).unreadable
    for i in range(len(keys)):
        if (
            copies[i, 0] >= 0
            and unreadable != NULL
            and bytes_at(unreadable + copies[i, 0], 1)[0] != 0
        ):
            copies[i, 0] = -1
    return copies


@kernel
def persistent_copies(serving: Serving, keys: KeyWords) -> NDArray[np.int64]:
    """Return the rows of ``copies_in_files``. A copy that is only cache counts as none."""
    copies, classes = copies_in_files(serving, keys), server_at(serving.server, 0).classes
    for i in range(len(keys) if classes != NULL else 0):
        if copies[i, 0] >= 0 and bytes_at(classes + copies[i, 0], 1)[0] != PERSISTENT_CLASS:
            copies[i, 0] = -1
    return copies


@kernel
def first_stamp(serving: Serving, keys: KeyWords) -> int:
    """Return the stamp of the first of these keys that has a block, as its highest copy has it."""
    stamps = words_at(server_at(serving.server, 0).stamps, _COLD + 1)
    for i in range(len(keys)):
        stamp = stamp_of(serving.store, stamps[_HOT], keys[i : i + 1])
        if stamp == ABSENT and _has_blocks(serving.warm):
            stamp = stamp_of(serving.warm, stamps[_WARM], keys[i : i + 1])
        if stamp == ABSENT and _has_blocks(serving.cold):
            stamp = stamp_of(serving.cold, stamps[_COLD], keys[i : i + 1])
        if stamp != ABSENT:
            return int(stamp)
    return ABSENT


@kernel
def has_any(serving: Serving, keys: KeyWords) -> bool:
    """Return whether some tier has a block of one of these keys."""
    depths = depths_of(serving, keys, _HOT)
    for i in range(len(keys)):  # noqa: SIM110 - numba compiles no generator
        if depths[i] != NOWHERE:
            return True
    return False


@kernel
def found_prefix(depths: Depths) -> int:
    """Count the keys before the first one that no tier has."""
    end = 0
    while end < len(depths) and depths[end] != NOWHERE:
        end += 1
    return end


@kernel
def count_depths(connection: Connection, first_word: int, depths: Depths, is_counted: bool) -> int:
    """Count the keys of each tier for the session's tenant; return how many are in lower tiers."""
    hot = warm = cold = 0
    for i in range(len(depths)):
        hot += depths[i] == _HOT
        warm += depths[i] == _WARM
        cold += depths[i] == _COLD
    if is_counted:
        count_for_tenant(connection, first_word + _HOT, hot)
        count_for_tenant(connection, first_word + _WARM, warm)
        count_for_tenant(connection, first_word + _COLD, cold)
    return warm + cold


@kernel
def use_below(serving: Serving, keys: KeyWords, now: int) -> None:
    """Count a use of a chain in the lower tiers."""
    if _has_blocks(serving.warm):
        use_copies(serving.warm, keys, now)
    if _has_blocks(serving.cold):
        use_copies(serving.cold, keys, now)


@kernel
def follow_hint(serving: Serving, keys: KeyWords) -> None:
    """Give a chain hint to each tier."""
    order_chain(serving.store, keys, True)
    if _has_blocks(serving.warm):
        order_chain(serving.warm, keys, False)
    if _has_blocks(serving.cold):
        order_chain(serving.cold, keys, False)


@kernel
def match(
    serving: Serving, connection: Connection, keys: KeyWords, now: int, is_counted: bool
) -> int:
    """Return the length of the longest prefix of ``keys`` that the tiers have, and count a use
    of the chain in each tier."""
    server, word, lower = server_at(serving.server, 0), TenantWord.MATCH_KEYS.value, 0
    owner = owner_of_key(connection, keys[0])
    matched = int(match_chain(serving.store, keys, now, owner))
    count_for_tenant(connection, word + _HOT, matched * is_counted)
    if server.has_tiers:
        store_kernels.announce(serving.warm, keys, now, owner)
        store_kernels.announce(serving.cold, keys, now, owner)
    use_below(serving, keys, now)
    if matched < len(keys) and has_lower_blocks(serving):
        depths = depths_of(serving, keys[matched:], _HOT)
        end = found_prefix(depths)
        lower = count_depths(connection, word, depths[:end], is_counted)
        if lower > 0 and _guess_cold(server, keys[matched:], depths[:end], now):
            lower = 0
        matched += end
    if server.notices == Notices.ALL.value or (lower > 0 and server.notices != Notices.NONE.value):
        _note_chain(server, keys, lower > 0)
    return matched


@kernel
def _guess_cold(server: Server, keys: KeyWords, depths: Depths, now: int) -> bool:
    """Queue the blocks on SSD for the lanes to prefetch; return False if they do not."""
    if server.reader == NULL:
        return False
    reader = reader_at(server.reader, 0)
    tier = ssd_tier_at(reader.tier, 0)
    if not lanes_prefetch(tier):
        return False
    cold, count = np.empty_like(keys), 0
    for i in range(len(depths)):
        copy_elements(cold[count], keys[i])
        count += depths[i] == _COLD
    add_guesses(tier.guesses, cold[:count], now, True)
    reader.guess_at = 0
    return True


@kernel
def _note_chain(server: Server, keys: KeyWords, is_urgent: bool) -> None:
    """Queue a chain for prefetching. A full ring skips it, because a late prefetch is useless."""
    count = len(keys)
    if server.noticed_keys_tail - server.noticed_keys_head + count > NOTICED_KEYS:
        return
    waiting = server.noticed_tail - server.noticed_head
    check(count > 0 and 0 <= waiting <= NOTICED_CHAINS)  # a count of 0 would mean an empty ring
    if waiting == NOTICED_CHAINS:
        return
    place = server.noticed_keys_tail % NOTICED_KEYS
    first = min(count, NOTICED_KEYS - place)
    source: Address[bytes] = Address(keys.ctypes.data)
    copy(server.noticed_keys + place * KEY_BYTES, source, first * KEY_BYTES)
    if first < count:
        copy(server.noticed_keys, source + first * KEY_BYTES, (count - first) * KEY_BYTES)
    words_at(server.noticed, NOTICED_CHAINS)[server.noticed_tail % NOTICED_CHAINS] = count
    server.noticed_keys_tail += count
    server.noticed_tail += 1
    # A chain with nothing to promote can wait until the loop returns anyway.
    if is_urgent or 2 * waiting > NOTICED_CHAINS:
        server.attention = 1


@kernel
def take_chain(server_addr: Address[Server], into: KeyArray) -> int:
    """Copy the oldest queued chain; return its number of keys, or 0 if the ring is empty."""
    server = server_at(server_addr, 0)
    if server.noticed_head == server.noticed_tail:
        check(server.noticed_keys_head == server.noticed_keys_tail)
        return 0
    chains = words_at(server.noticed, NOTICED_CHAINS)
    count = int(chains[server.noticed_head % NOTICED_CHAINS])
    check(0 < count <= min(len(into), server.noticed_keys_tail - server.noticed_keys_head))
    place = server.noticed_keys_head % NOTICED_KEYS
    first = min(count, NOTICED_KEYS - place)
    target: Address[bytes] = Address(into.ctypes.data)
    copy(target, server.noticed_keys + place * KEY_BYTES, first * KEY_BYTES)
    if first < count:
        copy(target + first * KEY_BYTES, server.noticed_keys, (count - first) * KEY_BYTES)
    server.noticed_keys_head += count
    server.noticed_head += 1
    return count


@kernel
def is_awaited(status: int) -> bool:
    """Return whether a key with this status waits for a slot or for its block."""
    return status >= WANTED


@kernel
def awaited_depth(server: Server, command: Command) -> int:
    """Return the lowest tier that a command waits for."""
    if command.opcode != Opcode.RETRIEVE.value:
        return int(server.lowest)
    results = results_of(command)
    for i in range(len(results)):
        if results[i].status == AWAITED_COLD:
            return _COLD
    return _WARM


@kernel
def join_waiters(server: Server, connection: Connection, command: Command, now: int) -> bool:
    """Queue a RETRIEVE for the lane's own reads; False for any other wait."""
    if server.reader == NULL or command.opcode != Opcode.RETRIEVE.value:
        return False
    reader = reader_at(server.reader, 0)
    check(command.open_readings == 0 and command.has_read == 0)  # its last wait has ended
    check(0 <= reader.waiter_count <= reader.waiter_size)
    if command.needs_tier_thread or reader.waiter_count == reader.waiter_size:
        command.needs_tier_thread = 0
        return False
    waiter = waiter_at(reader.waiters, reader.waiter_count)
    waiter.connection, waiter.serial = connection.index, connection.serial
    waiter.row, waiter.number = command.row, command.number
    waiter.since = now
    reader.waiter_count += 1
    reader.has_news = 1
    return True


@kernel
def hand_over(server: Server, connection: Connection, command: Command) -> None:
    """Queue a waiting command for ``WaitingCommands.hand_over``."""
    check(IS_WAITING[command.state] != 0 and command.open_readings == 0)
    check(0 <= server.awaiting_tail - server.awaiting_head < server.awaiting_size)
    entry = words_at(server.awaiting + 16 * (server.awaiting_tail % server.awaiting_size), 2)
    entry[0], entry[1] = connection.index, command.row
    server.awaiting_tail += 1
    server.attention = 1


@kernel
def _waits_for(command: Command, position: int) -> bool:
    if command.state in _ALL_KEYS_WAIT:
        return True
    status = results_of(command)[position].status
    if command.state in _STORED_KEYS_WAIT:
        return status in SUCCEEDED
    return is_awaited(status)


@kernel
def copy_awaited(
    connection: Connection,
    row: int,
    into: KeyArray,
    lengths: NDArray[np.int64],
    checksums: NDArray[np.int64],
) -> tuple[int, int, int, int, int]:
    """Copy a command's awaited keys, the lengths of their blocks or buffers, and the checksums of
    the blocks that it has written. Return their count, and its state, opcode, number and arrival.
    """
    check(connection.in_use == 0 or 0 <= row < connection.row_count)
    if connection.in_use == 0 or not IS_WAITING[command_at(connection.commands, row).state]:
        return 0, 0, 0, 0, 0
    command, count = command_at(connection.commands, row), 0
    for i in range(command.key_count):
        if _waits_for(command, i):
            check(count < len(into))
            key = command.capsule + HEADER_BYTES + i * KEY_BYTES
            copy(Address(into.ctypes.data) + count * KEY_BYTES, key, KEY_BYTES)
            lengths[count], checksums[count] = 0, UNWRITTEN
            if command.opcode == Opcode.STORE.value:
                if results_of(command)[i].status == KeyStatus.OK.value:
                    checksums[count] = results_of(command)[i].checksum
                lengths[count] = stored_length(connection, command, i, MAX_BLOCK_BYTES)
            elif command.opcode == Opcode.RETRIEVE.value:
                lengths[count] = descriptor_of(command, i).length
            count += 1
    since = max(command.arrived_at, command.admitted_at)
    return count, command.state, command.opcode, command.number, since
