"""A reusable job of one capsule, and the operation that takes it over when it must wait."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Any

import numpy as np

from host_driver.command_queue._single_kernels import deliver, stage
from host_driver.command_queue.jobs import Job
from host_driver.command_queue.records import MOST_PIECES, SINGLE, Single
from host_driver.operations.base import Operation, TimedKeys
from host_driver.operations.buffers import BlockList
from host_driver.regions._placement_kernels import address_of
from host_driver.regions.block_kernels import crc_blocks, mark_mismatches
from host_driver.regions.staging import Staging
from host_driver.results import RetrieveResult, StoreResult
from kvlane.capsule import KEY_RESULT, CommandFlags, KeyStatus, Opcode
from kvlane.kernels.native.records import Address
from kvlane.limits import KEY_BYTES, MAX_KEYS_PER_CAPSULE

# Plain integers, because Python and numba both take longer over an enum.
STORE, RETRIEVE, MATCH = Opcode.STORE.value, Opcode.RETRIEVE.value, Opcode.MATCH.value
EXIST, DELETE, OFFLOAD = Opcode.EXIST.value, Opcode.DELETE.value, Opcode.OFFLOAD.value
_OPCODES = {opcode.value: opcode for opcode in Opcode}
_PART, _CHECKSUM = CommandFlags.PART.value, CommandFlags.CHECKSUM.value
_OK = np.uint8(KeyStatus.OK)
_AT = {name: index for index, name in enumerate(SINGLE.names or ())}
_ROWS, _ROWS_AT = struct.Struct("6q"), 8 * _AT["first_source"]


class SingleJob(Job):
    """A SINGLE record with room for the keys, blocks and results of any one capsule."""

    def __init__(self, staging: Staging, constants: Mapping[str, int]) -> None:
        """``constants`` has the record's fields that are the same for a whole session."""
        self._record = np.zeros(len(_AT), np.int64)
        self.words = self._record.data
        self.address = Address(self._record.ctypes.data)
        self.single_address: Address[Single] = Address(self.address)
        self.staging = staging
        self.keys = np.empty((MAX_KEYS_PER_CAPSULE, KEY_BYTES), np.uint8)
        self.key_bytes = self.keys.reshape(-1).data
        self.buffers, self.lengths, addrs, rkeys = np.empty((4, MAX_KEYS_PER_CAPSULE), np.int64)
        self._rkeys = rkeys
        results = self._results = np.empty(MAX_KEYS_PER_CAPSULE, KEY_RESULT)
        self._columns = results["status"], results["length"], results["checksum"]
        self._statuses, self._matched = results.view(np.uint8), results.view(np.int64).data
        self._spans = np.zeros((MOST_PIECES, 2), np.int64)
        self._sums = np.empty(0, np.uint32)
        self._block_bytes = constants["block_bytes"]
        self.has_options = False
        """True from ``ask_for_parts`` or ``use_checksums`` until ``clear_options``."""
        self._verified_count = 0
        self.deadline_ns = 0
        self.owners: object = None
        """The objects that keep the blocks' memory alive."""
        self.operation: SingleOperation | None = None
        """The operation with which the queue has taken over a direct call."""
        arrays = {"keys": self.keys, "results": results, "spans": self._spans}
        arrays |= {"buffers": self.buffers, "lengths": self.lengths}
        arrays |= {"named_addrs": addrs, "rkeys": rkeys}
        addresses = {name: array.ctypes.data for name, array in arrays.items()}
        for name, value in {**constants, **addresses}.items():
            self.words[_AT[name]] = value

    def set_patience(self, patience_ms: int) -> None:
        """Limit the prepared STORE's wait for room, until its operation ends."""
        self.words[_AT["part_offset"]] = patience_ms

    def ask_for_parts(self, offset: int) -> None:
        """Make the loaded RETRIEVE one of parts, whose buffers may be shorter than a block."""
        words, self.has_options = self.words, True
        words[_AT["command_flags"]], words[_AT["part_offset"]] = _PART, offset
        words[_AT["block_bytes"]] = 0

    def use_checksums(self, opcode: int, count: int) -> None:
        """Send checksums with a STORE of listed buffers, or let ``verify`` check a RETRIEVE."""
        words, self.has_options = self.words, True
        if opcode == RETRIEVE:
            self._verified_count = count
            return
        self._sums = np.zeros(count, np.uint32)
        crc_blocks(self.buffers[:count], self.lengths[:count], self._sums)
        words[_AT["command_flags"]], words[_AT["checksums"]] = _CHECKSUM, self._sums.ctypes.data

    def verify(self) -> None:
        """Check the delivered blocks, while the caller's buffers are still lent."""
        if count := self._verified_count:
            mark_mismatches(self._results[:count], self.buffers[:count])

    def clear_options(self) -> None:
        """Undo ``ask_for_parts`` and ``use_checksums`` for the job's next call."""
        words = self.words
        words[_AT["command_flags"]] = words[_AT["part_offset"]] = words[_AT["checksums"]] = 0
        words[_AT["block_bytes"]] = self._block_bytes
        self._verified_count, self.has_options = 0, False

    def limit_staging(self, nbytes: int) -> None:
        """Set the most bytes that the job's calls stage."""
        self.words[_AT["staging_bytes"]] = nbytes

    def set_stay(self, stay_ns: int) -> None:
        """Limit the wait of the job's direct calls in compiled code."""
        self.words[_AT["stay_ns"]] = stay_ns

    def name_rows(self, sources: Any, targets: Any) -> None:
        """Make the rows of two arrays the buffers of an OFFLOAD."""
        first = address_of(sources[:1]), sources.strides[0], sources.shape[1]
        second = address_of(targets[:1]), targets.strides[0], targets.shape[1]
        _ROWS.pack_into(self.words, _ROWS_AT, *first, *second)

    def name_pairs(self, sources: BlockList, targets: BlockList) -> None:
        """Make two lists the buffers of an OFFLOAD."""
        end = 2 * len(sources)
        self.words[_AT["source_bytes"]] = 0
        self.buffers[:end:2], self.lengths[:end:2] = sources.addrs, sources.lengths
        self.buffers[1:end:2], self.lengths[1:end:2] = targets.addrs, targets.lengths

    def names_buffers(self, opcode: int, count: int) -> bool:
        """Whether the prepared command names registered memory of the caller's."""
        if opcode in (STORE, RETRIEVE):
            rkeys, staging = self._rkeys[:count], self.staging
            return bool(((rkeys != staging.region.rkey) & (rkeys != staging.window_key)).any())
        return opcode == OFFLOAD

    def result(self, opcode: int, count: int) -> Any:
        """Copy the results into the form that the API returns."""
        if opcode == MATCH:
            return self._matched[0]
        statuses, lengths, sums = self._columns
        if opcode == RETRIEVE:
            return RetrieveResult(
                statuses[:count].copy(), lengths[:count].copy(), sums[:count].copy()
            )
        if opcode == OFFLOAD:
            return statuses[1:count:2].copy(), lengths[1:count:2].copy()
        if opcode == STORE:
            return StoreResult.of_answers(statuses[:count].copy(), self.lengths, lengths)
        return self._statuses[:count] == _OK if opcode == EXIST else self._statuses[:count].copy()


