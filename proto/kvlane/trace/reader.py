"""Reads the requests of a trace in any supported format, and collects warnings about it."""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.base.text.plain_text import plain_text
from kvlane.base.text.saved_files import STANDARD_INPUT, UnreadableFileError, open_text
from kvlane.errors import TraceFormatError
from kvlane.trace.files import refuse_binary_table, trace_files
from kvlane.trace.request import Request, Sessions
from kvlane.trace.rows import EXAMPLE, read_rows
from kvlane.trace.shapes import (
    BLOCK_BYTES,
    BLOCKS,
    DELAY,
    INPUT,
    OUTPUT,
    RECORDING,
    RECORDING_VERSION,
    SCOPE,
    SESSION,
    TIME,
    Shape,
    canonical,
    foreign_format,
    is_compound,
    lacks_hashes,
    requests_of,
    scope_of,
    shape_of,
)
from kvlane.trace.time_order import in_time_order
from kvlane.trace.values import ArrivalTimes, block_names_of, chained, length_of

_CANDIDATES = tuple(1 << power for power in range(17))
_FITTING_SHARE = 0.9
_MOST_PER_SECOND = 300
_MISSING = (None, "")
_FEW_REQUESTS = 20
"""The fewest requests from which a rate is judged."""
_NUMBER_BITS = 32
"""A shorter id is no hash: it numbers the blocks of one file."""


@dataclass(frozen=True, slots=True)
class BlockTokens:
    """The tokens in a full block, with a warning if the number was inferred or does not fit."""

    tokens: int
    remark: str = ""


def choose_block_tokens(
    prompt_tokens: Sequence[int], prompt_blocks: Sequence[int], known: int | None, usual: int
) -> BlockTokens:
    """Return ``known``, or else ``usual`` unless only one other power of two fits the prompts.

    A prompt's last block may be short or missing.
    """
    tokens = np.asarray(prompt_tokens, np.float64)
    blocks = np.asarray(prompt_blocks, np.float64)
    told = (tokens > 0) & (blocks > 0)
    tokens, blocks = tokens[told], blocks[told]
    chosen = known or usual
    if _fits(chosen, tokens, blocks):
        return BlockTokens(chosen)
    fitting = [candidate for candidate in _CANDIDATES if _fits(candidate, tokens, blocks)]
    if known is None and len(fitting) == 1:
        return BlockTokens(
            fitting[0],
            f"A block has {fitting[0]} tokens here, by the lengths of the prompts; --block-tokens "
            f"sets another number.",
        )
    return BlockTokens(
        chosen,
        f"Blocks of {chosen} tokens do not fit this trace: its prompts have {int(tokens.sum()):,} "
        f"tokens in {int(blocks.sum()):,} blocks. Figures in tokens are wrong unless "
        f"--block-tokens says how many a block has.",
    )


def _fits(candidate: int, tokens: NDArray[np.float64], blocks: NDArray[np.float64]) -> bool:
    """Return whether this block size explains the block counts of nearly all prompts."""
    if not len(tokens):
        return True
    return float(np.mean(np.abs(blocks - tokens / candidate) < 1)) >= _FITTING_SHARE


def _name_of(path: Path) -> str:
    return "standard input" if path == STANDARD_INPUT else str(path)


