"""The connector's worker side: runs each step's plan in the background."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.vllm.copier import Copier
from host_driver.integrations.vllm.figures import Figures
from host_driver.integrations.vllm.layer_loads import LayerLoader
from host_driver.integrations.vllm.plan import StepPlan
from host_driver.integrations.vllm.settings import ConnectorSettings
from host_driver.integrations.vllm.shards import shard_roots
from host_driver.integrations.vllm.transfers import Loader, Saver

if TYPE_CHECKING:
    from host_driver.integrations.vllm.paged_cache import PagedCache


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

        def new_copier(deadline_ms: int) -> Copier:
            widest = max(caches, key=lambda cache: cache.block_bytes)
            staging = widest.new_staging(settings.staging_bytes)
            link.register(staging)
            return Copier(link, caches, by_group, staging, self.figures, deadline_ms / 1e3)

        copier, verifies = new_copier(settings.exchange_ms), settings.driver.verify_checksums
        self.loads: Loader | LayerLoader
        if settings.by_layer:
            layers, starts = caches[0].layers, caches[0].layer_starts
            self.loads = LayerLoader(copier, layers, starts, verifies=verifies)
        else:
            self.loads = Loader(copier)
        # No request waits for a save, so a save may use the whole deadline.
        self.saver = Saver(new_copier(settings.deadline_ms - settings.exchange_ms))

    def begin_loads(self, plan: StepPlan) -> None:
        """Start the plan's loads in the background."""
        if plan.loads:
            # The engine may clear blocks before it gives them to a request.
            self.loads.begin(plan.loads, self._written())

    def begin_saves(self, plan: StepPlan) -> None:
        """Start the plan's saves, which wait until this step has written the blocks."""
        if plan.saves:
            written = self._written()
            for run in plan.saves:
                self.saver.begin(run, written)

    def close(self) -> None:
        """Finish the pending saves, and close the connection."""
        self.loads.close()
        self.saver.close()
        self._link.close()
