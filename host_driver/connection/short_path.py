"""The short path, for calls that fit one capsule.

A blocking call enters compiled code once and returns with its response. So does a lone asyncio call
whose response comes at once; any other prepares its job in one step. Each method returns None for a
call that it does not take; the general path, ``Session``, then runs that call or explains what is
wrong with it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from time import monotonic_ns
from typing import Any

import numpy as np

from host_driver.command_queue._single_kernels import prepare
from host_driver.command_queue.interrupts import deferring, undoing
from host_driver.command_queue.poller import LONG_STAY_NS, STAY_LIMIT_NS, Poller
from host_driver.command_queue.records import Left
from host_driver.command_queue.single_job import OFFLOAD, RETRIEVE, SingleJob, SingleOperation
from host_driver.config import DriverConfig
from host_driver.connection.backoff import Backoff
from host_driver.operations.buffers import OFFSET_LIMIT, BlockList, Blocks, Keys, block_list
from host_driver.operations.typed_buffers import require_stored_type
from host_driver.regions.registrations import Registrations
from host_driver.regions.staging import Staging
from host_driver.tracing import CallSpans
from kvlane.limits import KEY_BYTES, MAX_KEYS_PER_CAPSULE, MAX_QUEUE_DEPTH

MOST_STAGED_BYTES = 16 << 20
"""Larger calls take the general path, which lets other calls use staging meanwhile."""

LOOP_STAY_NS = 200_000
"""Longest wait of an event loop for a response: about the cost of two switches of threads."""

_MOST_LOOP_BYTES = 1 << 20
"""An event loop moves no more bytes itself."""

_MOST_VERIFIED_BYTES = 256 << 10
"""Larger calls with checksums take the general path, which computes them while blocks travel."""

NO_BLOCKS = np.empty((0, 0), np.uint8)
_BYTES = NO_BLOCKS.dtype
_DONE, _DECLINED = Left.DONE.value, Left.DECLINED.value
_KEY_LENGTHS = {KEY_BYTES}


class ShortPath:
    """The short path of one session. Any thread may call."""

    def __init__(
        self,
        poller: Poller,
        memory: Registrations,
        staging: Staging,
        config: DriverConfig,
        block_bytes: int,
    ) -> None:
        self._poller, self._memory = poller, memory
        self._timeout_ns = config.operation_timeout_ms * 1_000_000
        self._is_closed = False
        self.spans: CallSpans | None = None
        self.quantised_type = ""
        self.attempts = Backoff()
        """Spaces the calls of ``attempt`` while responses come late."""
        self._verifies = config.verify_checksums
        self._free: deque[SingleJob] = deque(maxlen=MAX_QUEUE_DEPTH)
        constants = poller.direct_constants() | {
            "long_stay_ns": max(min(LONG_STAY_NS, self._timeout_ns), STAY_LIMIT_NS),
            "block_bytes": block_bytes,
            "staging": staging.region.addr,
            "staging_rkey": staging.region.rkey,
            "staging_bytes": min(staging.ready_bytes, MOST_STAGED_BYTES),
        }
        self._new_job = partial(SingleJob, staging, constants)

    def call(
        self,
        opcode: int,
        keys: Keys,
        blocks: Blocks = NO_BLOCKS,
        offset: int | None = None,
        loaded: SingleJob | None = None,
    ) -> Any:
        """Run a blocking call, and return its result. ``loaded`` is a job from ``_load``."""
        job, rows = (
            self._load(opcode, keys, blocks, offset) if loaded is None else (loaded, NO_BLOCKS)
        )
        if job is None:
            return None
        count = len(keys)
        cancel = partial(self._poller.cancel_direct, job)
        ended = undoing(cancel, self._run, job, opcode, count, rows)
        if ended is False:
            self._decline(job)
            return None
        if ended is not True:
            return self.result_of(ended)
        return self._take_result(job, opcode, count)

    def _take_result(self, job: SingleJob, opcode: int, count: int) -> Any:
        if job.has_options:
            job.verify()
        result = job.result(opcode, count)
        job.owners = None
        self._free.append(job)
        return result

    def _run(self, job: SingleJob, opcode: int, count: int, rows: Any) -> SingleOperation | bool:
        """Return the call's ended operation; or, if it has none, whether it was made."""
        poller, regions = self._poller, self._memory.snapshot
        left = poller.call_directly(job, opcode, count, rows, regions)
        if left == _DONE:
            return True
        if left != _DECLINED:
            return deferring(poller.finish_direct, job, left)
        if poller.has_room() and prepare(job.single_address, opcode, count, rows, regions, False):
            poller.run(operation := SingleOperation(job))
            return operation
        return False

    async def attempt(
        self,
        await_end: Callable[[SingleOperation], Awaitable[None]],
        opcode: int,
        keys: Keys,
        blocks: Blocks = NO_BLOCKS,
        offset: int | None = None,
    ) -> Any:
        """Make a direct call in an event loop, and return its result. After ``LOOP_STAY_NS`` the
        poller's thread takes over, and ``await_end`` waits for it."""
        job, rows = self._load(opcode, keys, blocks, offset)
        if job is None:
            return None
        poller, count, left = self._poller, len(keys), _DECLINED
        nbytes = job.lengths[:count].sum() if isinstance(job.owners, BlockList) else rows.size
        try:
            if nbytes <= _MOST_LOOP_BYTES:
                job.set_stay(LOOP_STAY_NS)
                late_ns = monotonic_ns() + LOOP_STAY_NS
                left = poller.call_directly(job, opcode, count, rows, self._memory.snapshot)
                job.set_stay(STAY_LIMIT_NS)
                # The poller's thread ends a call early if it was not parked; it parks afterwards.
                if left == _DONE or monotonic_ns() >= late_ns:
                    self.attempts.note(has_worked=left == _DONE)
            if left not in (_DONE, _DECLINED):
                await await_end(operation := deferring(poller.leave_direct, job, left))
        except asyncio.CancelledError:  # ``await_end`` has cancelled the operation
            job.operation = None
            raise
        except BaseException:
            try:
                deferring(poller.cancel_direct, job)
            finally:
                deferring(poller.cancel_direct, job)  # a second handler may have raised first
            raise
        if left == _DECLINED:
            self._decline(job)
            return None
        if left != _DONE:
            job.operation = None
            return self.result_of(operation)
        result = self._take_result(job, opcode, count)
        await asyncio.sleep(0)  # or a task that makes call after call would starve all others
        return result

    def offload(self, packed_steps: bytes, sources: Any, targets: Any) -> Callable[[], Any] | None:
        """Load an OFFLOAD over two arrays of byte rows, or two ``BlockList``; return its call.

        The call blocks and returns statuses and lengths; an error carries both in ``results``.
        """
        count = 2 * len(sources)
        if len(packed_steps) > count * KEY_BYTES or count > MAX_KEYS_PER_CAPSULE:
            return None
        keys: Any = np.ndarray(
            (count, KEY_BYTES), _BYTES, packed_steps.ljust(count * KEY_BYTES, b"\0")
        )
        if (job := self._load(OFFLOAD, keys, NO_BLOCKS)[0]) is None:
            return None
        job.owners = sources, targets
        if type(sources) is np.ndarray:
            job.name_rows(sources, targets)
        else:
            job.name_pairs(sources, targets)
        return partial(self.call, OFFLOAD, keys, NO_BLOCKS, None, job)

    def operation(
        self, opcode: int, keys: Keys, blocks: Blocks = NO_BLOCKS, offset: int | None = None
    ) -> SingleOperation | None:
        """Prepare a call for the poller's thread; ``result_of`` follows its end."""
        if not self._poller.has_room():
            return None
        job, rows = self._load(opcode, keys, blocks, offset)
        if job is None:
            return None
        if prepare(job.single_address, opcode, len(keys), rows, self._memory.snapshot, False):
            return SingleOperation(job)
        self._decline(job)
        return None

    def result_of(self, operation: SingleOperation) -> Any:
        """Return an ended operation's result or raise its error, and reuse its job."""
        result = operation.outcome()
        self._free.append(operation.job)
        return result

    def close(self) -> None:
        """Take no more calls, and free the idle jobs."""
        self._is_closed = True
        self._free.clear()

    def _load(
        self, opcode: int, keys: Any, blocks: Any, offset: int | None = None
    ) -> tuple[SingleJob | None, Any]:
        """Copy the keys into a free job; return it with the ``rows`` of ``prepare``."""
        if type(keys) is np.ndarray and keys.dtype is _BYTES and keys.ndim == 2:
            packed = keys.tobytes() if len(keys) <= MAX_KEYS_PER_CAPSULE else b""
        else:
            packed = _joined(keys)
        if self._is_closed or not packed or len(packed) != (count := len(keys)) * KEY_BYTES:
            return None, None
        listed, verifies = None, False
        if blocks is not NO_BLOCKS:
            is_array = type(blocks) is np.ndarray and blocks.ndim >= 2
            is_usable = (is_array or type(blocks) is list) and len(blocks) == count
            if not is_usable or not (offset is None or _is_offset(offset)):
                return None, None
            verifies = self._verifies and offset is None  # a checksum covers a whole block
            if verifies or not (
                is_array and blocks.dtype is _BYTES and blocks.ndim == 2 and blocks.flags.carray
            ):
                listed = self._listed(opcode, blocks)
                if verifies and listed.lengths.sum() > _MOST_VERIFIED_BYTES:
                    return None, None
        if self.spans is not None and not self.spans.skips():
            return None, None
        try:
            job = self._free.pop()
        except IndexError:
            job = self._new_job()
        job.key_bytes[: len(packed)] = packed
        job.deadline_ns = monotonic_ns() + self._timeout_ns
        if job.has_options:
            job.clear_options()
        if offset is not None:
            job.ask_for_parts(offset)
        if listed is None:
            job.owners = blocks
            return job, blocks
        job.buffers[:count], job.lengths[:count], job.owners = listed.addrs, listed.lengths, listed
        if verifies:
            job.use_checksums(opcode, count)
        return job, NO_BLOCKS

    def _listed(self, opcode: int, blocks: Blocks) -> BlockList:
        if opcode == RETRIEVE:
            return block_list(blocks, name="into", writable=True)
        listed = block_list(blocks, name="blocks", writable=False)
        require_stored_type(listed.owners, self.quantised_type)
        return listed

    def _decline(self, job: SingleJob) -> None:
        """Undo ``_load`` for a call that takes the general path after all."""
        job.limit_staging(min(job.staging.ready_bytes, MOST_STAGED_BYTES))  # it may have grown
        if self.spans is not None:
            self.spans.take_back()
        job.owners = None
        self._free.append(job)


def _is_offset(offset: object) -> bool:
    return type(offset) is int and 0 <= offset < OFFSET_LIMIT


def _joined(keys: Any) -> bytes:
    """Join a list of keys; return nothing for any other argument."""
    if type(keys) is not list or len(keys) > MAX_KEYS_PER_CAPSULE:
        return b""
    try:
        return b"".join(keys) if set(map(len, keys)) == _KEY_LENGTHS else b""
    except TypeError:
        return b""
