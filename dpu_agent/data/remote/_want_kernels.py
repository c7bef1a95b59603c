"""Operations on the want board; ``wants`` describes it. Each public kernel takes its lock."""

from __future__ import annotations

import numpy as np

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cache._index_kernels import KeyWords
from dpu_agent.cluster.protocol.directory._table_kernels import find
from dpu_agent.cluster.protocol.limits import FETCH_BYTES, STRIPE_BYTES, WANT_KEYS, WANTS
from dpu_agent.cluster.protocol.placement._placement_kernels import fingerprint_of
from dpu_agent.data.counting import Words
from dpu_agent.data.remote.wants import (
    FIRST_WANT_ID,
    HOLDER_NUMBERS,
    ROUTE,
    WANT,
    WANT_BYTES,
    WANT_HEADER_BYTES,
    WANT_MAGIC,
    Bell,
    Board,
    Route,
    Want,
    WantStage,
    bell_at,
    board_at,
    route_at,
    want_at,
)
from dpu_agent.data.state import Command, Connection, Server
from kvlane.kernels.jit import CHECKS, as_int, check, kernel
from kvlane.kernels.native._active_set_kernels import activate
from kvlane.kernels.native._eventfd_kernels import ring
from kvlane.kernels.native.atomics import full_fence, load_acquire, store_release
from kvlane.kernels.native.rawmem import copy, stack_words, words_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import KEY_BYTES

NO_ROW = -1
RUNNING, ENDED, STALLED = range(3)
"""The progress of a command's wants."""
_IDLE, _DUE, _SENT = map(int, WantStage)
_ROUTE_BYTES, _WANT_RECORD_BYTES = ROUTE.itemsize, WANT.itemsize


@kernel
def ring_bell(bell: Address[Bell]) -> None:
    """Wake the thread of a bell, unless the address is 0."""
    if bell != 0:
        scratch = stack_words(1)
        store_release(bell, 1)
        ring(bell_at(bell, 0).fd, scratch.ctypes.data)


@kernel
def has_rung(bell: Address[Bell]) -> bool:
    """Return whether a lane's bell has rung since the last call."""
    if load_acquire(bell) == 0:
        return False
    store_release(bell, 0)
    full_fence()
    return True


@kernel
def use_directory(board: Address[Board], words: Address[int], count: int, secret: int) -> None:
    """Point the board at another table. No lane reads the former one afterwards."""
    check(count == 0 or words != 0)
    record = board_at(board, 0)
    enter(record.gate)
    record.directory, record.directory_words, record.secret = words, count, secret
    leave(record.gate)


@kernel
def open_route(
    server: Server, connection: Connection, boot: int, messages: Address[bytes], lkey: int
) -> None:
    """Let wants pass a connection of a fetching lane, unless all routes are taken."""
    check(connection.route == 0 and messages != 0)
    board = board_at(server.board, 0)
    enter(board.gate)
    for index in range(board.route_count):
        route = route_at(board.routes, index)
        if route.boot == 0:
            if CHECKS:
                for row in range(WANTS):
                    check(want_at(route.wants, row).stage == _IDLE)
            route.boot, route.owner, route.bell = boot, connection.owner, server.bell
            route.messages, route.lkey = messages, lkey
            connection.route = board.routes + index * _ROUTE_BYTES
            break
    leave(board.gate)
    activate(server.active, connection.index)


@kernel
def close_route(server: Server, connection: Connection) -> None:
    """End the route of a connection whose queue pair is closed, and all its wants."""
    check(connection.route != 0)
    gate, route = board_at(server.board, 0).gate, route_at(connection.route, 0)
    enter(gate)
    check(route.bell == server.bell)  # only the fetching lane closes its routes
    route.boot, connection.route = 0, NULL
    for row in range(WANTS):
        want_at(route.wants, row).stage = _IDLE
    leave(gate)
    _ring_all(route)


@kernel
def _ring_all(route: Route) -> None:
    """Wake the lanes that wait for a route. Bells live as long as the board, so no lock is held."""
    last = NULL
    for row in range(WANTS):
        bell = want_at(route.wants, row).bell
        if bell not in (0, last):
            ring_bell(last := bell)


@kernel
def nearest_holders(board_addr: Address[Board], keys: KeyWords) -> Words:
    """Return the boot number of each key's nearest holder, or 0; none without the whole directory.

    The member's loop changes the table meanwhile, which can only make this hint wrong.
    """
    board = board_at(board_addr, 0)
    fingerprints, found = np.empty(len(keys), np.int64), np.zeros((len(keys), 1), np.int64)
    for i in range(len(keys)):
        fingerprints[i] = fingerprint_of(keys[i])
    enter(board.gate)
    count = len(keys) if board.directory_words != 0 else 0
    if count != 0:
        rows = words_at(board.directory, board.directory_words)
        find(rows, board.secret, fingerprints, words_at(board.costs, HOLDER_NUMBERS), found)
    leave(board.gate)
    holders, boots = fingerprints[:count], words_at(board.boots, HOLDER_NUMBERS)
    for i in range(count):
        holders[i] = boots[found[i, 0]]
    return holders


