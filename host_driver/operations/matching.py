"""MATCH operations, which find the stored prefix of chains."""

from __future__ import annotations

from itertools import pairwise
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.jobs import Job, JobKeys
from host_driver.operations._chain_kernels import follow_chains, list_chains, write_spans
from host_driver.operations.base import Operation, TimedKeys
from host_driver.operations.buffers import KeyChains
from kvlane.capsule import CHAIN_HINT, HEARTBEAT_KEY, MAX_HINTED_KEYS, KeyArray, Opcode
from kvlane.limits import MAX_KEYS_PER_CAPSULE

_UNKNOWN = -1
_CHECK_KEY = np.frombuffer(HEARTBEAT_KEY, np.uint8).reshape(1, -1)
_STRETCH_KEYS = MAX_KEYS_PER_CAPSULE - len(_CHECK_KEY)
_HINT_GRACE_NS = 10_000_000_000
"""An overdue command ends the connection, so hints get more time than their MATCH has left."""

T = TypeVar("T")


class ChainHints(Operation[None]):
    """Hints that tell the agent the order of chains which exceed one capsule.

    A chain's stretches overlap by one key and go out last first, so its head becomes the newest.
    """

    opcode = Opcode.EXIST

    def __init__(self, chains: list[KeyArray], deadline_ns: int) -> None:
        parts: list[KeyArray] = []
        self._spans: list[tuple[int, int]] = []
        end = 0
        for chain in chains:
            for first in reversed(range(0, len(chain) - 1, _STRETCH_KEYS - 1)):
                stretch = chain[first : first + _STRETCH_KEYS]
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
        """Return the single job, which has all hints."""
        if self.exhausted:
            return None
        statuses = np.empty(len(self.keys), np.uint8)
        batch = JobKeys(self.keys, np.array(self._spans, np.int64), statuses)
        self._spans.clear()
        return self._opened(Job(self.opcode, batch, part_offset=CHAIN_HINT))

    def result(self) -> None:
        """Hints have no result."""


class _Chains(Operation[T]):
    """Sends a chain's next capsule only if all earlier keys were stored.

    All chains advance together: each job has one command for every chain that may match further.
    """

    opcode = Opcode.MATCH

    def __init__(self, request: TimedKeys, ends: NDArray[np.int64]) -> None:
        """``ends`` has the index after each chain's last key."""
        super().__init__(request)
        self._ends = ends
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
        job = self._opened(Job(self.opcode, batch))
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

    def _hints(self) -> ChainHints | None:
        """Return the hints for the long chains. They copy the keys, which the caller may reuse."""
        chains = [
            self.keys[start : min(end, start + MAX_HINTED_KEYS)]
            for start, end in pairwise([0, *self._ends.tolist()])
            if end - start > MAX_KEYS_PER_CAPSULE
        ]
        return ChainHints(chains, self.deadline_ns + _HINT_GRACE_NS) if chains else None


class MatchOperation(_Chains[int]):
    """The longest stored prefix of one chain."""

    def __init__(self, request: TimedKeys) -> None:
        super().__init__(request, np.array([len(request.keys)], np.int64))

    def result(self) -> int:
        """The prefix's length in keys."""
        return int(self._matched[0])


class MatchEachOperation(_Chains[NDArray[np.int64]]):
    """The longest stored prefix of each of many chains."""

    def __init__(self, chains: KeyChains, deadline_ns: int) -> None:
        super().__init__(TimedKeys(chains.keys, deadline_ns), chains.ends)

    def result(self) -> NDArray[np.int64]:
        """Each prefix's length in keys."""
        return self._matched
