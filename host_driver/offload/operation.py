"""OFFLOAD: the agent's part of a call, zero copy or through staging."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.jobs import Job, JobKeys, Moves, full_spans
from host_driver.offload.request import ABORTED, OK, UNSUPPORTED, OffloadRequest
from host_driver.operations.base import Operation, TimedKeys
from host_driver.operations.buffers import BlockList
from host_driver.operations.transfer import STAGING_PIECES
from host_driver.regions._placement_kernels import sum_room
from host_driver.regions.block_kernels import copy_blocks
from host_driver.regions.registrations import Registrations
from host_driver.regions.staging import ALIGNMENT_BYTES, Staging
from host_driver.results import OffloadResult
from kvlane.capsule import KEY_RESULT, Opcode
from kvlane.codecs.steps import NONCE_BYTES, Step, pack_steps
from kvlane.errors import KvlaneError
from kvlane.limits import KEY_BYTES, MAX_KEYS_PER_CAPSULE

COMMAND_BYTES = 32 << 20
OPEN_COMMANDS = 4
"""A call has so many commands in flight, each with sources of about ``COMMAND_BYTES`` at most.
That keeps the agent busy, and bounds the wait of a cancelled call."""

_MOST_PAIRS = MAX_KEYS_PER_CAPSULE // 2
_ADDR, _RKEY, _LENGTH = range(3)
_NO_KEYS = np.empty((0, KEY_BYTES), np.uint8)
Words = NDArray[np.int64]


class _SentPairs(NamedTuple):
    """The buffers ``start`` to ``stop`` of a call, as one command."""

    start: int
    stop: int
    table: Words
    results: NDArray[np.void]


class OffloadOperation(Operation[OffloadResult]):
    """Sends the buffers that the agent can take, and marks the others UNSUPPORTED.

    A table has the rows address, remote key and length, and a column for each descriptor: source,
    target, source and so on. A buffer that is left to the host stays in its command as a pair of
    zeros. The agent skips that pair but counts it, so the later buffers keep their nonces.
    """

    opcode = Opcode.OFFLOAD

    def __init__(
        self,
        request: OffloadRequest,
        deadline_ns: int,
        memory: Registrations,
        staging: Staging,
        limit_bytes: int,
    ) -> None:
        """``limit_bytes`` is the agent's largest source, or -1 if it lacks a step."""
        super().__init__(TimedKeys(_NO_KEYS, deadline_ns))
        self.request, self._staging = request, staging
        self._sent: dict[Job, _SentPairs] = {}
        self._next = 0
        """Index of the first buffer that is in no command yet."""
        self._table = table = np.empty((3, 2 * request.count), np.int64)
        addrs, rkeys, lengths = table[_ADDR], table[_RKEY], table[_LENGTH]
        addrs[::2], addrs[1::2] = request.sources.addrs, request.targets.addrs
        lengths[::2], lengths[1::2] = request.sources.lengths, request.targets.lengths
        rkeys[:], self.regions = memory.locate(BlockList(addrs, lengths, None))
        if np.count_nonzero(lengths) < len(lengths):  # an empty buffer must lie in a region too
            table[:_LENGTH, lengths == 0] = [[staging.region.addr], [staging.region.rkey]]
        self._room_before = np.empty(len(addrs) + 1, np.int64)
        """Staging that the descriptors before descriptor i need, in bytes."""
        room = sum_room(rkeys, lengths, ALIGNMENT_BYTES, self._room_before)
        longest = max(request.sources.lengths.tolist(), default=0)
        self._has_gaps = longest > limit_bytes or room > staging.capacity_bytes
        if self._has_gaps:
            room = self._leave_to_host(limit_bytes)
        self.needs_staging = room > 0
        fitting = COMMAND_BYTES // max(min(longest, limit_bytes), 1)
        self._most_pairs = min(max(fitting, 1), _MOST_PAIRS)

    def result(self) -> OffloadResult:
        """The outcome so far."""
        return self.request.result()

    @property
    def exhausted(self) -> bool:
        """True when no further command will follow."""
        return self._next == self.request.count

    def note(self, error: KvlaneError) -> None:
        """Record the error for the whole call too."""
        super().note(error)
        self.request.error = self.request.error or error

    def next_job(self) -> Job | None:
        """Return the next command, or None while it must wait for staging or earlier ones."""
        if self.exhausted or len(self._open) >= OPEN_COMMANDS:
            return None
        start, stop = self._next, self._next_stop()
        room = self._room_before.item(2 * stop) - self._room_before.item(2 * start)
        staged_addr = self._staging.allocate(room) if room else None
        if room and staged_addr is None:
            return None
        self._next = stop
        return self._command(start, stop, staged_addr)

    def _leave_to_host(self, limit_bytes: int) -> int:
        """Clear the pairs that exceed the limit or the staging; return the others' staging."""
        request, table = self.request, self._table
        left = request.sources.lengths > limit_bytes
        left |= np.diff(self._room_before[::2]) > self._staging.capacity_bytes
        request.statuses[left] = UNSUPPORTED
        table[:, left.repeat(2)] = 0
        if left.all():
            self._next, self.regions = request.count, ()
        return sum_room(table[_RKEY], table[_LENGTH], ALIGNMENT_BYTES, self._room_before)

    def _next_stop(self) -> int:
        start = self._next
        stop = min(start + self._most_pairs, self.request.count)
        if not self.needs_staging:
            return stop
        before = self._room_before[2 * start : 2 * stop + 1 : 2]
        end_of_room = before[0] + self._staging.capacity_bytes // STAGING_PIECES
        return start + max(int(before.searchsorted(end_of_room, side="right")) - 1, 1)

    def _command(self, start: int, stop: int, staged_addr: int | None) -> Job:
        packed, used = self.request.packed_steps, 2 * (stop - start)
        if start:
            packed = pack_steps([_advanced(step, start) for step in self.request.steps])
        count = max(used, 2 * -(-len(packed) // (2 * KEY_BYTES)))
        keys = np.ndarray(
            (count, KEY_BYTES), np.uint8, bytearray(packed).ljust(count * KEY_BYTES, b"\0")
        )
        table = np.zeros((3, count), np.int64)
        table[:, :used] = self._table[:, 2 * start : 2 * stop]
        if staged_addr is not None:
            self._stage(table, 2 * start, staged_addr)
        results = np.zeros(count, KEY_RESULT)
        results["status"] = ABORTED
        moves = Moves(table[_ADDR], table[_RKEY], table[_LENGTH])
        job = self._opened(Job(self.opcode, JobKeys(keys, full_spans(count), results), moves))
        job.staged_addr = staged_addr
        self._sent[job] = _SentPairs(start, stop, table, results[1:used:2])
        return job

    def _stage(self, table: Words, first: int, staged_addr: int) -> None:
        """Point a command's unregistered buffers at its staging, and copy the sources there."""
        staged, before = np.flatnonzero(table[_RKEY] < 0), self._room_before[first:]
        sources = staged[staged % 2 == 0]
        origins = table[_ADDR, sources]
        table[_ADDR, staged] = staged_addr + before[staged] - before[0]
        table[_RKEY, staged] = self._staging.region.rkey
        copy_blocks(table[_ADDR, sources], origins, table[_LENGTH, sources])

    def _settle(self, job: Job) -> None:
        sent, request = self._sent.pop(job, None), self.request
        if sent is None:
            return
        span = slice(sent.start, sent.stop)
        statuses, lengths = sent.results["status"], sent.results["length"]
        if self._has_gaps:
            statuses[request.statuses[span] == UNSUPPORTED] = UNSUPPORTED
        if job.staged_addr is not None:
            staged = np.flatnonzero(self._table[_RKEY, 1::2][span] < 0)
            outputs = sent.table[_ADDR, 1::2][staged]
            sizes = np.where(statuses == OK, lengths, 0)[staged].astype(np.int64)
            copy_blocks(request.targets.addrs[span][staged], outputs, sizes)
        request.take_results(sent.start, statuses, lengths)

    def _release(self, job: Job) -> None:
        addr, job.staged_addr = job.staged_addr, None
        if addr is not None:
            self._staging.release(addr)


def _advanced(step: Step, buffers: int) -> Step:
    """Return the step for a command that follows so many buffers of its call."""
    if not step.nonce:
        return step
    number = (int.from_bytes(step.nonce, "big") + buffers) % (1 << 8 * NONCE_BYTES)
    return replace(step, nonce=number.to_bytes(NONCE_BYTES, "big"))
