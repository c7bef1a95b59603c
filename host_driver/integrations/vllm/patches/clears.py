"""Makes vLLM drop its own caches when an operator has cleared the agent's blocks.

Until it has, its saves have the former generation, and no link sends them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from itertools import chain
from typing import Any
from weakref import WeakSet

from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.generations import Generation, WholeCache
from host_driver.integrations.private_parts.vllm import VllmPart
from kvlane.limits import MAX_DOUBTFUL_HITS

_logger = logging.getLogger(__name__)


class Clears:
    """Empties or doubts the prefix cache for the connector. Running requests keep their blocks."""

    def __init__(self, manager: Any, told: Callable[[], Generation]) -> None:
        """``manager`` is vLLM's ``KVCacheManager``. ``told`` gives the links' generation."""
        self._manager, self._told = manager, told
        self._followed = self._reported = told()
        self._outdated: WeakSet[Any] | None = None
        self._doubts: DoubtfulBlocks | None = None

    @property
    def generation(self) -> int:
        """No request that may save has a block from before the generation with this number."""
        return self._followed.number

    def hear(self, generations: Iterable[Generation]) -> None:
        """Record workers' generations. One's namespace or node may be the only cleared one."""
        self._reported = self._reported.joined(*generations)

    @property
    def is_due(self) -> bool:
        """Whether the prefix cache has blocks of a former generation."""
        return self._followed.joined(self._told(), self._reported) != self._followed

    def is_doubtful(self, request: Any) -> bool:
        """Return whether a request has been given a block that may have been cleared."""
        return self._doubts is not None and request in self._doubts.requests

    def follow(self, outdated: Iterable[Any]) -> None:
        """Take the new generation. The ``outdated`` requests have blocks of a former one."""
        former, self._followed = self._followed, self._followed.joined(self._told(), self._reported)
        if self._followed.cleared > former.cleared:
            self.empty(outdated)
        else:
            self._doubts = self._doubts or DoubtfulBlocks(self._manager)
            self._doubts.doubt_all(outdated)

    def empty(self, outdated: Iterable[Any]) -> None:
        """Empty the prefix cache, and let the ``outdated`` requests add nothing to it."""
        if self._outdated is None:
            self._outdated = WeakSet()
            # On the pool itself: vLLM also caches states when it allocates or frees their blocks.
            for method in VllmPart.CACHE_FULL, VllmPart.CACHE_PARTIAL:
                method.wrap(self._cache_unless_outdated, self._manager.block_pool)
        self._outdated.update(outdated)
        self._manager.evict_blocks(set(range(self._manager.block_pool.num_gpu_blocks)))
        _logger.warning("kvlane: the agent's blocks were cleared, so the prefix cache is emptied")

    def _cache_unless_outdated(self, cache: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
        return None if request in (self._outdated or ()) else cache(request, *args, **kwargs)


class DoubtfulBlocks:
    """The blocks of the prefix cache that may have been cleared, and all that build on them.

    They go on serving hits, but a request that has one saves nothing. A hot system prompt would
    thus end all saves, so a block is evicted after ``MAX_DOUBTFUL_HITS``, and computed anew.
    """

    def __init__(self, manager: Any) -> None:
        self._manager = manager
        self._hits: dict[int, int] = {}
        """The hits of each doubtful block, by its id."""
        self.requests: WeakSet[Any] = WeakSet()
        VllmPart.ALLOCATE.wrap(self._allocate_and_note, manager)

    def doubt_all(self, requests: Iterable[Any]) -> None:
        """Doubt every block but vLLM's null block, and the ``requests`` that have blocks."""
        self._hits = dict.fromkeys(range(1, self._manager.block_pool.num_gpu_blocks), 0)
        self.requests.update(requests)

    def _allocate_and_note(
        self,
        allocate: Any,
        request: Any,
        num_new_tokens: int,
        num_new_computed_tokens: int = 0,
        new_computed_blocks: Any = None,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        cached = num_new_computed_tokens, new_computed_blocks
        new = allocate(request, num_new_tokens, *cached, *args, **kwargs)
        if new is not None and (new_computed_blocks is not None or any(new.blocks)):
            self._note(request, new_computed_blocks)
        return new

    def _note(self, request: Any, cached: Any) -> None:
        """A block is as doubtful as the request that has got it last."""
        hits = self._hits
        ids = chain(*cached.get_block_ids()) if cached is not None else ()
        if found := [each for each in ids if each in hits]:
            self.requests.add(request)
            hits.update({each: (hits[each] + 1) % MAX_DOUBTFUL_HITS for each in found})
            self._manager.evict_blocks({each for each in found if not hits[each]})
        own = {*chain(*self._manager.get_block_ids(request.request_id))} - {0}
        if request in self.requests:
            hits.update({each: 0 for each in own if each not in hits})
        else:
            for each in own:
                hits.pop(each, None)


class TierClears:
    """Resets both of vLLM's caches for the tier.

    The CPU cache has no gentler way, so running requests are preempted, and compute anew.
    """

    def __init__(self, link: AgentLink, scheduler: Any) -> None:
        self._told = WholeCache([link.generations]).generation
        self.generation = self._told()
        """No block in vLLM's caches is from before the clear that has this number."""
        self._scheduler = scheduler
        self._may_preempt = True
        self.is_resetting = False
        self.has_stepped = True
        """vLLM bears no second reset of its CPU cache before a step."""
        VllmPart.SCHEDULE.wrap(self._follow_and_schedule, scheduler)

    def _follow_and_schedule(self, schedule: Any, *args: Any, **kwargs: Any) -> Any:
        if self._told() > self.generation and self._can_reset():
            self._reset()
        self.has_stepped = True
        return schedule(*args, **kwargs)

    def _can_reset(self) -> bool:
        """A reset fails while a request that does not run has blocks."""
        scheduler = self._scheduler
        if scheduler.pause_state or not self.has_stepped:
            return False
        running = {*scheduler.running} if self._may_preempt else ()
        others = (each for each in scheduler.requests.values() if each not in running)
        return not any(each.num_computed_tokens for each in others)

    def _reset(self) -> None:
        generation, self.is_resetting = self._told(), True
        try:
            is_reset = self._scheduler.reset_prefix_cache(True, True)
        except RuntimeError:  # blocks are still in use
            is_reset = False
        finally:
            self.is_resetting = False
        self._may_preempt = is_reset  # else requests could be preempted in every step
        if is_reset:
            self.generation = generation
            _logger.warning("kvlane: the agent's blocks were cleared, so vLLM's caches are reset")
