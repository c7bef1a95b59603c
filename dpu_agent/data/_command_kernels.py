"""Run the state table of ``command_states``. Only ``advance`` changes a command's state.

``reported`` has one ``KeyStatus`` per key, as the cluster or the lower tiers report them at the end
of a wait. It is NULL when there is no report.
"""

from __future__ import annotations

import numpy as np

from dpu_agent.cache import _shared_store_kernels as store_kernels
from dpu_agent.cache._store_kernels import Statuses
from dpu_agent.data import _capsule_kernels as capsules
from dpu_agent.data import _pin_kernels as pins
from dpu_agent.data import _transfer_kernels as transfers
from dpu_agent.data import _writer_kernels as writers
from dpu_agent.data._counting_kernels import count_for_tenant
from dpu_agent.data._mark_kernels import mark_state, read_trace
from dpu_agent.data._posting_kernels import enqueue, enqueue_response, seek_key
from dpu_agent.data.cipher._task_queue_kernels import call_ciphers
from dpu_agent.data.cipher.cipher_state import CipherCall
from dpu_agent.data.command_states import (
    IS_IN_FLIGHT,
    IS_MOVING,
    IS_RUNNING,
    MAX_ACTIONS,
    NOTHING,
    TABLE,
    CommandState,
)
from dpu_agent.data.command_states import CommandAction as Action
from dpu_agent.data.command_states import CommandInput as Input
from dpu_agent.data.counting import NOWHERE, Depth, TenantWord, Words
from dpu_agent.data.fairness import _customer_kernels as customers
from dpu_agent.data.fairness import _expiry_kernels as expiry
from dpu_agent.data.fairness import _terms_kernels as terms
from dpu_agent.data.remote import _fetch_kernels as fetches
from dpu_agent.data.remote import _want_kernels as wants
from dpu_agent.data.remote._query_kernels import begin_query
from dpu_agent.data.remote.wants import board_at
from dpu_agent.data.sampling._ring_kernels import record_lookup, sample_command
from dpu_agent.data.sampling.rings import CHAIN_HINT, LACK
from dpu_agent.data.state import CHECKED_STAMP_AT, Command, Connection, Server, Serving, server_at
from dpu_agent.data.tiering import _tier_kernels as tiers
from dpu_agent.data.tiering._store_ticket_kernels import await_room
from dpu_agent.data.tiering.room_state import ticket_at
from kvlane.capsule import (
    HEADER_BYTES,
    HEARTBEAT_KEY,
    CommandFlags,
    CommandStatus,
    KeyStatus,
    Mark,
    Opcode,
)
from kvlane.kernels.jit import CHECKS, as_int, check, kernel, shared_kernel
from kvlane.kernels.native.rawmem import bytes_at, copy_elements, words_at
from kvlane.kernels.native.records import NULL, Address

_OK, _NOT_FOUND = int(KeyStatus.OK), int(KeyStatus.NOT_FOUND)
_PERSISTENT = int(CommandFlags.PERSISTENT)
_MATCH_MISSES = TenantWord.MATCH_KEYS.value + NOWHERE
_HEARTBEAT = np.frombuffer(HEARTBEAT_KEY, np.int64)
_KINDS = np.full(256, Input.LOOKUP, np.int64)
"""The input for each opcode."""
_KINDS[[Opcode.STORE, Opcode.RETRIEVE, Opcode.DELETE]] = Input.STORE, Input.RETRIEVE, Input.DELETE
_KINDS[Opcode.OFFLOAD] = Input.OFFLOAD
_BITS = np.zeros(256, np.int64)
"""The bit of each opcode in a connection's ``denied``."""
_BITS[list(Opcode)] = 1 << np.arange(len(Opcode))


