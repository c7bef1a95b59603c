"""The want board, through which lanes read the directory and fetch blocks without Python.

A host's lane writes a RETRIEVE's missing keys into wants, one for each route and round. The
route's fetching lane sends each to its holder, which answers with a STORE of the blocks that it
has, or with an EXIST. The cluster is searched for each block that the wants do not bring.
"""

from __future__ import annotations

import os
import weakref
from enum import IntEnum
from typing import Any

import numpy as np

from dpu_agent.base._ticket_kernels import GATE_WORDS, Gate
from dpu_agent.cluster.protocol.limits import HOLDER_BITS, WANT_KEYS, WANTS
from dpu_agent.data.remote.queries import QUERIES, QUERY, Column, Query
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, dtype_of
from kvlane.limits import KEY_BYTES, MAX_KEYS_PER_CAPSULE
from kvlane.transport.verbs.records import new_records

WANT_MAGIC = int.from_bytes(b"KVLW", "little")
WANT_HEADER_BYTES = 8
"""The magic (4 bytes), the want's row (2) and the number of keys (2). The keys follow."""
WANT_BYTES = WANT_HEADER_BYTES + WANT_KEYS * KEY_BYTES
FIRST_WANT_ID = 1 << 16
"""The command that answers a want has this id plus the want's row."""
HOLDER_NUMBERS = 1 << HOLDER_BITS


class WantStage(IntEnum):
    """The fetching lane's progress with a want."""

    IDLE = 0
    DUE = 1
    SENT = 2


class Board:
    """The state that a member's lanes share with each other and with its lookup thread."""

    gate: Address[Gate]  # guards this record, all routes and all wants
    directory: Address[int]  # the rows of the directory's EntryTable
    directory_words: int  # 0 = this member does not have the whole directory
    secret: int
    costs: Address[int]  # a word for each holder's number, as for EntryTable.find
    boots: Address[int]  # each holder's boot number
    routes: Address[Route]  # a fetching lane takes a closed one for each connection
    route_count: int
    round_bytes: int  # one round of a command's wants asks for no more than this
    block_bytes: int  # the length assumed for a block of which only a part is read
    stall_ns: int  # a want is given up when its route brings nothing for so long
    patience_ns: int  # a want is also given up when its command has waited so long
    queries: Address[Query]  # QUERIES records
    takes_queries: int  # 1 = the lookup thread runs, and may believe the homes
    query_bell: Address[Bell]  # that thread's
    sent_wants: int
    fetched_blocks: int
    hits: int  # keys that lanes have found in the directory for MATCH and EXIST
    misses: int


class Route:
    """A connection of a fetching lane, over which wants reach one holder."""

    boot: int  # the holder's boot number; 0 = the route is closed
    owner: int
    bell: Address[Bell]  # the fetching lane's
    wants: Address[Want]  # WANTS records
    messages: Address[bytes]  # WANT_BYTES for each want
    lkey: int
    moved_at: int  # time at which the last block came
    wanted_bytes: int  # counts the bytes of all wants that this record has had


class Want:
    """A request to one holder for some blocks of one command."""

    route: Address[Route]
    stage: int
    bell: Address[Bell]  # that of the lane whose command waits; NULL = no command waits
    number: int  # counts the wants of the board
    made_at: int
    message_bytes: int
    block_bytes: int  # its blocks' most bytes together, times the number of routes to its holder
    next: Address[Want]  # the same command's next want, or NULL


class Bell:
    """The flag and the eventfd by which other threads wake a lane or the lookup thread."""

    rung: int
    fd: int


BOARD = dtype_of(Board)
ROUTE = dtype_of(Route)
WANT = dtype_of(Want)
BELL = dtype_of(Bell)

board_at = accessor(Board)
route_at = accessor(Route)
want_at = accessor(Want)
bell_at = accessor(Bell)


class WantBoard:
    """The board's records. Every lane that uses the board keeps a reference to it."""

    def __init__(self, route_count: int) -> None:
        self._records = new_records(BOARD, 1)
        self.record: Any = self._records[0]
        self.address: Address[Board] = Address(self._records.ctypes.data)
        self.costs = np.zeros(HOLDER_NUMBERS, np.int64)
        self.boots = np.zeros(HOLDER_NUMBERS, np.int64)
        self.directory: Any = None
        """The view of the table to which the record points."""
        self._gate = np.zeros(GATE_WORDS, np.int64)
        self.routes: Any = np.asarray(new_records(ROUTE, route_count))
        self.wants: Any = np.asarray(new_records(WANT, route_count * WANTS))
        self.queries: Any = np.asarray(new_records(QUERY, QUERIES))
        self.columns = np.zeros((QUERIES, len(Column), MAX_KEYS_PER_CAPSULE), np.int64)
        self.queries["columns"] = [each.ctypes.data for each in self.columns]
        self._bells: list[Any] = []
        record, places = self.record, np.arange(route_count)
        record["gate"], record["costs"] = self._gate.ctypes.data, self.costs.ctypes.data
        record["boots"], record["routes"] = self.boots.ctypes.data, self.routes.ctypes.data
        record["route_count"], record["queries"] = route_count, self.queries.ctypes.data
        self.routes["wants"] = self.wants.ctypes.data + places * WANTS * WANT.itemsize
        self.wants["route"] = record["routes"] + places.repeat(WANTS) * ROUTE.itemsize

    def last_want_at(self, boot: int, owner: int) -> int:
        """Return the time of the last want on the routes to a holder, or 0."""
        chosen = (self.routes["boot"].view(np.uint64) == boot) & (self.routes["owner"] == owner)
        return int(self.wants["made_at"].reshape(-1, WANTS)[chosen].max(initial=0))

    def keep_directory(self, view: object) -> None:
        """Hold a reference to the directory's view, because the record has only its address."""
        self.directory = view

    def add_bell(self, wake_fd: int) -> Address[Bell]:
        """Return a new bell for the lane that sleeps on ``wake_fd``, or on -1."""
        if (fd := wake_fd) >= 0:  # others may still ring after this lane has closed its descriptor
            fd = os.dup(wake_fd)
            weakref.finalize(self, os.close, fd).atexit = False
        self._bells.append(bell := new_records(BELL, 1))
        bell["fd"] = fd
        return Address(bell.ctypes.data)
