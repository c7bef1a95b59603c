"""Makes a vLLM in front of LMCache follow kvlane's clears. This runs in vLLM, by kvlane's plugin.

Each request carries the marks that were current when it began, and kvlane's adapter lets it store
only while they still are.
"""

from __future__ import annotations

import logging
import threading
from dataclasses import replace
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary

from host_driver.integrations.generations import Generation
from host_driver.integrations.lmcache_terms import MARK, require_plain_heads
from host_driver.integrations.private_parts.lmcache import LmcacheConnectorPart
from host_driver.integrations.private_parts.vllm import VllmPart
from host_driver.integrations.releases import LMCACHE
from host_driver.integrations.vllm.patches.clears import Clears
from kvlane.errors import ConfigError

_POLL_S, _ANSWER_S = 0.1, 5.0
_FIRST_ANSWER_S = 300.0
"""LMCache's own default. Its server answers nothing while another engine registers."""
_UNFOLLOWED = "kvlane: this engine follows no clear. %s"

_logger = logging.getLogger(__name__)


@cache
def follow_clears() -> None:
    """Wrap the last call with which vLLM's scheduler sets up LMCache's connector.

    Only an engine whose server has kvlane's marks is refused. One that cannot ask for them starts,
    and the adapter lets it store nothing after a clear.
    """
    try:
        LmcacheConnectorPart.BIND.wrap(_bind_and_follow)
    except (ConfigError, ImportError) as error:
        _logger.warning(_UNFOLLOWED, error)


def _bind_and_follow(bind: Any, connector: Any, *args: Any, **kwargs: Any) -> None:
    bind(connector, *args, **kwargs)
    try:
        marks = _ask_marks(connector, _FIRST_ANSWER_S)
    except AttributeError as error:
        _logger.warning(_UNFOLLOWED, LMCACHE.misfit(str(error)))
        return
    if marks:
        VllmPart.check_all()
        LmcacheConnectorPart.check_all()
        scheduler = VllmPart.SCHEDULER.caller()
        require_plain_heads(scheduler.cache_config.cache_dtype)
        LmcacheConnectorPart.MERGE.wrap(_merge_with_marks)
        _Follower(scheduler, connector, marks).start()


def _merge_with_marks(merge: Any, stores: list[Any]) -> Any:
    """LMCache's ``lazy_offload`` merges a request's stores, and drops their settings."""
    return replace(merge(stores), request_configs=stores[0].request_configs)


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
        VllmPart.SCHEDULE.wrap(self._follow_and_schedule, self._scheduler)
        LmcacheConnectorPart.TRACK.wrap(self._track_and_mark, self._connector)
        LmcacheConnectorPart.SHUT_DOWN.wrap(self._end_and_shut_down, self._connector)
        threading.Thread(target=self._poll, name="kvlane-clears", daemon=True).start()

    def _follow_and_schedule(self, schedule: Any, *args: Any, **kwargs: Any) -> Any:
        if (heard := self._heard) != self._followed:
            self._clears.empty(self._marks_by_request)
            self._followed = heard
        return schedule(*args, **kwargs)

    def _track_and_mark(self, track: Any, request: Any) -> Any:
        tracker = track(request)
        marks = self._marks_by_request.setdefault(request, self._followed)
        tracker.request_configs = {**(tracker.request_configs or {}), MARK: marks}
        return tracker

    def _end_and_shut_down(self, shut_down: Any) -> Any:
        self._has_ended.set()
        return shut_down()

    def _poll(self) -> None:
        while not self._has_ended.wait(_POLL_S):
            try:
                self._heard = _ask_marks(self._connector, _ANSWER_S)
            except Exception as error:  # each transport has errors of its own
                _logger.debug("kvlane: LMCache's server has not told its marks: %r", error)
