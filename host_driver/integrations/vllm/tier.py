"""``KvlaneTier`` makes an agent a secondary tier of vLLM's ``TieringOffloadingSpec``."""

from __future__ import annotations

import json
import logging
from dataclasses import dataclass
from hashlib import blake2b
from itertools import groupby
from pathlib import Path
from types import MappingProxyType
from typing import Any

import numpy as np
import vllm
from vllm.v1.kv_offload.base import LookupResult, Medium, OffloadingEvent
from vllm.v1.kv_offload.tiering import base

from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.engine_pipeline import engine_root, quantiser_of
from host_driver.integrations.given_settings import EngineSettings
from host_driver.integrations.naming import files_digest, named_by_content, of_tenant
from host_driver.integrations.releases import VLLM
from host_driver.integrations.vllm.tier_jobs import TierJob, TierJobs
from kvlane.errors import ConfigError
from kvlane.namespace import Namespace

_RESULTS = {True: LookupResult.HIT, False: LookupResult.MISS, None: LookupResult.RETRY}
_FOR_BASE = ("backpressure_detector", "access_mode")

_logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class TierSettings(EngineSettings):
    """Settings of one entry of ``secondary_tiers``."""

    OPTION = "kvlane's entry of secondary_tiers"
    DRIVER = MappingProxyType({"staging_bytes": 1 << 20})


@VLLM.complete
class KvlaneTier(base.SecondaryTierManager):
    """Keeps rows of vLLM's CPU cache in an agent. A dead or slow agent only causes misses."""

    medium = Medium.STORAGE

    @VLLM.fitting()
    def __init__(
        self, offloading_spec: Any, primary_kv_view: memoryview, tier_type: str, **given: Any
    ) -> None:
        """Connect; an invalid setting raises ``ConfigError``."""
        for_base = {name: given.pop(name) for name in _FOR_BASE if name in given}
        super().__init__(offloading_spec, primary_kv_view, tier_type, **for_base)
        settings, events = TierSettings.from_mapping(given), offloading_spec.kv_events_config
        namespace = _describe(offloading_spec.config, self.block_size_bytes, settings)
        salt, driver = settings.salt.encode(), settings.driver
        if events.enable_kv_cache_events and not events.self_describing_kv_events:
            _logger.warning("kvlane: routers need tokens in events; set self_describing_kv_events")
        link = AgentLink(
            settings.target,
            of_tenant(settings.tenant, namespace),
            salt=salt,
            config=driver,
            deadline_ms=settings.deadline_ms,
        )
        self._jobs = TierJobs(
            link,
            engine_root(namespace, salt, driver.pipeline),
            np.asarray(primary_kv_view).view(np.uint8),
            settings.deadline_ms / 1e3,
            announces=events.enable_kv_cache_events,
        )

    def on_new_request(self, req_context: Any) -> Any:  # noqa: ARG002
        """Ask for the usual offloading. The type of the answer has changed in vLLM 0.35."""
        return getattr(base, "SecondaryTierRequestContext", base.RequestOffloadingContext)()

    def lookup(self, key: bytes, req_context: Any) -> LookupResult:
        """Answer RETRY until the agent has replied."""
        return _RESULTS[self._jobs.lookup(req_context.req_id, key)]

    def on_schedule_end(self, context: Any) -> None:  # noqa: ARG002
        """Send this step's lookups together."""
        self._jobs.ask()

    def on_request_finished(self, req_context: Any) -> None:
        """Drop the request's answers."""
        self._jobs.forget(req_context.req_id)

    def submit_store(self, job_metadata: Any) -> None:
        """Begin to store rows."""
        self._submit(job_metadata, is_load=False)

    def submit_load(self, job_metadata: Any) -> None:
        """Begin to load rows."""
        self._submit(job_metadata, is_load=True)

    @VLLM.fitting()
    def get_finished_jobs(self) -> list[Any]:
        """Return the outcome of each job that has ended."""
        return [
            base.JobResult(
                job_id=job.job_id,
                success=len(job.moved) == len(job.names),
                successful_keys=job.moved if job.is_load else None,
                transfer_time=job.seconds,
                transfer_bytes=len(job.moved) * self.block_size_bytes,
            )
            for job in self._jobs.take_ended()
        ]

    def has_pending_work(self) -> bool:
        """Whether an idle engine must go on stepping to publish events."""
        return self._jobs.inventory is not None and self._jobs.inventory.is_busy

    @VLLM.fitting()
    def take_events(self) -> list[Any]:
        """Return the blocks that the agent has gained and lost; vLLM adds their tokens."""
        events = self._jobs.inventory.take_events() if self._jobs.inventory else []
        return [
            OffloadingEvent([key for _, key in run], self.medium, removed, removal_expected=True)
            for removed, run in groupby(events, lambda event: event[0])
        ]

    def drain_jobs(self) -> None:
        """Wait for all jobs, and hide the stored blocks: vLLM calls this only for a reset."""
        self._jobs.wait_for_jobs()
        self._jobs.forget_all()

    def shutdown(self) -> None:
        """Finish the pending jobs, and close the connection."""
        self._jobs.close()

    def _submit(self, job: Any, *, is_load: bool) -> None:
        row_ids = [int(row_id) for row_id in job.chunk_ids]
        self._jobs.submit(TierJob(job.job_id, list(job.keys), row_ids, is_load))


def _describe(config: Any, row_bytes: int, settings: TierSettings) -> Namespace:
    """Describe the rows by all that vLLM tells a tier."""
    if step := quantiser_of(settings.driver.pipeline):
        raise ConfigError(
            f"{step} cannot quantise the tier's blocks, which may hold states and padding; "
            f"remove it from pipeline, or use the connector"
        )
    folder, parallel = Path(config.model.name), config.parallel
    if not (weights := settings.weights_version or files_digest(folder)):
        raise ConfigError(
            f"vLLM does not tell a tier the version of the weights of {config.model.name}; give "
            f'one as "weights_version" in {settings.OPTION}'
        )
    ranks = [parallel.tp_size, parallel.pp_size, parallel.pcp_size, parallel.dcp_size]
    told = [
        [(group.group_id, group.tokens_per_block, group.layer_names) for group in config.groups],
        [config.cache.tokens_per_hash, config.cache.blocks_per_chunk, config.replicated_layout],
        [] if config.canonical_layout and parallel.is_parallelism_agnostic else ranks,
        (folder / "config.json").read_bytes().hex() if (folder / "config.json").is_file() else "",
    ]
    described = Namespace(
        model=folder.name if folder.exists() else config.model.name,
        weights_version=weights,
        kv_dtype=config.model.dtype,
        layout=f"{config.kv_cache_layout}{' canonical' * config.canonical_layout}",
        block_bytes=row_bytes,
        group=blake2b(json.dumps(told).encode(), digest_size=8).hexdigest(),
        engine_key_format=f"vllm {vllm.__version__} tier",
    )
    return named_by_content("vllm-tier", described)
