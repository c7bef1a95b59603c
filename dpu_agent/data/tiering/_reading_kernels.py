"""The life of a reading: find a block on SSD, reserve its slot, check its bytes and publish it.

A lane reads only what is sound and stored as it is. It reports nothing else: the tier thread then
reads the block again, and decompresses, repairs or forgets it.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cache import _promotion_kernels as promotions
from dpu_agent.cache._index_kernels import KeyWords
from dpu_agent.cache._room_kernels import drop_pin
from dpu_agent.cache._source_kernels import SHARE_BITS
from dpu_agent.cache._store_kernels import find_published, slot_offset
from dpu_agent.data.state import Command, Serving, command_at, connection_at, server_at
from dpu_agent.data.tiering.ssd_state import (
    READINGS,
    SUMMED_AT_ONCE_BYTES,
    Reader,
    Reading,
    Waiter,
    reader_at,
    reading_at,
    ssd_tier_at,
)
from dpu_agent.segments.layout import PAGE_BYTES
from dpu_agent.segments.reads import _map_kernels as maps
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.rawmem import bytes_at, copy_elements, crc32, words_at
from kvlane.kernels.native.records import NULL

BEGUN, GONE, UNREADABLE, NO_ROOM, NOT_NEEDED, LEFT = range(6)
"""What ``begin`` has done with a key. LEFT means that it was beyond the limit."""
Outcomes = NDArray[np.int64]


@kernel
def is_waiting(serving: Serving, which: Waiter | Reading) -> bool:
    """Return whether the command that a waiter or reading names still exists."""
    check(0 <= which.connection < serving.connection_count)  # a guess names no command
    connection = connection_at(serving.connections, which.connection)
    if connection.in_use == 0 or connection.serial != which.serial:
        return False
    check(0 <= which.row < connection.row_count)
    return bool(command_at(connection.commands, which.row).number == which.number)


@kernel
def command_of(serving: Serving, which: Waiter | Reading) -> Command:
    return command_at(connection_at(serving.connections, which.connection).commands, which.row)


@kernel
def resume_command(serving: Serving, which: Waiter | Reading) -> None:
    """Have the loop give a waiter's or a reading's command the input TIERS_DONE, in this turn."""
    check(command_of(serving, which).open_readings == 0)
    check(command_of(serving, which).has_read == 0)  # a wait ends once
    connection, server = connection_at(serving.connections, which.connection), serving.server
    command_of(serving, which).has_read = connection.has_moved = server_at(server, 0).has_moved = 1


@kernel
def _unused(reader: Reader, position: int) -> Reading:
    """Return one of the unused readings, counted from the top of their stack."""
    check(0 <= position < reader.free_count)
    index = words_at(reader.free, READINGS)[reader.free_count - 1 - position]
    check(reading_at(reader.readings, index).begun_at == 0)
    return reading_at(reader.readings, index)


@kernel
def _describe(serving: Serving, reader: Reader, keys: KeyWords, outcomes: Outcomes) -> None:
    """Fill one unused reading for each key from the SSD tier's index."""
    tier, cold = ssd_tier_at(reader.tier, 0), serving.cold
    unreadable = server_at(serving.server, 0).unreadable
    enter(cold.gate)
    slots = find_published(cold, keys)
    for i in range(len(keys)):
        slot, reading = slots[i], _unused(reader, i)
        if slot < 0 or bytes_at(unreadable + slot, 1)[0] != 0:
            outcomes[i] = GONE if slot < 0 else UNREADABLE
            continue
        row = cold.table[slot]
        reading.source, reading.source_generation = slot, as_int(row.generation)
        reading.length, reading.checksum = as_int(row.length), as_int(row.checksum)
        reading.location = words_at(tier.locations, len(cold.table))[slot]
        reading.owner = as_int(cold.sources[slot]) << SHARE_BITS
        if tier.shares != NULL:
            reading.owner |= as_int(bytes_at(tier.shares + slot * tier.share_stride, 1)[0])
    leave(cold.gate)


@kernel
def _locate(reader: Reader, outcomes: Outcomes) -> None:
    """Find the first page of each described block."""
    segments = maps.map_at(ssd_tier_at(reader.tier, 0).map, 0)
    enter(segments.gate)
    for i in range(len(outcomes)):
        reading = _unused(reader, i)
        if outcomes[i] != LEFT:
            continue
        row, reading.page = maps.row_of(segments, reading.location), maps.NO_PAGE
        if row >= 0:
            segment = maps.segment_at(segments.rows, row)
            reading.page = maps.page_of(segment, reading.location, reading.length, reading.checksum)
        if reading.page == maps.NO_PAGE:
            outcomes[i] = UNREADABLE
    leave(segments.gate)


@kernel
def _reserve(
    serving: Serving, reader: Reader, keys: KeyWords, outcomes: Outcomes, most_bytes: int
) -> None:
    """Reserve slots in order, until ``most_bytes`` are reached or the room is used up."""
    enter(serving.store.gate)
    for i in range(len(keys)):
        reading = _unused(reader, i)
        if outcomes[i] != LEFT:
            continue
        reading.slot = promotions.reserve_copy(serving.store, serving.cold, keys, i, reading)
        if reading.slot >= 0:
            outcomes[i], most_bytes = BEGUN, most_bytes - reading.length
        else:
            outcomes[i] = NO_ROOM if reading.slot == promotions.NO_ROOM else NOT_NEEDED
        if most_bytes <= 0 or outcomes[i] == NO_ROOM:
            break
    leave(serving.store.gate)


