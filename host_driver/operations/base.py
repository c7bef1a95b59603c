"""The base of all operations, and the two that return one status byte for each key."""

from __future__ import annotations

import copy
import itertools
import logging
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.jobs import Job, JobKeys, full_spans
from host_driver.regions.table import Region
from kvlane.capsule import CommandStatus, KeyArray, KeyStatus, Opcode
from kvlane.errors import (
    CreditError,
    DrainingError,
    KvlaneError,
    OverQuotaError,
    PermissionDeniedError,
    ProtocolError,
    SessionNotFoundError,
    TransferError,
)

_REFUSALS: dict[CommandStatus, type[KvlaneError]] = {
    CommandStatus.BAD_SESSION: SessionNotFoundError,
    CommandStatus.TOO_MANY_IN_FLIGHT: CreditError,
    CommandStatus.DRAINING: DrainingError,
    CommandStatus.INTERNAL: TransferError,
    CommandStatus.DENIED: PermissionDeniedError,
    CommandStatus.OVER_QUOTA: OverQuotaError,
}
_REMEDIES = {
    CommandStatus.DENIED: "; grant this identity the operation in the agent's policy file",
    CommandStatus.OVER_QUOTA: "; `kvlane status` names the tenant's quotas and the remedy",
}
_ABORTED = int(KeyStatus.ABORTED)
_OK = int(KeyStatus.OK)
_serials = itertools.count()
_logger = logging.getLogger(__name__)


def same_error(error: KvlaneError) -> KvlaneError:
    """Return a copy of an error without its traceback.

    One instance raised in two tasks mixes tracebacks. An error that is both stored and raised
    forms a cycle through the frames of its traceback, which keeps their buffers alive.
    """
    return copy.copy(error)


@dataclass(frozen=True, slots=True)
class TimedKeys:
    """An operation's keys and deadline."""

    keys: KeyArray
    deadline_ns: int