@shared_kernel
def advance(
    serving: Serving,
    connection: Connection,
    command: Command,
    event: int,
    reported: Address[bytes],
    now: int,
) -> None:
    """Apply an input to a command, and then each input that the actions return."""
    was_in_flight = IS_IN_FLIGHT[command.state]
    while event != NOTHING:
        rule = TABLE[command.state, event]
        command.state, event = rule[0], NOTHING
        for step in range(1, 1 + MAX_ACTIONS):
            if rule[step] == NOTHING:
                break
            check(event == NOTHING)  # only a rule's last action returns an input
            event = _act(serving, connection, command, rule[step], reported, now)
        if CHECKS and event != NOTHING:  # the state must not ignore an action's result
            check(
                TABLE[command.state, event, 0] != command.state
                or TABLE[command.state, event, 1] != NOTHING
            )
    if CHECKS and IS_RUNNING[command.state] and not IS_MOVING[command.state]:
        is_unexecuted = command.state == CommandState.AWAITING_PURGE.value
        check(is_unexecuted or not capsules.holds_slots(command))  # a wait keeps no room
    connection.in_flight += IS_IN_FLIGHT[command.state] - was_in_flight
    if command.parent_span != 0:
        mark_state(server_at(serving.server, 0), connection, command, now)


@kernel
def _act(  # noqa: PLR0915 - one branch for each action
    serving: Serving,
    connection: Connection,
    command: Command,
    action: int,
    reported: Address[bytes],
    now: int,
) -> int:
    """Run one action; return the next input or ``NOTHING``."""
    server, event = server_at(serving.server, 0), NOTHING
    if action == Action.CHECK.value:
        event = _check(serving, connection, command)
    elif action == Action.ASK_QUOTA.value:
        terms.hold_back(server, connection, command)
    elif action == Action.START.value:
        event = _start(serving, connection, command)
    elif action == Action.ASK_EXPIRY.value:
        tiers.hand_over(server, connection, command)
    elif action == Action.REFUSE.value:
        command.status = CommandStatus.OVER_QUOTA.value
    elif action == Action.DISPATCH.value:
        event = _KINDS[command.opcode]
    elif action == Action.ASK_CLUSTER.value:
        _ask_cluster(serving, connection, command)
    elif action in (Action.ASK_TIERS.value, Action.ASK_COPIES.value):
        command.waited_for = tiers.awaited_depth(server, command)
        if not tiers.join_waiters(server, connection, command, now):
            tiers.hand_over(server, connection, command)
    elif action == Action.RESERVE.value:
        event = _outcome(transfers.reserve(serving, connection, command))
    elif action == Action.ASK_ROOM.value:
        command.waited_for = server.lowest
        await_room(serving, connection, command, now)
    elif action == Action.RESERVE_FREED.value:
        event = _outcome(transfers.reserve_freed(serving, connection, command))
    elif action == Action.RESERVE_LAST.value:
        transfers.reserve_last(serving, connection, command)
    elif action == Action.AWAIT_WRITER.value:
        writers.await_writer(server, connection, now)
    elif action == Action.TAKE_OVER.value:
        event = _outcome(writers.take_over(serving, connection, command, now))
    elif action == Action.CHECK_REGIONS.value:
        transfers.check_regions(connection, command)
    elif action == Action.MOVE.value:
        event = _move(serving, connection, command)
    elif action == Action.PUBLISH.value:
        transfers.publish(serving, connection, command, command.key_count, now)
    elif action == Action.UNPIN.value:
        pins.unpin(serving.store, connection, command)
    elif action == Action.PERSIST.value:
        event = _persist(serving, command, now)
    elif action == Action.MARK_UNCOPIED.value:
        transfers.mark_uncopied(command, reported)
    elif action == Action.MARK_VOLATILE.value:
        _mark_volatile(serving, command)
    elif action == Action.LOOK_UP.value and command.opcode == Opcode.MATCH.value:
        _match(serving, connection, command, reported, now)
    elif action == Action.LOOK_UP.value:
        _exist(serving, connection, command, reported)
    elif action == Action.DELETE.value:
        event = _outcome(_delete(serving, command, reported))
    elif action == Action.MARK_DELETED.value:
        _merge(command, reported)
    elif action == Action.MARK_ABORTED.value:
        capsules.statuses_of(command)[:] = KeyStatus.ABORTED.value
    elif action == Action.ABORT_ALL.value:
        transfers.mark_all(connection, command, KeyStatus.ABORTED.value)
    elif action == Action.RESPOND.value:
        _respond(server, connection, command, now)
    elif action == Action.RELEASE.value:
        words_at(connection.free, connection.row_count)[connection.free_count] = command.row
        connection.free_count += 1
        if CHECKS:
            check(_holds_nothing(command))
            check(connection.free_count < connection.row_count or _is_idle(connection))
    else:
        event = _pin(serving, connection, command, action, reported, now)
    return event


