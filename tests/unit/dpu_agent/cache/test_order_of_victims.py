"""The order of victims: a prompt leaves from its end, and a batch equals single choices."""

import numpy as np
import pytest

from dpu_agent.cache._demotion_kernels import ALL_BYTES, choose_victims, unpin_held
from dpu_agent.cache._use_kernels import expect_chain, match_chain, pin_chain
from dpu_agent.cache.index import key_words
from dpu_agent.cache.policy.registry import POLICIES, make_policy
from dpu_agent.cache.policy.tenant_shares import Owner, TenantShares
from dpu_agent.cache.shape import StoreShape
from dpu_agent.cache.store import BlockStore
from tests.support.storage.store_invariants import check_invariants

SLOTS = 96
PROMPTS = np.random.default_rng(1).integers(0, 256, (30, 12, 32), np.uint8)
KEYS = PROMPTS.reshape(-1, 32)
BY_RECENCY = ["arc", "lfu", "lru", "lru_k", "mq"]
every_kind = pytest.mark.parametrize("kind", ["plain", "shares", "lowest"])


def new_store(name, kind="plain"):
    policy = make_policy(name, SLOTS)
    if kind == "shares":
        owners = [Owner(str(size), size, make_policy(name, SLOTS, size)) for size in (60, 36)]
        policy = TenantShares(SLOTS, owners)
    create = BlockStore.lowest if kind == "lowest" else BlockStore.of_shape
    return create(StoreShape.of_equal_slots(SLOTS, 64), policy, 1)


def match(store, keys, now=0, owner=0):
    return match_chain(store.arrays, key_words(keys), now, owner)


def promote(store, keys, now=0, owner=0):
    slots, _ = store.reserve(keys, np.full(len(keys), 64), owner)
    store.publish(slots[slots >= 0], np.zeros(len(keys), np.uint32), now)


def put(store, keys, now=0, owner=0):
    expect_chain(store.arrays, key_words(keys))
    promote(store, keys, now, owner)


def retrieve(store, keys):
    """Return the rows that were a new use."""
    slots, uncounted = pin_chain(store.arrays, key_words(keys), 0)
    store.unpin(slots[slots >= 0], store.generations(slots[slots >= 0]))
    return uncounted.tolist()


def demote(store, most=SLOTS, *, evict=True):
    """Return the victims' rows in ``KEYS``."""
    victims = choose_victims(store.arrays, most, ALL_BYTES)
    unpin_held(store.arrays, victims.slots, victims.generations, evict)
    names = key_words(KEYS)[:, 0].tolist()
    return [names.index(name) for name in victims.keys[:, 0].tolist()]


@pytest.mark.slow
@every_kind
@pytest.mark.parametrize("name", POLICIES)
def test_a_batch_for_demotion_equals_single_choices(name, kind):
    rng = np.random.default_rng(2)
    batched = new_store(name, kind)
    single = new_store(name, kind)
    for turn in range(1, 400):
        number = int(len(PROMPTS) * rng.random() ** 2)
        keys = PROMPTS[number, : rng.integers(1, 13)]
        request = (turn * 10**9, number % 2)
        for store in (batched, single):
            put(store, keys[match(store, keys, *request) :], *request)
        if turn % 40 == 0:
            count = int(rng.integers(2, 70))
            assert demote(batched, count) == [
                row for _ in range(count) for row in demote(single, 1)
            ]
            check_invariants(batched)


@pytest.mark.parametrize("name", [*BY_RECENCY, "reuse"])
def test_victims_that_stay_keep_their_order(name):
    store = new_store(name)
    match(store, KEYS[:40])
    put(store, KEYS[:40])
    demote(store, 25, evict=False)
    assert demote(store) == list(range(40))[::-1]


@every_kind
@pytest.mark.parametrize("name", BY_RECENCY)
@pytest.mark.parametrize("bring", [put, promote])
def test_blocks_behind_a_match_leave_from_the_end_in_any_order_of_arrival(name, kind, bring):
    store = new_store(name, kind)
    put(store, KEYS[:10])
    assert match(store, KEYS[:40]) == 10
    for rows in np.random.default_rng(3).permutation(np.arange(10, 40)).reshape(6, -1):
        bring(store, KEYS[rows])
    for first in range(0, 40 if bring is promote else 10, 5):
        assert retrieve(store, KEYS[first : first + 5]) == []
    assert demote(store) == list(range(40))[::-1]


@pytest.mark.parametrize("stored", [0, 10])
@pytest.mark.parametrize("batch", [1, 7, 40])
def test_reuse_evicts_a_prompt_from_its_end_that_has_come_from_its_end(stored, batch):
    store = new_store("reuse")
    match(store, KEYS[:40])
    promote(store, KEYS[:stored])
    rows = np.arange(stored, 40)[::-1]
    for first in range(0, len(rows), batch):
        promote(store, KEYS[rows[first : first + batch]])
    assert [demote(store, 1)[0] for _ in range(40)] == list(range(40))[::-1]


@pytest.mark.parametrize("seed", range(5))
def test_reuse_evicts_a_prompt_from_its_end_that_has_come_in_any_order(seed):
    store = new_store("reuse")
    match(store, KEYS[:40])
    promote(store, KEYS[np.random.default_rng(seed).permutation(40)])
    assert demote(store) == list(range(40))[::-1]


def test_a_retrieve_without_a_match_is_one_use_of_its_chain():
    store = new_store("lru")
    put(store, KEYS[:4])
    put(store, KEYS[8:10])
    assert retrieve(store, KEYS[:8]) == list(range(8))
    promote(store, KEYS[4:8])
    assert retrieve(store, KEYS[4:8]) == []
    assert demote(store) == list(range(10))[::-1]


def test_a_prompt_that_exceeds_the_store_keeps_its_head():
    store = new_store("lru")
    match(store, KEYS)
    for keys in PROMPTS:
        put(store, keys)
    assert store.match(KEYS) == SLOTS - len(PROMPTS[0])


@pytest.mark.slow
@every_kind
@pytest.mark.parametrize("name", POLICIES)
def test_chains_with_repeats_cycles_and_two_owners_leave_the_store_consistent(name, kind):
    rng = np.random.default_rng(4)
    store = new_store(name, kind)
    for now in range(100):
        asked, stored, read, deleted = KEYS[rng.integers(0, 8 + 3 * now, (4, 16))]
        victims = choose_victims(store.arrays, 4, ALL_BYTES)
        match(store, asked, now, now % 2)
        put(store, stored, now, now % 2)
        retrieve(store, read)
        store.delete(deleted[:3])
        unpin_held(store.arrays, victims.slots, victims.generations, now % 3 == 0)
        check_invariants(store)
    assert store.stats().policy_faults == 0
