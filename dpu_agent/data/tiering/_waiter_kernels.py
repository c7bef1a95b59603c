"""The RETRIEVEs that wait in a lane for their next piece from SSD."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache._promotion_kernels import states_of
from dpu_agent.cache._slot_kernels import SlotState
from dpu_agent.data._borrow_kernels import serving_at
from dpu_agent.data._transfer_kernels import keys_at, positions_with, watch_room
from dpu_agent.data.command_states import CommandState
from dpu_agent.data.state import Serving, connection_at, server_at
from dpu_agent.data.tiering import _aio_kernels as aio
from dpu_agent.data.tiering import _reading_kernels as readings
from dpu_agent.data.tiering import _tier_kernels as tiers
from dpu_agent.data.tiering._prefetch_kernels import prefetch
from dpu_agent.data.tiering._room_queue_kernels import queue_of
from dpu_agent.data.tiering.ssd_state import (
    GOES_ON,
    NEEDS_TIER_THREAD,
    OPEN_BYTES,
    PIECE_BLOCKS,
    PIECE_BYTES,
    PIECE_PART,
    READINGS,
    READS,
    STALL_NS,
    WAITER,
    WAITS,
    Reader,
    Waiter,
    reader_at,
    waiter_at,
)
from kvlane.kernels.jit import CHECKS, check, kernel
from kvlane.kernels.native.calls import exported
from kvlane.kernels.native.rawmem import copy
from kvlane.kernels.native.records import Address

_LOOK_AGAIN_NS = 100_000
"""A block that another thread is writing sends this lane no completion."""
_FREE, _PUBLISHED = int(SlotState.FREE), int(SlotState.PUBLISHED)
_WAITER_BYTES = WAITER.itemsize
_AWAITING_SSD = (CommandState.WRITING_AND_WAITING.value, CommandState.AWAITING_PROMOTION.value)


@kernel
def _has_any(values: NDArray[np.int64], wanted: int) -> bool:
    for value in values:  # noqa: SIM110 - numba compiles no generator
        if value == wanted:
            return True
    return False


@kernel
def _first_absent(positions: NDArray[np.int64], states: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the positions of one piece of keys that have no slot in the top tier."""
    absent, count = np.empty(min(len(positions), PIECE_BLOCKS), np.int64), 0
    for i in range(len(positions)):
        if states[i] == _FREE and count < len(absent):
            absent[count] = positions[i]
            count += 1
    return absent[:count]


@kernel
def _is_busy(serving: Serving, reader: Reader) -> bool:
    most_bytes = min(OPEN_BYTES, serving.store.ledger[0].capacity_bytes // 4)
    return bool(reader.free_count < PIECE_BLOCKS or reader.open_bytes > most_bytes)


@kernel
def _begin_piece(serving: Serving, reader: Reader, waiter: Waiter, now: int) -> int:
    """Start the reads of a command's next piece, or decide what else it does."""
    queue = queue_of(server_at(serving.server, 0).room_client)
    if queue.promotions > 0 or aio.is_stalled(reader, now):
        return NEEDS_TIER_THREAD
    if _is_busy(serving, reader):
        return WAITS
    command = readings.command_of(serving, waiter)
    check(command.state in _AWAITING_SSD)
    check(command.open_readings == 0)  # a command reads one piece at a time
    awaited = positions_with(command, tiers.AWAITED_COLD, tiers.AWAITED_COLD)
    states = states_of(serving.store, keys_at(command, awaited))
    readings.keep_room(serving)
    keys, unused = keys_at(command, _first_absent(awaited, states)), reader.free_count
    most_bytes = min(PIECE_BYTES, serving.store.ledger[0].capacity_bytes // PIECE_PART)
    outcomes = readings.begin(serving, keys, waiter, most_bytes, now)
    if reader.free_count < unused:
        command.open_readings = unused - reader.free_count
        readings.keep_room(serving)
        watch_room(serving)
        return READS
    if _has_any(states, _PUBLISHED) or _has_any(outcomes, readings.GONE):
        return GOES_ON
    if _has_any(outcomes, readings.NO_ROOM):  # the lane's own reads may have all of it
        return WAITS if reader.open_bytes > 0 else NEEDS_TIER_THREAD
    if _has_any(outcomes, readings.UNREADABLE) or now - waiter.since > STALL_NS:
        return NEEDS_TIER_THREAD
    reader.look_at = now + _LOOK_AGAIN_NS
    return WAITS


@kernel
def _serve_waiters(serving: Serving, reader: Reader, now: int) -> bool:
    """Serve the commands that can go on; return whether any command has left the list."""
    server, count, kept = server_at(serving.server, 0), reader.waiter_count, 0
    check(0 <= count <= reader.waiter_size)
    for i in range(count):
        waiter = waiter_at(reader.waiters, i)
        if not readings.is_waiting(serving, waiter):
            continue
        verdict = _begin_piece(serving, reader, waiter, now)
        if verdict == GOES_ON:
            readings.resume_command(serving, waiter)
        elif verdict == NEEDS_TIER_THREAD:
            connection = connection_at(serving.connections, waiter.connection)
            tiers.hand_over(server, connection, readings.command_of(serving, waiter))
        elif verdict == WAITS:
            source = reader.waiters + i * _WAITER_BYTES
            copy(reader.waiters + kept * _WAITER_BYTES, source, _WAITER_BYTES)
            kept += 1
    reader.waiter_count = kept
    return bool(kept < count)


@kernel
def _check_reader(reader: Reader) -> None:
    """Check that the counts agree, so that an idle reader holds nothing."""
    open_readings = READINGS - reader.free_count - reader.ended_count
    check(0 <= reader.open_guesses <= open_readings)
    check((open_readings == 0) == (reader.open_bytes == 0))
    queued = reader.queued_tail - reader.queued_head
    arrived = reader.arrived_tail - reader.arrived_head
    check(queued >= 0 and arrived >= 0 and queued + arrived <= open_readings)
    check(open_readings <= queued + arrived + reader.in_flight)  # no reading is forgotten


def _attend(serving_address: Address[Serving], now: int, _third: int, _fourth: int) -> int:
    """Do one turn's share of the reads from SSD; return 1 if anything has happened."""
    serving = serving_at(serving_address)
    reader, has_worked = reader_at(server_at(serving.server, 0).reader, 0), False
    if reader.has_news or 0 < reader.look_at <= now:
        reader.has_news = reader.look_at = reader.guess_at = 0
        readings.release_ended(serving, reader)
        has_worked = _serve_waiters(serving, reader, now)
        if reader.waiter_count > 0 and reader.look_at == 0:
            reader.look_at = now + STALL_NS
    has_worked |= aio.reap(reader, now)
    has_worked |= readings.check_arrived(serving, reader, now)
    has_worked |= not aio.is_stalled(reader, now) and prefetch(serving, reader, now)
    has_worked |= aio.submit(reader, now)
    if CHECKS:
        _check_reader(reader)
    return 1 if has_worked else 0


ATTEND = exported(_attend)
