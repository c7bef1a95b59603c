"""Judges the requests of the secondary tier, which vLLM names to it only by their ids."""

from __future__ import annotations

import logging
from typing import Any

from host_driver.integrations.vllm.keys.cacheable import cacheable_under

_logger = logging.getLogger(__name__)


class TierRequests:
    """The ids of the requests whose blocks the tier may load and store.

    A tier's keys are vLLM's, which name an adapter only by its path. So requests with an adapter
    are left out.
    """

    def __init__(self, scheduler: Any) -> None:
        self._scheduler, engine = scheduler, scheduler.vllm_config
        self._is_cacheable = cacheable_under(engine)
        self._ids: set[str] = set()
        self._new: set[str] = set()
        if engine.lora_config is not None:
            _logger.warning(
                "kvlane: the tier caches no request with an adapter; the connector does"
            )

    def add(self, request_id: str) -> None:
        """Note a request. vLLM 0.36 announces it before its scheduler lists it."""
        self._new.add(request_id)

    def judge_new(self) -> None:
        """Judge the noted requests that the scheduler lists. Call this in each step."""
        listed = self._scheduler.requests
        for request_id in [each for each in self._new if each in listed]:
            self._new.remove(request_id)
            if listed[request_id].lora_request is None and self._is_cacheable(listed[request_id]):
                self._ids.add(request_id)

    def discard(self, request_id: str) -> None:
        """Forget a request that has ended."""
        self._ids.discard(request_id)
        self._new.discard(request_id)

    def __contains__(self, request_id: str) -> bool:
        if request_id in self._new:
            self.judge_new()
        return request_id in self._ids
