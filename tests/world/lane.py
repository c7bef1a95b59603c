"""A simulated agent's lane: the real board and its kernels, with a model of the queue pairs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from dpu_agent.cache.index import key_words
from dpu_agent.cluster.directory.routes import Routes
from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.limits import MS, WANTS
from dpu_agent.cluster.protocol.node import WAYS
from dpu_agent.cluster.protocol.placement.homes import rows_of
from dpu_agent.data.remote import _want_kernels as kernels
from dpu_agent.data.remote.wants import (
    WANT,
    WANT_BYTES,
    WANT_HEADER_BYTES,
    Want,
    WantBoard,
    WantStage,
)
from kvlane.capsule import KeyArray, KeyStatus, Opcode
from kvlane.kernels.native.records import Address
from tests.world.agent_view import SimulatedAgent
from tests.world.queries import SimulatedQueries

_ROUTES, _BLOCK_BYTES, _LOOK_EVERY_NS = 16, 1 << 20, 5 * MS
Done = Callable[[Sequence[int]], None]
"""Receives the status of each key."""


class SimulatedLane:
    """Takes a host's command as the agent's data path and its cluster do."""

    def __init__(self, machine: SimulatedAgent) -> None:
        self._machine, self._node, self._board = machine, machine.node, WantBoard(_ROUTES)
        capacity_bytes = machine.node.roster.me.member.capacity_blocks * _BLOCK_BYTES
        self.routes = Routes(machine.node, self._board, capacity_bytes)
        self._messages = np.zeros((_ROUTES * WANTS, WANT_BYTES), np.uint8)
        self._board.routes["messages"] = [each.ctypes.data for each in self._messages[::WANTS]]
        self._bell = self._board.add_bell(-1)
        self.queries = SimulatedQueries(machine, self.routes, self._bell)

    def call(self, opcode: Opcode, keys: KeyArray, done: Done) -> None:
        """Start a command whose keys the machine lacks."""
        board = self._board
        self.routes.follow(began_at := self._machine.now)
        holders = kernels.nearest_holders(board.address, key_words(keys))

        def go_on(named: Any) -> None:
            if named is None:
                self._search(opcode, keys, began_at, done)
            elif opcode is Opcode.RETRIEVE:
                self._want(keys, named, began_at, done)
            else:
                done(np.where(named != 0, KeyStatus.OK, KeyStatus.NOT_FOUND).tolist())

        if opcode is Opcode.DELETE:
            go_on(None)
        elif len(holders):
            go_on(holders)
        else:
            self.queries.begin(opcode, keys, go_on)

    def _search(self, opcode: Opcode, keys: KeyArray, began_at: int, done: Done) -> None:
        def end(search: Search) -> None:
            if opcode is not Opcode.RETRIEVE:
                done(search.statuses.tolist())
                return
            named = np.zeros(len(keys), np.uint64)
            for boot, positions in search.holders.items():
                named[positions] = boot
            self._want(keys, named.view(np.int64), began_at, done)

        way = Search.name_holders if opcode is Opcode.RETRIEVE else WAYS[opcode]
        deadline = began_at + self._node.settings.call_timeout_ms * MS
        self._node.search(way, keys, 0, end, self._machine.now, deadline)

    def open_route(self, boot: int) -> None:
        """Let wants reach a holder that has answered a search's fetch."""
        boots = self._board.routes["boot"].view(np.uint64)
        if boot not in boots and len(free := np.flatnonzero(boots == 0)):
            boots[free[0]] = boot

    def close_route(self, boot: int) -> None:
        """End the route to a holder that has failed a fetch, and its wants."""
        for index in np.flatnonzero(self._board.routes["boot"].view(np.uint64) == boot):
            self._board.routes["boot"][index] = 0
            self._board.wants["stage"][index * WANTS :][:WANTS] = WantStage.IDLE

    def _want(self, keys: KeyArray, holders: Any, began_at: int, done: Done) -> None:
        machine, address = self._machine, self._board.address
        routes, lengths = kernels.routes_to(address, 0, holders), np.full(len(keys), _BLOCK_BYTES)
        came = np.zeros(len(keys), np.bool_)

        def next_round() -> None:
            asked = key_words(keys), lengths, routes, machine.now
            if first := kernels.make_wants(address, self._bell, 0, *asked):
                self._send(first, lambda: look(first), waiting)
                machine.after(_LOOK_EVERY_NS, look_again, first)
            else:
                search()

        def look_again(first: Address[Want]) -> None:
            if look(first):
                machine.after(_LOOK_EVERY_NS, look_again, first)

        def look(first: Address[Want]) -> bool:
            if first not in waiting:
                return False
            came[machine.exist(keys) == KeyStatus.OK] = True
            if (
                progress := kernels.progress_of(address, first, began_at, machine.now)
            ) == kernels.RUNNING:
                return True
            waiting.clear()
            kernels.leave_wants(address, first)
            routes[came | (progress == kernels.STALLED)] = 0
            next_round()
            return False

        def search() -> None:
            left = np.flatnonzero(~came & (holders != 0))

            def end(found: Search) -> None:
                came[left] = found.statuses == KeyStatus.OK
                done(np.where(came, KeyStatus.OK, KeyStatus.NOT_FOUND).tolist())

            deadline = began_at + self._node.settings.call_timeout_ms * MS
            self._node.search(Search.retrieve, keys[left], 0, end, machine.now, deadline)

        waiting: set[int] = set()
        next_round()

    def _send(self, first: Address[Want], on_news: Callable[[], object], waiting: set[int]) -> None:
        """Do the fetching lane's work for a list of wants."""
        board, address = self._board, first
        waiting.add(first)
        while address:
            index = (address - board.wants.ctypes.data) // WANT.itemsize
            want, route = board.wants[index], board.routes[index // WANTS]
            keys = rows_of(
                self._messages[index, WANT_HEADER_BYTES : want["message_bytes"]].tobytes()
            )
            want["stage"], number = WantStage.SENT, int(want["number"])

            def end(want: Any = want, route: Any = route, number: int = number) -> None:
                if want["number"] == number:
                    want["stage"], route["moved_at"] = WantStage.IDLE, self._machine.now
                on_news()

            self._node.mail.counts["wants_total"] += 1
            self._machine.fetch(int(route["boot"]) % (1 << 64), keys, end)
            address = Address(want["next"])
