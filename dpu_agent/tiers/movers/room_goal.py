"""How much room demotion frees, and in batches of which size.

A *surge* lasts while the room queue has waiters. Batches then grow, because each costs Python the
same. They grow only with the bytes demoted so far, so a short burst empties little memory.
"""

from __future__ import annotations

from dpu_agent.cache.store import BlockStore
from dpu_agent.data.tiering.room_queue import RoomQueue
from dpu_agent.tiers.movers import _rule_kernels as rules
from dpu_agent.tiers.movers.eviction import kept_bytes, reserve_bytes

_LEAST_BATCH, _USUAL_BATCH, _BATCH_BYTES = 16, 128, 8 << 20
"""The victims that are chosen and written together: as many usual blocks as have so many bytes."""
_LONGEST_BATCH, _LONGEST_BATCH_BYTES = 1000, 512 << 20
"""The limits in a surge. The store's lock is held for a whole batch."""
_TIER_PART, _SURGE_PART = 4, 2
"""A batch has at most these parts of the tier, and of the bytes that the surge has demoted."""
_LOWER_PART = 32
"""Full files keep at most a 16th of their room free for writes, and two batches must fit it."""
_CALM_NS = 1_000_000_000
"""A surge ends when no command has waited for so long."""


class RoomGoal:
    """Belongs to the tier thread."""

    def __init__(
        self, upper: BlockStore, queue: RoomQueue, lower_bytes: int, *, may_surge: bool
    ) -> None:
        """Under a rate limit there is no surge, because a long batch would cause a long pause."""
        self._upper = upper
        self._reserve_bytes, self._kept_bytes = reserve_bytes(upper), kept_bytes(upper)
        self._part_bytes = upper.shape.capacity_bytes // _TIER_PART
        if upper.share_column is not None:  # room beyond the reserve could come out of a share
            self._part_bytes = self._reserve_bytes - self._kept_bytes
        most_bytes = min(self._part_bytes, lower_bytes // _LOWER_PART, _LONGEST_BATCH_BYTES)
        self._most_bytes = most_bytes if may_surge else 0
        self._queue = queue
        self._surged_bytes, self._calm_at = 0, 0
        self._is_surging = False
        self.batch_blocks, self._ahead_bytes = _LEAST_BATCH, 0
        self.tell_lanes(0, is_busy=False)

    def look(self, now: int) -> None:
        """Follow the surge, and size the next batch."""
        if self._upper.has_waiting:
            self._calm_at = now + _CALM_NS
        self._is_surging = now < self._calm_at
        self._surged_bytes *= self._is_surging
        surge_bytes = min(self._surged_bytes // _SURGE_PART, self._most_bytes)
        surge_bytes -= surge_bytes % _BATCH_BYTES
        usual_bytes = self._upper.usual_bytes
        calm_blocks = min(max(_BATCH_BYTES // usual_bytes, _LEAST_BATCH), _USUAL_BATCH)
        self._ahead_bytes = min(surge_bytes, _LONGEST_BATCH * usual_bytes)
        self.batch_blocks = max(calm_blocks, self._ahead_bytes // usual_bytes)

    def note_demotion(self, nbytes: int) -> None:
        """Count the bytes of a batch that has begun."""
        self._surged_bytes += nbytes * self._is_surging

    @property
    def lanes_wait(self) -> bool:
        """Whether the room queue has waiters."""
        return self._queue.count("tickets") > 0

    @property
    def _steady_bytes(self) -> int:
        """The reserve. In a surge it has a batch, which STOREs use while the next is written."""
        return max(self._reserve_bytes, self._kept_bytes + self._ahead_bytes)

    @property
    def wanted_bytes(self) -> int:
        """The room that should be free: the reserve, or more for the blocks that wait."""
        awaited_bytes = min(self._queue.count("awaited_bytes"), self._part_bytes)
        asked_bytes = max(self._upper.asked_bytes, awaited_bytes)
        return max(self._steady_bytes, self._kept_bytes + asked_bytes)

    def forget_asked(self) -> None:
        """Reset ``asked_bytes``, unless a waiter in the room queue may need it."""
        if not self.lanes_wait:
            self._upper.asked_bytes = 0

    def lacking_bytes(self, leaving_bytes: int) -> int:
        """Return how much more must leave, beyond the blocks that are being demoted."""
        return rules.victims_needed(self.wanted_bytes, self._upper.free_bytes, leaving_bytes)

    def tell_lanes(self, leaving_bytes: int, *, is_busy: bool) -> None:
        """Have the lanes wake the tier thread only when it would begin a batch."""
        free_bytes = 0 if is_busy else self._steady_bytes - leaving_bytes
        self._queue.wake_below(free_bytes, is_demoting=leaving_bytes > 0)
