"""Both halves of vLLM's connector before a real agent, without vLLM.

Scheduler, loads and saves are the connector's own; only the engine around them is small: requests
as ``vllm_requests`` has them, and for each rank a cache in plain memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from types import TracebackType

import numpy as np
from numpy.typing import NDArray

from host_driver import DriverConfig, SyncDpu
from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.mover.threads import Mover
from host_driver.integrations.naming import named_by_content
from host_driver.integrations.vllm.protocol.figures import Figures
from host_driver.integrations.vllm.protocol.plan import BlockRun
from host_driver.integrations.vllm.worker.block_loads import Loader
from host_driver.integrations.vllm.worker.block_saves import Saver
from host_driver.integrations.vllm.worker.staged_cache import (
    LOAD_BUFFERS,
    MOST_LOADS,
    SAVE_BUFFERS,
    StagedCache,
)
from kvlane.keys import adopted_key, root_key
from kvlane.namespace import Namespace
from kvlane.transport.shared_pages import new_shared_pages
from tests.support.driver.driver_calls import BLOCK
from tests.support.engines.memory_cache import MemoryCache
from tests.support.engines.vllm_requests import FakePool, FakeRequest, FakeStep, new_side
from tests.support.waiting import wait_until

DEADLINE_MS = 60_000
"""Longer than anything takes, so that only what is meant to fail does."""
_STAGING_BLOCKS = 16


def nothing() -> None:
    """Stand in for the wait for a device's writes, which a CPU does not need."""


class SmallRank:
    """One worker."""

    def __init__(
        self,
        target: str,
        namespace: Namespace,
        deadline_ms: int,
        block_bytes: int = BLOCK,
        **driver,
    ) -> None:
        config = DriverConfig(staging_bytes=1 << 20, **driver)
        self.root = root_key(namespace)
        self.cache = MemoryCache(block_bytes)
        self.link = AgentLink(target, namespace, config=config, deadline_ms=deadline_ms)
        self.figures = Figures()
        self._sums: dict[str, float] = {}
        self._mover = Mover([self.link], most_loads=MOST_LOADS)
        self.loader = Loader(self._mover, self._new_staged(LOAD_BUFFERS), self.figures)
        self.saver = Saver(self._mover, self._new_staged(SAVE_BUFFERS), self.figures)

    def count(self, name: str) -> float:
        """One of the figures, since the start."""
        for figure, amount in self.figures.take().items():
            self._sums[figure] = self._sums.get(figure, 0) + amount
        return self._sums.get(name, 0)

    def save(self, run: BlockRun, written: Callable[[], None] = nothing) -> None:
        """Store blocks; return when that has ended."""
        saves = self.count("saves")
        self.saver.begin(run, written)
        wait_until(lambda: self.count("saves") > saves)

    def load(self, run: BlockRun) -> set[int]:
        """Fetch blocks; those that are missing when the load has ended."""
        self.loader.begin([run], nothing)
        wait_until(lambda: run.request_id in self.loader.take_ended())
        return self.loader.take_missing()

    def has(self, names: Sequence[bytes]) -> NDArray[np.bool_]:
        """Which blocks of this rank the agent has."""
        keys = [adopted_key(self.root, name) for name in names]
        return self.link.call(lambda dpu: dpu.exist(keys), np.zeros(len(keys), np.bool_))

    def lose(self, name: bytes) -> None:
        """Have the agent lose one block of this rank, as by eviction."""
        statuses = self.link.call(lambda dpu: dpu.delete([adopted_key(self.root, name)]), None)
        assert statuses is not None
        assert not statuses.any()

    def close(self) -> None:
        """End threads and connection."""
        self._mover.close()
        self.link.close()

    def _new_staged(self, buffers: int) -> StagedCache:
        new_memory = partial(new_shared_pages, _STAGING_BLOCKS // 2 * self.cache.block_bytes)
        return StagedCache([self.cache], [[self.root]], self.link, new_memory, buffers)


class SmallEngine:
    """One engine of some ranks; two of the same model find each other's blocks."""

    def __init__(
        self,
        target: str,
        model: str,
        *,
        ranks: int = 1,
        weights_version: str = "1",
        deadline_ms: int = DEADLINE_MS,
    ) -> None:
        namespaces = [
            named_by_content(
                "small",
                Namespace(
                    model=model,
                    weights_version=weights_version,
                    tensor_rank=rank,
                    tensor_size=ranks,
                ),
            )
            for rank in range(ranks)
        ]
        self.ranks = [SmallRank(target, namespace, deadline_ms) for namespace in namespaces]
        self._asking = AgentLink(target, namespaces[0], deadline_ms=deadline_ms)
        self.pool = FakePool()
        roots = [rank.root for rank in self.ranks]
        self.scheduler = new_side(self._asking, roots, deadline_ms / 1e3, pool=self.pool)

    def promised(self, request: FakeRequest, local_tokens: int = 0) -> int:
        """Tokens that the scheduler is told it can load; it asks again until it is known."""
        while (tokens := self.scheduler.loadable_tokens(request, local_tokens)) is None:
            pass
        return tokens

    def compute(self, request: FakeRequest, block_ids: Sequence[int]) -> list[int]:
        """Compute a prompt in one step and save it; returns the blocks that were to be saved."""
        self.promised(request)
        name, tokens = request.request_id, request.num_tokens - request.num_computed_tokens
        plan = self.scheduler.plan_step(FakeStep({name: tokens}, {name: list(block_ids)}))
        request.num_computed_tokens += tokens
        for run in plan.saves:
            for rank in self.ranks:
                rank.save(run)
                self.scheduler.saves_ended([run.ticket])
        return [block_id for run in plan.saves for block_id in run.block_ids]

    def load(self, request: FakeRequest, block_ids: Sequence[int], tokens: int) -> list[set[int]]:
        """Load what was promised; for each rank the blocks that did not come.

        The scheduler hears of all of them, as vLLM tells it.
        """
        self.scheduler.allocated(request, [block_ids], tokens)
        (run,) = self.scheduler.plan_step(FakeStep()).loads
        missing = [rank.load(run) for rank in self.ranks]
        self.scheduler.worker_reported(set().union(*missing), {request.request_id})
        return missing

    def ask(self, operation: Callable[[SyncDpu], int]) -> int:
        """Something of the agent, by the scheduler's connection."""
        answer = self._asking.call(operation, -1)
        assert answer >= 0
        return answer

    def __enter__(self) -> SmallEngine:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.scheduler.close()
        for rank in self.ranks:
            rank.close()
