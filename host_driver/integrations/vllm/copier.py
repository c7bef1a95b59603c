"""The staging memory and the thread that move blocks between vLLM's cache and the agent."""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.agent_link import AgentLink, unbroken
from host_driver.integrations.vllm.figures import Figures
from host_driver.integrations.vllm.plan import BlockRun
from kvlane.keys import adopted_key

_logger = logging.getLogger(__name__)


class Cache(Protocol):
    """The part of ``PagedCache`` that transfers use."""

    block_bytes: int

    def gather(self, block_ids: Sequence[int], rows: NDArray[np.uint8]) -> None:
        """Copy each block into one row."""

    def scatter(
        self, rows: NDArray[np.uint8], block_ids: Sequence[int], first_layer: int = 0
    ) -> None:
        """Copy rows into blocks, or into some layers of them."""


@dataclass(frozen=True, slots=True)
class Copier:
    """The resources of one copy thread."""

    link: AgentLink
    caches: Sequence[Cache]
    """One for each group."""
    roots: Sequence[bytes]
    """The root keys of the equal parts in which this rank stores a block."""
    staging: NDArray[np.uint8]
    """This thread's registered memory, which holds at least one block of any group."""
    figures: Figures
    deadline_s: float
    """No part of a transfer starts later than this after the transfer was queued."""
    clock_s: Callable[[], float] = time.monotonic

    def keys(self, names: Iterable[bytes]) -> list[bytes]:
        """The keys of this rank's parts of blocks."""
        return [adopted_key(root, name) for name in names for root in self.roots]

    def parts(self, run: BlockRun) -> Iterator[tuple[slice, NDArray[np.uint8]]]:
        """Cut a run into what the staging holds at once; yield the positions and their rows."""
        block_bytes, memory = self.caches[run.group].block_bytes, self.staging.reshape(-1)
        at_once = len(memory) // block_bytes
        for start in range(0, len(run.names), at_once):
            count = min(at_once, len(run.names) - start)
            yield slice(start, start + count), memory[: count * block_bytes].reshape(count, -1)

    def retrieve(self, names: list[bytes], rows: NDArray[np.uint8]) -> int:
        """Retrieve blocks into ``rows``, and count those before the first miss."""
        keys = self.keys(names)
        result = self.link.call(lambda dpu: dpu.retrieve(keys, rows.reshape(len(keys), -1)), None)
        return 0 if result is None else unbroken(result.ok) // len(self.roots)

    def store(self, names: list[bytes], rows: NDArray[np.uint8], positions: list[int]) -> int:
        """Store ``rows``, and count the blocks that the agent now has."""
        keys = self.keys(names)
        kept = self.link.store(keys, rows.reshape(len(keys), -1), positions)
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