class TraceReader:
    """Iterates over the requests of one trace. Use it only once, because it may read a pipe."""

    def __init__(
        self, *paths: Path, blocks_suffice: bool = False, time_unit: str | None = None
    ) -> None:
        """A path is a file, a folder or ``-``. With ``blocks_suffice``, a missing prompt length
        counts as 0. ``time_unit``, a key of ``TIME_UNITS_MS``, overrides the format's."""
        self.name = _name_of(paths[0]) + (" and the other files" if paths[1:] else "")
        self.files = trace_files(paths)
        self._file_number = 0
        self._stated_tokens: int | None = None
        self._recorded_bytes = self._sized_requests = 0
        self._has_numbered_blocks = False
        self._without_times: list[str] = []
        self._blocks_suffice = blocks_suffice
        self._time_unit = time_unit
        self._shape = Shape()
        self._times = ArrivalTimes(time_unit, self._shape.time_unit)
        self._has_begun = self._has_times = False
        self._sessions = Sessions()
        self._input_tokens, self._block_counts = array("q"), array("q")
        self._span_ms = self._last_stated_ms = 0.0
        self._compounds = self._without_hashes = 0

    def __iter__(self) -> Iterator[Request]:
        """Read the whole trace, and yield its requests by time; equal times keep the file's order.

        An unreadable line or an empty trace raises ``TraceFormatError``.
        """
        for request in self._from_zero():
            self._input_tokens.append(request.input_tokens)
            self._block_counts.append(len(request.block_ids))
            self._span_ms = max(self._span_ms, request.timestamp_ms)
            yield request
        if not self._block_counts and self._without_hashes:
            raise TraceFormatError(
                f"{self.name}: this is a trace of Dynamo without replay.input_sequence_hashes, so "
                f"there is no hit rate; record it with the hashes for a replay"
            )
        if not self._block_counts:
            raise TraceFormatError(f"{self.name}: no request in it; a line looks like {EXAMPLE}")

    def _from_zero(self) -> Iterator[Request]:
        """Yield requests with times of at least 0. Dates count from that of the first line, which
        need not be the earliest."""
        shift_ms = None
        for request in in_time_order(self._requests(), self.name):
            if shift_ms is None:
                shift_ms = max(0.0, -request.timestamp_ms)
            time_ms = request.timestamp_ms + shift_ms
            yield replace(request, timestamp_ms=time_ms) if shift_ms else request

    def _requests(self) -> Iterator[Request]:
        """Yield the requests in the order of the files and their lines."""
        for number, path in enumerate(self.files):
            self._file_number, self._last_stated_ms = number, 0.0
            self._has_begun = self._has_times = False
            yield from self._requests_in(path, _name_of(path))
            if self._has_begun and not self._has_times:
                self._without_times.append(_name_of(path))

    def _requests_in(self, path: Path, name: str) -> Iterator[Request]:
        try:
            with open_text(path) as lines:
                refuse_binary_table(lines)
                for line, record in read_rows(lines, name):
                    try:
                        yield from self._read(record)
                    except (ValueError, OverflowError) as error:
                        raise TraceFormatError(f"{name}:{line}: {error}") from error
        except UnreadableFileError as error:
            raise TraceFormatError(f"{name}: {error}") from error
        except (FileNotFoundError, PermissionError) as error:
            raise TraceFormatError(f"{name}: {error.strerror}; name a readable file") from error

    def _read(self, record: dict[str, Any]) -> Iterator[Request]:
        if BLOCKS in record or not is_compound(record):
            self._begin(record)
            self._note_recording(record)
            fields = canonical(record)
            scope = str(fields.get("model_name") or "") if self._shape.is_lmcache else ""
            yield self._request(fields, scope, record.get(SCOPE))
            return
        self._compounds += 1
        self._without_hashes += lacks_hashes(record)
        place = f"record {self._compounds}"
        if (scope := scope_of(record, place)) and self._file_number:
            scope += f"\n{self._file_number}"
        for inner in requests_of(record, place):
            self._begin(record)
            yield self._request(inner, scope, record.get(SCOPE))

    def _note_recording(self, record: Mapping[str, Any]) -> None:
        if RECORDING not in record:
            return
        if length_of(record, RECORDING) > RECORDING_VERSION:
            raise ValueError("a newer release of kvlane has recorded this; upgrade kvlane")
        if BLOCK_BYTES in record and (size := length_of(record, BLOCK_BYTES)):
            self._recorded_bytes += size
            self._sized_requests += 1

    def _begin(self, first: Mapping[str, Any]) -> None:
        """Take the shape of a file from its first record with a request."""
        if self._has_begun:
            return
        self._has_begun = True
        self._shape = shape_of(first)
        self._times = ArrivalTimes(self._time_unit, self._shape.time_unit, self._times.origin_ms)
        self._stated_tokens = self._stated_tokens or self._shape.block_tokens
        if self._shape.block_tokens not in (None, self._stated_tokens):
            raise ValueError(
                f"its blocks have {self._shape.block_tokens} tokens, and those of an earlier file "
                f"{self._stated_tokens}; give the files one at a time"
            )

    def _request(self, record: Mapping[str, Any], scope: str, stated_scope: object) -> Request:
        shape = self._shape
        blocks = record.get(BLOCKS)
        if blocks is None:
            fields = ", ".join(map(str, record))
            raise ValueError(
                foreign_format(record)
                or f"field {shape.blocks_field!r} is missing, which names the blocks of the "
                f"prompt; the fields here are {fields or 'none'}"
            )
        names = block_names_of(blocks, scope, shape.blocks_field)
        if self._file_number and stated_scope != "global":
            first = self._file_number << _NUMBER_BITS
            given, names = names, tuple(n if n >> _NUMBER_BITS else first + n for n in names)
            self._has_numbered_blocks |= names != given
        if record.get(INPUT) in _MISSING and shape.is_lmcache:
            record = {**record, INPUT: len(names) * (shape.block_tokens or 0)}
        if record.get(INPUT) in _MISSING and not self._blocks_suffice:
            raise ValueError("field 'input_length' is missing; only kvlane plan does without it")
        session = None if record.get(SESSION) is None else f"{self._file_number} {record[SESSION]}"
        request = Request(
            timestamp_ms=self._arrival_ms(record, session),
            input_tokens=0 if record.get(INPUT) in _MISSING else length_of(record, INPUT),
            output_tokens=0 if record.get(OUTPUT) in _MISSING else length_of(record, OUTPUT),
            block_ids=names if shape.is_chained else chained(names),
        )
        if session is not None:
            if record.get(DELAY) not in _MISSING:
                request = self._sessions.whole(session, request)
            self._sessions.remember(session, request)
        return request

    def _arrival_ms(self, record: Mapping[str, Any], session: str | None) -> float:
        time = record.get(TIME)
        if time not in _MISSING:
            self._has_times = True
            self._last_stated_ms = self._times.milliseconds(time)
            return self._last_stated_ms
        delay = record.get(DELAY)
        if delay not in _MISSING:
            if session is None:
                raise ValueError("a delay needs a session_id to identify the previous request")
            return self._sessions.time_after_ms(session, self._times.duration_ms(delay))
        if self._has_times and not self._blocks_suffice and session is None:
            raise ValueError("field 'timestamp' is missing, but earlier lines have it")
        if session is not None and session in self._sessions:
            return self._sessions.time_after_ms(session, 0)
        return self._last_stated_ms

    def block_tokens(self, given: int | None, usual: int) -> BlockTokens:
        """Return the tokens per block once the requests are read; see ``choose_block_tokens``."""
        known = given or self._stated_tokens
        return choose_block_tokens(self._input_tokens, self._block_counts, known, usual)

    def block_bytes(self) -> int:
        """Return a recording's mean block size once the requests are read; 0 if it states none."""
        return self._recorded_bytes // max(1, self._sized_requests)

    def remarks(self) -> list[str]:
        """Return warnings about possible misreadings; an ordinary trace has none."""
        found = []
        name = plain_text(self.name)
        requests, seconds = len(self._input_tokens), self._span_ms / 1e3
        if self._without_times:
            found.append(
                f"{plain_text(self._without_times[0])} has no times (timestamp): all requests, or "
                f"sessions, begin at once."
            )
        elif (
            self._time_unit is None
            and requests >= _FEW_REQUESTS
            and 0 < seconds < requests / _MOST_PER_SECOND
        ):
            found.append(
                f"{name} has {requests / seconds:,.0f} requests a second if its times are in "
                f"{self._times.unit}; --time-unit s reads them as seconds."
            )
        if self._has_numbered_blocks:
            found.append(
                "The files number their blocks, so equal ids in two files count as different "
                "blocks. If they are parts of one trace, join them with cat."
            )
        if self._without_hashes:
            found.append(
                f"Requests without replay.input_sequence_hashes were left out: "
                f"{self._without_hashes:,}."
            )
        turns = self._sessions.completed_turns
        if turns:
            found.append(
                f"Turns that name only what is new in their session: {turns:,}. The prompts before "
                f"them were put in front, without the answers in between, which have no names."
            )
        return found
