"""The mover, which promotes, demotes and deletes blocks between an upper and a lower tier.

No method blocks. ``TierThread`` calls ``step`` after a completion, a new command or a timeout.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from dpu_agent.base.rate_limiter import UNLIMITED, RateLimiter
from dpu_agent.cache.store import BlockStore
from dpu_agent.data.tiering._guess_queue_kernels import GuessQueue
from dpu_agent.data.tiering.room_queue import RoomQueue
from dpu_agent.segments.requests import Completion
from dpu_agent.tiers.figures import TierFigures
from dpu_agent.tiers.lower_tier import Held, LowerTier, Mask, soonest
from dpu_agent.tiers.movers.demotion import Demotions
from dpu_agent.tiers.movers.eviction import TierPair
from dpu_agent.tiers.movers.prefetch import Prefetches, PrefetchMode
from dpu_agent.tiers.movers.promotion import Promotions, Wish
from dpu_agent.tiers.movers.room_goal import RoomGoal
from dpu_agent.tiers.movers.write_down import WriteDown
from dpu_agent.tiers.ssd.lane_reads import LaneReads
from dpu_agent.tiers.ssd.medium import Told
from dpu_agent.tiers.ssd.write_budget import WriteBudget
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.keys import key_names


@dataclass(frozen=True, slots=True)
class Pace:
    """The prefetch mode and the rate limits of background moves; a rate of 0 means no limit."""

    prefetch: PrefetchMode = PrefetchMode.NONE
    prefetch_bytes_per_s: int = UNLIMITED
    demote_bytes_per_s: int = UNLIMITED


_UNHURRIED = Pace()


class TierMover:
    """Moves blocks between two neighbouring tiers. Use it from one thread."""

    def __init__(
        self,
        upper: BlockStore,
        lower: LowerTier,
        address: int,
        pace: Pace = _UNHURRIED,
        has_spare: Callable[[], bool] | None = None,
        budget: WriteBudget | None = None,
    ) -> None:
        """``address`` is the upper tier's memory. ``has_spare`` turns ``WriteDown`` on."""
        self._pair = pair = TierPair(upper, lower, address)
        self.upper, self.lower, self.figures = upper, lower, pair.figures
        limit, self._budget = RateLimiter.full(pace.demote_bytes_per_s), budget
        may_surge = pace.demote_bytes_per_s == UNLIMITED
        self.room = RoomQueue(upper)
        lower_bytes = lower.store.shape.capacity_bytes
        self._goal = goal = RoomGoal(upper, self.room, lower_bytes, may_surge=may_surge)
        self._demotions = Demotions(pair, goal, limit, budget)
        self.works = self._demotions.works
        self._promotions = Promotions(pair, self.room)
        self._lanes: LaneReads | None = None
        self._lane_reads = 0
        self.hurry_for(lambda: False)
        self._write_down = has_spare and WriteDown(pair, self._demotions, limit, has_spare)
        queue = GuessQueue(pace.prefetch_bytes_per_s, upper.arrays.by_key.secrets)
        self._prefetches = Prefetches(upper, lower, self._promotions, pace.prefetch, queue)
        self.guess_queue = queue

    @property
    def moves(self) -> TierFigures:
        """A copy of the counters, with the skipped guesses. Thread-safe."""
        return replace(self.figures, prefetch_skipped=self.guess_queue.count("skipped"))

    @property
    def has_waiting(self) -> bool:
        """Whether a RETRIEVE waits for room in the upper tier."""
        return self._promotions.has_waiting

    def hurry_for(self, others_wait: Callable[[], bool]) -> None:
        """Demote without a rate limit while a RETRIEVE waits for room, or ``others_wait()``."""
        self._demotions.is_urgent = lambda: self.has_waiting or others_wait()

    def share_reads_with(self, lanes: LaneReads) -> None:
        """Leave prefetches to the lanes, and write nothing down while they read."""
        self._lanes = self._prefetches.lanes = lanes

    def want(self, keys: KeyArray, tell: Callable[[Wish], None], now: int) -> None:
        """Promote and pin blocks; see ``Mover.want``."""
        self.grant(Wish(keys, tell), now)

    def grant(self, wish: Wish, now: int) -> None:
        """Start promoting for an existing wish; ``wish.absent`` is complete on return."""
        self._promotions.begin(wish, now)

    def make_room(self, nbytes: int) -> None:
        """Evict until ``nbytes`` are free, dropping blocks if necessary."""
        self._pair.make_room(nbytes)

    def end(self, wish: Wish) -> None:
        """Unpin the blocks that were promoted for a wish."""
        self._promotions.end(wish)

    def keep(self, keys: KeyArray, tell: Callable[[], None], *, persistent: bool = True) -> None:
        """Copy blocks to the lower tier; call ``tell()`` when all writes have ended."""
        self._demotions.keep(keys, tell, persistent=persistent)

    def refuse_reads(self, keys: KeyArray, tell: Callable[[], None]) -> None:
        """Promote none of these blocks, and call ``tell()`` after their pending transfers."""
        self._promotions.refused.update(key_names(keys))
        self._promotions.after_reads(keys, partial(self._demotions.after_copies, keys, tell))

    def allow_reads(self, keys: KeyArray) -> None:
        """Undo ``refuse_reads``."""
        self._promotions.refused.difference_update(key_names(keys))

    def hold_copies(self, keys: KeyArray) -> Held:
        """Pin the lower tier's copies of these blocks."""
        held = Held(self.lower.store)
        held.add(keys)
        return held

    def delete(self, keys: KeyArray, told: Told, now: int) -> Mask:
        """Delete blocks from both tiers; see ``Mover.delete``."""
        self._promotions.forget(key_names(keys))
        removed = self.lower.remove(keys, now)
        # Until now a lane could promote the blocks, so the upper tier comes second.
        removed |= self.upper.delete(keys) == KeyStatus.OK
        # Pending reads and writes must end first, so that their copies are removed too.
        bury = partial(self.lower.bury, keys, told)
        self._promotions.after_reads(keys, partial(self._demotions.after_copies, keys, bury))
        return removed

    def notice(self, chain: KeyArray, now: int) -> None:
        """Report a MATCH's chain for prefetching, and to the write budget."""
        if self._budget is not None:
            self._budget.notice(chain)
        self._prefetches.notice(chain, now)

    def next_step_in_ns(self, now: int) -> int | None:
        """Return the delay until ``step`` has timed work, or None."""
        return soonest(
            self.lower.next_try_in_ns(),
            self._demotions.next_step_in_ns(),
            self._demotions.next_look_in_ns(),
            self._prefetches.next_step_in_ns(now),
            self.room.next_step_in_ns(lower_works=self.works(now)),
            self._write_down.next_step_in_ns(now) if self._write_down else None,
        )

    def step(self, now: int) -> bool:
        """Handle completions and start due work; return whether there was progress."""
        self._pair.count_displaced()
        worked = self.lower.poll(partial(self._finish, now), now)
        self._demotions.try_again(now)
        if not self.works(now) and (late_bytes := self.room.late_bytes(now)):
            self._pair.drop_for(late_bytes)
        self.room.step(now)
        while self._demotions.step(now):
            worked = True
            if not self.room.step(now):  # victims with a copy have left at once
                break
        self._prefetches.step(now)
        self._goal.forget_asked()
        if self._write_down:
            self._write_down.step(now, is_reading=self._is_reading())
        return worked

    def _is_reading(self) -> bool:
        before = self._lane_reads
        self._lane_reads = self._lanes.count("promoted") if self._lanes else 0
        return self._lane_reads != before or not self._promotions.is_idle

    def _finish(self, now: int, done: Completion) -> bool:
        return self._promotions.finish(done, now) or self._demotions.finish(done, now)
