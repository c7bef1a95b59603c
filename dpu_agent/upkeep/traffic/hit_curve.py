"""The hit rate at other capacities and the causes of misses, from a sample of the keys.

The sample is spatial, as in SHARDS (Waldspurger and others, FAST 2015): a part of the keys runs
through LRU caches with that part of each capacity. Only differences are taken from it, and added to
the agent's exact hit rate. A few very popular keys then do no harm, and the curve of any policy
passes through its real rate.

Invariants:
- The log has at most ``MAX_SAMPLED_KEYS`` keys after a compaction, and row 0 is a gap.
- The threshold never rises, because keys that join the sample would count as new.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.report.hit_curve import UNBOUNDED
from dpu_agent.cache.shape import StoreShape
from dpu_agent.data.counting import Words
from dpu_agent.data.sampling.rings import (
    CUSTOMER_BITS,
    CUSTOMER_MASK,
    EVENT_BITS,
    EVENT_WORDS,
    RANKS,
    Event,
)
from dpu_agent.upkeep.traffic import _curve_kernels as kernels
from dpu_agent.upkeep.traffic._curve_kernels import FACTORS, REUSES
from kvlane.limits import LEAST_SAMPLED_LOOKUPS, MAX_SAMPLED_KEYS

_LOG_ROWS = 2 * MAX_SAMPLED_KEYS
_LEAST_THRESHOLD = RANKS >> 20
_MOST_CACHED_KEYS = 4096
"""The sampled keys within the agent's capacity. More would cost time, and gain under a point."""
_ASSUMED_LOADED = 0.01
"""Added to the stored and the retrieved part, so that a few unloaded blocks flatten no curve."""
_SECOND_NS = 1_000_000_000
_OWN = FACTORS.index(1)
_CAUSES = {
    "never_seen": kernels.NEVER_SEEN,
    "evicted": kernels.EVICTED,
    "deleted": kernels.DELETED,
    "not_admitted": kernels.NOT_ADMITTED,
}

Choice = Callable[[Words, Words], NDArray[np.bool_]]
"""Chooses keys by their owners and by the ``CUSTOMER_BITS`` of their customers."""


class Prediction(NamedTuple):
    """Parts of the lacked blocks. Both mappings are empty while there are too few."""

    hit_rates: dict[str, float]
    """By multiple of the capacity."""
    misses: dict[str, float]
    """By cause."""

    def of_loads(self, hit_rate: float, not_loaded: float) -> Prediction:
        """Turn rates of stored blocks into rates of retrieved ones.

        Hosts would load the same share of the blocks that another capacity gains or loses.
        """
        if not self.hit_rates:
            return self
        stored = hit_rate + not_loaded
        share = (hit_rate + _ASSUMED_LOADED) / (stored + _ASSUMED_LOADED)
        rates = {
            factor: max(hit_rate + (rate - stored) * share, 0)
            for factor, rate in self.hit_rates.items()
        }
        return Prediction(rates, self.misses | {"not_loaded": not_loaded})


def events_of(
    fingerprints: Words, event: Event | Words, now: int | Words, labels: Words | int = 0
) -> Words:
    """Return an entry of the sample for each key."""
    events = np.empty((len(fingerprints), EVENT_WORDS), np.int64)
    events[:, 0] = now
    events[:, 1] = fingerprints
    events[:, 2] = event
    events[:, 3] = labels
    return events


