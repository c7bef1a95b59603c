"""The connector's worker side: runs each step's plan in the background."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.generations import Generation
from host_driver.integrations.mover.threads import Mover
from host_driver.integrations.nonfinite import NonfiniteDrops
from host_driver.integrations.vllm.protocol.figures import Figures
from host_driver.integrations.vllm.protocol.plan import Rank, StepPlan
from host_driver.integrations.vllm.protocol.settings import ConnectorSettings
from host_driver.integrations.vllm.protocol.shards import shard_roots
from host_driver.integrations.vllm.worker.block_loads import Loader
from host_driver.integrations.vllm.worker.block_saves import Saver
from host_driver.integrations.vllm.worker.layer_loads import LayerLoader, Layers
from host_driver.integrations.vllm.worker.staged_cache import (
    LOAD_BUFFERS,
    MOST_LOADS,
    StagedCache,
)
from kvlane.capsule import Mark

if TYPE_CHECKING:
    from host_driver.integrations.vllm.worker.paged_cache import PagedCache


class WorkerSide:
    """Loads and saves of one rank."""

    def __init__(
        self,
        link: AgentLink,
        caches: Sequence[PagedCache],
        roots: Sequence[bytes],
        settings: ConnectorSettings,
        shards: Sequence[bytes] = (),
    ) -> None:
        """``caches`` and ``shards`` have an entry for each group, and ``roots`` for each part."""
        by_group = [shard_roots(roots, shards, group) for group in range(len(caches))]
        self._link, self._written = link, caches[0].written
        self.figures = Figures()
        self._generation = Generation()
        widest = max(caches, key=lambda cache: cache.block_bytes)
        new_memory = partial(widest.new_staging, settings.staging_bytes // LOAD_BUFFERS)
        new_staged = partial(StagedCache, caches, by_group, link, new_memory)
        loading = new_staged(LOAD_BUFFERS)
        self._keys = loading.keys
        self._mover = Mover([link], most_loads=MOST_LOADS)
        self.loads: Loader | LayerLoader
        if settings.by_layer:
            verifies = settings.driver.verify_checksums
            layers = Layers(caches[0].layers, caches[0].layer_starts, verifies)
            self.loads = LayerLoader(self._mover, loading, self.figures, link, layers)
        else:
            self.loads = Loader(self._mover, loading, self.figures)
        drops = NonfiniteDrops(link.report_nonfinite)
        self.saver = Saver(self._mover, new_staged(), self.figures, drops)

    def take_generations(self) -> list[Generation]:
        """Return the link's generation if that has risen."""
        former, self._generation = self._generation, self._link.generations.present
        return [self._generation] if self._generation != former else []

    def report(self, plan: StepPlan, rank: Rank) -> None:
        """Count lacked blocks and saved tokens for the agent. Call before the loads."""
        self._link.report_saved_tokens(plan.saved_tokens)
        for group, names in plan.lacks:
            self.figures.add(lacked_blocks=len(names))
            if self._link.is_up:
                turn = plan.turns[group].get(rank)
                mark = Mark.LACK if turn and not turn.place else Mark.SHARED_LACK
                self._link.report_lack(self._keys(group, names), mark)

    def begin_loads(self, plan: StepPlan) -> None:
        """Start the plan's loads in the background, and stop those of aborted requests."""
        if plan.loads:
            self.loads.begin(plan.loads, None if plan.has_unused_blocks else self._written())
        for request_id in plan.aborted:
            self.loads.cancel(request_id)

    def begin_saves(self, plan: StepPlan) -> None:
        """Start the plan's saves, which wait until this step has written the blocks."""
        if plan.saves:
            written = self._written()
            for run in plan.saves:
                self.saver.begin(run, written)

    def close(self) -> None:
        """Finish the pending saves, and close the connection."""
        self._mover.close()
        self._link.close()
