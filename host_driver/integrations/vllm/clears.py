"""Makes vLLM drop its own caches when an operator has cleared the agent's blocks.

Until it has, its saves have the former generation, and no link sends them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import wraps
from typing import Any
from weakref import WeakSet, ref

from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.callers import nearest_caller

_logger = logging.getLogger(__name__)


class Clears:
    """Empties the prefix cache for the connector. Running requests keep their blocks."""

    def __init__(self, manager: Any, told: Callable[[], int]) -> None:
        """``manager`` is vLLM's ``KVCacheManager``. ``told`` gives the links' generation."""
        self._manager, self._told = manager, told
        self.generation = self._reported = told()
        """No block in the prefix cache is from before the clear that has this number."""
        self._outdated: WeakSet[Any] | None = None

    def hear(self, generation: int) -> None:
        """Record a worker's generation. Its namespace or its node may be the only cleared one."""
        self._reported = max(self._reported, generation)

    @property
    def is_due(self) -> bool:
        """Whether the prefix cache has blocks from before a clear."""
        return max(self._told(), self._reported) > self.generation

    def follow(self, outdated: Iterable[Any]) -> None:
        """Empty the prefix cache, and let the ``outdated`` requests add nothing to it."""
        self.generation = max(self._told(), self._reported)
        if self._outdated is None:
            self._outdated = WeakSet()
            for method in "cache_full_blocks", "cache_partial_block":
                _skip(self._manager.block_pool, method, self._outdated)
        self._outdated.update(outdated)
        self._manager.evict_blocks(set(range(self._manager.block_pool.num_gpu_blocks)))
        _logger.warning("kvlane: the agent's blocks were cleared, so the prefix cache is emptied")


def _skip(pool: Any, method: str, requests: WeakSet[Any]) -> None:
    """Wrap the pool itself: vLLM also caches states when it allocates or frees their blocks."""
    original = getattr(pool, method)

    @wraps(original)
    def cache(request: Any, *args: Any, **kwargs: Any) -> Any:
        return None if request in requests else original(request, *args, **kwargs)

    setattr(pool, method, cache)


class TierClears:
    """Resets both of vLLM's caches for the tier. Create this while vLLM creates the tier.

    The CPU cache has no gentler way, so running requests are preempted, and compute anew.
    """

    def __init__(self, link: AgentLink) -> None:
        # Weakly: vLLM cannot unmap its CPU cache while a lost session's errors refer to it.
        self._link, self._generation = ref(link), link.generation
        self._scheduler = nearest_caller("SchedulerInterface")
        self._may_preempt = True
        self.is_resetting = False
        self.has_stepped = True
        """vLLM bears no second reset of its CPU cache before a step."""
        if self._scheduler is not None:
            schedule = self._scheduler.schedule

            @wraps(schedule)
            def follow_and_schedule(*args: Any, **kwargs: Any) -> Any:
                if self._told() > self._generation and self._can_reset():
                    self._reset()
                self.has_stepped = True
                return schedule(*args, **kwargs)

            self._scheduler.schedule = follow_and_schedule

    @property
    def generation(self) -> int:
        """No block in vLLM's caches is from before the clear that has this number."""
        return self._told() if self._scheduler is None else self._generation

    def _told(self) -> int:
        link = self._link()
        return self._generation if link is None else link.generation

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
            self._generation = generation
            _logger.warning("kvlane: the agent's blocks were cleared, so vLLM's caches are reset")
