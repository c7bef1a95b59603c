"""The capsule server's loop: it turns completions into inputs of the commands' state table.

Every command that arrives gets exactly one response, unless its session ends first.
"""

from __future__ import annotations

from typing import NamedTuple

from dpu_agent.cache._store_kernels import Statuses
from dpu_agent.data import state
from dpu_agent.data._active_kernels import active_session, active_sessions
from dpu_agent.data._borrow_kernels import address_of
from dpu_agent.data._capsule_kernels import offsets
from dpu_agent.data._command_kernels import advance
from dpu_agent.data._counting_kernels import count_answers
from dpu_agent.data._posting_kernels import (
    WorkKind,
    has_queued_work,
    post_outgoing,
    post_receives,
    unpack_work_id,
)
from dpu_agent.data._transfer_kernels import publish, sum_arrived
from dpu_agent.data._writer_kernels import is_wait_over
from dpu_agent.data.cipher._task_queue_kernels import call_ciphers
from dpu_agent.data.cipher.cipher_state import CipherCall, ciphers_at
from dpu_agent.data.command_states import IS_MOVING, IS_WAITING, NOTHING, CommandInput, CommandState
from dpu_agent.data.fairness._quota_kernels import START, WAIT
from dpu_agent.data.fairness._sharing_kernels import ACTIVE_NS, post_in_turns
from dpu_agent.data.fairness._terms_kernels import ask_quota
from dpu_agent.data.remote._query_kernels import column_address, is_running, leave_query
from dpu_agent.data.remote._want_kernels import answers_want, has_rung
from dpu_agent.data.remote.queries import Column, QueryStage, query_at
from dpu_agent.data.state import Serving, Trouble, command_at, connection_at, server_at
from dpu_agent.data.tiering import _room_queue_kernels as room_queue
from dpu_agent.data.tiering._store_ticket_kernels import has_tickets, input_at_turn
from dpu_agent.data.tiering._tier_kernels import hand_over
from dpu_agent.data.tiering.room_state import LANE_POLL_NS, client_at, ticket_at
from dpu_agent.data.tiering.ssd_state import reader_at
from kvlane.capsule import Opcode
from kvlane.kernels.jit import as_int, check, kernel, shared_kernel
from kvlane.kernels.native._active_set_kernels import activate, deactivate
from kvlane.kernels.native._clock_kernels import monotonic_ns
from kvlane.kernels.native._eventfd_kernels import silence
from kvlane.kernels.native._scheduling_kernels import try_spinning
from kvlane.kernels.native.atomics import load_acquire
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import accessor, keep, words_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import MAX_CAPSULE_BYTES
from kvlane.transport.verbs import _call_kernels as verbs
from kvlane.transport.verbs.calls import FAULT
from kvlane.transport.verbs.enums import WcStatus
from kvlane.transport.verbs.records import Wc

_wc_at = accessor(Wc)
_NO_TROUBLE, _BROKEN = int(Trouble.NONE), int(Trouble.BROKEN)
_FLUSHED = int(WcStatus.WR_FLUSH_ERR)
_INTERRUPT = offsets(state.SERVER, "interrupt")[0]
_RETRY_NS = 500_000
"""Held work is looked at this often, because neither time nor another lane sends a completion."""
_CHECK_WANTS_NS = 5_000_000
_CHECK_WRITERS_NS = 250_000
_SPIN_AFTER_WAKE = 8
"""The loop spins this many times longer after a wake-up, because a command is about to arrive."""


class ResumedCommand(NamedTuple):
    """Identifies a waiting command. ``serial`` and ``number`` detect a reused index or row."""

    connection: int
    serial: int
    row: int
    number: int


@kernel
def resume(
    serving: Serving, which: ResumedCommand, event: int, statuses: Statuses, now: int
) -> None:
    """End a command's wait, unless the command is gone. ``statuses`` has one per key, or none."""
    check(0 <= which.connection < serving.connection_count)
    connection = connection_at(serving.connections, which.connection)
    if connection.in_use == 0 or connection.serial != which.serial:
        return
    check(0 <= which.row < connection.row_count)
    command = command_at(connection.commands, which.row)
    if command.number != which.number:
        return
    reported = as_int(statuses.ctypes.data) if len(statuses) >= command.key_count else 0
    advance(serving, connection, command, event, Address(reported), now)
    keep(statuses)
    connection.touched = 1
    _post_due(serving, now)
    count_answers(server_at(serving.server, 0), now)