@kernel
def _pin(
    serving: Serving,
    connection: Connection,
    command: Command,
    action: int,
    reported: Address[bytes],
    now: int,
) -> int:
    """Run one of the actions by which a RETRIEVE finds its blocks."""
    event = NOTHING
    if action == Action.PIN.value:
        event = _outcome(pins.pin(serving, connection, command, reported, now))
    elif action == Action.PIN_PROMOTED.value:
        event = _outcome(pins.pin_promoted(serving, connection, command, now))
    elif action == Action.TAKE_REFUSALS.value:
        pins.take_refusals(serving, connection, command, reported)
    elif action == Action.NEXT_PIECE.value:
        has_more = server_at(serving.server, 0).defers != 0 and pins.next_piece(command, now)
        event = Input.NEEDS_CLUSTER.value if has_more else Input.COMPLETE.value
    elif action == Action.AWAIT_ALL.value:
        transfers.mark_all(connection, command, tiers.WANTED)
    elif action == Action.WANT_MISSING.value:
        fetches.want_missing(serving, connection, command, now)
    elif action == Action.PIN_ARRIVED.value:
        event = fetches.pin_arrived(serving, connection, command, now)
    elif action == Action.PIN_SEARCHED.value:
        event = _outcome(pins.pin_searched(serving, connection, command, reported, now))
    return event


@kernel
def _move(serving: Serving, connection: Connection, command: Command) -> int:
    server, is_job = server_at(serving.server, 0), command.opcode == Opcode.OFFLOAD.value
    check(IS_MOVING[command.state] != 0 and command.open_tasks == 0)
    if not is_job and not seek_key(command, 0):
        return Input.MOVED.value
    is_store = command.opcode == Opcode.STORE.value
    command.push = NULL
    if is_store:
        transfers.begin_reading(serving, connection, command)
    if not (is_job or (connection.has_pipeline if is_store else command.has_frames)):
        enqueue(serving, connection, command)
        return NOTHING
    may_take = server.ciphers != 0 and not capsules.has_step(command)
    if not (
        may_take and call_ciphers(serving, CipherCall.TAKE.value, connection.index, command.row)
    ):
        command.wants_offload = connection.wants_offload = server.attention = 1
    return NOTHING


@kernel
def _holds_nothing(command: Command) -> bool:
    """Return whether a command has no quota, claim, want, query, ticket or open work."""
    has_shares = command.quota | command.want | command.query | ticket_at(command.ticket, 0).client
    has_work = command.open_tasks | command.open_readings | command.wants_offload
    has_news = command.has_moved | command.has_read
    return bool(has_shares | command.claimed_bytes | has_work | has_news == 0)


@kernel
def _is_idle(connection: Connection) -> bool:
    """Return whether no command of a connection is in flight, or in one of its rings."""
    return bool(
        connection.in_flight == 0
        and connection.outgoing_head == connection.outgoing_tail
        and connection.answered_head == connection.answered_tail
        and connection.ciphering_head == connection.ciphering_tail
        and connection.held_head == connection.held_tail
    )


@kernel
def _outcome(needs_tiers: bool) -> int:
    return Input.NEEDS_TIERS.value if needs_tiers else Input.COMPLETE.value


@kernel
def _is_check(command: Command) -> bool:
    if command.opcode != Opcode.EXIST.value:
        return False
    key, differences = capsules.keys_of(command)[0], 0
    for word in range(capsules.KEY_WORDS):
        differences |= key[word] ^ _HEARTBEAT[word]
    return differences == 0