@kernel
def count_lookups(board_addr: Address[Board], hits: int, misses: int) -> None:
    """Count the keys that a lane has looked up in the directory."""
    board = board_at(board_addr, 0)
    enter(board.gate)
    board.hits += hits
    board.misses += misses
    leave(board.gate)


@kernel
def routes_to(board_addr: Address[Board], owner: int, holders: Words) -> Words:
    """Return a route to each holder, counted from 1, or 0. It may close at any time."""
    board, routes = board_at(board_addr, 0), np.zeros(len(holders), np.int64)
    for i in range(len(holders)):
        if i > 0 and holders[i] == holders[i - 1]:
            routes[i] = routes[i - 1]
            continue
        for index in range(board.route_count if holders[i] != 0 else 0):
            route = route_at(board.routes, index)
            if route.boot == holders[i] and route.owner == owner:
                routes[i] = index + 1
                break
    return routes


@kernel
def _list_siblings(board: Board, number: int, siblings: Words) -> int:
    """List and count the routes with the holder and owner of a route, all counted from 1."""
    check(0 < number <= board.route_count == len(siblings))
    named, count = route_at(board.routes, number - 1), 0
    for index in range(board.route_count):
        route = route_at(board.routes, index)
        is_sibling = route.boot == named.boot != 0 and route.owner == named.owner
        if is_sibling or index == number - 1:
            siblings[count] = index + 1
            count += 1
    return count


@kernel
def _stripe(board: Board, keys: KeyWords, lengths: Words, routes: Words) -> Words:
    """Spread ``routes`` over all routes to each holder, and return their number for each key.

    Equal commands choose equal routes, so the later one waits for the blocks of the earlier one.
    """
    widths, siblings = np.ones(len(keys), np.int64), np.empty(board.route_count, np.int64)
    turn = fingerprint_of(keys[0]) if len(keys) > 0 else 0
    listed = count = stripe_bytes = as_int(0)
    for i in range(len(keys)):
        if routes[i] != 0:
            if routes[i] != listed:
                listed = routes[i]
                count = _list_siblings(board, listed, siblings)
            routes[i], widths[i] = siblings[turn % count], count
        stripe_bytes += lengths[i]
        if stripe_bytes >= STRIPE_BYTES:
            turn, stripe_bytes = turn + 1, 0
    return widths


@kernel
def _want_on(route_addr: Address[Route], first: Address[Want]) -> Address[Want]:
    """Return the want of a list that passes this route, or else a free one of the route, or 0."""
    while first != 0:
        if want_at(first, 0).route == route_addr:
            return first
        first = want_at(first, 0).next
    wants = route_at(route_addr, 0).wants
    for row in range(WANTS):
        if want_at(wants, row).stage == _IDLE and want_at(wants, row).bell == 0:
            return Address(wants + row * _WANT_RECORD_BYTES)
    return NULL


@kernel
def _add_key(address: Address[Want], key: KeyWords, nbytes: int) -> bool:
    """Add a key to a want; return False if the want is full."""
    want = want_at(address, 0)
    route, count = route_at(want.route, 0), (want.message_bytes - WANT_HEADER_BYTES) // KEY_BYTES
    if count == WANT_KEYS or (count > 0 and want.block_bytes + nbytes > FETCH_BYTES):
        return False
    row = (address - route.wants) // _WANT_RECORD_BYTES
    check(0 <= row < WANTS)
    check(want.stage == _DUE and want.bell != 0)  # a message that is sent never changes
    message = route.messages + row * WANT_BYTES
    words_at(message, 1)[0] = WANT_MAGIC | row << 32 | (count + 1) << 48
    copy(message + want.message_bytes, Address(key.ctypes.data), KEY_BYTES)
    want.message_bytes += KEY_BYTES
    check(WANT_HEADER_BYTES < want.message_bytes <= WANT_BYTES)
    want.block_bytes += nbytes
    return True


@kernel
def _ring_fetching_lanes(first: Address[Want]) -> None:
    """Wake the fetching lane of each want in a list."""
    last = NULL
    while first != 0:
        want = want_at(first, 0)
        bell = route_at(want.route, 0).bell
        if bell != last:
            ring_bell(last := bell)
        first = want.next


