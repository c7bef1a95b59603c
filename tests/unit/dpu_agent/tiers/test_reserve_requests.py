"""Features wait for room in the room queue: their order, deadlines and cancellation."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from dpu_agent.core.local_blocks import LocalBlocks, NewBlocks
from dpu_agent.core.open_tiers import OpenedTiers
from dpu_agent.data.arena import Arena
from dpu_agent.data.blocks import Blocks
from dpu_agent.data.tiering.room_state import LONGEST_WAIT_NS, PATIENCE_NS
from dpu_agent.tiers.movers.mover import Pace
from dpu_agent.tiers.movers.prefetch import PrefetchMode
from dpu_agent.tiers.requests import Reserve, TierStack
from tests.support.agent.capsule_host import key_array
from tests.support.storage.lower_tier_rig import StackRig
from tests.support.storage.tier_rig import BLOCK_BYTES, HOT_BLOCKS, Rig


def full_rig():
    rig = Rig()
    rig.store(*range(1, HOT_BLOCKS + 1))
    return rig


def stack_of(mover):
    return TierStack(mover, mover, [mover.upper], mover.room)


def reserve(mover, now, *numbers):
    """Begin a request, and return a list that gets its number of slots."""
    counts = []
    lengths = np.full(len(numbers), BLOCK_BYTES)
    request = Reserve(key_array(*numbers), lengths, np.zeros_like(lengths))
    request.begin(stack_of(mover), lambda result, _: counts.append((result[0] >= 0).sum()), now)
    return counts


def test_the_oldest_request_gets_the_free_room_but_not_the_kept():
    rig = full_rig()
    rig.hot.keep_free(1)
    young = reserve(rig.mover, 20, 100)
    old = reserve(rig.mover, 10, 101, 102, 103)
    rig.hot.delete(key_array(1, 2, 3))
    rig.mover.room.step(30)
    assert (old, young) == ([2], [])
    rig.hot.delete(key_array(4))
    rig.step()
    assert (young, rig.hot.has_waiting, rig.mover.figures.dropped) == ([1], False, 0)


def test_blocks_are_dropped_only_for_late_requests_above_full_files():
    rig = full_rig()
    rig.medium.is_full = True
    late = reserve(rig.mover, 0, 100, 101)
    early = reserve(rig.mover, 1, 102)
    rig.step()
    rig.mover.step(LONGEST_WAIT_NS - 1)
    assert rig.mover.figures.dropped == 0
    rig.mover.step(LONGEST_WAIT_NS)
    assert (late, early, rig.mover.figures.dropped) == ([2], [], 2)


def test_a_request_above_a_working_tier_ends_without_a_drop():
    rig = Rig(pace=Pace(demote_bytes_per_s=1))
    rig.store(*range(1, HOT_BLOCKS + 1))
    rig.step()  # this demotion uses up the rate
    rig.store(50)
    counts = reserve(rig.mover, 0, 100)
    rig.mover.step(PATIENCE_NS - 1)
    assert counts == []
    rig.mover.step(PATIENCE_NS)
    assert (counts, rig.mover.figures.dropped) == ([0], 0)


def test_a_waiter_in_the_top_tier_stops_prefetch_into_the_middle_one():
    rig = StackRig(hot=1, warm=32, pace=Pace(PrefetchMode.MATCH))
    rig.store(1)
    rig.leave(1)
    rig.store(2)
    rig.hot.hold(key_array(2))
    reserve(rig.upper, 0, 100)
    rig.mover.notice(key_array(1), rig.now)
    rig.step()
    assert rig.lower.figures.prefetched == 0
    rig.upper.room.step(PATIENCE_NS)
    rig.step()
    assert rig.lower.figures.prefetched == 1


@pytest.mark.parametrize("is_answered", [False, True])
def test_a_cancelled_put_leaves_no_ticket_and_no_slot(is_answered):
    rig = full_rig()
    lower = SimpleNamespace(
        nvme=None, submit=lambda request, answer: request.begin(stack_of(rig.mover), answer, 0)
    )
    top = Blocks(rig.hot, SimpleNamespace(arena=Arena(rig.memory)))
    blocks = LocalBlocks(OpenedTiers([top], lower), None, lambda: 0)
    new = NewBlocks(key_array(100), [rig.memory[:1]], np.zeros(1, np.uint32), np.zeros(1, int))

    async def put_and_cancel():
        put = asyncio.ensure_future(blocks.put(new))
        await asyncio.sleep(0)
        assert rig.hot.has_waiting
        if is_answered:
            rig.step()
        put.cancel()
        await asyncio.wait([put])
        rig.mover.room.step(0)

    asyncio.run(put_and_cancel())
    assert (rig.hot.has_waiting, rig.hot.stats().writing) == (False, 0)
    assert rig.places(100) == (False, False)


@pytest.mark.parametrize("field", ["youngest", "tickets", "promotions", "awaited_bytes"])
def test_control_a_broken_invariant_is_found(field):
    rig = full_rig()
    reserve(rig.mover, 0, 100)
    rig.mover.room._shared[field] += 1
    with pytest.raises(AssertionError):
        rig.mover.room.step(0)
