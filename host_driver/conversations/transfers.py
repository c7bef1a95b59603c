"""Moves a conversation's rows. Its parts are shorter than the namespace's blocks."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import wait
from functools import partial
from itertools import compress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from host_driver.connection.switch import SessionTie
from host_driver.conversations.calls import ConversationCalls
from host_driver.conversations.rows import Increment
from host_driver.operations.buffers import BlockList, block_list
from host_driver.results import StoreResult
from kvlane.capsule import HEARTBEAT_KEY, KeyStatus, Opcode
from kvlane.control.conversations import ListedBlock
from kvlane.control.v1.conversations_pb2 import BlockJoin, WriteConversationResponse
from kvlane.errors import CapacityError, ConfigError, ConversationUnavailableError, SessionError
from kvlane.limits import MAX_KEYS_PER_CAPSULE

_TRIES = 3
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.001, 0.05
_UNUSABLE = (KeyStatus.BAD_LENGTH, KeyStatus.BAD_DATA)
"""For a RETRIEVE, another writer has given the key a block of another length."""


def write_piece(
    calls: ConversationCalls, plan: Increment, piece: slice, fields: Mapping[str, Any]
) -> WriteConversationResponse:
    """Store and list some of a plan's blocks. Only the list protects them, so they are checked
    after it, and stored again if they have gone."""
    tie, blocks, numbers = calls.tie, plan.blocks[piece], range(piece.start, piece.stop)
    joins = bool(plan.sources) and not piece.start
    join = BlockJoin(sources=plan.sources, deletes_last=bool(plan.keys)) if joins else None
    write = partial(calls.write, blocks, join=join, **fields)
    stores = _Stores(tie, plan)
    if fields["commits"]:
        stores.store(numbers)
        answer = write(needs_all=True)
        missing = {numbers[at] for at in answer.missing}
    else:
        stores.store(numbers[:joins])
        answer = _meanwhile(tie, write, partial(stores.store, numbers[joins:]))
        # In a cluster, the check also counts a block that only another member is said to have.
        missing = {numbers[at] for at in _still_missing(tie, blocks, answer.missing)}
        missing |= stores.contested.intersection(numbers[at] for at in answer.missing)
    if missing:
        stores.insist(missing, lambda: (numbers[at] for at in write(commits=False).missing))
        if fields["commits"] or joins:
            answer = write()
    return answer


class _Stores:
    """The STOREs of a plan's rows."""

    def __init__(self, tie: SessionTie, plan: Increment) -> None:
        self._tie, self._plan = tie, plan
        self.contested: set[int] = set()
        """The blocks that were EXISTS. Their first writer may not have finished, and may fail."""
        self._deadline_ns = 0
        """That of the latest STORE that insists."""

    def store(self, wanted: Sequence[int], *, insists: bool = False) -> None:
        """Store some blocks' rows. If it ``insists``, go on while any are taken, and then raise."""
        left = list(wanted) if self._plan.keys else []
        while left:
            result = self._store_once(left, needs_deadline=insists)
            self.contested.update(compress(left, result.statuses == KeyStatus.EXISTS.value))
            left = list(compress(left, ~result.ok))
            if left and np.isin(result.statuses, _UNUSABLE).any():
                raise ConfigError(f"the agent cannot take the rows: {result}")
            if not insists:
                return
            if not result.ok.any():
                raise CapacityError(f"the agent has not taken the rows: {result}")

    def _store_once(self, numbers: list[int], *, needs_deadline: bool) -> StoreResult:
        session, plan = self._tie.needed_session(), self._plan
        keys, rows = [plan.keys[at] for at in numbers], [plan.rows[at] for at in numbers]
        if not (needs_deadline or session.coded_layout):
            result: StoreResult | None = session.short_path.call(Opcode.STORE.value, keys, rows)
            if result is not None:
                return result
        listed = block_list(rows, name="rows", writable=False)
        if session.coded_layout:
            listed = listed.at([plan.blocks[at].start for at in numbers])
        session.run(operation := session.store_listed(keys, listed))
        self._deadline_ns = operation.deadline_ns
        return operation.outcome()

    def insist(self, missing: set[int], list_missing: Callable[[], Iterable[int]]) -> None:
        """Store blocks until each has come, from this host or from the one that was first."""
        until_ns, pause_s = 0, _FIRST_PAUSE_S
        while True:
            self.contested.clear()
            self.store(sorted(missing), insists=True)
            if not self.contested or not (missing := self.contested.intersection(list_missing())):
                return
            until_ns = until_ns or self._deadline_ns
            if time.monotonic_ns() >= until_ns:
                raise ConversationUnavailableError(
                    "another host has begun to store the same rows, and has not finished within "
                    "operation_timeout_ms; call again"
                )
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)


def _meanwhile[T](tie: SessionTie, call: Callable[[], T], transfer: Callable[[], None]) -> T:
    """Make a control call during a transfer, and wait for both."""
    try:
        calling = tie.needed_session().executor.submit(call)
    except RuntimeError:
        raise SessionError("this connection is closed; connect again") from None
    try:
        transfer()
    finally:
        wait([calling])
    return calling.result()


def _still_missing(
    tie: SessionTie, blocks: Sequence[ListedBlock], asked: Sequence[int]
) -> list[int]:
    """Return the positions whose blocks are not stored, without changing the agent's hit rate."""
    session, missing = tie.needed_session(), list[int]()
    for first in range(0, len(asked), MAX_KEYS_PER_CAPSULE - 1):
        some = asked[first : first + MAX_KEYS_PER_CAPSULE - 1]
        session.run(check := session.exist([HEARTBEAT_KEY, *(blocks[at].key for at in some)]))
        missing += compress(some, ~check.outcome()[1:])
    return missing


def retrieve_prefix(
    calls: ConversationCalls,
    blocks: Sequence[ListedBlock],
    into: NDArray[np.uint8],
    *,
    in_cluster: bool,
) -> int:
    """Lay blocks end to end, and count those before the first lost one.

    A cluster's directory may lag, so a missed block is lost only if no member has it.
    """
    session = calls.tie.needed_session()
    lengths = np.array([block.length for block in blocks], np.int64)
    addresses = into.ctypes.data + np.cumsum(lengths) - lengths
    wanted, count, vain_tries = np.arange(len(blocks)), len(blocks), 0
    while len(wanted):
        listed = BlockList(addresses[wanted], lengths[wanted], into)
        keys = [blocks[at].key for at in wanted.tolist()]
        session.run(operation := session.retrieve_listed(keys, listed))
        result = operation.outcome()
        vain_tries = 0 if result.ok.any() else vain_tries + 1
        is_lost = np.isin(result.statuses, _UNUSABLE)
        is_lost |= result.ok & (result.lengths != lengths[wanted])
        is_missed = result.statuses == KeyStatus.NOT_FOUND.value
        missed = list(compress(keys, is_missed))[:MAX_KEYS_PER_CAPSULE]
        # The frames of a destroyed data key are fetched, and missed again.
        if not (missed and in_cluster and vain_tries < _TRIES and calls.fetch(missed)):
            is_lost |= is_missed
        count = int(wanted[is_lost].min(initial=count))
        wanted = wanted[~result.ok & (wanted < count)]
        if len(wanted) and vain_tries == _TRIES:
            raise ConversationUnavailableError(f"stored rows have not come: {result}")
    return count
