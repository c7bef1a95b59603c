"""The sampled age of evicted blocks is the time for which they stayed."""

import numpy as np
import pytest

from dpu_agent.cache.eviction_ages import EvictionAges
from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.store import BlockStore
from tests.support.cluster.clusters import keys_of

SLOTS = 2000


def new_store():
    policy = make_policy("lru", SLOTS)
    return BlockStore(capacity_blocks=SLOTS, block_bytes=4096, policy=policy, seed=1)


def add(store, keys):
    slots, _ = store.reserve(keys, np.full(len(keys), 4096))
    store.publish(slots, np.zeros(len(keys), np.uint32), 0)


@pytest.mark.slow
@pytest.mark.parametrize("per_second", [50, 400, 8000])
def test_the_mean_age_is_the_capacity_over_the_rate(per_second):
    store = new_store()
    ages, wanted_s = EvictionAges(store, 0), SLOTS / per_second
    for second in range(int(3 * wanted_s) + 5):
        for keys in np.split(keys_of(second, per_second), 10):
            add(store, keys)
        ages.look(second + 1)
    count, ages_s = ages.totals
    assert ages_s / count == pytest.approx(wanted_s, rel=0.15)


def test_deleted_blocks_have_no_age():
    store = new_store()
    ages = EvictionAges(store, 0)
    add(store, keys := keys_of(0, SLOTS))
    ages.look(1)
    store.delete(keys)
    ages.look(2)
    assert ages.totals == (0, 0)