@kernel
def _execute_arrived(serving: Serving, connection: state.Connection, now: int) -> None:
    """Start the commands that have arrived, as long as there are free rows."""
    while (
        connection.arrived_head < connection.arrived_tail
        and connection.free_count > 0
        and connection.trouble == _NO_TROUBLE
    ):
        entry = state.arrival_at(connection.arrived, connection.arrived_head % connection.row_count)
        connection.arrived_head += 1
        connection.free_count -= 1
        row = words_at(connection.free, connection.row_count)[connection.free_count]
        check(0 <= row < connection.row_count and 0 <= entry.buffer < connection.row_count)
        command = command_at(connection.commands, row)
        check(command.state == CommandState.FREE.value and command.row == row)
        command.buffer, command.arrived_at = entry.buffer, entry.at
        command.capsule = connection.capsules + entry.buffer * MAX_CAPSULE_BYTES
        command.capsule_bytes = entry.length
        advance(serving, connection, command, CommandInput.ARRIVED.value, NULL, now)


@kernel
def _take_posted(serving: Serving, connection: state.Connection, kind: int, now: int) -> None:
    """Handle the completion of a response, a want, or some READs or WRITEs."""
    check(connection.posted_head < connection.posted_tail)
    entry = state.posted_at(connection.posted, connection.posted_head % state.SEND_QUEUE_DEPTH)
    connection.posted_head += 1
    connection.moved_at = now
    connection.room += entry.requests
    connection.posted_bytes -= entry.payload
    check(connection.room <= state.SEND_QUEUE_DEPTH and connection.posted_bytes >= 0)
    is_drained = connection.posted_head == connection.posted_tail
    check(is_drained == (connection.room == state.SEND_QUEUE_DEPTH))
    check(not is_drained or connection.posted_bytes == 0)
    if kind == WorkKind.TASK.value:
        call_ciphers(serving, CipherCall.END_TRANSFERS.value, entry.row, 0)
    if kind in (WorkKind.WANT.value, WorkKind.TASK.value):
        return
    check(0 <= entry.row < connection.row_count)
    command, event = command_at(connection.commands, entry.row), CommandInput.DELIVERED.value
    # Sends complete in the order of their posting.
    check((kind == WorkKind.RESPONSE.value) == (command.state == CommandState.RESPONDING.value))
    check((kind == WorkKind.TRANSFER.value) == (IS_MOVING[command.state] != 0))
    if kind == WorkKind.TRANSFER.value:
        if command.opcode == Opcode.STORE.value and command.joins_blocks:
            sum_arrived(server_at(serving.server, 0), serving.store, connection, entry)
        if connection.trouble != _NO_TROUBLE:
            return
        if entry.end_key < command.key_count:
            if answers_want(connection, command):  # the host's lane sends blocks on as they come
                publish(serving, connection, command, entry.end_key, now)
            return
        event = CommandInput.MOVED.value
    advance(serving, connection, command, event, NULL, now)


@kernel
def _take_completion(serving: Serving, completion: Wc, now: int) -> None:
    kind, serial, index, buffer = unpack_work_id(completion.wr_id)
    if index >= serving.connection_count:
        return
    connection = connection_at(serving.connections, index)
    if connection.in_use == 0 or connection.serial != serial:
        return  # flushed by a queue pair that is gone
    if completion.status != WcStatus.SUCCESS.value:
        # Flushed completions may come before the one with the real cause, which replaces them.
        only_flushed = connection.trouble == _BROKEN and connection.failed_status == _FLUSHED
        if connection.trouble == _NO_TROUBLE or only_flushed:
            connection.trouble, connection.failed_status = _BROKEN, completion.status
        server_at(serving.server, 0).attention = 1
    if connection.trouble != _NO_TROUBLE:
        return
    connection.touched, connection.active_until = 1, now + ACTIVE_NS
    activate(server_at(serving.server, 0).active, index)
    if kind == WorkKind.RECEIVE.value:
        check(connection.arrived_tail - connection.arrived_head < connection.row_count)
        check(buffer < connection.row_count)
        entry = state.arrival_at(connection.arrived, connection.arrived_tail % connection.row_count)
        entry.buffer, entry.length, entry.at = buffer, completion.byte_len, now
        connection.arrived_tail += 1
    elif kind == WorkKind.OFFLOAD.value:
        server = server_at(serving.server, 0)
        server.transferred |= 1 << buffer
        server.attention = 1
    else:
        _take_posted(serving, connection, kind, now)
    _execute_arrived(serving, connection, now)


