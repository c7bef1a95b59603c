"""A job: a batch of commands in the form that the queue's kernels read."""

from __future__ import annotations

from functools import cache
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue._command_kernels import JOB_WORDS, describe_job
from host_driver.command_queue.records import JOB
from host_driver.regions._placement_kernels import address_of
from kvlane.capsule import CommandFlags, KeyArray, Opcode
from kvlane.kernels.native.records import Address
from kvlane.limits import MAX_KEYS_PER_CAPSULE

_FIELDS = JOB.names or ()
_SPAN_COUNT, _NEXT_SPAN = _FIELDS.index("span_count"), _FIELDS.index("next_span")
_OPEN_SPANS, _REFUSAL = _FIELDS.index("open_spans"), _FIELDS.index("refusal")
_NEXT_JOB, _CALL_KEYS = _FIELDS.index("next_job"), _FIELDS.index("call_keys")
_NO_WORDS: NDArray[np.int64] = np.zeros(0, np.int64)
_NO_SUMS: NDArray[np.uint32] = np.zeros(0, np.uint32)


class Moves(NamedTuple):
    """Address, remote key and length of each block of a job."""

    addrs: NDArray[np.int64]
    rkeys: NDArray[np.int64]
    lengths: NDArray[np.int64]
    checksums: NDArray[np.uint32] = _NO_SUMS
    """Empty where there are none to compare."""
    tokens: NDArray[np.uint32] = _NO_SUMS
    """The position of each block's first token plus 1; empty where none is told."""


NO_MOVES = Moves(_NO_WORDS, _NO_WORDS, _NO_WORDS)
"""The moves of commands that move no blocks."""


class JobKeys(NamedTuple):
    """A job's keys, their division into commands, and the array for the results."""

    keys: KeyArray
    spans: NDArray[np.int64]
    """One row for each command: its first key, and the index after its last."""
    results: NDArray[Any]
    """A KEY_RESULT or a status byte for each key; for MATCH, a word for each span."""

    @property
    def results_address(self) -> Address[Any]:
        """The address of ``results``."""
        results = self.results
        return address_of(results if results.dtype.fields is None else results.view(np.uint8))


class Job:
    """A JOB record with the memory that it names, which must outlive its commands."""

    __slots__ = ("_call_keys", "_kept", "_record", "_step", "address", "staged_addr")

    def __init__(
        self,
        opcode: Opcode,
        batch: JobKeys,
        moves: Moves = NO_MOVES,
        flags: CommandFlags | int = 0,
        part_offset: int = 0,
    ) -> None:
        keys = np.ascontiguousarray(batch.keys)
        self._record = np.empty(JOB_WORDS, np.int64)
        self._kept = (keys, batch, moves)
        kind = (int(opcode), int(flags), part_offset)
        results = batch.results_address
        # numba takes a plain tuple in half the time of a named one.
        plain = (moves.addrs, moves.rkeys, moves.lengths, moves.checksums, moves.tokens)
        self.address = describe_job(
            self._record, kind, address_of(keys), results, batch.spans, plain
        )
        """The address of the JOB record."""
        self.staged_addr: int | None = None
        """Staging held by this job."""

    def carry_trace(self, address: int) -> None:
        """Have each command carry the ids at this address, which the operation keeps."""
        self._record[_FIELDS.index("trace_ids")] = address

    def carry_step(self, packed: bytes) -> None:
        """Have each command of a RETRIEVE carry a step."""
        self._step = np.frombuffer(packed, np.uint8)
        self._record[_FIELDS.index("step")] = self._step.ctypes.data
        self._record[_FIELDS.index("command_flags")] = CommandFlags.STEP
        self._record[_FIELDS.index("part_offset")] = len(packed)

    def name_call(self, keys: KeyArray) -> None:
        """Show the kernels all keys of the operation, of which the job may have only some."""
        self._call_keys = np.ascontiguousarray(keys)
        self._record[_CALL_KEYS : _CALL_KEYS + 2] = address_of(self._call_keys), len(keys)

    @property
    def in_flight(self) -> int:
        """Commands that are sent and not answered."""
        record = self._record
        answered = record[_SPAN_COUNT] - record[_OPEN_SPANS]
        return int(record[_NEXT_SPAN] - answered)

    def drop_unsent(self) -> bool:
        """Drop the commands that are not sent; return True if no response will finish the job."""
        record = self._record
        unsent = record.item(_SPAN_COUNT) - record.item(_NEXT_SPAN)
        record[_SPAN_COUNT] -= unsent
        record[_OPEN_SPANS] -= unsent
        return bool(unsent and not record[_OPEN_SPANS])

    @property
    def next_address(self) -> int:
        """The address of the next job in the same list, or 0."""
        return self._record.item(_NEXT_JOB)

    @property
    def refusal(self) -> int:
        """The first ``CommandStatus`` that was not OK, or 0."""
        return self._record.item(_REFUSAL)


@cache
def _one_span(count: int) -> NDArray[np.int64]:
    """Jobs share the array, which nothing changes."""
    return np.array([[0, count]], np.int64)


def full_spans(count: int, most_keys: int = MAX_KEYS_PER_CAPSULE) -> NDArray[np.int64]:
    """Spans of ``count`` keys in as few commands as they fit."""
    if 0 < count <= most_keys:
        return _one_span(count)
    starts = np.arange(0, count, most_keys, dtype=np.int64)
    stops = np.minimum(starts + most_keys, count)
    return np.ascontiguousarray(np.stack((starts, stops), axis=1))
