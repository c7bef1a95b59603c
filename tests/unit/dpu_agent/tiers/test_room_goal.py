"""Batches of demotion grow while STOREs keep waiting, and only then."""

import pytest

from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.store import BlockStore
from dpu_agent.data.tiering.room_queue import Need, RoomQueue
from dpu_agent.tiers.movers.room_goal import RoomGoal

MIB, SECOND_NS = 1 << 20, 10**9


def goal_of(blocks=256, lower_mib=4096, *, may_surge=True, awaited_mib=0):
    policy = make_policy("lru", blocks)
    store = BlockStore(capacity_blocks=blocks, block_bytes=MIB, policy=policy, seed=0)
    queue = RoomQueue(store)
    if awaited_mib:
        queue.wait(Need(MIB, awaited_mib * MIB), lambda *_: None, 0)
    return store, RoomGoal(store, queue, lower_mib * MIB, may_surge=may_surge)


def sizes_after(goal, demoted_mib, now=0):
    goal.look(now)
    goal.note_demotion(demoted_mib * MIB)
    goal.look(now)
    return goal.batch_blocks, goal.wanted_bytes // MIB


def test_batches_grow_with_a_surge_and_shrink_after_it():
    store, goal = goal_of()
    assert sizes_after(goal, 1000) == (16, 16)
    store.let_wait(1)
    assert sizes_after(goal, 15) == (16, 16)
    assert sizes_after(goal, 49) == (32, 40)
    assert sizes_after(goal, 1000) == (64, 72)
    store.let_wait(0)
    assert sizes_after(goal, 0, SECOND_NS - 1) == (64, 72)
    assert sizes_after(goal, 0, SECOND_NS) == (16, 16)


@pytest.mark.parametrize(("blocks", "may_surge"), [(256, False), (16, True)])
def test_a_rate_limit_or_a_small_tier_has_no_surge(blocks, may_surge):
    store, goal = goal_of(blocks, may_surge=may_surge)
    store.let_wait(1)
    assert sizes_after(goal, 1000) == (16, blocks // 16)


def test_a_small_tier_below_limits_the_batches():
    store, goal = goal_of(lower_mib=1024)
    store.let_wait(1)
    assert sizes_after(goal, 1000) == (32, 40)


def test_a_tier_with_shares_frees_no_more_than_its_reserve(monkeypatch):
    monkeypatch.setattr(BlockStore, "share_column", ())
    _, goal = goal_of(awaited_mib=1000)
    assert sizes_after(goal, 1000) == (16, 16)


def test_a_long_block_stays_asked_for_while_lanes_wait():
    for awaited_mib, wanted_mib in ((1, 108), (0, 16)):
        store, goal = goal_of(awaited_mib=awaited_mib)
        store.asked_bytes = 100 * MIB
        goal.forget_asked()
        assert goal.wanted_bytes == wanted_mib * MIB


@pytest.mark.parametrize(("awaited_mib", "wanted_mib"), [(1, 16), (20, 28), (1000, 72)])
def test_the_room_of_the_lanes_stores_is_wanted_up_to_a_quarter(awaited_mib, wanted_mib):
    _, goal = goal_of(awaited_mib=awaited_mib)
    assert goal.wanted_bytes == wanted_mib * MIB
