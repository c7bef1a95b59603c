"""The ages of the agent's blocks as features see them, and the limits of their owners."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dpu_agent.cache.ages import AgeClock, Seconds, stored_s_in
from dpu_agent.cache.index import key_words
from dpu_agent.cache.stamps import NO_BLOCK, UNDATED
from dpu_agent.cache.store import BlockStore
from dpu_agent.data.fairness._period_kernels import TAG_MASK, bind_for_good, bind_to_period
from dpu_agent.tenants.sources import Sources
from dpu_agent.tiers.lower_tier import Mask
from kvlane.base.seams import Clock
from kvlane.capsule import KeyArray


class AgeLimits:
    """Each owner's ``max_age_s``. Any thread may call."""

    def __init__(self, sources: Sources, max_ages_s: Mapping[str, int]) -> None:
        self._sources, self._max_ages_s = sources, max_ages_s

    def of_owners(self, owners: NDArray[np.int64]) -> Seconds:
        """Return the limits; 0 for none."""
        limits_s = np.zeros(len(owners), np.int64)
        if self._max_ages_s:
            ids = self._sources.ids_of(owners)
            for tenant, max_age_s in self._max_ages_s.items():
                limits_s[np.isin(ids, self._sources.ids_under([tenant]))] = max_age_s
        return limits_s

    def of_owner(self, owner: int) -> int:
        """Return one limit."""
        return int(self.of_owners(np.array([owner]))[0])


class BlockAges:
    """Takes and gives seconds of the wall clock. Any thread may call."""

    def __init__(self, stores: Sequence[BlockStore], now_ns: Clock) -> None:
        self._stores, self._now_ns = stores, now_ns
        self.clock = AgeClock(stores[0])

    def stored_s(self, keys: KeyArray) -> Seconds:
        """Return the second of each block's first STORE; ``UNDATED`` also without a block."""
        if not any(store.stamps.latest_stored_s for store in self._stores):
            return np.full(len(keys), UNDATED)
        return self.clock.to_wall(stored_s_in(self._stores, keys))

    def are_expired(self, stored_s: ArrayLike, max_ages_s: ArrayLike) -> Mask:
        """Return which blocks have a limit, and have reached it."""
        stored, limits = np.asarray(stored_s, np.int64), np.asarray(max_ages_s, np.int64)
        now_s = self.clock.read_s(self._now_ns()) - self.clock.lead_s
        found: Mask = (stored != UNDATED) & (limits != 0) & (stored + limits <= now_s)
        return found

    def ends_s(self, keys: KeyArray, max_age_s: int) -> Seconds:
        """Return the second from which each block of a tenant is unreadable; 0 without a block."""
        stored_s = stored_s_in(self._stores, keys)
        period_ends_s = (self.periods_of(keys, max_age_s) + 1) * max_age_s
        ends_s = np.where(stored_s == UNDATED, period_ends_s, stored_s + max_age_s)
        return self.clock.to_wall(ends_s * (stored_s != NO_BLOCK))

    # Release 0.4.0 has dated no block, but bound its key to a period.

    def period(self, max_age_s: int) -> int:
        """Return the number of the present period."""
        return self.clock.read_s(self._now_ns()) // max_age_s

    def periods_of(self, keys: KeyArray, max_age_s: int) -> NDArray[np.int64]:
        """Return the periods of such keys. Another member's clock may have reached the next one."""
        words, latest = key_words(keys), self.period(max_age_s) + 1
        periods: NDArray[np.int64] = latest - (
            latest - (words[:, 0] >> 32 ^ words[:, 1]) & TAG_MASK
        )
        return periods

    def as_stored(self, keys: KeyArray, max_age_s: int) -> KeyArray:
        """Bind a tenant's isolated keys as the data path does."""
        bind_to_period(former := key_words(keys), max_age_s, self.period(max_age_s))
        bind_for_good(present := key_words(keys))
        is_former = stored_s_in(self._stores, former.view(np.uint8)) != NO_BLOCK
        return np.where(is_former[:, None], former, present).view(np.uint8)
