"""Sorts requests by time in a temporary SQLite file, so that a trace may exceed the memory."""

from __future__ import annotations

import sqlite3
from array import array
from collections.abc import Iterable, Iterator
from contextlib import closing

from kvlane import limits
from kvlane.errors import TraceFormatError
from kvlane.trace.request import MAX_TOKENS, Request

_PAGE_BYTES = 16 << 10
_CACHE_KIB = 16 << 10
"""SQLite writes the file only when the requests exceed this."""


def in_time_order(requests: Iterable[Request], name: str) -> Iterator[Request]:
    """Take all requests, and then yield them by time. Those of equal times keep their order."""
    try:
        with closing(sqlite3.connect("", check_same_thread=False)) as spool:
            spool.executescript(
                f"PRAGMA page_size = {_PAGE_BYTES};"
                f"PRAGMA cache_size = -{_CACHE_KIB};"
                f"PRAGMA max_page_count = {limits.MAX_SORTED_TRACE_BYTES // _PAGE_BYTES};"
                "CREATE TABLE requests (time_ms, input_tokens, output_tokens, block_ids);"
            )
            spool.executemany("INSERT INTO requests VALUES (?, ?, ?, ?)", map(_row_of, requests))
            spool.execute("CREATE INDEX by_time ON requests (time_ms)")
            rows = spool.execute("SELECT * FROM requests ORDER BY time_ms, rowid")
            for time_ms, input_tokens, output_tokens, block_ids in rows:
                yield Request(time_ms, input_tokens, output_tokens, tuple(array("Q", block_ids)))
    except sqlite3.Error as error:
        raise TraceFormatError(
            f"{name}: cannot be sorted in a temporary file of up to "
            f"{limits.MAX_SORTED_TRACE_BYTES >> 30} GiB ({error}); set TMPDIR to a folder with "
            f"room, or shorten the trace"
        ) from error


def _row_of(request: Request) -> tuple[float, int, int, bytes]:
    return (
        float(request.timestamp_ms),
        min(request.input_tokens, MAX_TOKENS),
        min(request.output_tokens, MAX_TOKENS),
        array("Q", request.block_ids).tobytes(),
    )
