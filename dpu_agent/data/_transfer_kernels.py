"""The steps of a STORE in the block store, reserve and publish, and what a RETRIEVE shares.

Results go straight into the response buffer. Only keys that hold a slot (``slots_of``) move bytes.
Regions are checked first, so a key with an unregistered range is always BAD_REGION.
"""

from __future__ import annotations

import numpy as np

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cache import _shared_store_kernels as store_kernels
from dpu_agent.cache import _store_kernels as batches
from dpu_agent.cache._demotion_kernels import peek, spare_blocks
from dpu_agent.cache._room_kernels import StoreArrays
from dpu_agent.cache._slot_kernels import set_cancellable
from dpu_agent.cache._store_kernels import AT_ONCE, HAS_WAITED, NO_SPACE, UNHURRIED, slot_offset
from dpu_agent.cache._use_kernels import expect_chain
from dpu_agent.data import _capsule_kernels as capsules
from dpu_agent.data._capsule_kernels import descriptor_of, keys_of, results_of, slots_of
from dpu_agent.data._counting_kernels import count_for_tenant
from dpu_agent.data._region_kernels import is_inside
from dpu_agent.data.arena import SEEN
from dpu_agent.data.cipher._task_queue_kernels import cancel_tasks
from dpu_agent.data.cipher.cipher_state import ciphers_at
from dpu_agent.data.command_states import IS_MOVING
from dpu_agent.data.counting import TenantWord, Words
from dpu_agent.data.fairness import _stored_kernels as limits
from dpu_agent.data.fairness._customer_kernels import end_of_run, owner_of_key
from dpu_agent.data.fairness._expiry_kernels import date_arrived
from dpu_agent.data.fairness._quota_kernels import settle
from dpu_agent.data.fairness.share_state import quota_at
from dpu_agent.data.remote._query_kernels import leave_query
from dpu_agent.data.remote._want_kernels import (
    answers_want,
    close_route,
    give_up_wants,
    note_blocks,
)
from dpu_agent.data.state import (
    STAGING_BYTES,
    Command,
    Connection,
    Posted,
    Server,
    Serving,
    Trouble,
    command_at,
    server_at,
)
from dpu_agent.data.tiering import _room_queue_kernels as room_queue
from dpu_agent.data.tiering import _tier_kernels as tiers
from kvlane.capsule import CommandFlags, CommandStatus, KeyStatus, Opcode
from kvlane.kernels.jit import CHECKS, as_int, check, kernel
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import bytes_at, crc32
from kvlane.kernels.native.records import NULL, Address

_CHECKSUM, _PERSISTENT = int(CommandFlags.CHECKSUM), int(CommandFlags.PERSISTENT)
_OK, _NOT_FOUND = int(KeyStatus.OK), int(KeyStatus.NOT_FOUND)


@kernel
def check_regions(connection: Connection, command: Command) -> Words:
    """Reset results and slots; return the positions of the keys whose range is registered."""
    results = results_of(command)
    slots_of(command)[:] = -1
    inside = np.empty(len(results), np.int64)
    count = 0
    for i in range(len(results)):
        record, result = descriptor_of(command, i), results[i]
        addr, length = as_int(record.addr), as_int(record.length)
        result.length = result.checksum = result.generation = 0
        if is_inside(connection, addr, length, as_int(record.rkey)):
            result.status = _OK
            inside[count] = i
            count += 1
        else:
            result.status = KeyStatus.BAD_REGION.value
    return inside[:count]


@kernel
def positions_with(command: Command, lowest: int, highest: int) -> Words:
    """Return the positions of the keys whose status lies in a closed range."""
    results = results_of(command)
    positions = np.empty(len(results), np.int64)
    count = 0
    for i in range(len(results)):
        if lowest <= results[i].status <= highest:
            positions[count] = i
            count += 1
    return positions[:count]


@kernel
def keys_at(command: Command, positions: Words) -> Words:
    keys = keys_of(command)
    if len(positions) == len(keys):
        if CHECKS:
            for i in range(len(positions)):
                check(positions[i] == i)  # positions ascend
        return keys
    picked = np.empty((len(positions), capsules.KEY_WORDS), np.int64)
    for i in range(len(positions)):
        for word in range(capsules.KEY_WORDS):
            picked[i, word] = keys[positions[i], word]
    return picked


@kernel
def one(value: int) -> Words:
    only = np.empty(1, np.int64)
    only[0] = value
    return only


@kernel
def fail(connection: Connection, trouble: int, slot: int) -> None:
    connection.trouble, connection.failed_slot = trouble, slot


