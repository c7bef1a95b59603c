"""A simulated agent's lookup thread: the real kernels, without seals and sockets."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from dpu_agent.cache.index import key_words
from dpu_agent.cluster.directory.lookups import _lookup_kernels as kernels
from dpu_agent.cluster.directory.lookups.records import MESSAGE_WORDS
from dpu_agent.cluster.directory.routes import Routes
from dpu_agent.cluster.protocol.limits import MS
from dpu_agent.cluster.protocol.placement.homes import Words
from dpu_agent.data.counting import NOWHERE
from dpu_agent.data.remote._query_kernels import QUERY_BYTES, begin_query, leave_query
from dpu_agent.data.remote.queries import Column, Query, QueryStage
from dpu_agent.data.remote.wants import Bell
from kvlane.capsule import KeyArray, Opcode
from kvlane.kernels.native.records import Address
from tests.world.agent_view import SimulatedAgent

_CHECK_OPEN_NS = 5 * MS
Done = Callable[[Words | None], None]
"""Receives each key's holder or 0, or None if the cluster must be searched."""


class SimulatedQueries:
    """Asks and answers."""

    def __init__(self, machine: SimulatedAgent, routes: Routes, bell: Address[Bell]) -> None:
        self._machine, self._routes, self._bell = machine, routes, bell
        self._board, self._service = routes.board, routes.lookups
        self._waiting: dict[Address[Query], Done] = {}
        self._will_check = False
        self.questions = 0

    def begin(self, opcode: Opcode, keys: KeyArray, done: Done) -> None:
        """Look up keys that the machine lacks."""
        depths = np.full(len(keys), NOWHERE, np.uint8)
        address = begin_query(self._board.address, self._bell, int(opcode), key_words(keys), depths)
        if address:
            self._waiting[address] = done
            self._ask()
        else:
            done(None)

    def take(self, message: Words) -> bool:
        """Take in a message; return True if it is now an answer to send back."""
        self._routes.follow(self._machine.now)
        if kernels.take_message(self._service.address, Address(message.ctypes.data), len(message)):
            return True
        self._ask()
        return False

    def _ask(self) -> None:
        service, message = self._service, np.zeros(MESSAGE_WORDS, np.int64)
        out: Address[int] = Address(message.ctypes.data)
        asked = service.address, out, self._machine.now
        while (member := kernels.next_question(*asked)) != kernels.NO_MEMBER:
            self.questions += 1
            question = message[: service.record["message_words"]].copy()
            self._machine.look_up_at(service.member_at(member), question)
        for address in list(self._waiting):
            self._end_if_over(address)
        if self._waiting and not self._will_check:
            self._will_check = True
            self._machine.after(_CHECK_OPEN_NS, self._check)

    def _check(self) -> None:
        self._will_check = False
        self._ask()

    def _end_if_over(self, address: Address[Query]) -> None:
        row = (address - self._board.queries.ctypes.data) // QUERY_BYTES
        stage, count = self._board.queries[["stage", "key_count"]][row].tolist()
        if stage != QueryStage.RUNNING and address in self._waiting:
            holders = self._board.columns[row, Column.HOLDERS, :count].copy()
            leave_query(address)
            self._waiting.pop(address)(holders if stage == QueryStage.ANSWERED else None)
