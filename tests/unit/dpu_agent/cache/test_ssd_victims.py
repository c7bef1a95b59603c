"""A batch of evictions from the SSD tier equals as many single ones, for each policy."""

import numpy as np
import pytest

from dpu_agent.cache._demotion_kernels import ALL_BYTES
from dpu_agent.cache._eviction_kernels import take_victims
from dpu_agent.cache.policy.registry import POLICIES, make_policy
from dpu_agent.cache.store import BlockStore
from dpu_agent.tiers.ssd.retention import CACHE
from dpu_agent.tiers.ssd.slots import SsdSlots

SLOTS = 96


def store_of_prompts(policy):
    store = BlockStore(
        capacity_blocks=SLOTS, block_bytes=64, policy=make_policy(policy, SLOTS), seed=1
    )
    prompts = np.random.default_rng(1).integers(0, 256, (8, SLOTS // 8, 32), np.uint8)
    for now, keys in enumerate([*prompts, *prompts[1::3]]):
        if store.match(keys, now):
            slots = store.pin(keys, now)
            store.unpin(slots, store.generations(slots))
        else:
            slots, _ = store.reserve(keys, np.full(len(keys), 64))
            store.publish(slots, np.zeros(len(keys), np.uint32), now)
    return store


def evicted(store, most, evictable=CACHE):
    slots = SsdSlots(store, None)
    address = slots.protection.address
    return take_victims(store.arrays, address, most, ALL_BYTES, evictable, False)[0].tolist()


@pytest.mark.parametrize("policy", POLICIES)
def test_a_batch_of_victims_equals_single_choices(policy):
    single = store_of_prompts(policy)
    assert evicted(store_of_prompts(policy), 50) == [evicted(single, 1)[0] for _ in range(50)]


@pytest.mark.parametrize("policy", POLICIES)
def test_spared_victims_stay_without_a_pin(policy):
    store = store_of_prompts(policy)
    assert evicted(store, SLOTS, evictable=0) == []
    assert (store.stats().blocks, store.stats().pinned) == (SLOTS, 0)
