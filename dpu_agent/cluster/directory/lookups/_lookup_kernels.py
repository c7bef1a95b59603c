"""Questions and answers of lookups, without input or output. The caller holds the gate."""

from __future__ import annotations

import numpy as np

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cluster.directory.lookups.records import (
    HEAD_WORDS,
    KIND,
    KIND_BITS,
    MESSAGE_WORDS,
    NUMBER,
    RECEIVER,
    REMARK,
    SENDER,
    Kind,
    Service,
    View,
    service_at,
    view_at,
)
from dpu_agent.cluster.protocol.directory import _chain_kernels as chains
from dpu_agent.cluster.protocol.directory._table_kernels import Words, fill_costs, find
from dpu_agent.cluster.protocol.limits import PARTITION_SHIFT
from dpu_agent.cluster.protocol.placement._placement_kernels import choose_homes
from dpu_agent.data.remote._query_kernels import QUERY_BYTES, column_address, column_of, end_query
from dpu_agent.data.remote.queries import QUERIES, Column, Query, QueryStage, query_at
from dpu_agent.data.remote.wants import HOLDER_NUMBERS, board_at
from kvlane.capsule import KeyStatus
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.atomics import load_acquire
from kvlane.kernels.native.rawmem import array_accessor, bytes_at, words_at
from kvlane.kernels.native.records import Address

NO_MEMBER = -1
_floats_at = array_accessor(np.dtype(np.float64))
_DUE, _RUNNING = int(QueryStage.DUE), int(QueryStage.RUNNING)
_ANSWERED, _GIVEN_UP = int(QueryStage.ANSWERED), int(QueryStage.GIVEN_UP)
_KIND_MASK = (1 << KIND_BITS) - 1
_FINGERPRINTS, _STATES, _HOLDERS, _TARGETS, _QUESTIONS = map(int, Column)


@kernel
def use_view(service_addr: Address[Service], view: Address[View]) -> None:
    """Point the service at another view. The thread does not read the former one afterwards."""
    service = service_at(service_addr, 0)
    enter(service.gate)
    service.view_address = view
    leave(service.gate)


@kernel
def _member_of(view: View, boot: int) -> int:
    """Return the place of a member that can be asked, or ``NO_MEMBER``."""
    members, place, count = words_at(view.members, view.member_count), 0, int(view.member_count)
    while count > 1:
        half = count // 2
        place += half * int(members[place + half] <= boot)
        count -= half
    if count == 0 or members[place] != boot:
        return NO_MEMBER
    for each in words_at(view.doubtful, view.doubtful_count):
        if each == boot:
            return NO_MEMBER
    return place


# Answering


@kernel
def _answer(service: Service, message: Words) -> None:
    """Turn a question into its answer."""
    view, asked = view_at(service.view_address, 0), message[HEAD_WORDS:]
    found = np.zeros((len(asked), 1), np.int64)
    boots = words_at(view.holder_boots, view.holder_count)
    is_where = message[KIND] & _KIND_MASK == Kind.WHERE.value
    if is_where:
        costs = words_at(service.costs, HOLDER_NUMBERS)
        zones = words_at(view.holder_zones, view.holder_count)
        fill_costs(boots, zones, message[SENDER], message[REMARK], costs)
        rows, secret = words_at(view.directory, view.directory_words), view.directory_secret
    else:
        costs = np.zeros(2, np.int64)
        rows, secret = words_at(view.held, view.held_words), view.held_secret
    find(rows, secret, asked, costs, found)
    for i in range(len(asked)):
        asked[i] = boots[found[i, 0]] if is_where else service.me * found[i, 0]
    message[KIND] += Kind.ANSWER.value - (message[KIND] & _KIND_MASK)
    message[SENDER], message[RECEIVER] = service.me, message[SENDER]
    message[REMARK] = view.lacks_entries


# Asking


@kernel
def _choose_homes(service: Service, query: Query) -> bool:
    """Give each chosen key a home as its target; return False if none of its homes can be asked."""
    view, states = view_at(service.view_address, 0), column_of(query, _STATES)
    fingerprints, targets = column_of(query, _FINGERPRINTS), column_of(query, _TARGETS)
    boots, seeds = words_at(view.home_boots, view.home_count), words_at(view.seeds, view.home_count)
    check(view.replicas <= view.home_count)
    lightness = _floats_at(view.lightness, view.home_count)
    partition, homes = np.empty(1, np.int64), np.empty((1, view.replicas), np.int64)
    for i in range(len(states)):
        if states[i] != chains.CHOSEN:
            continue
        check(targets[i] == 0)  # the former round has sent all of its keys
        partition[0] = fingerprints[i] >> PARTITION_SHIFT
        choose_homes(partition, seeds, lightness, homes)
        for place in range(view.replicas):
            boot = boots[homes[0, place]]
            if boot == service.me or (targets[i] == 0 and _member_of(view, boot) != NO_MEMBER):
                targets[i] = boot
        if targets[i] == 0:
            return False
    return True


@kernel
def _note_result(service: Service, query: Query) -> None:
    states = column_of(query, _STATES)
    statuses, found, lacking = bytes_at(column_address(query, _TARGETS), len(states)), 0, 0
    for i in range(len(states)):
        is_found = states[i] == chains.FOUND
        statuses[i] = KeyStatus.OK.value if is_found else KeyStatus.NOT_FOUND.value
        found += int(is_found)
        lacking += int(states[i] != chains.HERE)
    service.searches_total += 1
    service.remote_lookups_total += query.hops > 0
    service.hops_total += query.hops
    if query.kind != chains.CHAIN:
        service.hits_total += found
        service.misses_total += lacking - found