@kernel
def _check(serving: Serving, connection: Connection, command: Command) -> int:
    server = server_at(serving.server, 0)
    if CHECKS:
        check(_holds_nothing(command))
    check(0 <= connection.in_flight <= connection.queue_depth)
    command.number, command.waited_for = connection.begun, Depth.HOT.value
    connection.begun += 1
    command.needs_tier_thread = command.contested_until = 0
    command.status = capsules.read_command(connection, command)
    if server.marks != 0:
        read_trace(command)
    command.is_check = command.status == CommandStatus.OK.value and _is_check(command)
    command.is_heartbeat = command.is_check != 0 and command.key_count == 1
    if command.is_heartbeat:
        capsules.statuses_of(command)[0] = _NOT_FOUND
        return Input.HEARTBEAT.value
    if command.status == CommandStatus.OK.value and connection.denied & _BITS[command.opcode]:
        command.status = CommandStatus.DENIED.value
    has_step = command.status == CommandStatus.OK.value and capsules.has_step(command)
    if has_step and not server.offloads:
        command.status = CommandStatus.BAD_FLAGS.value
    if command.status == CommandStatus.OK.value and command.opcode == Opcode.OFFLOAD.value:
        if not server.offloads:
            command.status = CommandStatus.BAD_OPCODE.value
        elif command.key_count % 2:
            command.status = CommandStatus.BAD_COUNT.value
    if command.status != CommandStatus.OK.value:
        return Input.INVALID.value
    if connection.isolates_keys and command.opcode != Opcode.OFFLOAD.value:
        low, high = connection.digest_low, connection.digest_high
        customers.rewrite(capsules.keys_of(command), low, high, connection.has_customers)
        if connection.max_age_s != 0:
            expiry.bind(serving, capsules.keys_of(command), connection.max_age_s)
    is_rest = command.is_check != 0 and capsules.mark_of(command) == Mark.REST.value
    if is_rest or capsules.is_chain_hint(command):
        if is_rest:
            count_for_tenant(connection, _MATCH_MISSES, command.key_count - 1)
        else:
            tiers.follow_hint(serving, capsules.keys_of(command)[1:])
        capsules.statuses_of(command)[:] = _NOT_FOUND
        command.is_heartbeat = 1  # answered at once, and not counted as a command
        return Input.HEARTBEAT.value
    names_customers = connection.has_customers != 0 and command.opcode == Opcode.STORE.value
    if names_customers and customers.has_foreign_customer(connection, capsules.keys_of(command)):
        command.status = CommandStatus.DENIED.value
        return Input.INVALID.value
    if connection.quota != 0 and capsules.moves_payload(command.opcode):
        return Input.NEEDS_QUOTA.value
    return _start(serving, connection, command)


@kernel
def _start(serving: Serving, connection: Connection, command: Command) -> int:
    server = server_at(serving.server, 0)
    check(command.status == CommandStatus.OK.value)
    may_expire = connection.max_age_s != 0 and command.opcode != Opcode.OFFLOAD.value
    if may_expire and expiry.expire(serving, command, connection.max_age_s):
        return Input.EXPIRED.value
    words_at(server.executed, 256)[command.opcode] += 1
    may_purge = server.purges != 0 and command.opcode == Opcode.STORE.value
    if may_purge and tiers.has_any(serving, capsules.keys_of(command)):
        return Input.NEEDS_TIERS.value
    if server.defers and command.opcode not in (Opcode.STORE.value, Opcode.OFFLOAD.value):
        if command.opcode == Opcode.DELETE.value:
            return Input.NEEDS_CLUSTER.value
        is_answered = _board_answers(server)
        if is_answered and command.opcode != Opcode.RETRIEVE.value:
            return Input.LOOKUP.value
        depths = tiers.depths_of(serving, capsules.keys_of(command), Depth.HOT.value)
        if tiers.found_prefix(depths) < command.key_count:
            return Input.WANTED.value if is_answered else Input.NEEDS_CLUSTER.value
    return int(_KINDS[command.opcode])


@kernel
def _board_answers(server: Server) -> bool:
    """Return whether this lane can look keys up in the directory."""
    if server.board == 0:
        return False
    return bool(board_at(server.board, 0).directory_words != 0)