@kernel
def _post_touched(serving: Serving) -> None:
    """Post queued work. Receives go first, because a response lets the host send at once."""
    for position in range(active_sessions(serving)):
        connection = active_session(serving, position)
        if connection.touched == 0:
            continue
        connection.touched = 0
        if connection.in_use == 0:
            continue
        if connection.trouble == _NO_TROUBLE:
            post_receives(serving, connection.index, connection)
        if connection.trouble == _NO_TROUBLE:
            post_outgoing(serving, connection)
        if connection.trouble != _NO_TROUBLE:
            server_at(serving.server, 0).attention = 1


@kernel
def _is_idle(server: state.Server, connection: state.Connection, now: int) -> bool:
    """Whether only a completion can give a session work. Its responses may be on their way."""
    rows = connection.row_count - connection.free_count
    responses = connection.posted_tail - connection.posted_head
    is_rival = server.turns != 0 and now < connection.active_until
    has_work = connection.in_flight | connection.route | connection.touched != 0
    return bool(connection.in_use == 0 or not (has_work or is_rival or rows != responses))


@kernel
def _drop_idle(serving: Serving, now: int) -> None:
    server = server_at(serving.server, 0)
    for position in range(active_sessions(serving) - 1, -1, -1):
        if _is_idle(server, active_session(serving, position), now):
            deactivate(server.active, position)


@kernel
def _admit_first(serving: Serving, connection: state.Connection, now: int) -> bool:
    """Start or refuse a session's oldest held command; return False if it has to wait on."""
    ring = words_at(connection.held, connection.row_count)
    command = command_at(connection.commands, ring[connection.held_head % len(ring)])
    check(command.state == CommandState.AWAITING_QUOTA.value and command.quota == 0)
    verdict = ask_quota(serving, connection, command, now)
    if verdict == WAIT:
        return False
    connection.held_head += 1
    connection.touched, command.admitted_at = 1, now
    event = CommandInput.ADMITTED.value if verdict == START else CommandInput.OVER_QUOTA.value
    advance(serving, connection, command, event, NULL, now)
    return True


@kernel
def _admit_held(serving: Serving, now: int) -> None:
    """Go round the sessions that have held commands, until all that are left have to wait."""
    server, goes_on = server_at(serving.server, 0), True
    while goes_on:
        server.has_held, goes_on = 0, False
        for position in range(active_sessions(serving)):
            connection = active_session(serving, position)
            is_sound = connection.in_use != 0 and connection.trouble == _NO_TROUBLE
            if is_sound and connection.held_head < connection.held_tail:
                server.has_held = 1
                goes_on |= _admit_first(serving, connection, now)


@kernel
def _attend_contested(serving: Serving, now: int) -> None:
    """Go on with the STOREs whose wait for another writer is over."""
    server, waiting = server_at(serving.server, 0), CommandState.AWAITING_WRITER.value
    server.writers_due_at = 0
    for position in range(active_sessions(serving)):
        connection = active_session(serving, position)
        if not (connection.in_use and connection.has_contested):
            continue
        connection.has_contested = 0
        for row in range(connection.row_count if connection.trouble == _NO_TROUBLE else 0):
            command = command_at(connection.commands, row)
            if command.state == waiting and is_wait_over(serving, command, now):
                advance(serving, connection, command, CommandInput.WRITER_ENDED.value, NULL, now)
                connection.touched = 1
            if command.state == waiting:
                connection.has_contested, server.writers_due_at = 1, now + _CHECK_WRITERS_NS


@shared_kernel
def _post_due(serving: Serving, now: int) -> None:
    """Start and post all that other writers, quotas and turns allow."""
    server = server_at(serving.server, 0)
    if 0 < server.writers_due_at <= now:
        _attend_contested(serving, now)
    if server.has_held:
        _admit_held(serving, now)
    _post_touched(serving)
    waits = server.turns != 0 and post_in_turns(serving, now)
    _drop_idle(serving, now)
    server.retry_at = now + _RETRY_NS if waits or server.has_held or server.writers_due_at else 0


