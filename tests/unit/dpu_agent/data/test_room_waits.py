"""A STORE waits for room in its lane, and goes to the tier thread only if that takes long."""

import numpy as np
import pytest

from dpu_agent.data.tiering.ssd_state import ROOM_PATIENCE_NS
from kvlane.capsule import DESCRIPTOR, KeyStatus, Opcode
from tests.support.capsule_host import key_array
from tests.support.reading_lane import LONGEST_BYTES, ReadingLane

SHORT_BYTES = 64 << 10


class FullLane(ReadingLane):
    """Its memory has no room for a STORE. Only the turns that a test gives count as time."""

    def __init__(self, folder):
        super().__init__(folder)
        self.present = list(range(1000, 1000 + self.top.open_bytes // SHORT_BYTES))
        lengths = np.full(len(self.present), SHORT_BYTES)
        slots, _ = self.top.reserve(key_array(*self.present), lengths)
        self.top.publish(slots, np.zeros(len(slots), np.uint32), 0)

    def turn(self):
        self._fabric.progress()
        self.server.poll(1 + self.later_ns)

    def look_again(self):
        self.later_ns += ROOM_PATIENCE_NS // 100
        for _ in range(5):
            self.turn()

    def store(self, numbers, nbytes=SHORT_BYTES):
        descriptors = np.zeros(len(numbers), DESCRIPTOR)
        descriptors["addr"], descriptors["rkey"] = self.host.region.addr, self.host.region.rkey
        descriptors["length"] = nbytes
        self.host.send(Opcode.STORE, key_array(*numbers), descriptors)
        self.look_again()

    def free(self, nbytes):
        self.top.delete(key_array(*(self.present.pop() for _ in range(nbytes // SHORT_BYTES))))
        self.look_again()

    def stored(self, *numbers):
        return (self.top.exist(key_array(*numbers)) == KeyStatus.OK).tolist()

    def demand(self):
        return self.files.mover.demand[["stores", "awaited_bytes"]].item()


@pytest.fixture
def lane(tmp_path):
    with FullLane(tmp_path) as lane:
        yield lane
        lane.server.close(lane.host.session)
        lane.look_again()
        assert (lane.demand(), lane.top.has_waiting) == ((0, 0), False)
        lane.require_no_leak()


def test_a_store_asks_for_its_room_and_goes_on_after_the_demotion(lane):
    lane.store([1, 2], LONGEST_BYTES)
    assert lane.demand() == (1, 2 * LONGEST_BYTES)
    assert lane.top.has_waiting
    assert lane.tiers.pressed
    lane.move(lambda: lane.top.open_bytes >= 2 * LONGEST_BYTES)
    lane.look_again()
    assert lane.response().results["status"].tolist() == [KeyStatus.OK] * 2
    assert lane.tiers.awaited == []
    lane.move(lambda: not lane.top.stats().pinned)


def test_a_short_block_does_not_overtake_a_long_one(lane):
    lane.store([1], 4 * SHORT_BYTES)
    lane.free(SHORT_BYTES)
    lane.store([2])
    assert (lane.stored(1, 2), lane.demand()) == ([False, False], (2, 5 * SHORT_BYTES))
    lane.free(3 * SHORT_BYTES)
    assert lane.stored(1, 2) == [True, False]
    lane.free(SHORT_BYTES)
    assert lane.stored(1, 2) == [True, True]


def test_a_store_that_gets_too_little_room_keeps_its_place(lane):
    lane.store([1, 2])
    lane.store([3])
    for count in (1, 2, 3):
        lane.free(SHORT_BYTES)
        assert lane.stored(1, 2, 3) == [number <= count for number in (1, 2, 3)]


def test_the_stores_of_the_tier_thread_go_first(lane):
    lane.top.let_wait(1)
    lane.store([1])
    lane.free(SHORT_BYTES)
    assert lane.stored(1) == [False]
    lane.top.let_wait(0)
    lane.look_again()
    assert lane.stored(1) == [True]


@pytest.mark.parametrize("cause", ["time", "a waiting RETRIEVE"])
def test_the_tier_thread_takes_over(lane, cause):
    lane.store([1, 2])
    if cause == "time":
        lane.later_ns += ROOM_PATIENCE_NS
    else:
        lane.files.mover.crowded_word[0] = 1
    lane.look_again()
    (awaited,) = lane.tiers.awaited
    assert (awaited.wants_slots, list(awaited.lengths)) == (True, [SHORT_BYTES] * 2)
    assert lane.demand() == (0, 0)


def test_no_store_wakes_the_tier_thread_while_its_writes_will(lane):
    assert lane.files.mover.step(0)
    lane.store([1], LONGEST_BYTES)
    assert (lane.demand()[0], lane.tiers.pressed) == (1, 0)
    lane.move(lambda: lane.top.open_bytes >= LONGEST_BYTES and not lane.top.stats().pinned)


def test_a_lane_that_closes_withdraws_its_demand(tmp_path):
    with FullLane(tmp_path) as lane:
        lane.store([1])
    assert (lane.demand(), lane.top.has_waiting) == ((0, 0), False)
