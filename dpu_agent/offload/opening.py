"""The offload parts that all lanes of an agent share."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping

from dpu_agent.data.blocks import Blocks
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.pipelines import Pipeline, Pipelines
from dpu_agent.offload.profile import Accelerators
from dpu_agent.offload.server import OffloadServer
from dpu_agent.offload.slots import SlotBytes
from dpu_agent.offload.work import Means
from dpu_agent.offload.workspace_pool import AgentPools, long_area_bytes, longest_plain_bytes
from dpu_agent.tiers.lane_tier import LaneTier
from kvlane.capsule import KeyArray
from kvlane.codecs.cache_layout import CacheLayout
from kvlane.errors import ConfigError
from kvlane.kernels.native.symbols import libcrypto_release
from kvlane.namespace import Namespace

_PAGE_BYTES = 4096


class Offload:
    """The profile and the pipelines. Bad files raise ``ConfigError`` here, at the agent's start."""

    def __init__(
        self,
        config: OffloadConfig,
        nvme_directories: str = "",
        cold_steps: Mapping[str, str] | None = None,
        tenant_steps: Mapping[str, str] | None = None,
    ) -> None:
        libcrypto_release()  # a wrong path must stop the start, and no later command
        self.accelerators = Accelerators(config.profile, model_rates=config.model_rates)
        self._pipelines = pipelines = Pipelines(config, nvme_directories, cold_steps, tenant_steps)
        self.customs = pipelines.customs
        self.accelerators.add_ways(self.customs.ways())
        self.tables, self.recoded = pipelines.tables, pipelines.recoded
        self.cold_steps, self.on_use = pipelines.cold_steps, pipelines.on_use
        self.counts: Counter[str] = Counter()
        """The figures of recoding, which belongs to no lane."""
        self.key_directory = self._pipelines.key_directory
        self.needed_keys = self._pipelines.needed_keys
        self.causes = self._pipelines.causes
        self.on_unreadable: Callable[[KeyArray], None] = lambda _keys: None
        """Is told, in a lane's thread, of the frames that a RETRIEVE has deleted as unreadable."""
        self.pools = AgentPools(config)
        self._threads = config.threads

    def watch_unreadable(self, watcher: Callable[[KeyArray], None]) -> None:
        """Have ``on_unreadable`` call a function."""
        self.on_unreadable = watcher

    def new_server(
        self,
        blocks: Blocks,
        lower: LaneTier | None,
        in_lane: Callable[[Callable[[], None]], object],
    ) -> OffloadServer:
        """Make the offload server of one lane."""
        shape = blocks.store.shape
        sizes = shape.block_bytes, shape.stated_bytes
        slots = SlotBytes(blocks.store, blocks.pool.arena, lower)
        slots.on_deleted = lambda keys: self.on_unreadable(keys)
        longest = longest_plain_bytes(*sizes)
        means = Means(self.accelerators, slots, longest, Counter(), self.pools)
        long_bytes = long_area_bytes(self.accelerators.max_buffer_bytes, *sizes)
        lane_number = self.pools.add_lane(long_bytes)
        return OffloadServer(blocks.pool.device, means, self._threads, in_lane, lane_number)

    def pipeline_for(
        self, namespace: Namespace, asked: str, most_bytes: int, layout: CacheLayout | None = None
    ) -> Pipeline:
        """Return a session's pipeline; raise ``ConfigError`` if its blocks are too long."""
        pipeline = self._pipelines.for_session(namespace, asked, layout)
        nbytes = namespace.block_bytes
        needed = pipeline.bound(nbytes) if nbytes and pipeline.text else nbytes
        if needed > most_bytes:
            after = f" ({needed} after {pipeline.text})" if pipeline.text else ""
            raise ConfigError(
                f"blocks of {nbytes} bytes{after} exceed this agent's limit of {most_bytes}; "
                f"start it with store.block_bytes "
                f"{needed + -needed % _PAGE_BYTES}"
            )
        return pipeline