class Operation[T]:
    """One call of the API. It ends once, when its last job has ended.

    Jobs change under the poller's lock; any thread may read ``ended``. An exception may interrupt
    the end of a job, which is then repeated, so every step of it is idempotent.
    """

    opcode: Opcode
    needs_staging = False
    """True if ``next_job`` depends on free staging space."""
    trace: NDArray[np.uint8] | None = None
    """The ids of a sampled call's span, which its commands carry."""
    sequel: Operation[None] | None = None
    """An operation that the queue submits after this one, and that no caller awaits."""
    is_cancelled = False
    """True once its caller has left: no job begins, and no result is copied out of staging."""
    spare_memory: NDArray[np.uint8] | None = None
    """The memory that replaces a cancelled call's buffers in the window."""

    def __init__(self, request: TimedKeys) -> None:
        self.keys = request.keys
        self.deadline_ns = request.deadline_ns
        self.serial = next(_serials)
        """Its place among all calls of the process."""
        self.error: KvlaneError | None = None
        self.ended = False
        self.regions: tuple[Region, ...] = ()
        """The regions that its descriptors name; they must be announced first."""
        self._open: set[Job] = set()
        self._callbacks: deque[Callable[[], None]] = deque()

    def result(self) -> T:
        """The result of the call, once it has ended well."""
        raise NotImplementedError

    @property
    def exhausted(self) -> bool:
        """True once ``next_job`` has returned the last job."""
        raise NotImplementedError

    def next_job(self) -> Job | None:
        """Return the next job, or None if none can start now."""
        raise NotImplementedError

    @property
    def open_jobs(self) -> Iterable[Job]:
        """Jobs that were given out and have not ended."""
        return self._open

    @property
    def lends_buffers(self) -> bool:
        """True while the agent may read or write the caller's memory in place."""
        return bool(self._open and self.regions)

    def cancel(self) -> Operation[Any]:
        """Set ``is_cancelled``, and return the operation that has the commands."""
        self.is_cancelled = True
        return self

    def includes(self, other: Operation[Any]) -> bool:
        """Return whether the commands of ``other`` are this call's."""
        return other is self

    def when_ended(self, callback: Callable[[], None]) -> None:
        """Add a callback before submission. It runs in the ending thread, possibly twice."""
        self._callbacks.append(callback)

    def give_up(self, error: KvlaneError) -> None:
        """End with an error, unless already ended. No transfer may touch the buffers any more."""
        if not self.ended:
            self.note(error)
        for job in list(self._open):
            self._close(job)
        self.finish()

    def leave(self, error: KvlaneError) -> None:
        """End in a forked child, without callbacks; the open jobs go on in the parent."""
        self.note(error)
        self._callbacks.clear()
        self._open.clear()
        self.ended = True

    def note(self, error: KvlaneError) -> None:
        """Record the error that the operation will end with; the first one wins."""
        if self.error is None:
            self.error = same_error(error)

    def raise_error(self) -> None:
        """Raise the operation's error, if any, with the partial result in ``results``."""
        if self.error is not None:
            raise self._with_results(same_error(self.error))

    def _with_results(self, error: KvlaneError) -> KvlaneError:
        error.results = self.result()
        return error

    def outcome(self) -> T:
        """Return the result of an ended operation, or raise its error."""
        self.raise_error()
        return self.result()

    def complete(self, job: Job) -> None:
        """Close a job whose commands are all answered."""
        if job.refusal:
            self.note(self._refusal(CommandStatus(job.refusal)))
        self._close(job)
        self.finish_if_done()

    def finish_if_done(self) -> None:
        """End when no job is open and none is to follow."""
        if not self._open and (self.is_cancelled or self.exhausted):
            self.finish()

    def _opened(self, job: Job) -> Job:
        if self.trace is not None:
            job.carry_trace(self.trace.ctypes.data)
        self._open.add(job)
        return job

    def _settle(self, job: Job) -> None:
        """Process a job's results, before its staging is released."""

    def _release(self, job: Job) -> None:
        """Release a job's staging."""

    def _refusal(self, status: CommandStatus) -> KvlaneError:
        kind = _REFUSALS.get(status, ProtocolError)
        remedy = _REMEDIES.get(status, "")
        return kind(f"the agent refused {self.opcode.name} as a whole: {status.name}{remedy}")

    def _close(self, job: Job) -> None:
        try:
            if not self.is_cancelled:
                self._settle(job)
            self._release(job)
        except Exception:
            # Leaking staging is better than leaving the caller waiting.
            _logger.exception("a job's staging could not be released")
        self._open.discard(job)

    def finish(self) -> None:
        """Mark the operation as ended, and run its callbacks."""
        self.ended = True
        while self._callbacks:
            try:
                self._callbacks[0]()
            except Exception:
                _logger.exception("a callback at the end of an operation failed")
            self._callbacks.popleft()


class StatusOperation[T](Operation[T]):
    """An operation whose result is one status byte for each key."""

    def __init__(self, request: TimedKeys) -> None:
        super().__init__(request)
        self._statuses = np.full(len(self.keys), _ABORTED, np.uint8)
        self._begun = False

    @property
    def exhausted(self) -> bool:
        """True once the one job is out."""
        return self._begun or not len(self.keys)

    def next_job(self) -> Job | None:
        """Return the single job, which has all commands."""
        if self.exhausted:
            return None
        batch = JobKeys(self.keys, full_spans(len(self.keys)), self._statuses)
        job = self._opened(Job(self.opcode, batch))
        self._begun = True
        return job


class ExistOperation(StatusOperation[NDArray[np.bool_]]):
    """EXIST: True where the key is stored."""

    opcode = Opcode.EXIST

    def result(self) -> NDArray[np.bool_]:
        """For each key, whether it is stored."""
        stored: NDArray[np.bool_] = self._statuses == _OK
        return stored


class DeleteOperation(StatusOperation[NDArray[np.uint8]]):
    """DELETE: ``KeyStatus`` of each key."""

    opcode = Opcode.DELETE

    def result(self) -> NDArray[np.uint8]:
        """The statuses."""
        return self._statuses