@kernel
def _begin_round(service: Service, query: Query, now: int) -> int:
    """Choose the targets of the next round; return the query's stage."""
    view, states = view_at(service.view_address, 0), column_of(query, _STATES)
    query.deadline, query.asks_homes = now + view.patience_ns, 1 - query.asks_homes
    targets = column_of(query, _TARGETS)
    if query.asks_homes == 0:
        holders = column_of(query, _HOLDERS)
        query.unsent_keys = chains.choose_holders(states, query.kind, holders, targets)
    else:
        query.unsent_keys = chains.choose_samples(states, query.kind, query.turn, view.home_count)
        query.turn += 1
        if query.unsent_keys == 0:
            _note_result(service, query)
            return _ANSWERED
        if not _choose_homes(service, query):
            return _GIVEN_UP
    for target in targets:
        if target not in (0, service.me):
            query.hops += 1
            break
    return _RUNNING


@kernel
def _write_question(service: Service, row: int, query: Query, message: Words) -> int:
    """Write the question to the next target, and return its length."""
    fingerprints, targets = column_of(query, _FINGERPRINTS), column_of(query, _TARGETS)
    questions, words, target = column_of(query, _QUESTIONS), HEAD_WORDS, as_int(0)
    service.questions += 1
    for i in range(len(targets)):
        target = targets[i] if target == 0 else target
        if target != 0 and targets[i] == target and words < MESSAGE_WORDS:
            message[words], questions[i], targets[i] = fingerprints[i], service.questions, 0
            words += 1
    message[KIND] = row << KIND_BITS | (Kind.WHERE.value if query.asks_homes else Kind.LISTS.value)
    message[SENDER], message[RECEIVER] = service.me, target
    message[NUMBER], message[REMARK] = service.questions, service.zone
    query.unsent_keys -= words - HEAD_WORDS
    check(words > HEAD_WORDS)  # each unsent key has a target
    query.open_questions += 1
    return words


@kernel
def _take_answer(service: Service, message: Words) -> None:
    """Take an answer that has a word for each key of its question. A late one matches no key."""
    row = message[KIND] >> KIND_BITS
    address = board_at(service.board, 0).queries + row * QUERY_BYTES
    if not 0 <= row < QUERIES or load_acquire(address) != _RUNNING or message[NUMBER] == 0:
        return
    view, query, word = view_at(service.view_address, 0), query_at(address, 0), HEAD_WORDS
    states, holders = column_of(query, _STATES), column_of(query, _HOLDERS)
    questions, asked = column_of(query, _QUESTIONS), 0
    for number in questions:
        asked += int(number == message[NUMBER])
    if asked != len(message) - HEAD_WORDS:
        return
    for i in range(len(questions)):
        if questions[i] != message[NUMBER]:
            continue
        questions[i], holders[i] = 0, message[word]
        word += 1
        if query.asks_homes == 0:
            states[i] = chains.UNKNOWN if holders[i] == 0 else chains.FOUND
            continue
        states[i] = chains.MISSING if holders[i] == 0 else chains.SAMPLED
        is_unsure = holders[i] == 0 and message[REMARK] != 0
        if is_unsure or (holders[i] != 0 and _member_of(view, holders[i]) == NO_MEMBER):
            end_query(address, _GIVEN_UP)
            return
    check(query.open_questions > 0)
    query.open_questions -= 1


@kernel
def take_message(service_addr: Address[Service], address: Address[int], words: int) -> bool:
    """Take in another member's message; return True if it is now an answer to send back."""
    service, message = service_at(service_addr, 0), words_at(address, words)
    if words <= HEAD_WORDS or message[RECEIVER] != service.me:
        return False
    kind = message[KIND] & _KIND_MASK
    if kind == Kind.ANSWER.value:
        _take_answer(service, message)
    is_question = kind in (Kind.WHERE.value, Kind.LISTS.value)
    if is_question:
        _answer(service, message)
    return is_question


@kernel
def _start(query: Query) -> None:
    query.stage = _RUNNING
    query.turn = query.asks_homes = query.unsent_keys = query.open_questions = query.hops = 0
    targets, questions = column_of(query, _TARGETS), column_of(query, _QUESTIONS)
    for i in range(len(targets)):
        targets[i] = questions[i] = 0


@kernel
def next_question(service_addr: Address[Service], address: Address[int], now: int) -> int:
    """Go on with the queries until one has a question. Write it at ``address``, and return the
    place of its member; or ``NO_MEMBER`` when all queries wait."""
    service, message = service_at(service_addr, 0), words_at(address, MESSAGE_WORDS)
    board, service.has_open = board_at(service.board, 0), 0
    for row in range(QUERIES):
        query_addr = board.queries + row * QUERY_BYTES
        query = query_at(query_addr, 0)
        if load_acquire(query_addr) == _DUE:
            _start(query)
        while load_acquire(query_addr) == _RUNNING:
            stage = _RUNNING
            if board.takes_queries == 0 or (query.open_questions > 0 and now > query.deadline):
                stage = _GIVEN_UP
            elif query.unsent_keys > 0:
                service.message_words = _write_question(service, row, query, message)
                if message[RECEIVER] == service.me:
                    take_message(service_addr, address, service.message_words)
                    _take_answer(service, message[: service.message_words])
                    continue
                member = _member_of(view_at(service.view_address, 0), message[RECEIVER])
                if member != NO_MEMBER:
                    return member
                stage = _GIVEN_UP
            elif query.open_questions > 0:
                service.has_open = 1
                break
            else:
                stage = _begin_round(service, query, now)
            if stage != _RUNNING:
                end_query(query_addr, stage)
    return NO_MEMBER
