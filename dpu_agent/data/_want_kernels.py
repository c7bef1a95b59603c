"""Operations on the want board; ``wants`` describes it. Each public kernel takes its lock."""

from __future__ import annotations

from typing import Any

import numpy as np

from dpu_agent.data.wants import (
    FIRST_WANT_ID,
    HOLDER_NUMBERS,
    ROUTE,
    WANT,
    WANT_BYTES,
    WANT_HEADER_BYTES,
    WANT_MAGIC,
    WantStage,
    bell_at,
    board_at,
    route_at,
    want_at,
)
from kvlane.cluster._placement_kernels import fingerprint_of
from kvlane.cluster._table_kernels import find
from kvlane.cluster.limits import WANTS
from kvlane.jit import kernel
from kvlane.limits import KEY_BYTES
from kvlane.native._eventfd_kernels import ring
from kvlane.native._ticket_kernels import enter, leave
from kvlane.native.atomics import full_fence, load_acquire, store_release
from kvlane.native.rawmem import copy, stack_words, words_at

NO_ROW = -1
_IDLE, _DUE, _SENT = map(int, WantStage)
_ROUTE_BYTES, _WANT_RECORD_BYTES = ROUTE.itemsize, WANT.itemsize


@kernel
def _ring(bell: int) -> None:
    if bell != 0:
        scratch = stack_words(1)
        store_release(bell, 1)
        ring(bell_at(bell, 0).fd, scratch.ctypes.data)


@kernel
def has_rung(bell: int) -> bool:
    """Return whether a lane's bell has rung since the last call."""
    if load_acquire(bell) == 0:
        return False
    store_release(bell, 0)
    full_fence()
    return True


@kernel
def use_directory(board: int, words: int, count: int, secret: int) -> None:
    """Point the board at another table. No lane reads the former one afterwards."""
    record = board_at(board, 0)
    enter(record.gate)
    record.directory, record.directory_words, record.secret = words, count, secret
    leave(record.gate)


@kernel
def open_route(server: Any, connection: Any, boot: int, messages: int, lkey: int) -> None:
    """Let wants pass a connection of the fetching lane."""
    board = board_at(server.board, 0)
    connection.route = board.routes + connection.index * _ROUTE_BYTES
    route = route_at(connection.route, 0)
    enter(board.gate)
    route.boot, route.owner, route.bell = boot, connection.owner, server.bell
    route.messages, route.lkey = messages, lkey
    leave(board.gate)


@kernel
def close_route(server: Any, connection: Any) -> None:
    """End the route of a connection whose queue pair is closed, and all its wants."""
    gate, route = board_at(server.board, 0).gate, route_at(connection.route, 0)
    enter(gate)
    route.boot = connection.route = 0
    for row in range(WANTS):
        want_at(route.wants, row).stage = _IDLE
    leave(gate)
    _ring_all(route)


@kernel
def _ring_all(route: Any) -> None:
    """Wake the lanes that wait for a route. Bells live as long as the board, so no lock is held."""
    last = 0
    for row in range(WANTS):
        bell = want_at(route.wants, row).bell
        if bell not in (0, last):
            _ring(last := bell)


@kernel
def _common_holder(board: Any, keys: Any) -> int:
    """Return the boot number of the member that is the nearest holder of every key, or 0.

    The member's loop changes the table meanwhile, which can only make this hint wrong.
    """
    if board.directory_words == 0:
        return 0
    table, costs = (
        words_at(board.directory, board.directory_words),
        words_at(board.costs, HOLDER_NUMBERS),
    )
    fingerprints, found = np.empty(len(keys), np.int64), np.zeros((len(keys), 1), np.int64)
    for i in range(len(keys)):
        fingerprints[i] = fingerprint_of(keys[i])
    find(table, board.secret, fingerprints, costs, found)
    for i in range(len(keys)):
        if found[i, 0] != found[0, 0]:
            return 0
    return int(words_at(board.boots, HOLDER_NUMBERS)[found[0, 0]])


@kernel
def _free_want(board: Any, boot: int, owner: int) -> tuple[int, int]:
    """Return the address and the row of a free want on the route to a holder, or ``NO_ROW``."""
    for index in range(board.route_count if boot != 0 else 0):
        route = route_at(board.routes, index)
        if route.boot == boot and route.owner == owner:
            for row in range(WANTS):
                want = want_at(route.wants, row)
                if want.stage == _IDLE and want.bell == 0:
                    return int(route.wants + row * _WANT_RECORD_BYTES), row
    return 0, NO_ROW