@kernel
def _take_moved(serving: Serving, now: int) -> None:
    """Go on with the commands whose cipher tasks, offload work or reads from SSD have ended."""
    for position in range(active_sessions(serving)):
        connection = active_session(serving, position)
        if connection.in_use and connection.has_moved:
            connection.has_moved, connection.touched = 0, 1
            for row in range(connection.row_count):
                command = command_at(connection.commands, row)
                if command.has_moved:
                    check(IS_MOVING[command.state] != 0 and command.open_tasks == 0)
                    command.has_moved = 0
                    advance(serving, connection, command, CommandInput.MOVED.value, NULL, now)
                if command.has_read:
                    check(IS_WAITING[command.state] != 0 and command.open_readings == 0)
                    command.has_read = 0
                    advance(serving, connection, command, CommandInput.TIERS_DONE.value, NULL, now)


@kernel
def _take_room_turns(serving: Serving, now: int) -> int:
    """Go on with the STOREs that have their turn in the room queue; return their count."""
    client_address = server_at(serving.server, 0).room_client
    client = client_at(client_address, 0)
    if now < client.poll_at:
        return 0
    client.poll_at = now + LANE_POLL_NS
    address = room_queue.poll(client_address, now)
    count = 0
    while address != 0:
        event = input_at_turn(serving, address, now)
        if event == NOTHING:
            break
        ticket = ticket_at(address, 0)
        address = ticket.next_turn
        check(0 <= ticket.connection < serving.connection_count)
        connection = connection_at(serving.connections, ticket.connection)
        check(connection.in_use != 0 and 0 <= ticket.row < connection.row_count)
        check(
            command_at(connection.commands, ticket.row).state == CommandState.AWAITING_SLOTS.value
        )
        advance(serving, connection, command_at(connection.commands, ticket.row), event, NULL, now)
        connection.touched = 1
        client.poll_at = 0  # the next STORE may be the oldest now
        count += 1
    return count


@kernel
def _take_query(
    serving: Serving, connection: state.Connection, command: state.Command, now: int
) -> None:
    """Execute a command whose query is answered, or have the cluster searched."""
    server, address = server_at(serving.server, 0), command.query
    query, event = query_at(address, 0), CommandInput.CLUSTER_DONE.value
    check(command.state == CommandState.AWAITING_CLUSTER.value and server.named_holders == 0)
    command.query, connection.touched = NULL, 1
    if query.stage == QueryStage.GIVEN_UP.value:
        hand_over(server, connection, command)
    else:
        if command.opcode == Opcode.RETRIEVE.value:
            server.named_holders = column_address(query, Column.HOLDERS.value)
            event = CommandInput.HOLDER_FOUND.value
        reported = NULL if server.named_holders else column_address(query, Column.TARGETS.value)
        advance(serving, connection, command, event, Address(reported), now)
    check(server.named_holders == 0)  # nothing points into the query that is left
    leave_query(address)


@kernel
def _attend_wants(serving: Serving, now: int) -> bool:
    """Look at all wants and queries if the bell has rung or a want may be overdue; return whether
    it looked."""
    server = server_at(serving.server, 0)
    is_time = server.wanting > 0 and now - server.wants_checked_at >= _CHECK_WANTS_NS
    if not has_rung(server.bell) and not is_time:
        return False
    server.wants_checked_at = now
    for position in range(active_sessions(serving)):
        connection = active_session(serving, position)
        if connection.route != 0:
            connection.has_due_wants = connection.touched = 1
        is_sound = connection.in_use != 0 and connection.trouble == _NO_TROUBLE
        for row in range(connection.row_count if is_sound and connection.in_flight else 0):
            command = command_at(connection.commands, row)
            if command.query != 0 and not is_running(command.query):
                _take_query(serving, connection, command, now)
            elif command.want != 0:
                check(server.wanting > 0)
                advance(serving, connection, command, CommandInput.WANT_NEWS.value, NULL, now)
                connection.touched = 1
    return True


@shared_kernel
def serve(serving: Serving, now: int) -> int:
    """Handle the pending completions, wants and reads; return their count, or ``FAULT``."""
    server = server_at(serving.server, 0)
    count = verbs.poll_cq(serving.calls, server.cq, server.completions, state.POLL_BATCH)
    check(count <= state.POLL_BATCH)
    server.is_drained = 0 <= count < state.POLL_BATCH
    for i in range(count):
        _take_completion(serving, _wc_at(server.completions, i), now)
    if server.board != 0 and count != FAULT and _attend_wants(serving, now):
        count += 1
    if server.ciphers != 0 and count != FAULT:
        ciphers = ciphers_at(server.ciphers, 0)
        if ciphers.busy_tasks or ciphers.has_waiting:
            count += call_ciphers(serving, CipherCall.ATTEND.value, 0, 0)
    if server.reader != 0 and count != FAULT:
        if count > 0:  # memory hits need not wait for this turn's reads and checksums
            _post_due(serving, now)
        count += call(reader_at(server.reader, 0).attend, address_of(serving), now, 0, 0)
    if server.has_moved:
        _take_moved(serving, now)
    if count != FAULT and has_tickets(server):
        count += _take_room_turns(serving, now)
    if count > 0 or server.has_moved or 0 < server.retry_at <= now:
        server.has_moved = 0
        _post_due(serving, now)
    return count


