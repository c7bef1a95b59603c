"""STORE and RETRIEVE: operations that move blocks, in place or through staging."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.jobs import NO_MOVES, Job, JobKeys, Moves, full_spans
from host_driver.operations.base import Operation, TimedKeys
from host_driver.operations.buffers import BlockList
from host_driver.regions._placement_kernels import sum_room
from host_driver.regions.block_kernels import mark_mismatches
from host_driver.regions.block_threads import ONE_THREAD, BlockThreads
from host_driver.regions.staging import ALIGNMENT_BYTES, Staging
from host_driver.results import RetrieveResult, StoreResult
from kvlane.capsule import KEY_RESULT, CommandFlags, KeyArray, KeyStatus, Opcode
from kvlane.limits import MAX_APPLIED_KEYS, MAX_KEYS_PER_CAPSULE, MAX_MAPPED_BYTES

_ABORTED = int(KeyStatus.ABORTED)
_NO_FLAGS = CommandFlags(0)
_NO_SUMS: NDArray[np.uint32] = NO_MOVES.checksums

STAGING_PIECES = 4
"""The commands of a call that overlap. Each takes about this fraction of the staging at most."""


class BlockAccess(NamedTuple):
    """Blocks and how the agent reaches them."""

    blocks: BlockList
    rkeys: NDArray[np.int64]
    """Each block's remote key, or -1 for a block that goes through staging or the window."""
    staging: Staging
    threads: BlockThreads = ONE_THREAD

    @property
    def oversized(self) -> NDArray[np.bool_]:
        """True where a block does not fit the staging, so that it must get a remote key."""
        too_long: NDArray[np.bool_] = (self.rkeys < 0) & (
            self.blocks.lengths > self.staging.capacity_bytes
        )
        return too_long


class Transfer[T](Operation[T]):
    """Moves ``blocks[i]`` under ``keys[i]``; no block may be oversized once it is submitted."""

    patience_ms = 0
    """The longest wait of a STORE for room; 0 leaves it to the agent."""
    step = b""
    """The packed step whose outputs a RETRIEVE gets in the place of the blocks."""
    _part: Transfer[T] | None = None
    """The last result of ``part``."""

    def __init__(
        self,
        request: TimedKeys,
        placement: BlockAccess,
        *,
        checksums: bool,
        persistent: bool = False,
        part_offset: int | None = None,
        results: NDArray[np.void] | None = None,
    ) -> None:
        """``persistent`` is for STORE, ``part_offset`` for RETRIEVE. ``results`` lends an array for
        each key's KEY_RESULT."""
        super().__init__(request)
        self.placement = placement
        self._blocks = placement.blocks
        self._tokens = _NO_SUMS if self._blocks.tokens is None else self._blocks.tokens
        self._rkeys = placement.rkeys
        self._staging = placement.staging
        self._checksums = checksums
        self._persistent = persistent
        self._part_offset = part_offset
        self._results = np.zeros(len(self.keys), KEY_RESULT) if results is None else results
        self._results["status"] = _ABORTED
        self._room_before = np.empty(len(self.keys) + 1, np.int64)
        """The bytes of ordinary buffers before key i."""
        room = sum_room(self._rkeys, self._blocks.lengths, ALIGNMENT_BYTES, self._room_before)
        window_key = self._staging.window_key
        self.needs_staging = room > 0 and not window_key
        share_bytes = self._staging.capacity_bytes // STAGING_PIECES
        self._piece_bytes = MAX_MAPPED_BYTES if window_key else share_bytes
        self._is_cut = self.needs_staging or room > self._piece_bytes
        """Mapped blocks go in pieces too, so that a cancel has little to copy and to drain."""
        if room and window_key:
            self._rkeys = np.where(self._rkeys < 0, window_key, self._rkeys)
        self._next_key = 0
        """Index of the first key that is in no job yet."""
        self._spans_of: dict[Job, slice] = {}
        self._addrs_of: dict[Job, NDArray[np.int64]] = {}
        """The addresses that each staged job names to the agent."""

    def part(self, span: slice, rkeys: NDArray[np.int64]) -> Transfer[T]:
        """Return a transfer of some keys under other remote keys; it shares these results."""
        part = type(self)(
            TimedKeys(self.keys[span], self.deadline_ns),
            self.placement._replace(blocks=self._blocks.part(span), rkeys=rkeys),
            checksums=self._checksums,
            persistent=self._persistent,
            part_offset=self._part_offset,
            results=self._results[span],
        )
        part.patience_ms, part.step, self._part = self.patience_ms, self.step, part
        if self.is_cancelled:  # after the assignment, which ``cancel`` reads after setting this
            part.cancel()
        return part

    def cancel(self) -> Operation[Any]:
        """Cancel the running part too."""
        super().cancel()
        return self if self._part is None else self._part.cancel()

    def includes(self, other: Operation[Any]) -> bool:
        """The running part is included."""
        return other is self or other is self._part

    @property
    def exhausted(self) -> bool:
        """True when every key has been given out."""
        return self._next_key == len(self.keys)

    def next_job(self) -> Job | None:
        """Return one job for all blocks, or the next piece for which there is room."""
        if self.exhausted:
            return None
        if not self._is_cut:
            return self._whole()
        return self._piece() if self.needs_staging or len(self._open) < STAGING_PIECES else None

    def _whole(self) -> Job:
        count = len(self.keys)
        addrs, lengths = self._blocks.addrs, self._blocks.lengths
        moves = Moves(addrs, self._rkeys, lengths, self._sums(addrs, lengths), self._tokens)
        job = self._job(self.keys, self._results, moves)
        self._spans_of[job] = slice(0, count)
        self._next_key = count
        return job

    def _piece(self) -> Job | None:
        """The next command, with its staging; None while there is no room."""
        span = self._next_span()
        before = self._room_before[span.start : span.stop + 1]
        room = int(before[-1] - before[0]) if self.needs_staging else 0
        rkeys = self._rkeys[span].copy()
        addrs = self._blocks.addrs[span].copy()
        lengths = np.ascontiguousarray(self._blocks.lengths[span])
        staged_addr = self._staging.allocate(room) if room else None
        if staged_addr is not None:
            staged = rkeys < 0
            addrs[staged] = staged_addr + (before[:-1] - before[0])[staged]
            rkeys[staged] = self._staging.region.rkey
            self._fill(addrs[staged], self._blocks.addrs[span][staged], lengths[staged])
        elif room:
            return None
        moves = Moves(addrs, rkeys, lengths, self._sums(addrs, lengths), self._tokens[span])
        job = self._job(self.keys[span], self._results[span], moves)
        job.staged_addr = staged_addr
        self._spans_of[job] = span
        if staged_addr is not None:
            self._addrs_of[job] = addrs
        self._next_key = span.stop
        return job

    def _job(self, keys: KeyArray, results: NDArray[np.void], moves: Moves) -> Job:
        spans = full_spans(len(keys), MAX_APPLIED_KEYS if self.step else MAX_KEYS_PER_CAPSULE)
        job = Job(
            self.opcode, JobKeys(keys, spans, results), moves, self._flags, self._offset_field
        )
        if self.step:
            job.carry_step(self.step)
        return self._opened(job)

    @property
    def _flags(self) -> CommandFlags:
        return _NO_FLAGS

    @property
    def _offset_field(self) -> int:
        """The header's ``part_offset``, in which a STORE has its patience."""
        return self._part_offset or self.patience_ms

    def _sums(
        self,
        addrs: NDArray[np.int64],  # noqa: ARG002
        lengths: NDArray[np.int64],  # noqa: ARG002
    ) -> NDArray[np.uint32]:
        """Checksums that go with the command; empty where none do."""
        return _NO_SUMS

    def _fill(
        self,
        staged: NDArray[np.int64],
        sources: NDArray[np.int64],
        lengths: NDArray[np.int64],
    ) -> None:
        """Copy the blocks that the agent will read into staging."""

    def _next_span(self) -> slice:
        """Choose the next keys: at most one capsule, and one piece of ordinary buffers."""
        start = self._next_key
        end_of_room = self._room_before[start] + self._piece_bytes
        fits = int(np.searchsorted(self._room_before, end_of_room, side="right")) - 1
        return slice(start, min(max(fits, start + 1), start + MAX_KEYS_PER_CAPSULE, len(self.keys)))

    def _settle(self, job: Job) -> None:
        span = self._spans_of.pop(job, None)
        if span is not None:
            self._take(span, self._addrs_of.pop(job, None))

    def _take(self, span: slice, staged_at: NDArray[np.int64] | None) -> None:
        """Copy delivered blocks out of staging, and verify their checksums."""

    def _release(self, job: Job) -> None:
        addr, job.staged_addr = job.staged_addr, None
        if addr is not None:
            self._staging.release(addr)


