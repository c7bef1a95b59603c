"""Makes a vLLM in front of LMCache follow kvlane's clears. This runs in vLLM, by kvlane's plugin.

Each request carries the marks that were current when it began, and kvlane's adapter lets it store
only while they still are.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cache, wraps
from importlib import import_module
from typing import Any
from weakref import WeakKeyDictionary

from host_driver.integrations.callers import nearest_caller
from host_driver.integrations.generations import Generation
from host_driver.integrations.lmcache_terms import MARK, require_plain_heads
from host_driver.integrations.releases import LMCACHE
from host_driver.integrations.vllm.patches.clears import Clears

_POLL_S, _ANSWER_S = 0.1, 5.0
_FIRST_ANSWER_S = 300.0
"""LMCache's own default. Its server answers nothing while another engine registers."""

_logger = logging.getLogger(__name__)


@contextmanager
def _if_fitting() -> Iterator[None]:
    """Let other releases of LMCache start: they may not use kvlane, whose adapter guards itself."""
    try:
        yield
    except (ImportError, AttributeError) as error:
        _logger.warning("kvlane: this engine follows no clear. %s", LMCACHE.misfit(str(error)))


@cache
@_if_fitting()
def follow_clears() -> None:
    """Wrap the last call with which vLLM's scheduler sets up LMCache's connector."""
    kind = import_module("lmcache.integration.vllm.lmcache_mp_connector").LMCacheMPConnector
    lazy: Any = import_module("lmcache.integration.vllm.lazy_offload_manager")
    bind, merge = kind.bind_gpu_block_pool, lazy._coalesce_store_metadata

    @wraps(bind)
    def bind_and_follow(connector: Any, *args: Any, **kwargs: Any) -> None:
        bind(connector, *args, **kwargs)
        scheduler = nearest_caller("SchedulerInterface")
        with _if_fitting():
            if scheduler is not None and (marks := _ask_marks(connector, _FIRST_ANSWER_S)):
                require_plain_heads(scheduler.cache_config.cache_dtype)
                _Follower(scheduler, connector, marks).start()

    @wraps(merge)
    def merge_with_marks(stores: list[Any]) -> Any:
        """LMCache's ``lazy_offload`` merges a request's stores, and drops their settings."""
        return replace(merge(stores), request_configs=stores[0].request_configs)

    kind.bind_gpu_block_pool, lazy._coalesce_store_metadata = bind_and_follow, merge_with_marks


def _ask_marks(connector: Any, timeout_s: float) -> list[str]:
    """Return the marks of LMCache's servers. A server without kvlane has none."""
    answers = [each.get_experimental() for each in connector.scheduler_adapter.req_clients.values()]
    return [name for each in answers for name in each.result(timeout_s) if name.startswith(MARK)]


class _Follower:
    """Polls the marks in a thread, and empties the prefix cache in the step after a change."""

    def __init__(self, scheduler: Any, connector: Any, marks: list[str]) -> None:
        self._scheduler, self._connector = scheduler, connector
        self._clears = Clears(scheduler.kv_cache_manager, Generation)  # marks have no order
        self._heard = self._followed = marks
        self._marks_by_request: WeakKeyDictionary[Any, list[str]] = WeakKeyDictionary()
        self._has_ended = threading.Event()

    def start(self) -> None:
        """Wrap the scheduler's step, and the connector's record of a request and its end."""
        scheduler, connector = self._scheduler, self._connector
        schedule, shut_down = scheduler.schedule, connector.shutdown
        track = connector._get_or_create_request_tracker

        @wraps(schedule)
        def follow_and_schedule(*args: Any, **kwargs: Any) -> Any:
            if (heard := self._heard) != self._followed:
                self._clears.empty(self._marks_by_request)
                self._followed = heard
            return schedule(*args, **kwargs)

        @wraps(track)
        def track_and_mark(request: Any) -> Any:
            tracker = track(request)
            marks = self._marks_by_request.setdefault(request, self._followed)
            tracker.request_configs = {**(tracker.request_configs or {}), MARK: marks}
            return tracker

        @wraps(shut_down)
        def end_and_shut_down() -> Any:
            self._has_ended.set()
            return shut_down()

        scheduler.schedule, connector.shutdown = follow_and_schedule, end_and_shut_down
        connector._get_or_create_request_tracker = track_and_mark
        threading.Thread(target=self._poll, name="kvlane-clears", daemon=True).start()

    def _poll(self) -> None:
        while not self._has_ended.wait(_POLL_S):
            try:
                self._heard = _ask_marks(self._connector, _ANSWER_S)
            except Exception as error:  # each transport has errors of its own
                _logger.debug("kvlane: LMCache's server has not told its marks: %r", error)
