"""The steps of a RETRIEVE in the block store: pin and unpin, in as many pieces as room demands."""

from __future__ import annotations

import numpy as np

from dpu_agent.cache import _shared_store_kernels as store_kernels
from dpu_agent.cache._demotion_kernels import hold
from dpu_agent.cache._room_kernels import StoreArrays
from dpu_agent.cache._store_kernels import NO_SPACE, Statuses
from dpu_agent.cache._use_kernels import pin_chain
from dpu_agent.data._capsule_kernels import WHOLE, descriptor_of, has_step, results_of, slots_of
from dpu_agent.data._counting_kernels import count_for_tenant
from dpu_agent.data._transfer_kernels import (
    block_in,
    check_regions,
    fail,
    keys_at,
    mark,
    one,
    positions_with,
    watch_room,
)
from dpu_agent.data.arena import SEEN
from dpu_agent.data.cipher.frame_mark import MAGIC_HIGH, MAGIC_LOW, MARK_BYTES
from dpu_agent.data.counting import NOWHERE, Depth, TenantWord, Words
from dpu_agent.data.state import Command, Connection, Server, Serving, Trouble, server_at
from dpu_agent.data.tiering import _tier_kernels as tiers
from kvlane.capsule import KeyStatus, Opcode
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import bytes_at, words_at
from kvlane.kernels.native.records import Address

_OK, _NOT_FOUND = int(KeyStatus.OK), int(KeyStatus.NOT_FOUND)


@kernel
def _is_use(command: Command) -> bool:
    """Only a block's first part counts as a use, or blocks of many parts would seem popular."""
    return bool(command.part_offset <= 0)


@kernel
def count_keys(connection: Connection, command: Command, depth: int, count: int) -> None:
    """Count the keys that a RETRIEVE has found in a tier, or ``NOWHERE``."""
    if _is_use(command):
        check(0 <= depth <= NOWHERE)
        count_for_tenant(connection, TenantWord.RETRIEVE_KEYS.value + depth, count)


@kernel
def _count_hits(connection: Connection, command: Command, count: int) -> None:
    if _is_use(command):
        count_for_tenant(connection, TenantWord.RETRIEVE_HITS.value, count)


@kernel
def _is_frame(server: Server, store: StoreArrays, slot: int, key: Words) -> bool:
    """Return whether a pinned block has passed a pipeline; see ``frame_mark``."""
    address, length = block_in(server, store, slot)
    if not server.offloads or length < MARK_BYTES:
        return False
    if server.pool_copier != SEEN:
        if call(server.pool_copier, server.staging, address, MARK_BYTES, 0) < 0:
            return True  # the offload server reads again, and reports the failure
        address = server.staging
    mark = words_at(Address(address), 2)
    return bool(mark[0] == key[0] ^ MAGIC_LOW and mark[1] == key[1] ^ MAGIC_HIGH)


@kernel
def _pin(
    serving: Serving, connection: Connection, command: Command, positions: Words, now: int
) -> int:
    """Pin the blocks that the store has, mark the rest NOT_FOUND, and return the number found."""
    keys, results, held = keys_at(command, positions), results_of(command), slots_of(command)
    check(command.opcode == Opcode.RETRIEVE.value)
    store, command.has_frames = serving.store, 0
    if _is_use(command):
        slots, uncounted = pin_chain(store, keys, now)
        if len(uncounted) > 0 and tiers.has_lower_blocks(serving):
            tiers.use_below(serving, keys_at(command, positions[uncounted]), now)
    else:
        slots = hold(store, keys)
    table, part, found = store.table, command.part_offset, 0
    for i in range(len(positions)):
        result, slot = results[positions[i]], slots[i]
        check(held[positions[i]] < 0 and result.status == _OK)  # no key is pinned twice
        if slot < 0:
            result.status = _NOT_FOUND
            continue
        found += 1
        stored, generation = as_int(table[slot].length), as_int(table[slot].generation)
        buffer = as_int(descriptor_of(command, positions[i]).length)
        fits = stored <= buffer if part == WHOLE else 0 < buffer <= stored - part
        if has_step(command) or _is_frame(server_at(serving.server, 0), store, slot, keys[i]):
            command.has_frames = 1
        elif not fits:
            result.status = KeyStatus.BAD_LENGTH.value
            result.length = stored
            store_kernels.unpin(store, one(slot), one(generation))
            _count_hits(connection, command, 1)
            continue
        result.length = stored if part == WHOLE else buffer
        result.checksum = table[slot].checksum
        result.generation = generation
        held[positions[i]] = slot
    return found