class StoreOperation(Transfer[StoreResult]):
    """STORE: the agent reads the blocks."""

    opcode = Opcode.STORE

    @property
    def _flags(self) -> CommandFlags:
        flags = CommandFlags.CHECKSUM if self._checksums else _NO_FLAGS
        return flags | CommandFlags.PERSISTENT if self._persistent else flags

    def result(self) -> StoreResult:
        """Each key's status."""
        statuses, answered = self._results["status"].copy(), self._results["length"]
        return StoreResult.of_answers(statuses, self._blocks.lengths, answered)

    def _sums(self, addrs: NDArray[np.int64], lengths: NDArray[np.int64]) -> NDArray[np.uint32]:
        if not self._checksums:
            return _NO_SUMS
        sums = np.zeros(len(addrs), np.uint32)
        self.placement.threads.crc(addrs, lengths, sums)
        return sums

    def _fill(
        self,
        staged: NDArray[np.int64],
        sources: NDArray[np.int64],
        lengths: NDArray[np.int64],
    ) -> None:
        self.placement.threads.copy(staged, sources, lengths)


class RetrieveOperation(Transfer[RetrieveResult]):
    """RETRIEVE: the agent writes the blocks."""

    opcode = Opcode.RETRIEVE

    def result(self) -> RetrieveResult:
        """Each key's status, length and checksum."""
        results = self._results
        return RetrieveResult(
            results["status"].copy(), results["length"].copy(), results["checksum"].copy()
        )

    @property
    def _flags(self) -> CommandFlags:
        return _NO_FLAGS if self._part_offset is None else CommandFlags.PART

    def _take(self, span: slice, staged_at: NDArray[np.int64] | None) -> None:
        results, targets = self._results[span], self._blocks.addrs[span]
        if staged_at is not None:
            copied = (results["status"] == KeyStatus.OK.value) & (self._rkeys[span] < 0)
            lengths = results["length"][copied].astype(np.int64)
            self.placement.threads.copy(targets[copied], staged_at[copied], lengths)
        if self._checksums:
            mark_mismatches(results, np.ascontiguousarray(targets), self.placement.threads.crc)
