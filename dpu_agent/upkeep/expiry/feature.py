"""Sets the clock of ages, frees the room of expired blocks, and renews engines' sessions.

The data path alone makes blocks unreadable, so a sweep may be late or fail.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import numpy as np

from dpu_agent.base.counters import Count, FigureGroup, Values
from dpu_agent.base.interface import Applicant
from dpu_agent.base.supervisor import Loop
from dpu_agent.base.tenant_names import names_of
from dpu_agent.cache.ages import dates_in, stored_s_in
from dpu_agent.cache.cursor import PIECE_SLOTS, Piece, piece_at
from dpu_agent.cache.stamps import UNDATED
from dpu_agent.config import AgentConfig
from dpu_agent.core.block_ages import AgeLimits
from dpu_agent.core.feature import AgentParts, Feature
from dpu_agent.core.value_rules import ValueRules
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.limits import MAX_KEYS_PER_CAPSULE

_LOOK_EVERY_S = 0.1
_SWEEP_EVERY_S = 0.5
_SWEPT_AT_ONCE = 16 * PIECE_SLOTS
_REST_FACTOR = 49
"""After searching some slots, the sweep rests so many times as long."""


class Expiry(Feature):
    """Sweeps all the time, in a small part of the loop's time."""

    COUNTERS = FigureGroup(
        "Maximum age",
        "kvlane_",
        Count("expired_blocks", "blocks that were deleted because of a tenant's max_age_s"),
    )

    @staticmethod
    def is_on(config: AgentConfig) -> bool:
        return bool(config.max_ages_s())

    def __init__(self, parts: AgentParts) -> None:
        super().__init__(parts)
        self._ages_s, self._ages = parts.config().max_ages_s(), parts.blocks.ages
        self._limits = AgeLimits(parts.sources, self._ages_s)
        self._undated_blocks = 0
        self._set_clock(max(store.stamps.latest_stored_s for store in parts.blocks.stores))

    def loops(self) -> Mapping[str, Loop]:
        return {
            "clock of ages": self._keep_time,
            "sweep of expired blocks": self._keep_sweeping,
            "renewal of engines' sessions": self._keep_renewing,
        }

    def counters(self) -> Values:
        dated_blocks = int(self.parts.blocks.store.stamps.record["expired_blocks"][0])
        return {"expired_blocks": dated_blocks + self._undated_blocks}

    def _set_clock(self, least_s: int = 0) -> None:
        environment = self.parts.environment
        self._ages.clock.follow(environment.wall_ms(), environment.now_ns(), least_s)

    async def _keep_time(self) -> None:
        while True:
            self._set_clock()
            await asyncio.sleep(_LOOK_EVERY_S)

    async def _keep_renewing(self) -> None:
        """An engine connects again, sees another generation, and drops the blocks that it has."""
        while True:
            await self.parts.agent.close_sessions(
                "its tenant's max_age_s has passed", self._is_stale
            )
            await asyncio.sleep(_LOOK_EVERY_S)

    def _is_stale(self, who: Applicant) -> bool:
        if not who.follows_clears or (tenant := names_of(who.namespace)[-1]) not in self._ages_s:
            return False
        now_s, max_age_s = self.parts.environment.wall_ms() // 1000, self._ages_s[tenant]
        return who.arrived_s // max_age_s != now_s // max_age_s

    async def _keep_sweeping(self) -> None:
        swept: list[int] = []
        while True:
            periods = [*map(self._ages.period, self._ages_s.values())]
            for tier, store in enumerate(self.parts.blocks.stores):
                for first in range(0, len(store.used_table), _SWEPT_AT_ONCE):
                    await self._sweep(tier, first, takes_undated=periods != swept)
            swept = periods
            await asyncio.sleep(_SWEEP_EVERY_S)

    async def _sweep(self, tier: int, first: int, *, takes_undated: bool) -> None:
        """Sweep the slots of a tier from ``first`` on."""
        blocks, began_s = self.parts.blocks, self.parts.loop.time()
        slots, stored_s = dates_in(store := blocks.stores[tier], first, _SWEPT_AT_ONCE)
        stored_s = self._ages.clock.to_wall(stored_s)
        may_be_due = self._ages.are_expired(stored_s, min(self._ages_s.values()))
        may_be_due |= (stored_s == UNDATED) & takes_undated
        slots, stored_s = slots[may_be_due], stored_s[may_be_due]
        limits_s = self._limits.of_owners(store.owners(slots))
        is_due = self._ages.are_expired(stored_s, limits_s) | (stored_s == UNDATED)
        slots = slots[is_due & (limits_s != 0)]
        await asyncio.sleep(_REST_FACTOR * (self.parts.loop.time() - began_s))
        for start in range(0, len(slots), MAX_KEYS_PER_CAPSULE):
            piece = piece_at(blocks.stores, tier, slots[start : start + MAX_KEYS_PER_CAPSULE])
            await self._delete(piece)

    async def _delete(self, piece: Piece) -> None:
        """Delete the expired blocks of a piece, whose slots may have others by now."""
        blocks, limits_s = self.parts.blocks, self._limits.of_owners(piece.owners)
        for max_age_s in np.unique(limits_s[limits_s != 0]).tolist():
            keys = piece.keys[limits_s == max_age_s]
            await blocks.expire(keys, max_age_s)
            if len(keys := self._of_past_periods(keys, max_age_s)):
                statuses = await blocks.delete(keys)
                self._undated_blocks += int(np.count_nonzero(statuses == KeyStatus.OK))
        await asyncio.sleep(0)

    def _of_past_periods(self, keys: KeyArray, max_age_s: int) -> KeyArray:
        """Return the keys of release 0.4.0's blocks that no command can name any more."""
        is_past = self._ages.periods_of(keys, max_age_s) < self._ages.period(max_age_s)
        is_past &= stored_s_in(self.parts.blocks.stores, keys) == UNDATED
        is_past[self.parts.feature(ValueRules).known().places_among(keys)[0]] = False
        past: KeyArray = keys[is_past]
        return past
