"""Judges the requests of the secondary tier, which vLLM names to it only by their ids."""

from __future__ import annotations

import logging

from host_driver.integrations.callers import among_callers, callers_config
from host_driver.integrations.vllm.keys.cacheable import cacheable_under

_logger = logging.getLogger(__name__)


class TierRequests:
    """The ids of the requests whose blocks the tier may load and store.

    A tier's keys are vLLM's, which name an adapter only by its path. So requests with an adapter
    are left out. Create this while vLLM creates the tier.
    """

    def __init__(self) -> None:
        engine = callers_config("VllmConfig")
        self._is_cacheable = cacheable_under(engine)
        self._ids: set[str] = set()
        if engine.lora_config is not None:
            _logger.warning(
                "kvlane: the tier caches no request with an adapter; the connector does"
            )

    def add(self, request_id: str) -> None:
        """Judge a request; call this while vLLM announces it to the tier."""
        for request in among_callers("Request"):
            if request.request_id == request_id:
                if request.lora_request is None and self._is_cacheable(request):
                    self._ids.add(request_id)
                return

    def discard(self, request_id: str) -> None:
        """Forget a request that has ended."""
        self._ids.discard(request_id)

    def __contains__(self, request_id: str) -> bool:
        return request_id in self._ids
