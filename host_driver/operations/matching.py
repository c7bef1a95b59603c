"""MATCH operations, which find the stored prefix of chains."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.jobs import Job, JobKeys
from host_driver.operations._chain_kernels import follow_chains, list_chains, write_spans
from host_driver.operations.base import Operation, TimedKeys
from host_driver.operations.buffers import KeyChains
from kvlane.capsule import CHAIN_HINT, HEARTBEAT_KEY, MAX_HINTED_KEYS, KeyArray, Mark, Opcode
from kvlane.limits import MAX_KEYS_PER_CAPSULE

_UNKNOWN = -1
_CHECK_KEY = np.frombuffer(HEARTBEAT_KEY, np.uint8).reshape(1, -1)
_STRETCH_KEYS = MAX_KEYS_PER_CAPSULE - len(_CHECK_KEY)
_HINT_GRACE_NS = 10_000_000_000
"""An overdue command ends the connection, so hints get more time than their MATCH has left."""


class _MarkedChecks(Operation[None]):
    """Checks that only tell the agent something. They copy their keys."""

    opcode = Opcode.EXIST

    def __init__(self, stretches: Iterable[KeyArray], mark: int, deadline_ns: int) -> None:
        parts: list[KeyArray] = []
        self._spans: list[tuple[int, int]] = []
        self._mark = mark
        end = 0
        for stretch in stretches:
            parts += (_CHECK_KEY, stretch)
            start = end
            end += len(_CHECK_KEY) + len(stretch)
            self._spans.append((start, end))
        super().__init__(TimedKeys(np.concatenate(parts), deadline_ns))

    @property
    def exhausted(self) -> bool:
        """True once the one job is out."""
        return not self._spans

    def next_job(self) -> Job | None:
        """Return the single job, which has all checks."""
        if self.exhausted:
            return None
        statuses = np.empty(len(self.keys), np.uint8)
        batch = JobKeys(self.keys, np.array(self._spans, np.int64), statuses)
        self._spans.clear()
        return self._opened(Job(self.opcode, batch, part_offset=self._mark))

    def result(self) -> None:
        """There is no result."""


class ChainHints(_MarkedChecks):
    """Hints that tell the agent the order of chains which exceed one capsule.

    A chain's stretches overlap by one key and go out last first, so its head becomes the newest.
    """

    def __init__(self, chains: list[KeyArray], deadline_ns: int) -> None:
        stretches = (
            chain[first : first + _STRETCH_KEYS]
            for chain in chains
            for first in reversed(range(0, len(chain) - 1, _STRETCH_KEYS - 1))
        )
        super().__init__(stretches, CHAIN_HINT, deadline_ns)


class LackReport(_MarkedChecks):
    """Tells the agent of blocks that the host lacks, for the hit rate. Nobody awaits it."""

    def __init__(self, chains: list[KeyArray], mark: Mark, deadline_ns: int) -> None:
        stretches = (
            chain[first : first + _STRETCH_KEYS]
            for chain in chains
            for first in range(0, len(chain), _STRETCH_KEYS)
        )
        super().__init__(stretches, int(mark), deadline_ns + _HINT_GRACE_NS)


class _Chains[T](Operation[T]):
    """Sends a chain's next capsule only if all earlier keys were stored.

    All chains advance together: each job has one command for every chain that may match further.
    """

    opcode = Opcode.MATCH

    def __init__(self, request: TimedKeys, ends: NDArray[np.int64], mark: Mark) -> None:
        """``ends`` has the index after each chain's last key."""
        super().__init__(request)
        self._ends = ends
        self._mark = mark
        self._matched = np.zeros(len(ends), np.int64)
        self._going = np.empty(len(ends), np.int64)
        """The first ``_count`` entries are the chains that may match further."""
        self._count = list_chains(ends, self._going)
        self._asked: JobKeys | None = None

    @property
    def exhausted(self) -> bool:
        """True when every chain has been followed to its end."""
        return self._count == 0

    def next_job(self) -> Job | None:
        """The next command of every chain that may go on; None while answers are due."""
        if self._asked is not None or self.exhausted:
            return None
        spans, results = np.empty((self._count, 2), np.int64), np.empty(self._count, np.int64)
        write_spans(self._ends, self._matched, self._going, spans)
        results.fill(_UNKNOWN)
        batch = JobKeys(self.keys, spans, results)
        job = self._opened(Job(self.opcode, batch, part_offset=int(self._mark)))
        self._asked = batch
        return job

    def _settle(self, job: Job) -> None:  # noqa: ARG002
        batch, self._asked = self._asked, None
        if batch is None:
            return
        self._count = follow_chains(
            self._ends, self._matched, self._going, batch.spans, batch.results
        )
        if len(self.keys) > MAX_KEYS_PER_CAPSULE and self.exhausted and self.error is None:
            self.sequel = self._hints()
            if self.sequel is not None and self._mark == Mark.NONE:
                self.sequel.sequel = self._rests()

    def _hints(self) -> ChainHints | None:
        """Return the hints for the long chains. They copy the keys, which the caller may reuse."""
        chains = [
            self.keys[start : min(end, start + MAX_HINTED_KEYS)]
            for start, end in pairwise([0, *self._ends.tolist()])
            if end - start > MAX_KEYS_PER_CAPSULE
        ]
        return ChainHints(chains, self.deadline_ns + _HINT_GRACE_NS) if chains else None

    def _rests(self) -> LackReport | None:
        """Return the report of the keys that were not sent, because an earlier one has missed."""
        ends = self._ends
        sent = (self._matched // MAX_KEYS_PER_CAPSULE + 1) * MAX_KEYS_PER_CAPSULE
        firsts = ends - np.diff(ends, prepend=0) + sent
        rests = [self.keys[firsts[at] : ends[at]] for at in np.flatnonzero(firsts < ends)]
        return LackReport(rests, Mark.REST, self.deadline_ns) if rests else None


class MatchOperation(_Chains[int]):
    """The longest stored prefix of one chain."""

    def __init__(self, request: TimedKeys) -> None:
        super().__init__(request, np.array([len(request.keys)], np.int64), Mark.NONE)

    def result(self) -> int:
        """The prefix's length in keys."""
        return int(self._matched[0])


class MatchEachOperation(_Chains[NDArray[np.int64]]):
    """The longest stored prefix of each of many chains."""

    def __init__(self, chains: KeyChains, deadline_ns: int, mark: Mark = Mark.NONE) -> None:
        super().__init__(TimedKeys(chains.keys, deadline_ns), chains.ends, mark)

    def result(self) -> NDArray[np.int64]:
        """Each prefix's length in keys."""
        return self._matched
