"""Held keys, and the order in which the lowest tier evicts around them."""

from collections import Counter

import numpy as np
import pytest

from dpu_agent.cache.policy.registry import POLICIES, make_policy
from dpu_agent.cache.shape import StoreShape
from dpu_agent.cache.store import BlockStore
from kvlane.capsule import KeyStatus

SLOTS, LENGTH = 16, 64
KEYS = np.random.default_rng(0).integers(256, size=(600, 32), dtype=np.uint8)


def new_store(policy="lru"):
    return BlockStore.lowest(
        StoreShape.of_equal_slots(SLOTS, LENGTH), make_policy(policy, SLOTS), 1
    )


def put(store, *numbers):
    for number in numbers:
        store.match(KEYS[[number]], number)
        slots, _ = store.reserve(KEYS[[number]], np.array([LENGTH]))
        store.publish(slots[slots >= 0], np.zeros(1, np.uint32), number)


def hold(store, numbers, sign=1, room=LENGTH, account=1):
    return store.held.change(KEYS[numbers], np.full(len(numbers), room), account, sign)


def present(store, numbers):
    return (store.exist(KEYS[numbers]) == KeyStatus.OK).tolist()


def test_the_table_counts_as_a_dictionary_does_while_it_grows_and_shrinks():
    store, counts, rng = new_store(), Counter(), np.random.default_rng(1)
    for sign in [1] * 30 + [1, -1] * 30 + [-1] * 200:
        among = np.arange(len(KEYS)) if sign > 0 else np.array(list(counts), int)
        numbers, before = rng.permutation(among)[:40].tolist(), len(counts)
        counts = counts + Counter(numbers) if sign > 0 else counts - Counter(numbers)
        assert hold(store, numbers, sign) == LENGTH * (len(counts) - before)
        assert len(store.held) == len(counts)
    assert not counts


@pytest.mark.slow
@pytest.mark.parametrize("policy", POLICIES)
def test_held_blocks_stay_under_every_policy_also_if_they_come_after_their_hold(policy):
    store = new_store(policy)
    put(store, 0, 1, 2)
    hold(store, [0, 1, 2, 3])
    put(store, *range(10, 200))
    store.unpin(slots := store.pin(KEYS[:1], 200), store.generations(slots))
    put(store, 3, *range(200, 400))
    assert present(store, [0, 1, 2, 3]) == [True] * 4
    assert sorted(store.policy.ordered()) == list(range(SLOTS))
    assert store.take_policy_fault() is None


def test_a_released_block_goes_first_unless_it_was_read_since_its_turn():
    store = new_store()
    hold(store, [0, 1])
    put(store, *range(40))
    store.unpin(slots := store.pin(KEYS[:1], 40), store.generations(slots))
    hold(store, [0, 1], -1)
    put(store, 40)
    assert present(store, [0, 1, 26]) == [True, False, True]


def test_a_block_is_held_only_up_to_the_room_that_its_holder_is_charged():
    store = new_store()
    hold(store, [0], room=LENGTH - 1)
    put(store, *range(40))
    assert present(store, [0]) == [False]