@kernel
def _queue(serving: Serving, reader: Reader, index: int, waiter: Waiter, now: int) -> None:
    reading, server = reading_at(reader.readings, index), server_at(serving.server, 0)
    check(reading.begun_at == 0 and reading.in_flight == 0)  # no reading is taken twice
    check(0 <= reading.slot < len(serving.store.table) and reading.length > 0)
    check(reader.queued_tail - reader.queued_head < READINGS)
    reading.begun_at, reading.in_flight = max(now, 1), 1
    reading.address = server.pool_addr + slot_offset(serving.store, reading.slot)
    reading.next_page = reading.has_failed = reading.summed_bytes = reading.crc = 0
    reading.connection, reading.serial = waiter.connection, waiter.serial
    reading.row, reading.number = waiter.row, waiter.number
    reading.is_guess = waiter.connection < 0
    reader.open_guesses += reading.is_guess
    reader.open_bytes += reading.length
    words_at(reader.queued, READINGS)[reader.queued_tail % READINGS] = index
    reader.queued_tail += 1


@kernel
def keep_room(serving: Serving) -> None:
    """Refill the top tier's reserve, as far as that needs no write."""
    server = server_at(serving.server, 0)
    promotions.evict_copied(serving.store, serving.cold, server.unreadable, server.low_water)


@kernel
def begin(serving: Serving, keys: KeyWords, waiter: Waiter, most_bytes: int, now: int) -> Outcomes:
    """Start to read blocks into free room, and return each key's outcome.

    There must be an unused reading for each key. A waiter without a connection prefetches.
    """
    reader = reader_at(server_at(serving.server, 0).reader, 0)
    check(len(keys) <= reader.free_count)
    outcomes = np.full(len(keys), LEFT, np.int64)
    _describe(serving, reader, keys, outcomes)
    _locate(reader, outcomes)
    _reserve(serving, reader, keys, outcomes, most_bytes)
    free, begun = words_at(reader.free, READINGS), np.empty_like(keys)
    top, count = reader.free_count - 1, 0
    for i in range(len(keys)):
        if outcomes[i] == BEGUN:
            index, free[top - i] = free[top - i], free[top - count]
            _queue(serving, reader, index, waiter, now)
            copy_elements(begun[count], keys[i])
            count += 1
    reader.free_count -= count
    if count > 0:
        promotions.count_uses(serving.cold, begun[:count], now)
    return outcomes


@kernel
def _end(serving: Serving, reader: Reader, reading: Reading, now: int) -> None:
    check(reading.begun_at != 0 and reading.in_flight == 0)  # Linux writes no more into the slot
    tier, unreadable = ssd_tier_at(reader.tier, 0), server_at(serving.server, 0).unreadable
    is_sound = not reading.has_failed and reading.crc == reading.checksum
    is_sound = is_sound and maps.is_mapped(tier.map, reading.location)
    is_wanted = is_sound and bytes_at(unreadable + reading.source, 1)[0] == 0
    promotions.copy_stamp(serving.store, tier.top_stamps, tier.stamps, reading)
    if promotions.end_copy(serving.store, serving.cold, reading, is_wanted, now):
        reader.promoted += 1
        reader.promoted_bytes += reading.length
        reader.prefetched += reading.is_guess
        reader.prefetched_bytes += reading.is_guess * reading.length
    reader.failed += not is_sound
    reader.open_bytes -= reading.length
    reader.open_guesses -= reading.is_guess
    check(reader.open_bytes >= 0 and reader.open_guesses >= 0)
    reader.slowest_ns = max(reader.slowest_ns, now - reading.begun_at)
    reading.begun_at, reader.has_news = 0, 1
    if not reading.is_guess and is_waiting(serving, reading):
        command = command_of(serving, reading)
        check(command.open_readings > 0)
        command.open_readings -= 1
        command.needs_tier_thread |= not is_sound
        if command.open_readings == 0:
            resume_command(serving, reading)


@kernel
def check_arrived(serving: Serving, reader: Reader, now: int) -> bool:
    """Sum some of the bytes that have arrived, and end readings; return whether any had arrived."""
    left = SUMMED_AT_ONCE_BYTES
    has_any = reader.arrived_head < reader.arrived_tail
    while left > 0 and reader.arrived_head < reader.arrived_tail:
        index = words_at(reader.arrived, READINGS)[reader.arrived_head % READINGS]
        reading = reading_at(reader.readings, index)
        if not reading.has_failed:
            check(reading.in_flight == 0 and reading.next_page * PAGE_BYTES >= reading.length)
            check(0 <= reading.summed_bytes < reading.length)
            nbytes = min(left, reading.length - reading.summed_bytes)
            reading.crc = crc32(reading.crc, reading.address + reading.summed_bytes, nbytes)
            reading.summed_bytes += nbytes
            left -= nbytes
        if reading.has_failed or reading.summed_bytes == reading.length:
            reader.arrived_head += 1
            _end(serving, reader, reading, now)
            check(reader.free_count + reader.ended_count < READINGS)
            words_at(reader.ended, READINGS)[reader.ended_count] = index
            reader.ended_count += 1
    return bool(has_any)


@kernel
def release_ended(serving: Serving, reader: Reader) -> None:
    """Unpin the ended readings, except those whose command waits for more."""
    if reader.ended_count == 0:
        return
    ended, kept = words_at(reader.ended, reader.ended_count), 0
    enter(serving.store.gate)
    for index in ended:
        reading = reading_at(reader.readings, index)
        check(reading.begun_at == 0 and reading.in_flight == 0)
        has_command = not reading.is_guess and is_waiting(serving, reading)
        if has_command and command_of(serving, reading).open_readings > 0:
            ended[kept] = index
            kept += 1
        else:
            drop_pin(serving.store, reading.slot)
            words_at(reader.free, READINGS)[reader.free_count] = index
            reader.free_count += 1
    leave(serving.store.gate)
    reader.ended_count = kept
    check(reader.free_count + reader.ended_count <= READINGS)  # none is released twice
