"""Compiled policies against plain models, and any policy under a store with pins."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dpu_agent.cache._demotion_kernels import ALL_BYTES, choose_victims, unpin_held
from dpu_agent.cache.policy.base import EvictionPolicy
from dpu_agent.cache.policy.classic import LruKPolicy, MqPolicy
from dpu_agent.cache.policy.registry import POLICIES, make_policy
from dpu_agent.cache.store import BlockStore
from kvlane.capsule import KeyStatus
from kvlane.kernels.jit import JIT_ENABLED
from kvlane.limits import MIN_BLOCK_BYTES
from kvlane_tools.planning.planner import hits_of, simulated_hits
from tests.support.policies.access_patterns import as_accesses, zipf_names
from tests.support.policies.policy_models import MODELS, lru_k, mq
from tests.support.policies.shares import shares_of
from tests.support.storage.store_invariants import check_invariants

every_model = pytest.mark.parametrize("name", sorted(MODELS))
every_exact_model = pytest.mark.parametrize("name", sorted(MODELS.keys() - {"w_tinylfu"}))
"""Without the one whose sketch confuses some of many keys."""


# The interpreter takes minutes for more.
ACCESSES, SEEDS = (3_000, 3) if JIT_ENABLED else (300, 1)


def model_hits(name: str, names: list[int], capacity: int) -> int:
    access = MODELS[name](capacity)
    return sum(access(block) for block in names)


@pytest.mark.slow
@every_model
@given(names=st.lists(st.integers(0, 14), min_size=1, max_size=120), capacity=st.integers(1, 12))
def test_like_the_model(name: str, names: list[int], capacity: int) -> None:
    assert hits_of(name, as_accesses(names), capacity)[0] == model_hits(name, names, capacity)


@pytest.mark.slow
@every_exact_model
@pytest.mark.parametrize("capacity", [10, 50])
def test_like_the_model_for_longer(name: str, capacity: int) -> None:
    names = zipf_names(distinct=200, count=ACCESSES, exponent=0.8, seed=capacity)
    assert hits_of(name, as_accesses(names), capacity)[0] == model_hits(name, names, capacity)


@given(
    names=st.lists(st.integers(0, 14), min_size=1, max_size=150),
    capacity=st.integers(1, 6),
    lifetime=st.integers(1, 20),
)
def test_mq_demotes_like_the_model(names: list[int], capacity: int, lifetime: int) -> None:
    access = mq(capacity, lifetime)
    policy = MqPolicy(capacity, lifetime_accesses=lifetime)
    expected = sum(access(block) for block in names)
    assert simulated_hits(policy, as_accesses(names), capacity)[0] == expected


@given(
    names=st.lists(st.integers(0, 14), min_size=1, max_size=120),
    capacity=st.integers(1, 6),
    k=st.integers(1, 4),
    retained=st.integers(0, 3),
)
def test_lru_k_for_every_k(names: list[int], capacity: int, k: int, retained: int) -> None:
    access = lru_k(capacity, k, retained)
    policy = LruKPolicy(capacity, k=k, retained_per_block=retained)
    expected = sum(access(block) for block in names)
    assert simulated_hits(policy, as_accesses(names), capacity)[0] == expected


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(POLICIES))
@pytest.mark.parametrize("capacity", [10, 50])
def test_a_policy_plans_with_what_it_is_told(name: str, capacity: int) -> None:
    """Slots beyond the planned blocks do not change a policy's decisions."""
    names = zipf_names(distinct=200, count=ACCESSES, exponent=0.8, seed=capacity)
    accesses = as_accesses(names)
    roomy = make_policy(name, 3 * capacity, capacity)
    assert simulated_hits(roomy, accesses, capacity) == hits_of(name, accesses, capacity)


def alone(name: str, capacity: int) -> EvictionPolicy:
    return make_policy(name, capacity)


def shared(name: str, capacity: int) -> EvictionPolicy:
    """One block in three belongs to another owner, which has its own policy."""
    return shares_of([name, "clock", name], capacity, [0.25, 0.25])


settings = pytest.mark.parametrize("make", [alone, shared])


@pytest.mark.slow
@settings
@pytest.mark.parametrize("name", sorted(POLICIES))
@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_store_with_pins_stays_consistent(
    name: str, seed: int, make: Callable[[str, int], EvictionPolicy]
) -> None:
    capacity = 12
    rng = np.random.default_rng(seed)
    keys = rng.integers(0, 256, (40, 32), np.uint8)
    policy = make(name, capacity)
    store = BlockStore(
        capacity_blocks=capacity, block_bytes=MIN_BLOCK_BYTES, policy=policy, seed=seed
    )
    leaving = None
    held = np.empty(0, np.int64)
    for now in range(150):
        batch = keys[rng.choice(len(keys), size=rng.integers(1, 6), replace=False)]
        owner = int(rng.integers(3))
        store.match(batch, now, owner)
        slots, statuses = store.reserve(batch, np.full(len(batch), 8, np.int64), owner)
        assert set(statuses.tolist()) <= {KeyStatus.OK, KeyStatus.EXISTS, KeyStatus.NO_SPACE}
        written = slots[slots >= 0]
        if rng.integers(4):
            store.publish(written, np.zeros(len(written), np.uint32), now)
        else:
            store.abort(written)
        store.unpin(held, store.generations(held))
        pinned = store.pin(keys[rng.choice(len(keys), size=6, replace=False)], now)
        held = pinned[pinned >= 0]
        if not rng.integers(5):
            store.delete(keys[rng.integers(0, len(keys), 2)])
            # A deleted block's slot is free only after its last unpin.
            store.unpin(held, store.generations(held))
            held = np.empty(0, np.int64)
        if leaving is not None:
            unpin_held(store.arrays, leaving.slots, leaving.generations, bool(rng.integers(2)))
        leaving = choose_victims(store.arrays, int(rng.integers(3)), ALL_BYTES)
        check_invariants(store)
    assert store.stats().policy_faults == 0
    assert store.stats().evicted > 0


@pytest.mark.slow
@settings
@pytest.mark.parametrize("name", sorted(POLICIES))
def test_when_all_is_pinned_nothing_is_chosen(
    name: str, make: Callable[[str, int], EvictionPolicy]
) -> None:
    capacity = 4
    keys = np.random.default_rng(5).integers(0, 256, (capacity + 1, 32), np.uint8)
    store = BlockStore(
        capacity_blocks=capacity,
        block_bytes=MIN_BLOCK_BYTES,
        policy=make(name, capacity),
        seed=1,
    )
    slots, _ = store.reserve(keys[:capacity], np.full(capacity, 8, np.int64))
    store.publish(slots, np.zeros(capacity, np.uint32), 0)
    pinned = store.pin(keys[:capacity], 1)
    _, statuses = store.reserve(keys[capacity:], np.full(1, 8, np.int64))
    assert statuses.tolist() == [KeyStatus.NO_SPACE]
    store.unpin(pinned[:1], store.generations(pinned[:1]))
    # A policy may keep out what is new for blocks that were read; not for ever, if it comes again.
    for _ in range(20):
        slots, statuses = store.reserve(keys[capacity:], np.full(1, 8, np.int64))
        if statuses[0] == KeyStatus.OK:
            break
    assert (slots.tolist(), statuses.tolist()) == ([int(pinned[0])], [KeyStatus.OK])
