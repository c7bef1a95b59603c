"""The resources and the thread that move blocks between vLLM's cache and the agent."""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.agent_link import AgentLink, unbroken
from host_driver.integrations.vllm.figures import Figures
from host_driver.integrations.vllm.staging import Staging, Wait
from kvlane.keys import adopted_key

_logger = logging.getLogger(__name__)


class Cache(Protocol):
    """The part of ``PagedCache`` that transfers use."""

    block_bytes: int

    def gather(self, block_ids: Sequence[int], rows: NDArray[np.uint8]) -> Wait | None:
        """Copy each block into one row. Return a wait if the copy has not ended."""

    def scatter(
        self, rows: NDArray[np.uint8], block_ids: Sequence[int], first_layer: int = 0
    ) -> Wait | None:
        """Copy rows into blocks, or into some layers of them. Return a wait like ``gather``."""


class Deadline:
    """Limits the time that transfers spend without progress.

    Its clock runs only during calls to the agent that move no block. So neither the device's work
    nor a long transfer uses it up, and queued transfers all share one wait for a frozen agent.
    """

    def __init__(self, limit_s: float, clock_s: Callable[[], float]) -> None:
        self._limit_s, self._clock_s = limit_s, clock_s
        self.stalled_s = 0.0
        """The reading of that clock. A transfer notes it when it is queued."""
        self._progress_s = 0.0
        """The reading when a block last moved."""

    def has_passed(self, queued_s: float) -> bool:
        """Whether a transfer that was queued at this reading must make no further call."""
        return self.stalled_s - max(queued_s, self._progress_s) >= self._limit_s

    def watch(self, call: Callable[[], NDArray[np.bool_]]) -> NDArray[np.bool_]:
        """Make a call that marks the blocks which it has moved."""
        begun = self._clock_s()
        moved = call()
        if moved.any():
            self._progress_s = self.stalled_s
        else:
            self.stalled_s += self._clock_s() - begun
        return moved


class Copier:
    """The resources of one copy thread."""

    def __init__(
        self,
        link: AgentLink,
        caches: Sequence[Cache],
        roots: Sequence[Sequence[bytes]],
        staging: NDArray[np.uint8],
        figures: Figures,
        deadline_s: float,
        clock_s: Callable[[], float] = time.monotonic,
    ) -> None:
        """``staging`` is registered memory, whose rows hold a block of any group."""
        self.link, self.figures, self.clock_s = link, figures, clock_s
        self.caches = caches
        """One for each group."""
        self.roots = roots
        """For each group, the root keys of the equal parts in which this rank stores a block."""
        self.staging = Staging(staging)
        self.deadline = Deadline(deadline_s, clock_s)

    def keys(self, names: Iterable[bytes], group: int = 0) -> list[bytes]:
        """The keys of this rank's parts of blocks."""
        return [adopted_key(root, name) for name in names for root in self.roots[group]]

    def retrieve(self, group: int, names: list[bytes], rows: NDArray[np.uint8]) -> int:
        """Retrieve blocks into ``rows``, and count those before the first miss."""
        keys = self.keys(names, group)
        parts, none = rows.reshape(len(keys), -1), np.zeros(len(keys), np.bool_)
        came = self.deadline.watch(
            lambda: self.link.call(lambda dpu: dpu.retrieve(keys, parts).ok, none)
        )
        return unbroken(came) // len(self.roots[group])

    def store(
        self, group: int, names: list[bytes], rows: NDArray[np.uint8], positions: list[int]
    ) -> int:
        """Store ``rows``, and count the blocks that the agent now has."""
        keys = self.keys(names, group)
        parts = rows.reshape(len(keys), -1)
        kept = self.deadline.watch(lambda: self.link.store(keys, parts, positions))
        return int(kept.reshape(len(names), -1).all(axis=1).sum())

    def count_loads(self, loads: int, loaded: int, missing: int, nbytes: int, begun: float) -> None:
        """Count ``loads`` requests, whose loading started at the time ``begun``."""
        self.figures.add(
            loads=loads,
            loaded_blocks=loaded,
            loaded_bytes=nbytes,
            missing_blocks=missing,
            load_seconds=self.clock_s() - begun,
        )


class CopyThread:
    """A thread that does one job after the other."""

    def __init__(self, name: str, do: Callable[[Any], None]) -> None:
        self._jobs: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._do = do
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def put(self, job: Any) -> None:
        """Queue a job."""
        self._jobs.put(job)

    def close(self) -> None:
        """Return when all jobs are done."""
        self._jobs.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            try:
                self._do(job)
            except Exception:
                # The job has reported its own failure, so go on with the next.
                _logger.exception("kvlane: blocks were not moved")
