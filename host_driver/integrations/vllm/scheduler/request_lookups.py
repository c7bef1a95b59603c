"""Runs the requests' lookups in the background, and repeats those that may be out of date.

vLLM asks only for the first requests of its queue. So a request may wait long between its arrival
and its first query, and is then queried in every step until its blocks fit.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future, wait
from dataclasses import dataclass
from threading import BoundedSemaphore

from host_driver.integrations.vllm.scheduler.handover import Handover
from host_driver.integrations.vllm.scheduler.lookup import Hit, Names, StoredPrompts
from kvlane.limits import MAX_WAITING_REFRESHES

FRESH_S = 0.25
"""An older answer is out of date, unless it was asked for in the last step."""
_WAIT_SHARE, _LEAST_WAIT_S, _MOST_WAIT_S = 0.1, 0.002, 0.05
"""A step waits for lookups for this share of the last step's time, since a later answer costs its
request a whole step."""
_MOST_REPEATS = 2
"""A request waits for so many repeated lookups. More could keep it from ever running."""
_NEVER = -2

_logger = logging.getLogger(__name__)


@dataclass(slots=True)
class Lookup:
    """The search for one request's hit."""

    names: Names
    start_tokens: int
    """The engine's own hit, after which the search begins."""
    most_tokens: int
    stored_before: int | None = None
    """The tokens before the start that the agent has too, if it has answered. No request waits to
    learn it."""
    hit: Hit | None = None
    pending: Future[Hit] | None = None
    asked_s: float = 0.0
    asked_step: int = 0
    queried_step: int = _NEVER
    """The last step in which vLLM wanted the answer."""
    repeats: int = 0
    is_counted: bool = False
    """Whether the hit rate includes its request's blocks."""


class Lookups:
    """The lookups of one scheduler."""

    def __init__(
        self,
        prompts: StoredPrompts,
        new_thread: Callable[[], Executor],
        deadline_s: float,
    ) -> None:
        """A lookup misses when the agent has answered no lookup for ``deadline_s``."""
        self._prompts = prompts
        self._thread = new_thread()
        self._refresher = new_thread()
        self._room = BoundedSemaphore(MAX_WAITING_REFRESHES)
        self._deadline_s = deadline_s
        self.clock_s: Callable[[], float] = time.monotonic
        self._step = 0
        self._answered_s = self._scheduled_s = 0.0
        self._patience_s: float | None = None
        """The wait left in this step; None before its first wait."""

    def begin(self, names: Names, start_tokens: int, most_tokens: int) -> Lookup:
        """Start to look for a hit between two lengths. If they are equal, nobody must wait."""
        lookup = Lookup(names, start_tokens, most_tokens)
        if start_tokens < most_tokens:
            self._submit(lookup)
        else:
            lookup.hit = self._prompts.longest_hit(names, start_tokens, most_tokens)
            self._begin_refresh(lookup)
        return lookup

    def answer(self, lookup: Lookup) -> Hit | None:
        """Return the current hit, or None while the request should wait for it."""
        is_next_to_run = self._step - lookup.queried_step <= 1
        lookup.queried_step = self._step
        self._collect(lookup)
        if self._is_out_of_date(lookup):
            if is_next_to_run:
                # It keeps its last answer meanwhile, or others would take its place in the queue.
                self._submit(lookup)
            elif lookup.repeats < _MOST_REPEATS:
                lookup.repeats += 1
                lookup.hit = None
                self._submit(lookup)
        if lookup.hit is None:
            self._await(lookup)
        return lookup.hit

    def watch(self, names: list[list[bytes]], deadline_s: float) -> Handover:
        """Start to wait for blocks that another engine is saving."""
        return Handover(self._prompts.parts, names, self._thread, deadline_s, self.clock_s)

    def next_step(self) -> None:
        """Note that vLLM has scheduled a step."""
        self._step += 1
        self._scheduled_s, self._patience_s = self.clock_s(), None

    def close(self) -> None:
        """Stop the threads."""
        self._thread.shutdown(cancel_futures=True)
        self._refresher.shutdown(cancel_futures=True)

    def _is_out_of_date(self, lookup: Lookup) -> bool:
        is_old = self.clock_s() - lookup.asked_s > FRESH_S and self._step - lookup.asked_step > 1
        return is_old and lookup.pending is None and lookup.start_tokens < lookup.most_tokens

    def _submit(self, lookup: Lookup) -> None:
        lookup.asked_s, lookup.asked_step = self.clock_s(), self._step
        lookup.pending = self._thread.submit(self._ask, lookup)

    def _collect(self, lookup: Lookup) -> None:
        if lookup.pending is not None and lookup.pending.done():
            lookup.hit, lookup.pending = lookup.pending.result(), None

    def _await(self, lookup: Lookup) -> None:
        assert lookup.pending is not None
        if self.clock_s() > max(lookup.asked_s, self._answered_s) + self._deadline_s:
            lookup.pending.cancel()
            lookup.hit, lookup.pending = Hit(0, 0), None
            return
        begun_s = self.clock_s()
        if self._patience_s is None:
            share_s = _WAIT_SHARE * (begun_s - self._scheduled_s)
            self._patience_s = min(max(share_s, _LEAST_WAIT_S), _MOST_WAIT_S)
        wait([lookup.pending], self._patience_s)
        self._collect(lookup)
        left_s = self._patience_s - (self.clock_s() - begun_s)
        self._patience_s = 0.0 if lookup.hit is None else max(left_s, 0.0)

    def _ask(self, lookup: Lookup) -> Hit:
        start = lookup.start_tokens
        try:
            found = self._prompts.longest_hit(lookup.names, start, lookup.most_tokens)
            self._begin_refresh(lookup)
        except Exception:
            # An exception in the future would crash vLLM's scheduler.
            _logger.exception("kvlane: blocks were not looked up")
            found = Hit(0, 0)
        self._answered_s = self.clock_s()
        return found

    def _begin_refresh(self, lookup: Lookup) -> None:
        is_needed = self._prompts.needs_refresh(lookup.start_tokens, lookup.most_tokens)
        if is_needed and self._room.acquire(blocking=False):
            self._refresher.submit(self._refresh, lookup)

    def _refresh(self, lookup: Lookup) -> None:
        try:
            stored = self._prompts.refresh(lookup.names, lookup.start_tokens, lookup.most_tokens)
            lookup.stored_before = stored
        except Exception:
            _logger.exception("kvlane: blocks were not refreshed")
        finally:
            self._room.release()
