"""Requests of a trace, in the Mooncake format or one of its relatives.

    {"timestamp": 0, "input_length": 2290, "output_length": 316, "hash_ids": [0, 42, 43, 44, 45]}

``timestamp`` is in milliseconds, lengths are in tokens. ``hash_ids`` names the blocks of
the prompt in order; since each name stands for the block and all before it, equal names
are equal prefixes. Other fields are passed over. docs/reference/sizing.md has other formats.

Requests are taken in the order of their times, so the logs of several servers can be joined.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from kvlane.trace.reader import TraceReader
from kvlane.trace.request import MAX_BLOCK_ID, Request, StoredRequests
from kvlane.trace.values import TIME_UNITS_MS

__all__ = [
    "MAX_BLOCK_ID",
    "TIME_UNITS_MS",
    "Request",
    "StoredRequests",
    "TraceReader",
    "read_trace",
]


def read_trace(path: Path, *, blocks_suffice: bool = False) -> Iterator[Request]:
    """Yield the requests of a trace file by time; see ``TraceReader`` for arguments and errors."""
    return iter(TraceReader(path, blocks_suffice=blocks_suffice))
