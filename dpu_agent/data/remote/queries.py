"""Queries, by which a lane has the member's lookup thread find the holders of a command's keys.

The thread gives a query up when a home is silent or unsure. The cluster is then searched.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any

from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, dtype_of

QUERIES = 128
"""The queries of all lanes at one time. The cluster is searched for any further command."""


class QueryStage(IntEnum):
    """The lookup thread's progress with a query."""

    IDLE = 0
    DUE = 1
    RUNNING = 2
    ANSWERED = 3
    GIVEN_UP = 4


class Column(IntEnum):
    """A query's arrays, with a word for each key."""

    FINGERPRINTS = 0
    STATES = 1  # as in dpu_agent.cluster.protocol.directory._chain_kernels
    HOLDERS = 2  # a boot number, or 0
    TARGETS = 3  # the boot number of the member to ask next; in the end, a KeyStatus byte each
    QUESTIONS = 4  # the number of the question that awaits its answer, or 0


class Query:
    """One command's lookup. The fields after ``kind`` are the lookup thread's."""

    stage: int  # first, so that the record's address is that of this word
    bell: Address[Any]  # the Bell of the lane whose command waits; NULL = no command waits
    columns: Address[int]  # MAX_KEYS_PER_CAPSULE words for each Column
    key_count: int
    kind: int  # as in dpu_agent.cluster.protocol.directory._chain_kernels
    turn: int
    asks_homes: int  # 1 = this round asks homes, 0 = it asks holders
    unsent_keys: int
    open_questions: int
    hops: int
    deadline: int


QUERY = dtype_of(Query)
query_at = accessor(Query)