@kernel
def make_want(server: Any, holder: int, owner: int, keys: Any, now: int) -> int:
    """Ask for blocks; return the want's address, or 0 if no route leads to all of them.

    ``holder`` is a boot number, or 0 to ask the directory.
    """
    board, fetching_bell = board_at(server.board, 0), 0
    if not 0 < len(keys) <= board.most_keys:
        return 0
    enter(board.gate)
    address, row = _free_want(board, holder if holder != 0 else _common_holder(board, keys), owner)
    if row != NO_ROW:
        want = want_at(address, 0)
        route, nbytes = route_at(want.route, 0), len(keys) * KEY_BYTES
        message, fetching_bell = route.messages + row * WANT_BYTES, route.bell
        words_at(message, 1)[0] = WANT_MAGIC | row << 32 | len(keys) << 48
        copy(message + WANT_HEADER_BYTES, keys.ctypes.data, nbytes)
        board.sent_wants += 1
        want.stage, want.bell, want.number = _DUE, server.bell, board.sent_wants
        want.made_at, want.message_bytes = now, WANT_HEADER_BYTES + nbytes
        server.wanting += 1
    leave(board.gate)
    _ring(fetching_bell)
    return address


@kernel
def is_over(server: Any, command: Any, now: int) -> bool:
    """Return whether a command's want brings no more blocks, or takes too long.

    An older want of the route counts too, because it may be writing the same blocks.
    """
    board, want = board_at(server.board, 0), want_at(command.want, 0)
    route, is_running = route_at(want.route, 0), False
    enter(board.gate)
    for row in range(WANTS):
        other = want_at(route.wants, row)
        is_running |= other.stage != _IDLE and other.number <= want.number
    is_stalled = now - max(want.made_at, route.moved_at) > board.stall_ns
    leave(board.gate)
    is_late = now - max(command.arrived_at, command.admitted_at) > board.patience_ns
    return bool(not is_running or is_stalled or is_late)


@kernel
def give_up_want(server: Any, command: Any) -> None:
    """End a command's wait. The want is free again once the fetching lane has ended it too."""
    gate = board_at(server.board, 0).gate
    enter(gate)
    want_at(command.want, 0).bell = command.want = 0
    leave(gate)
    server.wanting -= 1


@kernel
def take_due(server: Any, route: Any) -> int:
    """Mark the oldest due want of a route as sent; return its row, or ``NO_ROW``."""
    gate, oldest = board_at(server.board, 0).gate, NO_ROW
    enter(gate)
    for row in range(WANTS):
        want = want_at(route.wants, row)
        is_oldest = oldest == NO_ROW or want.number < want_at(route.wants, oldest).number
        if want.stage == _DUE and is_oldest:
            oldest = row
    if oldest != NO_ROW:
        want_at(route.wants, oldest).stage = _SENT
    leave(gate)
    return oldest


@kernel
def answers_want(connection: Any, command: Any) -> bool:
    """Return whether a holder has sent this command for a want."""
    return bool(connection.route != 0 and 0 <= command.command_id - FIRST_WANT_ID < WANTS)


@kernel
def note_blocks(server: Any, connection: Any, command: Any, count: int, now: int) -> None:
    """Count the blocks that a want's STORE has just published, and wake the lane that waits."""
    board, route = board_at(server.board, 0), route_at(connection.route, 0)
    enter(board.gate)
    board.fetched_blocks += count
    route.moved_at = now
    bell = want_at(route.wants, command.command_id - FIRST_WANT_ID).bell
    leave(board.gate)
    if count > 0:
        _ring(bell)


@kernel
def end_want(server: Any, connection: Any, command: Any) -> None:
    """End the want whose STORE or EXIST is being answered."""
    gate, route = board_at(server.board, 0).gate, route_at(connection.route, 0)
    want = want_at(route.wants, command.command_id - FIRST_WANT_ID)
    enter(gate)
    if want.stage == _SENT:
        want.stage = _IDLE
    leave(gate)
    _ring_all(route)
