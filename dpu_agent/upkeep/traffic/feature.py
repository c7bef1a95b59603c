"""The study of an agent's traffic as a feature: its hit curve, and recordings."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from functools import partial

import numpy as np

from dpu_agent.base.counters import FigureGroup, Gauge, Values
from dpu_agent.base.interface import AgentStats
from dpu_agent.base.supervisor import Loop
from dpu_agent.control.server import AddService
from dpu_agent.core.block_ages import AgeLimits
from dpu_agent.core.feature import AgentParts, Feature
from dpu_agent.data.counting import Words
from dpu_agent.data.sampling.key_ring import fingerprints_of
from dpu_agent.data.sampling.rings import EVENT_WORDS, RANKS, Event
from dpu_agent.upkeep.traffic.hit_curve import Choice, HitCurve, Prediction, events_of
from dpu_agent.upkeep.traffic.recording import TrafficService
from kvlane.capsule import KeyArray
from kvlane.limits import KEY_BYTES

_BUSY_S, _IDLE_S = 0.02, 0.1
_BUSY_FILL, _CROWDED_FILL = 0.25, 0.5
_BUSY_THRESHOLD = RANKS // 128
"""A small, quiet agent follows all its keys. A busy one thins them out, down to this part."""
_KINDS = "looked_up", "requested"
_MOST_BATCHES = 4096


class Traffic(Feature):
    """Feeds the lanes' samples to the curve."""

    COUNTERS = FigureGroup(
        "Hits and misses",
        "kvlane_",
        Gauge("hit_curve_ready", "1 once the traffic suffices for the next two metrics, else 0"),
        Gauge("hit_curve_capacity_bytes", "the capacity that the next metric multiplies"),
        Gauge(
            "predicted_hit_ratio",
            "hit rate since the start at `0.5`, `1`, `2` or `8` times the capacity, or `unbounded`",
            label="capacity",
        ),
        Gauge(
            "miss_cause_ratio",
            "part of the lacked blocks that was `never_seen` (new, or forgotten as after a "
            "restart), `evicted`, `deleted` (also by age), `not_admitted`, or stored but "
            "`not_loaded`",
            label="cause",
        ),
    )

    def __init__(self, parts: AgentParts) -> None:
        super().__init__(parts)
        self._lowest = parts.blocks.stores[-1]
        ages_s = parts.config().max_ages_s()
        limits = AgeLimits(parts.sources, ages_s).of_owners if ages_s else None
        self._new_curve = partial(HitCurve, self._lowest.shape, limits)
        self._curve, self._is_of_replays = self._new_curve(), False
        self._replayed_keys = Counter[str]()
        self._capacity_bytes = self._measure_capacity()
        self._noted: deque[Words] = deque(maxlen=_MOST_BATCHES)
        self._service = TrafficService(parts)
        if parts.files is not None and parts.files.budget is not None:
            parts.files.budget.watch_skips(lambda keys: self._note(keys, Event.NOT_ADMITTED))

    async def open(self) -> None:
        """Load the kernels, so that no host waits for that."""
        self.forget(np.zeros((0, KEY_BYTES), np.uint8))
        self._curve.thin_out(RANKS)
        self._take_samples()

    def services(self) -> Iterable[AddService]:
        return [self._service.add_to]

    def loops(self) -> Mapping[str, Loop]:
        return {"hit curve": self._keep_sampling, "hit curve capacity": self._keep_measuring}

    def forget(self, keys: KeyArray) -> None:
        """Count these blocks as deleted, since no capacity would have kept them."""
        self._note(keys, Event.DELETED)

    async def forget_all(self, choice: Choice, spared: Words) -> None:
        """Do the same for all chosen blocks, also evicted ones, but not for the ``spared``."""
        self._take_samples()
        self._curve.delete(choice, spared)

    def sample_of(self, keys: KeyArray) -> Words:
        """Return the fingerprints of the sampled keys. Any thread may call."""
        found = fingerprints_of(keys)
        sampled: Words = found[found % RANKS < self._curve.threshold]
        return sampled

    def _note(self, keys: KeyArray, event: Event) -> None:
        """Any thread may call."""
        self._noted.append(events_of(self.sample_of(keys), event, self.parts.environment.now_ns()))

    async def _keep_sampling(self) -> None:
        while True:
            fill = max(ring.fill for ring in self.parts.agent.lanes.samples)
            if fill or self._noted:
                self._take_samples()
                self._forget_replays()
            if fill > _CROWDED_FILL and self._curve.threshold > _BUSY_THRESHOLD:
                self._curve.thin_out(self._curve.threshold // 2)
            for ring in self.parts.agent.lanes.samples if fill else ():
                ring.sample_below(self._curve.threshold)
            await asyncio.sleep(_BUSY_S if fill > _BUSY_FILL else _IDLE_S)

    def _forget_replays(self) -> None:
        """Begin the curve again when other hosts follow replays."""
        _, is_of_replays = self.parts.agent.reports.headline()
        if self._is_of_replays and not is_of_replays:
            self._curve, self._replayed_keys = self._new_curve(), self._offered_keys()
        self._is_of_replays = is_of_replays

    def _offered_keys(self) -> Counter[str]:
        """Count the keys from which the rings have drawn their samples, by the kind of command."""
        rings = self.parts.agent.lanes.samples
        return Counter({kind: sum(ring.count(kind) for ring in rings) for kind in _KINDS})

    def _take_samples(self) -> None:
        batches = [ring.take().reshape(-1, EVENT_WORDS) for ring in self.parts.agent.lanes.samples]
        while self._noted:
            batches.append(self._noted.popleft())
        events = np.concatenate(batches)
        events[:, 0] += self.parts.blocks.ages.clock.offset_ns
        self._curve.follow(events, self._capacity_bytes, self._lowest.usual_bytes)

    async def _keep_measuring(self) -> None:
        """The room of the files changes with their disks and with the compression's ratio."""
        while self.parts.files is not None:
            await asyncio.sleep(1)
            self._capacity_bytes = await asyncio.to_thread(self._measure_capacity)

    def _measure_capacity(self) -> int:
        """Return the room for blocks in the largest tier, which has copies of the others'."""
        files, stores = self.parts.files, self.parts.blocks.stores
        rooms = [store.shape.capacity_bytes for store in stores]
        if files is not None:
            sizes = files.compression
            ratio = sizes.plain_bytes / sizes.stored_bytes if sizes.stored_bytes else 1
            rooms[-1] = min(rooms[-1], int(files.usable_bytes() * ratio))
        return max(rooms)

    def _predict(self) -> Prediction:
        """The sample is that of the lookups, or of RETRIEVE if hosts use none."""
        traffic, _ = self.parts.agent.reports.headline()
        lacked = max(traffic.keys_lacked, 1)
        missed = traffic.keys_looked_up - traffic.keys_found
        hit_rate = traffic.keys_retrieved / lacked
        not_loaded = (traffic.keys_lacked - missed - traffic.keys_requested) / lacked
        of_retrieves = not traffic.keys_looked_up
        kind = _KINDS[of_retrieves]
        covered_keys = self._offered_keys()[kind] - self._replayed_keys[kind]
        found = self._curve.predict(hit_rate + not_loaded, covered_keys, of_retrieves=of_retrieves)
        return found.of_loads(hit_rate, not_loaded)

    def counters(self) -> Values:
        hit_rates, misses = self._predict()
        return {
            "hit_curve_ready": int(bool(hit_rates)),
            "hit_curve_capacity_bytes": self._capacity_bytes,
            "predicted_hit_ratio": hit_rates,
            "miss_cause_ratio": misses,
        }

    async def add_to_status(self, stats: AgentStats) -> None:
        self._take_samples()
        hit_rates, misses = self._predict()
        stats.hit_curve.capacity_bytes = self._capacity_bytes
        stats.hit_curve.hit_rates.update(hit_rates)
        stats.hit_curve.misses.update(misses)
