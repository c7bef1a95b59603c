"""A lane's side of a query; ``queries`` describes it."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cache._index_kernels import KeyWords
from dpu_agent.cluster.protocol.directory._chain_kernels import (
    CHAIN,
    HERE,
    PREFIX,
    UNKNOWN,
    UNRELATED,
)
from dpu_agent.cluster.protocol.placement._placement_kernels import fingerprint_of
from dpu_agent.data.counting import NOWHERE, Words
from dpu_agent.data.remote._want_kernels import ring_bell
from dpu_agent.data.remote.queries import QUERIES, QUERY, Column, Query, QueryStage, query_at
from dpu_agent.data.remote.wants import Bell, Board, board_at
from kvlane.capsule import Opcode
from kvlane.kernels.jit import CHECKS, as_int, check, kernel
from kvlane.kernels.native.atomics import load_acquire, store_release
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import MAX_KEYS_PER_CAPSULE

QUERY_BYTES = QUERY.itemsize
_BELL_AT = 8 * (QUERY.names or ()).index("bell")
_COLUMN_BYTES = 8 * MAX_KEYS_PER_CAPSULE
_COLUMNS = len(Column)
_DUE, _RUNNING = int(QueryStage.DUE), int(QueryStage.RUNNING)
_NO_MEMBER = 1
"""The holder of a block that is here. If it is evicted meanwhile, the cluster is searched."""


@kernel
def column_address(query: Query, column: int) -> Address[int]:
    """Return the address of one of a query's arrays."""
    check(0 <= column < _COLUMNS)
    check(0 <= query.key_count <= MAX_KEYS_PER_CAPSULE)
    return Address(query.columns + column * _COLUMN_BYTES)


@kernel
def column_of(query: Query, column: int) -> Words:
    """Return one of a query's arrays."""
    words: Words = words_at(column_address(query, column), query.key_count)
    return words


@kernel
def is_running(address: Address[Query]) -> bool:
    """Return whether a query belongs to the lookup thread."""
    return load_acquire(address) in (_DUE, _RUNNING)


@kernel
def _claim(board: Board, bell: Address[Bell]) -> Address[Query]:
    check(bell != 0)  # the bell marks a query as taken
    found = NULL
    enter(board.gate)
    for row in range(QUERIES):
        address = board.queries + row * QUERY_BYTES
        if load_acquire(address + _BELL_AT) == 0 and not is_running(address):
            store_release(address + _BELL_AT, bell)
            found = Address(address)
            break
    leave(board.gate)
    return found


@kernel
def begin_query(
    board_addr: Address[Board],
    bell: Address[Bell],
    opcode: int,
    keys: KeyWords,
    depths: NDArray[np.uint8],
) -> Address[Query]:
    """Ask for the keys that are in no tier; return the query's address, or NULL for none."""
    check(len(keys) == len(depths) <= MAX_KEYS_PER_CAPSULE)
    board = board_at(board_addr, 0)
    address = _claim(board, bell) if board.takes_queries != 0 else NULL
    if address == 0:
        return NULL
    query = query_at(address, 0)
    query.key_count, query.kind = len(keys), UNRELATED
    if opcode != Opcode.EXIST.value:
        query.kind = PREFIX if opcode == Opcode.MATCH.value else CHAIN
    fingerprints = column_of(query, Column.FINGERPRINTS.value)
    states, holders = column_of(query, Column.STATES.value), column_of(query, Column.HOLDERS.value)
    for i in range(len(keys)):
        fingerprints[i] = fingerprint_of(keys[i])
        states[i] = UNKNOWN if depths[i] == NOWHERE else HERE
        holders[i] = 0 if depths[i] == NOWHERE else _NO_MEMBER
    store_release(address, as_int(_DUE))
    ring_bell(board.query_bell)
    return address


@kernel
def leave_query(address: Address[Query]) -> None:
    """End the wait for a query. It is free again once the lookup thread has ended it too."""
    if CHECKS:
        check(load_acquire(address + _BELL_AT) != 0)  # no query is left twice
    store_release(address + _BELL_AT, 0)


@kernel
def end_query(address: Address[Query], stage: int) -> None:
    """Give a query back to its lane. Bells live as long as the board."""
    check(stage == QueryStage.ANSWERED.value or stage == QueryStage.GIVEN_UP.value)
    if CHECKS:
        check(load_acquire(address) == _RUNNING)
    store_release(address, stage)
    ring_bell(Address(load_acquire(address + _BELL_AT)))
