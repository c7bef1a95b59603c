"""The data path's counters. One lane's thread writes them, and any thread may read them.

Counters never fall. A reader may see a command in one counter and not yet in another.
"""

from __future__ import annotations

from enum import IntEnum

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.hit_rate import NAMESPACE_ROWS
from kvlane.capsule import Opcode

OPERATIONS = tuple(Opcode)


class Depth(IntEnum):
    """The position of a tier. HOT is the top tier, the only one that exchanges bytes with hosts."""

    HOT = 0
    WARM = 1
    """dram below hbm."""
    COLD = 2
    """nvme."""


NOWHERE = len(Depth)
"""The depth of a key that no tier has."""
FOUND_WORDS = NOWHERE + 1

_STEPS = (1.0, 1.5, 2.0, 3.0, 5.0, 7.0)
_DECADES = range(3, 10)
BOUNDS_NS = np.array([*(round(s * 10**d) for d in _DECADES for s in _STEPS), 10**10], np.int64)
"""Inclusive upper bounds of the latency classes, 1 us to 10 s, each at most 1.67 times the previous
one. One more class counts longer latencies."""

LATENCY_CLASSES = len(BOUNDS_NS) + 1
SUM_NS = LATENCY_CLASSES
JITTER_SUM_NS = LATENCY_CLASSES + 1
JITTERS = LATENCY_CLASSES + 2
LATENCY_WORDS = LATENCY_CLASSES + 3
"""A latency row has one count per class, then the three words above. Jitter is the difference
between the latencies of consecutive commands of one session and row."""
LATENCY_ROWS = len(OPERATIONS) * len(Depth)

NEVER = -1
"""The previous latency of a session that has had no command yet."""

MAX_TENANTS = NAMESPACE_ROWS
OTHER_TENANTS = MAX_TENANTS
"""The first of the rows that all tenants after the first ``MAX_TENANTS`` share."""
TENANT_ROWS = 2 * MAX_TENANTS
UNCOUNTED = TENANT_ROWS
"""The row of a benchmark, which nobody reads. Its latencies and keys are not noted either."""


class TenantWord(IntEnum):
    """Offsets in a tenant's row. Key counts have one word per ``Depth`` and one for ``NOWHERE``."""

    RETRIEVE_KEYS = 0
    EXIST_KEYS = RETRIEVE_KEYS + FOUND_WORDS
    MATCH_KEYS = EXIST_KEYS + FOUND_WORDS
    STORED_BYTES = MATCH_KEYS + FOUND_WORDS
    RETRIEVED_BYTES = STORED_BYTES + 1
    EXIST_ELSEWHERE = RETRIEVED_BYTES + 1
    """Keys that only another member of the cluster had; they do not count as ``NOWHERE``."""
    MATCH_ELSEWHERE = EXIST_ELSEWHERE + 1
    """Keys by which other members have lengthened the prefix."""
    RETRIEVE_HITS = MATCH_ELSEWHERE + 1
    """The found keys of RETRIEVE, without those whose block could not be decoded."""


ELSEWHERE = {
    TenantWord.EXIST_KEYS: TenantWord.EXIST_ELSEWHERE,
    TenantWord.MATCH_KEYS: TenantWord.MATCH_ELSEWHERE,
}
"""A RETRIEVE has no such word, because it finds fetched blocks in the top tier."""


TENANT_WORDS = 24
"""Three cache lines."""
ANSWER_WORDS = 3
"""An entry of ``LaneCounts.answers``: connection, latency row, time of arrival."""

Words = NDArray[np.int64]


def latency_row(operation: Opcode, tier: Depth) -> int:
    """Return the latency row for an operation and the tier that it waited for."""
    return OPERATIONS.index(operation) * len(Depth) + tier


class LaneCounts:
    """The counters of one lane."""

    def __init__(self, max_sessions: int, command_rows: int) -> None:
        """``command_rows`` bounds the number of responses in one turn of the loop."""
        self.latencies: Words = np.zeros((LATENCY_ROWS, LATENCY_WORDS), np.int64)
        self.rows: Words = np.zeros((UNCOUNTED + 1, TENANT_WORDS), np.int64)
        self.tenants = self.rows[:TENANT_ROWS]
        self.latest: Words = np.full((max_sessions, LATENCY_ROWS), NEVER, np.int64)
        """Latency of the last command of each session."""
        self.answers: Words = np.zeros((command_rows, ANSWER_WORDS), np.int64)
        """Responses posted in this turn, whose latency is known when it ends."""

    def begin_session(self, index: int) -> None:
        """Forget the latencies of the previous session at this index."""
        self.latest[index] = NEVER
