"""Hosts' commands that this agent cannot answer alone: search the cluster, then execute them.

Invariants:
- The bytes that running RETRIEVEs want are never negative.
- A block is listed as being fetched only until that fetch ends, so no command joins a past one.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.store import Statuses
from dpu_agent.cluster.journal.deletions import Deletions
from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.limits import MS, SECOND
from dpu_agent.cluster.protocol.node import WAYS
from dpu_agent.cluster.replication.copies import Copies
from dpu_agent.cluster.replication.intake import Intake
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.core.local_blocks import NOT_FOUND, OK, LocalBlocks
from dpu_agent.data.remote.deferred import DeferredCommand, Execute
from dpu_agent.data.tiering._tier_kernels import GIVEN_UP, PUT_OFF
from dpu_agent.data.worker import WorkerDeadError
from kvlane.capsule import KeyArray, KeyStatus, Opcode
from kvlane.limits import KEY_BYTES

_NO_SPACE = int(KeyStatus.NO_SPACE)
_LOOK_AGAIN_S = 0.002
_AWAIT_WRITER_NS = 50 * MS
"""Blocks that a want or a host is writing, or that lack room, are not fetched again for so long."""


class Commands:
    """Every command is executed in the end, whatever its search has come to."""

    def __init__(
        self, edge: Edge, *, own: LocalBlocks, deletions: Deletions, copies: Copies, intake: Intake
    ) -> None:
        self._intake = intake
        self._edge, self._own, self._deletions, self._copies = edge, own, deletions, copies
        self._fetching: dict[bytes, asyncio.Future[None]] = {}
        self._wanted_bytes = 0

    def _assert_invariants(self, joined: Iterable[asyncio.Future[None]] = ()) -> None:
        assert self._wanted_bytes >= 0
        assert not any(each.done() for each in joined)

    def take(self, command: DeferredCommand, execute: Execute) -> None:
        """Begin with a command that a lane has deferred."""
        if command.opcode in (Opcode.MATCH, Opcode.EXIST) or (
            command.opcode is Opcode.RETRIEVE and command.may_want
        ):
            self._look_up(command, execute)
        else:
            self._edge.spawn(self._run(command, execute))

    def _look_up(self, command: DeferredCommand, execute: Execute) -> None:
        """Ask the homes of the missing keys. A task would take as long as that round trip."""
        asked = np.flatnonzero(self._own.exist(command.keys) != OK)
        elsewhere = np.full(len(command.keys), NOT_FOUND, np.uint8)
        way = Search.name_holders if command.opcode is Opcode.RETRIEVE else WAYS[command.opcode]

        def done(search: Search) -> None:
            holders = None
            if way is Search.name_holders:
                # A block that is evicted here meanwhile must be searched, and not be a miss.
                holders = np.full(len(elsewhere), self._edge.node.mail.boot, np.uint64)
                holders[asked] = 0
                for boot, positions in search.holders.items():
                    holders[asked[positions]] = boot
            elsewhere[asked] = search.statuses
            with contextlib.suppress(WorkerDeadError):
                execute(command, elsewhere, holders)

        node, now = self._edge.node, self._edge.now_ns()
        node.mail.counts["slow_lookups_total"] += 1
        deadline = command.arrived_at + node.settings.call_timeout_ms * MS
        node.search(way, command.keys[asked], command.owner, done, now, deadline)
        self._edge.flush()

    async def _run(self, command: DeferredCommand, execute: Execute) -> None:
        elsewhere = np.full(len(command.keys), NOT_FOUND, np.uint8)
        with contextlib.ExitStack() as pins:
            try:
                if command.opcode is Opcode.RETRIEVE:
                    await self._gather(command, pins, elsewhere)
                elif command.opcode is Opcode.DELETE:
                    elsewhere[:] = KeyStatus.ABORTED
                    elsewhere = await self._deletions.delete(command.keys)
                else:
                    elsewhere = await self._copies.keep(command)
            finally:
                unpin = pins.pop_all()
                execute(command, elsewhere, None).add_done_callback(lambda _: unpin.close())

    async def _gather(
        self, command: DeferredCommand, pins: contextlib.ExitStack, statuses: Statuses
    ) -> None:
        """Fetch and pin a piece of a RETRIEVE; a block that is evicted before its pin comes again.

        Mark the keys for a later piece as PUT_OFF, and those without room in time as NO_SPACE.
        """
        deadline = command.arrived_at + self._edge.node.settings.call_timeout_ms * MS
        store = self._own.store
        # A buffer is as long as its block, unless it takes a part or has room to spare.
        room = store.shape.room_of(min(command.buffer_bytes, store.block_bytes))
        room = max(room, store.usual_bytes) if store.evictable_blocks else room
        keys = piece = command.keys[: max(1, store.shape.capacity_bytes // room // 2)]
        statuses[len(piece) :] = PUT_OFF
        await self._replace_unreadable(command, piece, statuses)
        while self._is_crowded(len(piece) * room) and self._edge.now_ns() < deadline:
            await asyncio.sleep(_LOOK_AGAIN_S)
        self._wanted_bytes += len(piece) * room
        fetch_at, lacks_room = 0, self._edge.now_ns() >= deadline
        try:
            while len(keys := pins.enter_context(self._own.kept(keys))):
                has_some = lacks_room and (self._own.exist(piece) == OK).any()
                if has_some or self._edge.now_ns() >= deadline:
                    if lacks_room:
                        is_left = np.isin(_names_of(piece), _names_of(keys))
                        statuses[: len(piece)][is_left] = PUT_OFF if has_some else _NO_SPACE
                    break
                if self._edge.now_ns() < fetch_at:
                    await asyncio.sleep(_LOOK_AGAIN_S)
                    continue
                keys, search = await self._fetch(keys, command, deadline)
                lacks_room = bool(search.without_room)
                if search.unmoved or lacks_room:
                    fetch_at = self._edge.now_ns() + _AWAIT_WRITER_NS
            if not lacks_room and self._edge.now_ns() + MS >= deadline:  # timers may be early
                statuses[len(piece) :] = NOT_FOUND  # or each piece would wait for a failing member
        finally:
            self._wanted_bytes -= len(piece) * room
            self._assert_invariants()

    async def _replace_unreadable(
        self, command: DeferredCommand, keys: KeyArray, statuses: Statuses
    ) -> None:
        """Fetch the blocks whose last read here has failed, and give up those that do not come."""
        own = self._own
        if len(rows := np.flatnonzero((own.exist(keys) == OK) & ~own.is_readable(keys))):
            survey = await self._edge.search(Search.survey, keys[rows])
            await self._intake.take_newest(keys[rows], command.owner, survey)
            statuses[rows[~own.is_readable(keys[rows])]] = GIVEN_UP

    def _is_crowded(self, nbytes: int) -> bool:
        """True while other commands need the room that this one wants."""
        store = self._own.store
        available = store.free_bytes + store.evictable_blocks * store.usual_bytes
        return available - self._wanted_bytes < min(nbytes, store.shape.capacity_bytes // 2)

    async def _fetch(
        self, keys: KeyArray, command: DeferredCommand, deadline: int
    ) -> tuple[KeyArray, Search]:
        """Fetch each block once, however many commands need it.

        Return the keys that may have come or have found no room, and the search.
        """
        names: list[bytes] = _names_of(keys).tolist()
        earlier = {self._fetching[name] for name in names if name in self._fetching}
        self._assert_invariants(earlier)
        own = {name: row for row, name in enumerate(names) if name not in self._fetching}
        rows, came = list(own.values()), np.ones(len(keys), np.bool_)
        fetched: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._fetching.update(dict.fromkeys(own, fetched))
        try:
            search = await self._edge.search(
                Search.retrieve, keys[rows], command.owner, deadline, command.buffer_bytes
            )
            came[rows] = search.statuses == OK
            came[[rows[position] for position in search.without_room]] = True
        finally:
            for name in own:
                del self._fetching[name]
            fetched.set_result(None)
        if earlier:
            await asyncio.wait(earlier, timeout=(deadline - self._edge.now_ns()) / SECOND)
        return keys[came], search


def _names_of(keys: KeyArray) -> NDArray[np.void]:
    return keys.view(f"V{KEY_BYTES}").ravel()