@kernel
def watch_room(serving: Serving) -> None:
    """Wake the tier thread if little room is free. The next call corrects a stale count."""
    client = server_at(serving.server, 0).room_client
    if client != 0:
        queue = room_queue.queue_of(client)
        if serving.store.ledger[0].free_bytes < queue.short_below_bytes:
            room_queue.wake_tier_thread(queue)


@kernel
def _reserve(
    serving: Serving, connection: Connection, command: Command, positions: Words, urgency: int
) -> bool:
    """Reserve slots within the limits of stored bytes; return whether some keys must wait."""
    is_limited = limits.is_limited(connection, command)
    if is_limited:
        enter(limits.claims_of(serving).gate)
        if command.claimed_bytes != 0:
            limits.count_claim(serving, connection, command, -1)
        elif not limits.fits(serving, connection, command.quota, command, positions):
            _refuse(serving, command, positions)
            positions = positions[:0]
    keys, first, waits = keys_at(command, positions), 0, False
    while first < len(keys):
        end = end_of_run(connection, keys, first)
        check(first < end <= len(keys))
        places = positions[first:end]
        waits |= _reserve_run(serving.store, connection, command, places, keys[first:end], urgency)
        first = end
    if is_limited:
        limits.count_claim(serving, connection, command, 1)
        leave(limits.claims_of(serving).gate)
    return waits


@kernel
def _refuse(serving: Serving, command: Command, positions: Words) -> None:
    """Refuse a STORE for a limit. One that has waited for another writer keeps its other keys."""
    limits.claims_of(serving).refused += 1
    mark(command, positions, NO_SPACE)
    if command.contested_until == 0:
        command.status = CommandStatus.OVER_QUOTA.value


@kernel
def _give_up_claim(serving: Serving, connection: Connection, command: Command) -> None:
    if command.claimed_bytes != 0:
        enter(limits.claims_of(serving).gate)
        limits.count_claim(serving, connection, command, -1)
        leave(limits.claims_of(serving).gate)


@kernel
def _reserve_run(
    store: StoreArrays,
    connection: Connection,
    command: Command,
    positions: Words,
    keys: Words,
    urgency: int,
) -> bool:
    """Reserve slots for keys that have one owner."""
    results, held = results_of(command), slots_of(command)
    check(command.opcode == Opcode.STORE.value and len(positions) == len(keys))
    owner, lengths = owner_of_key(connection, keys[0]), np.empty(len(positions), np.int64)
    for i in range(len(positions)):
        lengths[i] = capsules.stored_length(connection, command, positions[i], store.block_bytes)
    # No write budget may skip a block between here and its sync: neither an old nor a new one.
    is_persistent = command.command_flags & _PERSISTENT != 0
    if is_persistent:
        spare_blocks(store, keys)
    slots, statuses, unfit = store_kernels.reserve(store, keys, lengths, owner, urgency)
    if is_persistent:
        spare_blocks(store, keys)
    waits = False
    for i in range(len(positions)):
        check(held[positions[i]] < 0)  # no key reserves twice
        check((slots[i] >= 0) == (statuses[i] == _OK))
        results[positions[i]].status = statuses[i]
        held[positions[i]] = slots[i]
        if statuses[i] == KeyStatus.BAD_LENGTH.value:
            results[positions[i]].length = store.block_bytes
        if slots[i] < 0 and urgency < AT_ONCE and statuses[i] == NO_SPACE:
            results[positions[i]].status = tiers.AWAITS_SLOT
            waits = True
    if unfit >= 0:
        fail(connection, Trouble.UNFIT_VICTIM.value, unfit)
    return waits


@kernel
def _new_positions(command: Command) -> Words:
    """Return the positions of a STORE's keys that have a slot or wait for one."""
    results = results_of(command)
    positions = np.empty(len(results), np.int64)
    count = 0
    for i in range(len(results)):
        positions[count] = i
        count += results[i].status in (_OK, tiers.AWAITS_SLOT)
    return positions[:count]


@kernel
def reserve_keys(
    serving: Serving, connection: Connection, command: Command, positions: Words
) -> bool:
    """Reserve slots for some keys of a STORE; return whether some must wait for one."""
    urgency = UNHURRIED if server_at(serving.server, 0).has_tiers else AT_ONCE
    waits = _reserve(serving, connection, command, positions, urgency)
    watch_room(serving)
    return waits


@kernel
def reserve(serving: Serving, connection: Connection, command: Command) -> bool:
    """Do the same for all keys of a new STORE."""
    waits = reserve_keys(serving, connection, command, check_regions(connection, command))
    if not answers_want(connection, command):
        expect_chain(serving.store, keys_at(command, _new_positions(command)))
    return waits