@kernel
def pin(
    serving: Serving, connection: Connection, command: Command, reported: Address[bytes], now: int
) -> bool:
    """Pin the blocks of a new RETRIEVE; return whether others must be promoted first."""
    inside = check_regions(connection, command)
    if reported != 0:
        inside = _with_room(
            connection, command, inside, bytes_at(reported, command.key_count)[inside]
        )
    return _pin_or_await(serving, connection, command, inside, now)


@kernel
def pin_searched(
    serving: Serving, connection: Connection, command: Command, reported: Address[bytes], now: int
) -> bool:
    """Pin the blocks that a want or an earlier piece has left to a search; return as ``pin``."""
    wanted = positions_with(command, tiers.WANTED, tiers.WANTED)
    mark(command, wanted, _OK)
    if reported != 0:
        wanted = _with_room(connection, command, wanted, bytes_at(reported, len(wanted)))
    return _pin_or_await(serving, connection, command, wanted, now)


@kernel
def _with_room(
    connection: Connection, command: Command, positions: Words, searched: Statuses
) -> Words:
    """Mark the keys that a search has put off, given up or found no room for; return the others."""
    results, count = results_of(command), 0
    for i in range(len(positions)):
        if searched[i] in (tiers.PUT_OFF, NO_SPACE):
            results[positions[i]].status = searched[i]
            count_keys(connection, command, NOWHERE, int(searched[i] == NO_SPACE))
        elif searched[i] == tiers.GIVEN_UP:
            results[positions[i]].status = _NOT_FOUND
            count_keys(connection, command, NOWHERE, 1)
        else:
            positions[count] = positions[i]
            count += 1
    return positions[:count]


@kernel
def next_piece(command: Command, now: int) -> bool:
    """Await the keys that a search has put off; return whether there are any."""
    rest = positions_with(command, tiers.PUT_OFF, tiers.PUT_OFF)
    if len(rest) > 0:
        mark(command, rest, tiers.WANTED)
        command.admitted_at = now
    return len(rest) > 0


@kernel
def _end_unread(serving: Serving, connection: Connection, command: Command, position: int) -> None:
    """A lower tier could not read a block. A member searches for a copy, as for a later piece."""
    if server_at(serving.server, 0).defers:
        results_of(command)[position].status = tiers.PUT_OFF
    else:
        results_of(command)[position].status = _NOT_FOUND
        count_keys(connection, command, NOWHERE, 1)


@kernel
def take_refusals(
    serving: Serving, connection: Connection, command: Command, reported: Address[bytes]
) -> None:
    """End each awaited key for which the lower tiers report another status than OK."""
    if reported == 0:
        return
    awaited = positions_with(command, tiers.AWAITS_SLOT, tiers.AWAITED_COLD)
    results, refusals = results_of(command), bytes_at(reported, len(awaited))
    for i in range(len(awaited)):
        if refusals[i] == _NOT_FOUND and command.opcode == Opcode.RETRIEVE.value:
            _end_unread(serving, connection, command, awaited[i])
        elif refusals[i] != _OK:
            results[awaited[i]].status = refusals[i]
            if command.opcode == Opcode.RETRIEVE.value:
                count_keys(connection, command, NOWHERE, 1)


@kernel
def pin_arrived(
    serving: Serving, connection: Connection, command: Command, now: int
) -> tuple[int, int]:
    """Pin the WANTED blocks that the store has; return their number, and that of the others."""
    wanted, count = positions_with(command, tiers.WANTED, tiers.WANTED), 0
    results = results_of(command)
    statuses = store_kernels.exist(serving.store, keys_at(command, wanted))
    for i in range(len(wanted)):
        if statuses[i] == _OK:
            wanted[count], results[wanted[i]].generation = wanted[i], 0
            count += 1
    mark(command, wanted[:count], _OK)
    found = _pin(serving, connection, command, wanted[:count], now)
    for position in wanted[:count]:
        if results[position].status == _NOT_FOUND:  # evicted in between
            results[position].status = tiers.WANTED
    count_keys(connection, command, Depth.HOT.value, found)
    return found, len(wanted) - found


