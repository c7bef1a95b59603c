"""``KvlaneTier`` makes an agent a secondary tier of vLLM's ``TieringOffloadingSpec``."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from itertools import groupby
from types import MappingProxyType
from typing import Any

import numpy as np
from vllm.v1.kv_offload.base import LookupResult, Medium, OffloadingEvent
from vllm.v1.kv_offload.tiering import base

from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.engine_pipeline import engine_root
from host_driver.integrations.given_settings import EngineSettings
from host_driver.integrations.naming import of_tenant
from host_driver.integrations.private_parts.vllm import VllmPart
from host_driver.integrations.releases import VLLM
from host_driver.integrations.vllm.keys.model_identity import folder_name_of
from host_driver.integrations.vllm.patches.calling_engine import CallingEngine
from host_driver.integrations.vllm.patches.clears import TierClears
from host_driver.integrations.vllm.protocol import refusals
from host_driver.integrations.vllm.tier.describe import describe_tier
from host_driver.integrations.vllm.tier.epoch import TierEpoch
from host_driver.integrations.vllm.tier.jobs import TierJob, TierJobs
from host_driver.integrations.vllm.tier.requests import TierRequests
from host_driver.integrations.vllm.tier.row_floats import row_layouts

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
        self,
        offloading_spec: Any,
        primary_kv_view: memoryview | None = None,
        tier_type: str = "KvlaneTier",
        *,
        parent_ctx: Any = None,
        **given: Any,
    ) -> None:
        """Connect; an invalid setting raises ``ConfigError``.

        vLLM passes its CPU cache as ``primary_kv_view``, and from 0.36 on within ``parent_ctx``.
        """
        VllmPart.check_all()
        for_base = {name: given.pop(name) for name in _FOR_BASE if name in given}
        super().__init__(offloading_spec, parent_ctx or primary_kv_view, tier_type, **for_base)
        rows = parent_ctx.kv_view if parent_ctx else primary_kv_view
        settings, events = TierSettings.from_mapping(given), offloading_spec.kv_events_config
        caller = CallingEngine()
        engine, cache = caller.scheduler.vllm_config, caller.scheduler.kv_cache_config
        refusals.refuse(engine, refusals.FOR_ALL, refusals.FOR_TIER)
        namespace = describe_tier(engine, cache, offloading_spec, self.block_size_bytes, settings)
        floats = row_layouts(engine, cache, offloading_spec.config)
        self._requests = TierRequests(caller.scheduler)
        self._epoch = TierEpoch(caller, engine, folder_name_of(engine, settings.weights_version))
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
        self._clears = TierClears(link, caller.scheduler)
        self._jobs = TierJobs(
            link,
            engine_root(namespace, salt, driver.pipeline),
            np.asarray(rows).view(np.uint8),
            announces=events.enable_kv_cache_events,
            floats=floats,
        )

    def on_new_request(self, req_context: Any) -> Any:
        """Ask for the usual offloading. The type of the answer has changed in vLLM 0.35."""
        if self._epoch.has_folder_name:
            self._follow_epoch()
            self._requests.add(req_context.req_id)
        return getattr(base, "SecondaryTierRequestContext", base.RequestOffloadingContext)()

    def lookup(self, key: bytes, req_context: Any) -> LookupResult:
        """Answer RETRY until the weights are known and the agent has replied."""
        if req_context.req_id not in self._requests:
            return LookupResult.MISS
        if not self._epoch.is_ready():
            return LookupResult.RETRY
        return _RESULTS[self._jobs.lookups.lookup(req_context.req_id, key)]

    def on_schedule_end(self, context: Any) -> None:
        """Send this step's lookups together. A preempted request is looked up anew."""
        self._requests.judge_new()
        self._epoch.settle()
        self._follow_epoch()
        self._jobs.lookups.forget([*context.new_req_ids, *context.preempted_req_ids])
        self._jobs.lookups.ask()

    def on_request_finished(self, req_context: Any) -> None:
        """Drop the request's answers."""
        self._requests.discard(req_context.req_id)
        self._jobs.lookups.forget([req_context.req_id])

    def submit_store(self, job_metadata: Any) -> None:
        """Begin to store rows, unless their request is not cached or their weights are unknown."""
        is_cacheable = job_metadata.req_context.req_id in self._requests
        self._submit(job_metadata, is_load=False, has_rows=is_cacheable and self._epoch.may_store())

    def submit_load(self, job_metadata: Any) -> None:
        """Begin to load rows, if vLLM's CPU cache has room for them."""
        # From vLLM 0.36 on, a load claims its rows itself, under the lock that this call holds.
        has_rows = not hasattr(job_metadata, "materialize") or job_metadata.materialize()
        self._submit(job_metadata, is_load=True, has_rows=has_rows)

    @VLLM.fitting()
    def get_finished_jobs(self) -> list[Any]:
        """Return the outcome of each job that has ended."""
        return [self._result_of(job) for job in self._jobs.take_ended()]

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
        """Wait for all jobs, and have the weights checked: vLLM calls this only for a reset."""
        self._jobs.wait_for_jobs()
        self._clears.has_stepped = False
        if not self._clears.is_resetting:
            self._epoch.reset()
        self._jobs.forget_all(self._epoch.suffix)

    def shutdown(self) -> None:
        """Finish the pending jobs, and close the connection."""
        self._jobs.close()

    def _follow_epoch(self) -> None:
        if self._epoch.suffix != self._jobs.epoch:
            self._jobs.forget_all(self._epoch.suffix)

    def _result_of(self, job: TierJob) -> Any:
        result = base.JobResult(
            job_id=job.job_id,
            success=len(job.moved) == len(job.names),
            successful_keys=job.moved if job.is_load else None,
            transfer_time=job.seconds,
            transfer_bytes=len(job.moved) * self.block_size_bytes,
        )
        if hasattr(result, "finished_at"):  # else back pressure counts the rest of a step too
            result.finished_at = job.ended_s
        return result

    def _submit(self, job: Any, *, is_load: bool, has_rows: bool) -> None:
        """vLLM expects a job without rows to succeed."""
        names = list(job.keys) if has_rows else []
        row_ids = [int(row_id) for row_id in job.chunk_ids] if has_rows else []
        generation, request_id = self._clears.generation, job.req_context.req_id
        self._jobs.submit(TierJob(job.job_id, names, row_ids, is_load, generation, request_id))