@kernel
def serve_once(serving: Serving, now: int) -> int:
    """Run one turn of the loop at the time ``now``; return the result of ``serve``."""
    count = serve(serving, now)
    count_answers(server_at(serving.server, 0), now)
    return int(count)


@kernel
def _must_return(serving: Serving) -> bool:
    server = server_at(serving.server, 0)
    return bool(
        server.attention != 0
        or load_acquire(serving.server + _INTERRUPT) != 0
        or verbs.is_wanted(serving.calls)
    )


@kernel
def _is_room_wanted(serving: Serving) -> bool:
    """Return whether any session has work that waits for room in its send queue."""
    server = server_at(serving.server, 0)
    if server.ciphers != 0 and ciphers_at(server.ciphers, 0).busy_tasks > 0:
        return True
    for position in range(active_sessions(serving)):
        connection = active_session(serving, position)
        if connection.in_use != 0 and has_queued_work(connection):
            return True
    return False


@kernel
def _has_unstarted(server: state.Server) -> bool:
    """Return whether a command waits for reads or cipher tasks that the next turn would start."""
    if server.reader != 0 and reader_at(server.reader, 0).has_news:
        return True
    if server.ciphers == 0:
        return False
    ciphers = ciphers_at(server.ciphers, 0)
    can_begin = ciphers.busy_tasks < ciphers.task_count and not ciphers.lacks_workspace
    return bool(ciphers.has_waiting and can_begin)


@kernel
def _sleep(serving: Serving, limit_ns: int, wake_fd: int, now: int) -> int:
    """Sleep until a command arrives. Completed sends wake the loop only if it needs their room."""
    server = server_at(serving.server, 0)
    if server.retry_at != 0 or server.wanting > 0:
        limit_ns = min(limit_ns, _RETRY_NS if server.retry_at != 0 else _CHECK_WANTS_NS)
    if server.reader != 0 and reader_at(server.reader, 0).look_at != 0:
        limit_ns = min(limit_ns, reader_at(server.reader, 0).look_at - now)
    if has_tickets(server):
        limit_ns = min(limit_ns, LANE_POLL_NS)
    is_patient = server.retry_at == 0 and not _is_room_wanted(serving)
    result = verbs.sleep(serving.calls, limit_ns, wake_fd, is_patient)
    if server.board != 0 or server.reader != 0 or server.ciphers != 0:
        silence(wake_fd, server.clock)  # whatever has rung it leaves a sign that the loop sees next
    return result


@kernel
def run(serving: Serving, spin_ns: int, limit_ns: int, wake_fd: int) -> int:
    """Serve until Python has work or ``limit_ns`` have passed; return ``FAULT`` or 0.

    The device takes nothing in after the last poll, so ``is_drained`` still holds at the return.
    """
    server = server_at(serving.server, 0)
    start = now = monotonic_ns(server.clock)
    idle_since, patience_ns = now, spin_ns
    server.busy_ns += now - server.left_at if server.left_at != 0 else 0
    while True:
        worked = verbs.progress(serving.calls, now)
        served = serve(serving, now)
        if worked == FAULT or served == FAULT:
            return FAULT
        before, now = now, monotonic_ns(server.clock)
        server.busy_ns += now - before if worked != 0 or served != 0 else 0
        count_answers(server, now)
        if _must_return(serving) or now - start >= limit_ns:
            break
        if worked != 0 or served != 0 or _has_unstarted(server):
            idle_since, patience_ns = now, spin_ns
        elif now - idle_since < patience_ns and try_spinning(server, now - idle_since):
            continue
        elif _sleep(serving, limit_ns - (now - start), wake_fd, now) == FAULT:
            return FAULT
        else:
            idle_since = now = monotonic_ns(server.clock)
            patience_ns = 0 if 0 < server.retry_at <= now else spin_ns * _SPIN_AFTER_WAKE
    server.left_at = now
    return 0