@kernel
def reserve_freed(serving: Serving, connection: Connection, command: Command) -> bool:
    """Use a STORE's turn in the room queue; return whether some keys must wait again."""
    awaited = positions_with(command, tiers.AWAITS_SLOT, tiers.AWAITS_SLOT)
    waits = _reserve(serving, connection, command, awaited, HAS_WAITED)
    room_queue.withdraw(command.ticket)
    watch_room(serving)
    return waits


@kernel
def reserve_last(serving: Serving, connection: Connection, command: Command) -> None:
    """Use a STORE's last turn, and refuse the keys that find no room."""
    reserve_freed(serving, connection, command)
    _give_up_claim(serving, connection, command)
    mark(command, positions_with(command, tiers.AWAITS_SLOT, tiers.AWAITS_SLOT), NO_SPACE)


@kernel
def mark(command: Command, positions: Words, status: int) -> None:
    results = results_of(command)
    for position in positions:
        results[position].status = status


@kernel
def mark_all(connection: Connection, command: Command, status: int) -> None:
    """Give each key of a new command this status, unless its range is not registered."""
    mark(command, check_regions(connection, command), status)


@kernel
def begin_reading(serving: Serving, connection: Connection, command: Command) -> None:
    """Let a DELETE cancel a STORE's slots from now on.

    After an earlier DELETE, the bytes must come from the host, which may have closed the session
    meanwhile. So a push serves only if the host has answered a READ since the last DELETE.
    """
    store = serving.store
    if not server_at(serving.server, 0).spares_stores:
        enter(store.gate)
        for slot in slots_of(command):
            if slot >= 0:
                set_cancellable(store.table, slot, True)
        command.cancellations = store.ledger[0].cancellations
        leave(store.gate)
    if command.cancellations == connection.cancellations:
        command.push = command.capsule


@kernel
def block_in(server: Server, store: StoreArrays, slot: int) -> tuple[Address[bytes], int]:
    """Return the address and the length of the block in a slot."""
    check(slot >= 0)
    return Address(server.pool_addr + slot_offset(store, slot)), int(store.table[slot].length)


@kernel
def _sum(server: Server, before: int, address: Address[bytes], nbytes: int) -> int:
    """Continue a CRC-32 over pool memory; return -1 if the memory cannot be read."""
    if server.pool_copier == SEEN:
        return int(crc32(before, address, nbytes))
    total = before
    for at in range(0, nbytes, STAGING_BYTES):
        part = min(STAGING_BYTES, nbytes - at)
        if call(server.pool_copier, server.staging, address + at, part, 0) < 0:
            return -1
        total = int(crc32(total, server.staging, part))
    return total


@kernel
def sum_arrived(server: Server, store: StoreArrays, connection: Connection, posted: Posted) -> None:
    """Continue the checksums of a STORE over the chunk that has just arrived."""
    check(0 <= posted.row < connection.row_count and 0 <= posted.first_key <= posted.end_key)
    command = command_at(connection.commands, posted.row)
    results, held, start = results_of(command), slots_of(command), posted.first_offset
    for i in range(posted.first_key, min(posted.end_key + 1, command.key_count)):
        if held[i] >= 0:
            address, length = block_in(server, store, held[i])
            end = posted.end_offset if i == posted.end_key else length
            check(0 <= start <= end <= length)
            total = _sum(server, as_int(results[i].checksum), address + start, end - start)
            if total < 0:
                fail(connection, Trouble.UNREADABLE.value, held[i])
                return
            results[i].checksum = total
        start = 0


@kernel
def _mark_rivals(store: StoreArrays, command: Command, arrived: Words, copies: Words) -> None:
    """Mark the blocks that differ from their ``copies`` as EXISTS: a key's first writer wins."""
    results, held = results_of(command), slots_of(command)
    for i in range(len(arrived)):
        result, length = results[arrived[i]], as_int(store.table[held[arrived[i]]].length)
        differs = copies[i, 1] != length or copies[i, 2] != as_int(result.checksum)
        if copies[i, 0] >= 0 and differs and result.status == _OK:
            result.status = KeyStatus.EXISTS.value


@kernel
def _check_arrived(
    serving: Serving, connection: Connection, command: Command, end_key: int
) -> Words:
    """Judge the blocks that have arrived before ``end_key``, and return their positions."""
    results, held = results_of(command), slots_of(command)
    compares = (command.command_flags & _CHECKSUM) != 0 and not connection.has_pipeline
    arrived, count = np.empty(end_key, np.int64), 0
    for i in range(min(end_key, len(held))):
        if held[i] >= 0:
            arrived[count] = i
            count += 1
            if compares and results[i].checksum != descriptor_of(command, i).checksum:
                results[i].status = KeyStatus.CHECKSUM_MISMATCH.value
    arrived = arrived[:count]
    date_arrived(server_at(serving.server, 0), connection, command, arrived)
    # While these keys hold reserved slots, no other copy of them can start to move down.
    if count > 0 and tiers.has_lower_blocks(serving):
        keys = keys_at(command, arrived)
        _mark_rivals(serving.store, command, arrived, peek(serving.warm, keys))
        _mark_rivals(serving.store, command, arrived, tiers.copies_in_files(serving, keys))
    return arrived


