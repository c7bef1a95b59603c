"""The order in which waiting STOREs get slots, and their timeout."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np

from dpu_agent.cache._shared_store_kernels import reserve
from dpu_agent.cache._store_kernels import UNHURRIED
from dpu_agent.cache.index import key_words
from dpu_agent.cache.policy.base import ANYBODY
from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.store import BlockStore
from dpu_agent.tiers.movers.mover import Pace
from dpu_agent.tiers.movers.prefetch import PrefetchMode
from dpu_agent.tiers.slot_queue import LONGEST_WAIT_NS, PATIENCE_NS, SlotQueue, WaitEnd
from tests.support.capsule_host import BLOCK_BYTES, key_array
from tests.support.lower_tier_rig import StackRig

SLOTS = 8


class Rig:
    """A full store, and Stores that wait."""

    def __init__(self) -> None:
        self.store = BlockStore(
            capacity_blocks=SLOTS,
            block_bytes=BLOCK_BYTES,
            policy=make_policy("lru", SLOTS),
            seed=1,
        )
        keys = key_array(*range(SLOTS))
        slots, _ = self.store.reserve(keys, np.full(SLOTS, BLOCK_BYTES))
        self.store.publish(slots, np.zeros(SLOTS, np.uint32), 0)
        self.made: list[int] = []
        self.lower_works = False
        self.queue = SlotQueue(
            self.store,
            lambda nbytes: self.made.append(nbytes // BLOCK_BYTES),
            lambda _: self.lower_works,
        )
        self.told: list[tuple[str, WaitEnd]] = []
        self.has_gone_on: list[Callable[[], None]] = []

    def add(self, name: str, since: int, blocks: int) -> None:
        self.queue.add(since, [BLOCK_BYTES] * blocks, partial(self._tell, name))

    def _tell(self, name: str, end: WaitEnd, then: Callable[[], None]) -> None:
        self.told.append((name, end))
        self.has_gone_on.append(then)

    def is_open(self) -> bool:
        """Whether a Store that has just come gets a slot."""
        lengths = np.full(1, BLOCK_BYTES)
        words = key_words(key_array(100))
        slots, _, _ = reserve(self.store.arrays, words, lengths, ANYBODY, UNHURRIED)
        self.store.abort(slots[slots >= 0])
        return bool(slots[0] >= 0)

    def free(self, blocks: int) -> None:
        self.store.delete(key_array(*range(blocks)))


def test_the_oldest_has_the_first_slots() -> None:
    rig = Rig()
    rig.add("young", 20, 2)
    rig.add("old", 10, 4)
    rig.queue.step(30)
    assert rig.told == []
    rig.free(3)
    rig.queue.step(31)
    assert rig.told == [("old", WaitEnd.ROOM)]
    rig.free(5)
    rig.queue.step(32)
    assert rig.told == [("old", WaitEnd.ROOM), ("young", WaitEnd.ROOM)]
    assert rig.made == []


def test_slots_that_are_kept_are_none() -> None:
    rig = Rig()
    rig.store.keep_free(2)
    rig.free(2)
    rig.add("one", 0, 1)
    rig.queue.step(1)
    assert rig.told == []


def test_room_is_made_for_who_has_waited_long_enough() -> None:
    rig = Rig()
    assert rig.queue.next_step_in_ns() is None
    rig.add("late", 0, 3)
    rig.add("early", 1, 1)
    assert rig.queue.next_step_in_ns() is not None
    rig.queue.step(LONGEST_WAIT_NS)
    assert (rig.told, rig.made) == ([("late", WaitEnd.DROP)], [3])


def test_no_block_is_dropped_above_a_tier_that_works() -> None:
    rig = Rig()
    rig.lower_works = True
    rig.add("late", 0, 3)
    rig.queue.step(PATIENCE_NS - 1)
    assert (rig.told, rig.queue.has_older(1), rig.queue.has_older(0)) == ([], True, False)
    rig.queue.step(PATIENCE_NS)
    assert (rig.told, rig.made) == ([("late", WaitEnd.GIVE_UP)], [])


def test_room_for_one_is_not_counted_for_the_next() -> None:
    """They take their slots only when their lanes come to it."""
    rig = Rig()
    rig.add("late", 0, 3)
    rig.add("later", 0, 2)
    rig.queue.step(LONGEST_WAIT_NS)
    assert rig.made == [3, 5]


def test_room_for_one_is_not_counted_for_who_is_late_soon_after() -> None:
    rig = Rig()
    rig.add("late", 0, 3)
    rig.add("later", 1, 2)
    rig.queue.step(LONGEST_WAIT_NS)
    rig.queue.step(LONGEST_WAIT_NS + 1)
    assert rig.made == [3, 5]


def test_slots_are_for_who_has_waited_until_its_lane_has_come_to_it() -> None:
    rig = Rig()
    rig.add("old", 0, 1)
    rig.free(1)
    rig.queue.step(1)
    assert rig.told == [("old", WaitEnd.ROOM)]
    assert not rig.is_open()
    rig.add("young", 1, 1)
    rig.queue.step(2)
    assert rig.told == [("old", WaitEnd.ROOM)]
    rig.has_gone_on[0]()
    rig.queue.step(3)
    assert rig.told == [("old", WaitEnd.ROOM), ("young", WaitEnd.ROOM)]
    rig.has_gone_on[1]()
    assert rig.is_open()


def test_guesses_take_no_slots_on_the_way_of_what_leaves_for_a_store() -> None:
    """It passes the memory between fast memory and files."""
    rig = StackRig(hot=4, warm=32, pace=Pace(PrefetchMode.MATCH))
    rig.store(1)
    rig.leave(1)
    queue = SlotQueue(rig.hot, rig.upper.make_room, lambda _: False, [rig.warm])
    rig.hot.keep_free(3)
    queue.add(0, [rig.hot.block_bytes] * 8, lambda _, then: then())
    rig.store(2)
    queue.step(1)
    rig.mover.notice(key_array(1), rig.now)
    rig.step()
    assert rig.lower.figures.prefetched == 0
    queue.step(LONGEST_WAIT_NS)
    rig.step()
    assert rig.lower.figures.prefetched == 1
