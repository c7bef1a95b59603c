"""Count latencies, and each tenant's keys and bytes, without reading the clock.

A latency runs from the turn of the loop that receives a command to the end of the turn that posts
its response.
"""

from __future__ import annotations

import numpy as np

from dpu_agent.data import counting
from dpu_agent.data.counting import ANSWER_WORDS, LATENCY_ROWS, LATENCY_WORDS, OPERATIONS, Depth
from dpu_agent.data.state import Command, Connection, Server
from kvlane.capsule import CommandStatus
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import words_at

_FIRST_ROWS = np.zeros(256, np.int64)
"""The first latency row of each opcode."""
_FIRST_ROWS[list(OPERATIONS)] = np.arange(len(OPERATIONS)) * len(Depth)
_WORD_BYTES = 8


@kernel
def count_for_tenant(connection: Connection, word: int, amount: int) -> None:
    """Add to a counter of the session's tenant; see ``TenantWord``."""
    check(word >= 0)
    words_at(connection.tenant, counting.TENANT_WORDS)[word] += amount


@kernel
def class_of(latency_ns: int) -> int:
    """Return the first class whose bound the latency does not exceed."""
    return int(np.searchsorted(counting.BOUNDS_NS, latency_ns))


@kernel
def note_answer(server: Server, index: int, command: Command) -> None:
    """Note a posted response for ``count_answers``, but not for a refusal or a heartbeat."""
    if command.status != CommandStatus.OK.value or command.is_heartbeat:
        return
    check(server.answer_count < server.awaiting_size)  # both have an entry for each command row
    check(0 <= command.waited_for < counting.NOWHERE)
    place = server.answers + server.answer_count * ANSWER_WORDS * _WORD_BYTES
    entry = words_at(place, ANSWER_WORDS)
    entry[0] = index
    entry[1] = _FIRST_ROWS[command.opcode] + command.waited_for
    entry[2] = command.arrived_at
    server.answer_count += 1


@kernel
def count_latency(row: counting.Words, latest: counting.Words, latency_ns: int) -> None:
    """Count one command in its row. ``latest`` holds the previous command's latency."""
    row[class_of(latency_ns)] += 1
    row[counting.SUM_NS] += latency_ns
    if latest[0] != counting.NEVER:
        row[counting.JITTER_SUM_NS] += abs(latency_ns - latest[0])
        row[counting.JITTERS] += 1
    latest[0] = latency_ns


@kernel
def count_answers(server: Server, now: int) -> None:
    """Count the latencies of the responses that this turn of the loop has posted."""
    for i in range(server.answer_count):
        entry = words_at(server.answers + i * ANSWER_WORDS * _WORD_BYTES, ANSWER_WORDS)
        check(entry[0] >= 0 and 0 <= entry[1] < LATENCY_ROWS)
        place = (entry[0] * LATENCY_ROWS + entry[1]) * _WORD_BYTES
        row = words_at(server.latencies + entry[1] * LATENCY_WORDS * _WORD_BYTES, LATENCY_WORDS)
        count_latency(row, words_at(server.latest + place, 1), max(0, now - entry[2]))
    server.answer_count = 0