@kernel
def publish(
    serving: Serving, connection: Connection, command: Command, end_key: int, now: int
) -> None:
    """Publish the blocks before ``end_key``. Abort those that are damaged, not encoded or
    cancelled by a DELETE, and those whose key has other bytes in a lower tier."""
    check(command.opcode == Opcode.STORE.value and 0 <= end_key <= command.key_count)
    store, results, held = serving.store, results_of(command), slots_of(command)[:end_key]
    arrived = _check_arrived(serving, connection, command, end_key)
    right, sums = np.empty(len(arrived), np.int64), np.empty(len(arrived), np.int64)
    wrong = np.empty(len(arrived), np.int64)
    right_count, wrong_count, nbytes = 0, 0, 0
    server = server_at(serving.server, 0)
    enter(store.gate)
    for i in arrived:
        result = results[i]
        if not (server.spares_stores or set_cancellable(store.table, held[i], False)):
            result.status = KeyStatus.ABORTED.value
        if result.status != _OK:
            result.checksum = 0
            if result.status != KeyStatus.BAD_LENGTH.value:  # whose length is the limit
                result.length = 0
            wrong[wrong_count] = held[i]
            wrong_count += 1
        else:
            result.length = store.table[held[i]].length
            result.generation = store.table[held[i]].generation
            right[right_count] = held[i]
            sums[right_count] = as_int(result.checksum)
            right_count += 1
            nbytes += as_int(descriptor_of(command, i).length)  # before any pipeline
    misused = batches.abort(store, wrong[:wrong_count])
    if misused >= 0:
        fail(connection, Trouble.STORE_MISUSE.value, wrong[misused])
    misused = batches.publish(store, right[:right_count], sums[:right_count], now)
    leave(store.gate)
    if misused >= 0:
        fail(connection, Trouble.STORE_MISUSE.value, right[misused])
    held[:] = -1
    count_for_tenant(connection, TenantWord.STORED_BYTES.value, nbytes)
    if right_count > 0:
        connection.cancellations = max(connection.cancellations, command.cancellations)
    if answers_want(connection, command):
        note_blocks(server, connection, command, right_count, now)


@kernel
def mark_volatile(serving: Serving, command: Command) -> None:
    """Mark the stored keys without a readable, persistent copy in the files as NOT_PERSISTENT."""
    results, copies = results_of(command), tiers.persistent_copies(serving, keys_of(command))
    for i in range(len(results)):
        if results[i].status in capsules.SUCCEEDED and copies[i, 0] < 0:
            results[i].status = KeyStatus.NOT_PERSISTENT.value


@kernel
def mark_uncopied(command: Command, reported: Address[bytes]) -> None:
    """Mark the stored keys that too few members have synced as NOT_PERSISTENT, and those whose
    block another member's has replaced as EXISTS."""
    results, stored = results_of(command), 0
    for i in range(len(results)):
        if results[i].status in capsules.SUCCEEDED:
            status = _NOT_FOUND if reported == 0 else bytes_at(reported, len(results))[stored]
            if status == KeyStatus.EXISTS.value:
                results[i].status = status
                results[i].length = results[i].checksum = results[i].generation = 0
            elif status != _OK:
                results[i].status = KeyStatus.NOT_PERSISTENT.value
            stored += 1


@kernel
def give_up_transfers(serving: Serving, connection: Connection) -> None:
    """Release the tasks, quotas, wants and slots of a session whose queue pair is closed."""
    server = server_at(serving.server, 0)
    if server.ciphers != 0:
        cancel_tasks(ciphers_at(server.ciphers, 0), connection.index)
    for row in range(connection.row_count):
        command = command_at(connection.commands, row)
        _give_up_claim(serving, connection, command)
        if command.want != 0:
            give_up_wants(server, command)
        if command.query != 0:
            leave_query(command.query)
            command.query = NULL
        if command.quota != 0:
            settle(quota_at(command.quota, 0), as_int(0), command.arrived_at)
            command.quota = NULL
        if not IS_MOVING[command.state]:
            continue
        results, held = results_of(command), slots_of(command)
        for i in range(len(held)):
            if held[i] < 0:
                continue
            if command.opcode == Opcode.STORE.value:
                store_kernels.abort(serving.store, one(held[i]))
            else:
                generation = as_int(results[i].generation)
                store_kernels.unpin(serving.store, one(held[i]), one(generation))
            held[i] = -1
    if connection.route != 0:
        close_route(server, connection)