@kernel
def _pin_or_await(
    serving: Serving, connection: Connection, command: Command, inside: Words, now: int
) -> bool:
    found, lower, results = _pin(serving, connection, command, inside, now), 0, results_of(command)
    if found < len(inside) and tiers.has_lower_blocks(serving):
        missing = np.empty(len(inside) - found, np.int64)
        count = 0
        for position in inside:  # the command's other misses are final, and counted
            if results[position].status == _NOT_FOUND:
                missing[count] = position
                count += 1
        check(count == len(missing))
        depths = tiers.depths_of(serving, keys_at(command, missing), Depth.WARM.value)
        for i in range(len(missing)):
            if depths[i] != NOWHERE:
                warm = depths[i] == Depth.WARM.value
                results[missing[i]].status = tiers.AWAITED_WARM if warm else tiers.AWAITED_COLD
                lower += 1
    count_keys(connection, command, Depth.HOT.value, found)
    count_keys(connection, command, NOWHERE, len(inside) - found - lower)
    watch_room(serving)
    return lower > 0


@kernel
def pin_promoted(serving: Serving, connection: Connection, command: Command, now: int) -> bool:
    """Pin the awaited blocks that have come; return whether a lower tier still has others."""
    results = results_of(command)
    awaited = positions_with(command, tiers.AWAITED_WARM, tiers.AWAITED_COLD)
    depths = tiers.depths_of(serving, keys_at(command, awaited), Depth.HOT.value)
    sources, come, count = np.empty(len(awaited), np.uint8), np.empty(len(awaited), np.int64), 0
    for i in range(len(awaited)):
        if depths[i] == Depth.HOT.value:
            come[count], sources[count] = awaited[i], results[awaited[i]].status
            count += 1
        elif depths[i] == NOWHERE:
            _end_unread(serving, connection, command, awaited[i])
    mark(command, come[:count], _OK)
    _pin(serving, connection, command, come[:count], now)
    for i in range(count):
        if results[come[i]].status == _NOT_FOUND:  # evicted in between
            results[come[i]].status = sources[i]
        else:
            is_cold = sources[i] == tiers.AWAITED_COLD
            count_keys(connection, command, Depth.COLD.value if is_cold else Depth.WARM.value, 1)
    return len(positions_with(command, tiers.AWAITED_WARM, tiers.AWAITED_COLD)) > 0


@kernel
def unpin(store: StoreArrays, connection: Connection, command: Command) -> None:
    """Unpin the blocks that were sent. A block whose slot was reused meanwhile is ABORTED."""
    results, held = results_of(command), slots_of(command)
    check(command.opcode == Opcode.RETRIEVE.value)
    slots, generations = np.empty(len(held), np.int64), np.empty(len(held), np.int64)
    positions = np.empty(len(held), np.int64)
    count = 0
    for i in range(len(held)):
        if held[i] >= 0:
            slots[count] = held[i]
            generations[count] = as_int(results[i].generation)
            positions[count] = i
            count += 1
    held[:] = -1
    unchanged, misused = store_kernels.unpin(store, slots[:count], generations[:count])
    if misused >= 0:
        fail(connection, Trouble.STORE_MISUSE.value, slots[misused])
    nbytes = hits = 0
    for i in range(count):
        result = results[positions[i]]
        if result.status == _OK:  # a frame that was too long for its buffer has a length too
            nbytes += as_int(result.length)
        if not unchanged[i]:
            result.status = KeyStatus.ABORTED.value
            result.length = result.checksum = result.generation = 0
        hits += result.status in (_OK, KeyStatus.BAD_LENGTH.value)
    _count_hits(connection, command, hits)
    count_for_tenant(connection, TenantWord.RETRIEVED_BYTES.value, nbytes)