class HitCurve:
    """One thread feeds it, and any may ask for a prediction."""

    def __init__(
        self, shape: StoreShape, max_ages_s: Callable[[Words], Words] | None = None
    ) -> None:
        """``shape`` is that of the tier whose capacity counts. ``max_ages_s`` returns the limits
        of owners, or 0."""
        self._shape, self._max_ages_s = shape, max_ages_s
        self._expired_s = 0
        self.threshold = RANKS
        self._log = np.zeros((_LOG_ROWS, kernels.LOG_COLUMNS), np.int64)
        self._index = np.zeros(2 * _LOG_ROWS, np.int32)
        self._end = 1
        self._caches = np.zeros((len(FACTORS), kernels.CACHE_COLUMNS), np.int64)
        self._capacity_bytes = shape.capacity_bytes
        self._sampled = np.zeros((2, kernels.COUNTS), np.int64)
        self._weighted = np.zeros_like(self._sampled)
        """The same counts, each multiplied by the number of keys for which a sampled one stood."""

    def _assert_invariants(self) -> None:
        assert self._end <= MAX_SAMPLED_KEYS + 1
        assert self._log[0, kernels.ROOM] == 0

    def follow(self, events: Words, capacity_bytes: int, usual_bytes: int) -> None:
        """Apply events in the order of their times. Blocks of unknown length are usual ones."""
        self._capacity_bytes = capacity_bytes
        events = events[np.argsort(events[:, 0], kind="stable")]
        lengths = events[:, 2] >> EVENT_BITS
        events[:, 2] += (self._shape.rooms_of(lengths) - lengths) * (lengths > 0) << EVENT_BITS
        seconds, first = events[:, 0] // _SECOND_NS, 0
        while first < len(events):
            self._expire(int(seconds[first]))
            end = int(np.searchsorted(seconds, seconds[first], "right"))
            piece = events[first:end][: MAX_SAMPLED_KEYS // 2]
            first += len(piece)
            if self._end + len(piece) > _LOG_ROWS:
                self.thin_out(self.threshold)
            self._apply(piece[piece[:, 1] % RANKS < self.threshold], usual_bytes)
            if self._caches[_OWN, kernels.KEYS] > _MOST_CACHED_KEYS:
                self.thin_out(max(self.threshold // 2, _LEAST_THRESHOLD))

    def _apply(self, events: Words, usual_bytes: int) -> None:
        weight = RANKS // self.threshold
        self._caches[:, kernels.CAPACITY] = np.multiply(FACTORS, self._capacity_bytes // weight)
        counts = np.zeros_like(self._sampled)
        state = self._log, self._end, self._index, self._caches
        self._end = kernels.follow(events, *state, counts, usual_bytes)
        self._sampled += counts
        self._weighted += counts * weight

    def _expire(self, now_s: int) -> None:
        """Count the blocks at their maximum age as deleted, also evicted ones."""
        if self._max_ages_s is not None and now_s > self._expired_s:
            self._expired_s = now_s
            fingerprints, rooms, labels, stored_ns = self._log[: self._end].T
            ages_s = self._max_ages_s(labels >> CUSTOMER_BITS)
            is_due = (rooms > 0) & (ages_s != 0) & (stored_ns // _SECOND_NS + ages_s <= now_s)
            self._apply(events_of(fingerprints[is_due], Event.DELETED, 0), 0)

    def delete(self, choice: Choice, spared: Words) -> None:
        """Count some keys as deleted, also evicted ones, except the ``spared`` fingerprints."""
        fingerprints, rooms, labels, _ = self._log[: self._end].T
        is_chosen = choice(labels >> CUSTOMER_BITS, labels & CUSTOMER_MASK) & (rooms != 0)
        self._apply(events_of(np.setdiff1d(fingerprints[is_chosen], spared), Event.DELETED, 0), 0)

    def thin_out(self, threshold: int) -> None:
        """Keep the keys below a rank, and close the log's gaps.

        Too many keys halve the sample, as long as it has enough blocks for the agent's capacity.
        Then the oldest are forgotten, which lie beyond 32 times that capacity.
        """
        may_halve = self._caches[_OWN, kernels.KEYS] > MAX_SAMPLED_KEYS // 32
        rows = self._log[np.sort(self._index[self._index != 0])]
        ranks = rows[:, kernels.FINGERPRINT] % RANKS
        self.threshold = min(threshold, self.threshold)
        if may_halve and np.count_nonzero(ranks < self.threshold) > MAX_SAMPLED_KEYS:
            self.threshold = max(self.threshold // 2, _LEAST_THRESHOLD)
        fingerprints, rooms, labels, stored_ns = rows[ranks < self.threshold][-MAX_SAMPLED_KEYS:].T
        kinds = np.where(rooms > 0, Event.STORED, Event.NOT_ADMITTED)
        self._index[:] = 0
        self._caches[:] = 0
        self._end = 1
        # A deleted key gets a row without room, since the usual room is 0.
        self._apply(events_of(fingerprints, abs(rooms) << EVENT_BITS | kinds, stored_ns, labels), 0)
        self._assert_invariants()

    def predict(self, hit_rate: float, covered_keys: int, *, of_retrieves: bool) -> Prediction:
        """Extend the agent's hit rate, given the number of keys that the sample was drawn from."""
        counts = self._weighted[int(of_retrieves)].tolist()
        if self._sampled[int(of_retrieves), kernels.LOOKUPS] < LEAST_SAMPLED_LOOKUPS:
            return Prediction({}, {})
        missed = sum(counts[column] for column in _CAUSES.values())
        if not missed:  # the misses are too few to have met the sample
            missed = counts[kernels.NEVER_SEEN] = 1
        misses = {cause: (1 - hit_rate) * counts[at] / missed for cause, at in _CAUSES.items()}
        rates = {}
        for cache, factor in enumerate(FACTORS):
            gained = counts[cache] - counts[_OWN]
            if factor <= 1:
                change = gained / max(covered_keys, 1)
            else:
                most = counts[REUSES] - counts[_OWN]
                change = misses["evicted"] * (gained / most if most else 1)
            rates[str(factor)] = max(hit_rate + change, 0)
        rates[UNBOUNDED] = hit_rate + misses["evicted"] + misses["not_admitted"]
        return Prediction(rates, misses)
