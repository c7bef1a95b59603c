"""Finds the engine's configuration and its requests for the secondary tier.

vLLM tells a tier neither, and has no call that returns them. Without them a tier cannot tell dummy
weights from real ones, or one adapter from another. Both are arguments of the functions that call
the tier, so they are read from the stack. If one is not there, nothing is cached.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Iterator
from typing import Any

from host_driver.integrations.releases import VLLM
from host_driver.integrations.vllm.cacheable import cacheable_under

_logger = logging.getLogger(__name__)


def callers_config(class_name: str) -> Any:
    """Return the nearest caller's instance of a vLLM class, or raise ``ConfigError``."""
    for found in _among_callers(class_name):
        return found
    raise VLLM.misfit(f"it creates a tier without a {class_name}, which the tier's keys need")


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
        for request in _among_callers("Request"):
            if request.request_id == request_id:
                if request.lora_request is None and self._is_cacheable(request):
                    self._ids.add(request_id)
                return

    def discard(self, request_id: str) -> None:
        """Forget a request that has ended."""
        self._ids.discard(request_id)

    def __contains__(self, request_id: str) -> bool:
        return request_id in self._ids


def _among_callers(class_name: str) -> Iterator[Any]:
    """Yield the instances of a vLLM class that this thread's frames hold, the nearest first."""
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        for value in list(frame.f_locals.values()):
            if any(_is_named(kind, class_name) for kind in type(value).__mro__):
                yield value


def _is_named(kind: type, class_name: str) -> bool:
    return kind.__name__ == class_name and kind.__module__.startswith("vllm.")
