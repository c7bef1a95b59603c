"""The hit curve agrees with plain LRU caches, in bounded memory."""

from collections import OrderedDict

import numpy as np
import pytest

from dpu_agent.cache.shape import StoreShape
from dpu_agent.data.sampling.key_ring import fingerprints_of
from dpu_agent.data.sampling.rings import CUSTOMER_BITS, EVENT_BITS, RANKS, Event
from dpu_agent.upkeep.traffic import hit_curve
from dpu_agent.upkeep.traffic.hit_curve import HitCurve, events_of
from tests.support.blocks import random_keys

BLOCK_BYTES = 4096


def lru_hits(numbers, capacity, sizes):
    cache, used, hits = OrderedDict(), 0, []
    for number in numbers:
        hits.append(number in cache)
        used += sizes[number] * (number not in cache)
        cache[number] = None
        cache.move_to_end(number)
        while used > capacity:
            used -= sizes[cache.popitem(last=False)[0]]
    return np.array(hits)


def new_curve():
    return HitCurve(StoreShape.of_tier(1 << 26, 1 << 20))


def predicted(curve, numbers, capacity, sizes):
    """Feed the events of an agent whose hosts store each block that they miss."""
    hits = lru_hits(numbers, capacity, sizes)
    names = fingerprints_of(random_keys(len(sizes)))[numbers]
    lookups = events_of(names, np.where(hits, Event.LOOKUP_HIT, Event.LOOKUP_MISS), 0)
    lookups[:, 0] = 2 * np.arange(len(names))
    stores = events_of(names, sizes[numbers] * BLOCK_BYTES << EVENT_BITS | Event.STORED, 0)
    stores[:, 0] = lookups[:, 0] + 1
    curve.follow(np.concatenate([stores[~hits], lookups]), capacity * BLOCK_BYTES, BLOCK_BYTES)
    return curve.predict(hits.mean(), len(numbers), of_retrieves=False)


def skewed(count, keys):
    return (keys * np.random.default_rng(1).random(count) ** 3).astype(int)


def test_a_full_sample_gives_the_exact_rates_for_blocks_of_mixed_sizes():
    numbers = skewed(3000, 1500)
    sizes = np.random.default_rng(2).integers(1, 5, 1500)
    rates, misses = predicted(new_curve(), numbers, 200, sizes)
    exact = {str(f): lru_hits(numbers, 200 * f, sizes).mean() for f in (0.5, 1, 2, 8)}
    never_seen = len(set(numbers)) / len(numbers)
    assert rates == pytest.approx(exact | {"unbounded": 1 - never_seen})
    assert misses == pytest.approx(
        {"never_seen": never_seen, "evicted": 1 - never_seen - exact["1"]}
        | {"deleted": 0, "not_admitted": 0}
    )


@pytest.mark.slow
def test_too_many_keys_thin_the_sample_out_and_the_rates_stay_near():
    numbers = skewed(600_000, 400_000)
    sizes = np.ones(400_000, int)
    curve = new_curve()
    rates, _ = predicted(curve, numbers, 20_000, sizes)
    assert curve.threshold < RANKS
    for factor in 0.5, 2, 8:
        exact = lru_hits(numbers, 20_000 * factor, sizes).mean()
        assert rates[str(factor)] == pytest.approx(exact, abs=0.01)


def test_endless_new_keys_leave_the_capacity_enough_sampled_blocks(monkeypatch):
    monkeypatch.setattr(hit_curve, "MAX_SAMPLED_KEYS", 256)
    monkeypatch.setattr(hit_curve, "_LOG_ROWS", 512)
    curve = new_curve()
    rates, misses = predicted(curve, np.arange(20_000), 32, np.ones(20_000, int))
    assert RANKS // 8 <= curve.threshold < RANKS
    assert (rates["unbounded"], misses["never_seen"]) == (0, 1)


def test_the_sample_of_a_large_cache_stays_small():
    names = fingerprints_of(random_keys(100_000))
    curve = new_curve()
    for first in range(0, len(names), 1000):
        curve.follow(events_of(names[first : first + 1000], Event.STORED, 0), 1 << 40, BLOCK_BYTES)
    assert 2000 < len(names) * curve.threshold / RANKS < 4200


def test_a_clear_deletes_the_chosen_keys_that_it_does_not_spare():
    names = fingerprints_of(random_keys(1000))
    curve = new_curve()
    labels = (1 + np.arange(1000) % 2) << CUSTOMER_BITS
    curve.follow(events_of(names, Event.STORED, 0, labels), 1 << 20, BLOCK_BYTES)
    curve.thin_out(RANKS)
    curve.delete(lambda owners, _customers: owners == 1, names[:200])
    curve.follow(events_of(names, Event.LOOKUP_MISS, 1), 1 << 20, BLOCK_BYTES)
    misses = curve.predict(0, 1000, of_retrieves=False).misses
    assert (misses["deleted"], misses["evicted"]) == (0.4, 0.6)


def test_few_lookups_give_no_prediction():
    assert predicted(new_curve(), skewed(999, 99), 10, np.ones(99, int)) == ({}, {})


@pytest.mark.parametrize(
    ("event", "cause"),
    [
        (Event.STORED, "evicted"),
        (Event.NOT_ADMITTED, "not_admitted"),
        (Event.DELETED, "deleted"),
    ],
)
def test_a_keys_last_event_is_the_cause_of_its_miss(event, cause):
    names = fingerprints_of(random_keys(1000))
    curve = new_curve()
    before = [events_of(names, Event.STORED, 0), events_of(names, event, 1)]
    curve.follow(np.concatenate(before), 1 << 30, BLOCK_BYTES)
    curve.thin_out(RANKS)
    curve.follow(events_of(names, Event.RETRIEVE_MISS, 2), 1 << 30, BLOCK_BYTES)
    assert curve.predict(0, 1000, of_retrieves=False) == ({}, {})
    rates, misses = curve.predict(0, 1000, of_retrieves=True)
    assert misses[cause] == 1
    assert (rates["8"], rates["unbounded"]) == (cause == "evicted", cause != "deleted")


@pytest.mark.parametrize(
    ("at_5_s", "missed_s", "cause"),
    [
        (Event.LOOKUP_HIT, 9, "evicted"),
        (Event.LOOKUP_HIT, 10, "deleted"),
        (Event.STORED, 10, "deleted"),  # a STORE that finds the block has no length
        (BLOCK_BYTES << EVENT_BITS | Event.STORED, 14, "evicted"),
        (BLOCK_BYTES << EVENT_BITS | Event.STORED, 15, "deleted"),
        (Event.NOT_ADMITTED, 15, "not_admitted"),
    ],
)
def test_a_block_is_deleted_at_its_owners_maximum_age(at_5_s, missed_s, cause):
    names, start_s = fingerprints_of(random_keys(1000)), 1000
    curve = HitCurve(StoreShape.of_tier(1 << 26, 1 << 20), lambda owners: 10 * (owners == 1))
    labels = (1 + np.arange(1000) % 4 // 3) << CUSTOMER_BITS

    def follow(*steps):
        events = [events_of(names, event, (start_s + s) * 10**9, labels) for s, event in steps]
        curve.follow(np.concatenate(events), 1 << 20, BLOCK_BYTES)

    follow((0, BLOCK_BYTES << EVENT_BITS | Event.STORED))
    curve.thin_out(RANKS)
    follow((5, at_5_s), (missed_s, Event.RETRIEVE_MISS))
    misses = curve.predict(0, 1000, of_retrieves=True).misses
    assert misses[cause] == (0.75 if cause == "deleted" else 1)
