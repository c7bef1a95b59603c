"""Decides each waiting request's hit, and whether it should wait for a longer one."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from host_driver.integrations.vllm.scheduler.handover import watched_names
from host_driver.integrations.vllm.scheduler.lookup import Hit
from host_driver.integrations.vllm.scheduler.request_lookups import Lookup, Lookups
from host_driver.integrations.vllm.scheduler.request_params import UNLIMITED
from host_driver.integrations.vllm.scheduler.tracked import Tracked

_MOST_RESTARTS = 2
"""After so many, a lookup covers the whole prompt, so that its request cannot wait for ever."""


class Hits:
    """Keeps ``Tracked.stored`` up to date."""

    def __init__(
        self, lookups: Lookups, handover_s: float, on_hit: Callable[[Tracked], None]
    ) -> None:
        """``on_hit`` hears of each answer of the agent."""
        self._lookups, self._handover_s, self._on_hit = lookups, handover_s, on_hit
        self.loading: dict[str, Tracked] = {}
        """The requests that wait for their blocks outside a step."""

    def begin(self, tracked: Tracked, local_tokens: int) -> None:
        """Start a new request's lookup after its expected local hit, unless its parameters need the
        exact one or a handover."""
        if tracked.params.max_load_tokens == UNLIMITED and not tracked.params.handed_tokens:
            self._look_up(tracked, local_tokens, _most_tokens(tracked))

    def find(self, tracked: Tracked) -> bool:
        """Set the request's hit, or return False while it must wait for the agent."""
        if tracked.is_settled:
            return True
        most = _most_tokens(tracked)
        if not self._is_handed_over(tracked, most):
            return False
        if tracked.lookup is None or tracked.lookup.most_tokens != most:
            self._look_up(tracked, tracked.local, most)
        if tracked.lookup is None:
            return True
        hit = self._lookups.answer(tracked.lookup)
        if _needs_restart(tracked, tracked.lookup, hit):
            tracked.restarts += 1
            self._look_up(tracked, tracked.local, most)
            hit = self._lookups.answer(tracked.lookup)
        if hit is not None and hit is not tracked.hit:
            self._follow(tracked, hit)
        return hit is not None

    def is_loaded_by_another(self, tracked: Tracked) -> bool:
        """Whether a load is under way after which vLLM's own cache gives a longer hit."""
        groups = tracked.groups
        for other in self.loading.values():
            # With windows or states, a load is of use only at its end.
            end = tracked.local + groups.hit_tokens if groups.is_plain else other.stored
            if max(tracked.local, other.local) < end <= min(tracked.stored, other.stored):
                # Equal hashes mean equal prefixes.
                at = end // groups.hash_tokens - 1
                if tracked.request.block_hashes[at] == other.request.block_hashes[at]:
                    return True
        return False

    def _look_up(self, tracked: Tracked, local_tokens: int, most_tokens: int) -> None:
        if most_tokens > 0:
            start = _start_tokens(tracked, local_tokens, most_tokens)
            tracked.lookup = self._lookups.begin(tracked.frozen_names(), start, most_tokens)
        else:
            tracked.lookup, tracked.stored = None, 0

    def _follow(self, tracked: Tracked, hit: Hit) -> None:
        tracked.hit, tracked.stored = hit, hit.tokens
        tracked.planned = max(hit.tokens, tracked.planned if tracked.saves else 0)
        tracked.shared = hit.shared_tokens if hit.shared_tokens > hit.tokens else 0
        tracked.unchecked = tracked.lookup
        if not tracked.saves:
            tracked.windows.clear()
        self._on_hit(tracked)

    def _is_handed_over(self, tracked: Tracked, most_tokens: int) -> bool:
        """Whether the request need not wait for the saves of a prefill engine."""
        end = min(tracked.params.handed_tokens, most_tokens)
        end -= end % tracked.groups.hit_tokens
        if end <= tracked.local:
            return True
        if tracked.handover is None:
            watched = watched_names(
                tracked.groups, tracked.names, end, tracked.params.handed_tokens
            )
            tracked.handover = self._lookups.watch(watched, self._handover_s)
        if not tracked.handover.has_ended():
            return False
        tracked.params, tracked.handover = replace(tracked.params, handed_tokens=0), None
        return True


def _start_tokens(tracked: Tracked, local_tokens: int, most_tokens: int) -> int:
    """Return where a lookup begins. A prefill engine must know of every block that is missing."""
    if tracked.params.is_prefill or tracked.restarts > _MOST_RESTARTS:
        return 0
    return min(local_tokens - local_tokens % tracked.groups.hit_tokens, most_tokens)


def _needs_restart(tracked: Tracked, lookup: Lookup, hit: Hit | None) -> bool:
    """Whether the local hit has changed so that a lookup does not answer the query."""
    start = _start_tokens(tracked, tracked.local, lookup.most_tokens)
    if start <= lookup.start_tokens:
        return start < lookup.start_tokens
    return start == lookup.most_tokens if hit is None else max(hit) < start


def _most_tokens(tracked: Tracked) -> int:
    """Return the longest hit that a request may use."""
    limit = tracked.params.max_load_tokens
    # The last token must be computed to know the next.
    most = min(int(tracked.request.num_tokens) - 1, tracked.named_tokens, tracked.local + limit)
    return most - most % tracked.groups.step_tokens if limit else 0