@kernel
def make_wants(
    board_addr: Address[Board],
    bell: Address[Bell],
    owner: int,
    keys: KeyWords,
    lengths: Words,
    routes: Words,
    now: int,
) -> Address[Want]:
    """Ask for one round of blocks, and clear their ``routes``; return the list of wants, or 0."""
    check(len(keys) == len(lengths) == len(routes))
    check(bell != 0)  # the bell marks a want as taken
    board = board_at(board_addr, 0)
    first: Address[Want] = Address(as_int(0))
    left, widths = board.round_bytes, _stripe(board, keys, lengths, routes)
    enter(board.gate)
    for i in range(len(keys)):
        if routes[i] == 0 or (first != 0 and lengths[i] > left):
            continue
        check(0 < routes[i] <= board.route_count)
        route_addr = board.routes + (routes[i] - 1) * _ROUTE_BYTES
        route = route_at(route_addr, 0)
        address = _want_on(route_addr, first) if route.boot != 0 and route.owner == owner else NULL
        if address == 0:
            continue
        want = want_at(address, 0)
        check(want.route == route_addr)
        check(want.stage == _IDLE if want.bell == 0 else want.bell == bell)
        if want.bell == 0:
            board.sent_wants += 1
            want.stage, want.bell, want.number, want.made_at = _DUE, bell, board.sent_wants, now
            want.message_bytes, want.block_bytes, want.next = WANT_HEADER_BYTES, 0, first
            first = Address(as_int(address))
        # The routes to a holder share one link, so together they get the bytes of one want.
        if _add_key(address, keys[i], lengths[i] * widths[i]):
            routes[i] = 0
            route.wanted_bytes += lengths[i]
            left -= lengths[i]
    leave(board.gate)
    _ring_fetching_lanes(first)
    return Address(first)


@kernel
def progress_of(board_addr: Address[Board], first: Address[Want], since: int, now: int) -> int:
    """Return whether a list of wants may bring more blocks, has ended, or takes too long.

    An older want of the same route counts too, because it may be writing the same blocks.
    """
    board, moves, stalls = board_at(board_addr, 0), False, False
    enter(board.gate)
    while first != 0:
        want = want_at(first, 0)
        check(want.bell != 0 and 0 < want.number <= board.sent_wants)
        route, is_running = route_at(want.route, 0), False
        for row in range(WANTS):
            other = want_at(route.wants, row)
            is_running |= other.stage != _IDLE and other.number <= want.number
        is_late = now - max(want.made_at, route.moved_at) > board.stall_ns
        is_late |= now - since > board.patience_ns
        moves |= is_running and not is_late
        stalls |= is_running and is_late
        first = want.next
    leave(board.gate)
    return RUNNING if moves else STALLED if stalls else ENDED


@kernel
def leave_wants(board_addr: Address[Board], first: Address[Want]) -> None:
    """End the wait for a list. A want is free again once the fetching lane has ended it too."""
    gate = board_at(board_addr, 0).gate
    enter(gate)
    while first != 0:
        check(want_at(first, 0).bell != 0)  # no want is left twice, and no list is a circle
        want_at(first, 0).bell = NULL
        first = want_at(first, 0).next
    leave(gate)


@kernel
def give_up_wants(server: Server, command: Command) -> None:
    """End a command's wait for its wants."""
    check(command.want != 0 and server.wanting > 0)
    check(want_at(command.want, 0).bell == server.bell)
    leave_wants(server.board, command.want)
    command.want = NULL
    server.wanting -= 1


@kernel
def take_due(server: Server, route: Route) -> int:
    """Mark the oldest due want of a route as sent; return its row, or ``NO_ROW``."""
    check(route.bell == server.bell)  # only the fetching lane sends
    gate, oldest = board_at(server.board, 0).gate, NO_ROW
    enter(gate)
    for row in range(WANTS):
        want = want_at(route.wants, row)
        is_oldest = oldest == NO_ROW or want.number < want_at(route.wants, oldest).number
        if want.stage == _DUE and is_oldest:
            oldest = row
    if oldest != NO_ROW:
        check(WANT_HEADER_BYTES < want_at(route.wants, oldest).message_bytes <= WANT_BYTES)
        want_at(route.wants, oldest).stage = _SENT
    leave(gate)
    return oldest


@kernel
def answers_want(connection: Connection, command: Command) -> bool:
    """Return whether a holder has sent this command for a want."""
    return bool(connection.route != 0 and 0 <= command.command_id - FIRST_WANT_ID < WANTS)


@kernel
def note_blocks(
    server: Server, connection: Connection, command: Command, count: int, now: int
) -> None:
    """Count the blocks that a want's STORE has just published, and wake the lane that waits."""
    check(answers_want(connection, command) and 0 <= count <= command.key_count)
    board, route = board_at(server.board, 0), route_at(connection.route, 0)
    enter(board.gate)
    board.fetched_blocks += count
    route.moved_at = now
    bell = want_at(route.wants, command.command_id - FIRST_WANT_ID).bell
    leave(board.gate)
    if count > 0:
        ring_bell(bell)


@kernel
def end_want(server: Server, connection: Connection, command: Command) -> None:
    """End the want whose STORE or EXIST is being answered."""
    check(answers_want(connection, command))
    gate, route = board_at(server.board, 0).gate, route_at(connection.route, 0)
    want = want_at(route.wants, command.command_id - FIRST_WANT_ID)
    enter(gate)
    if want.stage == _SENT:
        want.stage = _IDLE
    leave(gate)
    _ring_all(route)