@kernel
def _ask_cluster(serving: Serving, connection: Connection, command: Command) -> None:
    server, keys = server_at(serving.server, 0), capsules.keys_of(command)
    check(command.query == 0 and command.want == 0)
    is_first = command.state == CommandState.AWAITING_CLUSTER.value
    if server.board != 0 and is_first and command.opcode != Opcode.DELETE.value:
        depths = tiers.depths_of(serving, keys, Depth.HOT.value)
        command.query = begin_query(server.board, server.bell, command.opcode, keys, depths)
    if command.query == 0:
        tiers.hand_over(server, connection, command)


@kernel
def _persist(serving: Serving, command: Command, now: int) -> int:
    server = server_at(serving.server, 0)
    if command.command_flags & _PERSISTENT == 0:
        return Input.COMPLETE.value
    if writers.mark_contested(serving, command, now):
        return Input.CONTESTED.value
    if capsules.count_succeeded(command) == 0:
        return Input.COMPLETE.value
    if server.defers:  # a member stamps the blocks, and gives them their copies
        return Input.NEEDS_CLUSTER.value
    return _outcome(server.has_tiers != 0)


@kernel
def _mark_volatile(serving: Serving, command: Command) -> None:
    if command.command_flags & _PERSISTENT:
        transfers.mark_volatile(serving, command)


@kernel
def _elsewhere(server: Server, keys: Words, first: int, reported: Address[bytes]) -> Statuses:
    """Return each key's status on other members, from a search or from the directory."""
    statuses = np.full(len(keys), _NOT_FOUND, np.uint8)
    if reported != 0:
        copy_elements(statuses, bytes_at(reported, len(keys)))
    elif server.board != 0 and first < len(keys):
        holders = wants.nearest_holders(server.board, keys[first:])
        for i in range(len(holders)):
            statuses[first + i] = _OK if holders[i] != 0 else _NOT_FOUND
    return statuses


@kernel
def _merge(command: Command, reported: Address[bytes]) -> None:
    """Merge reported statuses into the response: ABORTED overrules OK, and OK NOT_FOUND."""
    if reported != 0:
        statuses, theirs = capsules.statuses_of(command), bytes_at(reported, command.key_count)
        for i in range(len(statuses)):
            if theirs[i] != _NOT_FOUND and statuses[i] != KeyStatus.ABORTED.value:
                statuses[i] = theirs[i]


@kernel
def _match(
    serving: Serving, connection: Connection, command: Command, reported: Address[bytes], now: int
) -> None:
    server, keys = server_at(serving.server, 0), capsules.keys_of(command)
    is_counted = capsules.is_counted_match(command)
    end = here = as_int(tiers.match(serving, connection, keys, now, is_counted))
    if server.defers and here < len(keys):
        theirs = _elsewhere(server, keys, here, reported)
        depths = tiers.depths_of(serving, keys[here:], Depth.HOT.value)
        only_elsewhere = as_int(0)
        while end < len(keys) and (depths[end - here] != NOWHERE or theirs[end] == _OK):
            only_elsewhere += depths[end - here] == NOWHERE
            end += 1
        if reported == 0 and server.board != 0:
            wants.count_lookups(server.board, only_elsewhere, len(keys) - end)
    check(0 <= here <= end <= len(keys))
    command.matched = end
    if is_counted:
        count_for_tenant(connection, TenantWord.MATCH_ELSEWHERE.value, end - here)
        count_for_tenant(connection, _MATCH_MISSES, len(keys) - end)


@kernel
def _exist(
    serving: Serving, connection: Connection, command: Command, reported: Address[bytes]
) -> None:
    server, keys = server_at(serving.server, 0), capsules.keys_of(command)
    depths, statuses = (
        tiers.depths_of(serving, keys, Depth.HOT.value),
        capsules.statuses_of(command),
    )
    here = as_int(tiers.found_prefix(depths))
    theirs, elsewhere, nowhere = _elsewhere(server, keys, here, reported), as_int(0), as_int(0)
    for i in range(len(keys)):
        statuses[i] = _OK if depths[i] != NOWHERE else theirs[i]
        elsewhere += statuses[i] == _OK and depths[i] == NOWHERE
        nowhere += statuses[i] != _OK
    if command.is_check and server.defers and HEADER_BYTES + len(keys) <= CHECKED_STAMP_AT:
        words_at(command.response + CHECKED_STAMP_AT, 1)[0] = tiers.first_stamp(serving, keys)
    if capsules.mark_of(command) in (Mark.LACK.value, Mark.SHARED_LACK.value):
        tiers.count_depths(connection, TenantWord.MATCH_KEYS.value, depths[1:], True)
        count_for_tenant(connection, TenantWord.MATCH_ELSEWHERE.value, elsewhere)
        count_for_tenant(connection, _MATCH_MISSES, nowhere - (statuses[0] != _OK))
    elif not command.is_check:
        tiers.count_depths(connection, TenantWord.EXIST_KEYS.value, depths, True)
        count_for_tenant(connection, TenantWord.EXIST_ELSEWHERE.value, elsewhere)
        count_for_tenant(connection, TenantWord.EXIST_KEYS.value + NOWHERE, nowhere)
        if reported == 0 and server.board != 0 and here < len(keys):
            wants.count_lookups(server.board, elsewhere, nowhere)


