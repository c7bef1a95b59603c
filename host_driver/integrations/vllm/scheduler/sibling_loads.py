"""Follows the loads that another connector makes within a step, which fail only after it.

vLLM counts their tokens as computed, and caches their blocks, before they have arrived. It does not
tell the other connectors, so such a load shows only as a request that starts beyond its local hit.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace

from host_driver.integrations.vllm.scheduler.saves import NULL_BLOCK
from host_driver.integrations.vllm.scheduler.tracked import Tracked


@dataclass(slots=True)
class _Load:
    tracked: Tracked
    start_tokens: int
    block_ids: Sequence[int]
    """All blocks of the request."""
    end_tokens: int | None = None
    """None until vLLM has finished admitting the request."""


class SiblingLoads:
    """The unconfirmed loads. Only a model with one cache group can report their failure."""

    def __init__(self, evict: Callable[[set[int]], None]) -> None:
        """``evict`` removes blocks from vLLM's prefix cache; running requests keep them."""
        self._evict = evict
        self._loads: dict[str, _Load] = {}

    def __contains__(self, tracked: Tracked) -> bool:
        return tracked.request.request_id in self._loads

    def admit(self, tracked: Tracked, tables: Sequence[Sequence[int]]) -> None:
        """Note a request for which kvlane loads nothing, unless it has waited for a load."""
        if len(tables) == 1 and not tracked.request.num_computed_tokens:
            self._loads[tracked.request.request_id] = _Load(tracked, tracked.local, tables[0])

    def extend(self, tracked: Tracked, block_ids: Sequence[int]) -> None:
        """Note the blocks of a step that was scheduled before the load's outcome is known."""
        self._loads[tracked.request.request_id].block_ids = list(block_ids)

    def review(self, missing: Collection[int] = ()) -> None:
        """Forget the loads that have succeeded, and discard those that failed or were left."""
        self._loads = {
            request_id: load
            for request_id, load in self._loads.items()
            if not self._settle(load, missing)
        }

    def are_found_by(self, tracked: Tracked) -> bool:
        """Whether a request's local hit includes an unconfirmed block."""
        for load in self._loads.values():
            at = load.start_tokens // tracked.groups.hash_tokens
            # Equal hashes mean equal prefixes.
            theirs = load.tracked.request.block_hashes[at : at + 1]
            if tracked.local > load.start_tokens and tracked.request.block_hashes[at] in theirs:
                return True
        return False

    def _settle(self, load: _Load, missing: Collection[int]) -> bool:
        """Act on a load's outcome, or return False while that is unknown."""
        request = load.tracked.request
        is_running = request.status.name == "RUNNING"
        if load.end_tokens is None:
            load.end_tokens = request.num_computed_tokens
            return not is_running or bool(request.num_computed_tokens <= load.start_tokens)
        if not (missing and any(block_id in missing for block_id in load.block_ids)):
            if request.num_computed_tokens - request.num_in_flight_tokens > load.end_tokens:
                return True
            if is_running:
                return False
        self._discard(load)
        return True

    def _discard(self, load: _Load) -> None:
        """Keep a request's blocks from other requests and from the agent."""
        tracked = load.tracked
        first = load.start_tokens // tracked.groups.each[0].block_tokens
        self._evict(set(load.block_ids[first:]) - {NULL_BLOCK})
        tracked.params = replace(tracked.params, max_offload_tokens=0)