class SingleOperation(Operation[Any]):
    """The operation of a prepared ``SingleJob``, which may be in flight already."""

    def __init__(self, job: SingleJob) -> None:
        words = job.words
        super().__init__(TimedKeys(job.keys[: words[_AT["key_count"]]], job.deadline_ns))
        self.opcode = _OPCODES[words[_AT["opcode"]]]
        self.job = job
        self._begun = False
        self._staged_bytes = words[_AT["staged_bytes"]]
        self.needs_staging = bool(self._staged_bytes) and not words[_AT["linked"]]
        job.staged_addr = None
        if self._staged_bytes and not self.needs_staging:
            # A direct call began with empty staging, so this is the piece that it uses.
            job.staged_addr = job.staging.allocate(self._staged_bytes)

    @property
    def exhausted(self) -> bool:
        """True once the queue has the job."""
        return self._begun

    @property
    def lends_buffers(self) -> bool:
        """True while the agent may read or write the caller's memory in place."""
        return bool(self._open) and self.job.names_buffers(self.opcode, len(self.keys))

    def next_job(self) -> Job | None:
        """Return the job once, as soon as it has its staging."""
        if self._begun:
            return None
        job = self.job
        if self.needs_staging:
            job.staged_addr = job.staging.allocate(self._staged_bytes)
            if job.staged_addr is None:
                return None
            stage(job.single_address, Address(job.staged_addr))
        self._begun = True
        return self._opened(job)

    def result(self) -> Any:
        """The result of the call; read it before the job is reused."""
        return self.job.result(self.opcode, len(self.keys))

    def _settle(self, job: Job) -> None:
        if job.staged_addr is not None:
            deliver(self.job.single_address)
        self.job.verify()

    def _release(self, job: Job) -> None:
        self.job.set_patience(0)
        addr, job.staged_addr, self.job.owners = job.staged_addr, None, None
        if addr is not None:
            self.job.words[_AT["staging"]] = self.job.staging.region.addr
            self.job.staging.release(addr)