@kernel
def _delete(serving: Serving, command: Command, reported: Address[bytes]) -> bool:
    """Delete from the top tier; return whether there are lower tiers to wait for.

    Lower tiers get even the keys that they lack: a copy may be on its way to them, and a block that
    they have just evicted could return after a crash. A cluster has deleted here too, and a second
    deletion could take a newer block.
    """
    keys, statuses = capsules.keys_of(command), capsules.statuses_of(command)
    if reported != 0:
        copy_elements(statuses, bytes_at(reported, len(keys)))
        return False
    if not server_at(serving.server, 0).spares_stores:
        store_kernels.cancel_stores(serving.store, keys)
    deleted = store_kernels.delete(serving.store, keys)
    depths = tiers.depths_of(serving, keys, Depth.WARM.value)
    for i in range(len(keys)):
        statuses[i] = _OK if depths[i] != NOWHERE else deleted[i]
    return bool(server_at(serving.server, 0).has_tiers)


@kernel
def _pass_keys_on(server: Server, connection: Connection, command: Command, now: int) -> None:
    """Give a command's keys to the hit curve, and a lookup's to a recording."""
    if command.status == CommandStatus.OVER_QUOTA.value and command.opcode == Opcode.STORE.value:
        sample_command(server.sample, connection.owner, command, now)
    if command.status != CommandStatus.OK.value:
        return
    mark = capsules.mark_of(command)
    if command.is_check:
        is_sampled = mark in (Mark.LACK.value, Mark.REST.value)
    else:
        is_sampled = mark != Mark.TENTATIVE.value
    if is_sampled:
        sample_command(server.sample, connection.owner, command, now)
    if server.recording == 0 or _KINDS[command.opcode] != Input.LOOKUP.value:
        return
    keys = capsules.keys_of(command)
    if not command.is_check:
        if capsules.is_counted_match(command):
            record_lookup(server.recording, connection, command.opcode, keys, now)
    elif mark == Mark.LACK.value and len(keys) > 1:
        record_lookup(server.recording, connection, LACK, keys[1:], now)
    elif capsules.is_chain_hint(command) and len(keys) > 1:
        record_lookup(server.recording, connection, CHAIN_HINT, keys[1:], now)


@kernel
def _respond(server: Server, connection: Connection, command: Command, now: int) -> None:
    if command.quota != 0:
        terms.settle_quota(command, now)
    if server.reports != 0 and not command.is_heartbeat:
        terms.note_report(server, connection, command)
    if connection.is_counted:
        _pass_keys_on(server, connection, command, now)
    if wants.answers_want(connection, command):
        wants.end_want(server, connection, command)
    if CHECKS:
        check(_holds_nothing(command))
        check(command.status != CommandStatus.OK.value or not capsules.holds_slots(command))
    capsules.write_response(command, connection.session, server.boot_id)
    enqueue_response(connection, command)
    words_at(connection.returned, connection.row_count)[connection.returned_count] = command.buffer
    connection.returned_count += 1
    # A buffer is returned, or waits for a row, but not both.
    check(
        connection.returned_count + connection.arrived_tail - connection.arrived_head
        <= connection.row_count
    )
    if connection.is_deregistering and capsules.moves_payload(command.opcode):
        server.attention = 1
