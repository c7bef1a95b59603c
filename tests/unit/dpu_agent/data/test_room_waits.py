"""A STORE waits for room in its lane, in one order with the waiters of the tier thread."""

import numpy as np
import pytest

from dpu_agent.data.tiering.room_queue import Need
from dpu_agent.data.tiering.room_state import ABSENT_NS, LONGEST_WAIT_NS, LOOK_AGAIN_NS, PATIENCE_NS
from dpu_agent.tiers.lane_tier import LaneTier
from kvlane.capsule import DESCRIPTOR, KeyStatus, Opcode
from tests.support.agent.capsule_host import key_array
from tests.support.storage.reading_lane import LONGEST_BYTES, ReadingLane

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
        self.later_ns += LOOK_AGAIN_NS
        for _ in range(5):
            self.turn()

    def store(self, numbers, nbytes=SHORT_BYTES, patience_ms=0):
        descriptors = np.zeros(len(numbers), DESCRIPTOR)
        descriptors["addr"], descriptors["rkey"] = self.host.region.addr, self.host.region.rkey
        descriptors["length"] = nbytes
        self.host.send(Opcode.STORE, key_array(*numbers), descriptors, part_offset=patience_ms)
        self.look_again()

    def free(self, nbytes):
        self.top.delete(key_array(*(self.present.pop() for _ in range(nbytes // SHORT_BYTES))))
        self.look_again()

    def stored(self, *numbers):
        return (self.top.exist(key_array(*numbers)) == KeyStatus.OK).tolist()

    def demand(self):
        return self.tiers.queue.count("tickets"), self.tiers.queue.count("awaited_bytes")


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


def wait_in_tier_thread(lane, *, is_promotion=False):
    """Queue a waiter for one block, and return the list of its turns."""
    turns = []
    need = Need(SHORT_BYTES, SHORT_BYTES, is_promotion)
    lane.tiers.queue.wait(need, lambda now, _: turns.append(now), lane.later_ns + 1)
    return turns


@pytest.mark.parametrize("is_promotion", [False, True])
def test_a_store_waits_behind_an_older_waiter_of_the_tier_thread(lane, is_promotion):
    wait_in_tier_thread(lane, is_promotion=is_promotion)
    lane.store([1])
    lane.free(SHORT_BYTES)
    assert lane.stored(1) == [False]
    assert lane.tiers.queue.step(lane.later_ns)
    lane.look_again()
    assert lane.stored(1) == [True]


def test_the_tier_thread_waits_behind_an_older_store_and_is_woken_after_it(lane):
    lane.store([1])
    turns = wait_in_tier_thread(lane)
    lane.top.delete(key_array(lane.present.pop()))
    assert not lane.tiers.queue.step(lane.later_ns)
    wakes = lane.tiers.pressed
    lane.free(SHORT_BYTES)
    assert (lane.stored(1), lane.tiers.pressed) == ([True], wakes + 1)
    lane.tiers.queue.step(lane.later_ns)
    assert len(turns) == 1


def test_a_promotion_takes_the_kept_room_behind_a_store(lane):
    lane.top.keep_bytes_free(lane.top.free_bytes + SHORT_BYTES)
    lane.store([1])
    wait_in_tier_thread(lane, is_promotion=True)
    assert not lane.tiers.queue.step(lane.later_ns)
    lane.free(SHORT_BYTES)
    assert lane.stored(1) == [False]
    assert lane.tiers.queue.step(lane.later_ns)


def test_a_lane_that_stops_polling_is_passed_over(lane):
    lane.store([1])
    wait_in_tier_thread(lane)
    lane.top.delete(key_array(lane.present.pop()))
    assert not lane.tiers.queue.step(lane.later_ns + ABSENT_NS)
    assert lane.tiers.queue.step(lane.later_ns + ABSENT_NS + 1)


@pytest.mark.parametrize("older", ["none", "store", "tier thread"])
def test_an_impatient_store_ends_in_time_behind_any_waiter(lane, older):
    if older == "store":
        lane.store([1, 2])
    if older == "tier thread":
        wait_in_tier_thread(lane)
    lane.store([3], patience_ms=100)
    lane.later_ns += 100_000_000 - 2 * LOOK_AGAIN_NS
    lane.look_again()
    assert lane.host.responses() == []
    assert lane.tiers.queue.late_bytes(lane.later_ns) == SHORT_BYTES
    lane.look_again()
    assert lane.response().results["status"].tolist() == [KeyStatus.NO_SPACE]
    assert lane.demand()[0] == (older != "none")
    lane.tiers.queue.step(2 * PATIENCE_NS)


@pytest.mark.parametrize("patience_ms", [0, 0xFFFFFFFF])
def test_a_long_wait_stays_in_the_lane_and_ends_with_no_space(lane, patience_ms):
    lane.store([1], patience_ms=patience_ms)
    lane.store([2])
    lane.later_ns += PATIENCE_NS - 3 * LOOK_AGAIN_NS
    lane.look_again()
    assert lane.host.responses() == []
    lane.look_again()
    assert lane.response().results["status"].tolist() == [KeyStatus.NO_SPACE]
    assert (lane.tiers.awaited, lane.tiers.pressed, lane.top.stats().evicted) == ([], 1, 0)


def test_late_stores_that_exceed_memory_together_all_get_room(lane):
    """They are late at the same time, as after a pause of the files."""
    for first in (0, 100, 200):
        lane.store(range(first, first + 60))
    assert lane.tiers.queue.late_bytes(lane.later_ns) == 0
    lane.later_ns += LONGEST_WAIT_NS
    lane.look_again()
    responses = []
    while len(responses) < 3:
        lane.files.mover.make_room(LONGEST_BYTES + lane.tiers.queue.late_bytes(lane.later_ns))
        lane.look_again()
        responses += lane.host.responses()
    assert [each.result for each in responses] == [60] * 3


def test_a_long_block_without_a_hole_asks_for_more_room_and_is_not_overtaken(lane):
    pinned = lane.top.hold(key_array(*lane.present[::2]))
    lane.top.delete(key_array(*lane.present[1::2]))
    lane.store([1], LONGEST_BYTES)
    lane.store([2])
    assert (lane.stored(1, 2), lane.top.asked_bytes) == ([False, False], 3 * LONGEST_BYTES)
    lane.top.unpin(pinned, lane.top.generations(pinned))
    lane.look_again()
    assert lane.stored(1, 2) == [True, True]


def test_a_closed_session_leaves_the_tickets_of_others(lane):
    lane.store([1])
    lane.host = lane.attach(2)
    lane.store([2])
    lane.server.close(1)
    lane.free(SHORT_BYTES)
    assert lane.stored(1, 2) == [False, True]


def test_no_store_wakes_the_tier_thread_while_its_writes_will(lane):
    assert lane.files.mover.step(0)
    lane.store([1], LONGEST_BYTES)
    assert (lane.demand()[0], lane.tiers.pressed) == (1, 0)
    lane.move(lambda: lane.top.open_bytes >= LONGEST_BYTES and not lane.top.stats().pinned)


def test_a_dead_lane_withdraws_its_tickets_without_closing_its_sessions(lane):
    lane.store([1])
    LaneTier(None, lane.tiers.room, 1, lane.tiers.notices, lambda: 0).close()
    assert (lane.demand(), lane.top.has_waiting) == ((0, 0), False)
