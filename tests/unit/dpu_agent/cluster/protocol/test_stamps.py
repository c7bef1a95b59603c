"""Stamps follow cause and effect, and floors give the same verdict in any order of deletions."""

from itertools import permutations
from types import SimpleNamespace

import numpy as np
import pytest

from dpu_agent.cluster.protocol.deletions.floors import Floors
from dpu_agent.cluster.protocol.limits import MAX_CLOCK_SKEW_S, MS, SECOND
from dpu_agent.cluster.protocol.placement.homes import rows_of
from dpu_agent.cluster.protocol.stamps import ClockSkewError, StampClock
from kvlane.cluster.v1.gossip_pb2 import Deletion
from kvlane.control.conversations import ID_BYTES

KEY, OTHER_KEY, CHAT = b"k" * 32, b"o" * 32, b"c" * ID_BYTES
START_MS = 1_800_000_000_000


@pytest.fixture
def machine():
    times = SimpleNamespace(now_ns=0, wall_ms=START_MS)
    times.clock = StampClock(lambda: times.now_ns, lambda: times.wall_ms)
    return times


def test_stamps_rise_whatever_the_wall_clock_does(machine):
    stamps = [machine.clock.new_stamp()]
    for step_ms in (0, -(10**9), 10**10, -(10**10)):
        machine.wall_ms += step_ms
        stamps.append(machine.clock.new_stamp())
    assert stamps == [START_MS * MS + n for n in range(1, 6)]


def test_a_stamp_exceeds_all_that_were_heard_and_the_clock_runs_on_from_there(machine):
    machine.clock.hear(ahead := START_MS * MS + 30 * SECOND)
    machine.clock.hear(1)
    assert machine.clock.new_stamp() == ahead + 1
    machine.now_ns += SECOND
    assert machine.clock.read() == ahead + SECOND


@pytest.mark.parametrize(("sign", "side"), [(1, "ahead of"), (-1, "behind")])
def test_a_clock_beyond_the_limit_is_refused(machine, sign, side):
    machine.clock.check("peer", START_MS // 1000 + sign * MAX_CLOCK_SKEW_S)
    with pytest.raises(ClockSkewError, match=f"clock of peer is 61 s {side}"):
        machine.clock.check("peer", START_MS // 1000 + sign * (MAX_CLOCK_SKEW_S + 1))


def test_a_far_jump_of_the_wall_clock_counts_once_another_member_agrees(machine):
    machine.clock.check("peer", START_MS // 1000)
    machine.wall_ms += 86_400_000
    assert machine.clock.agreed_ms() == START_MS
    machine.clock.check("peer", machine.wall_ms // 1000)
    assert machine.clock.agreed_ms() == machine.wall_ms


def test_deletions_may_come_twice_and_in_any_order():
    deletions = [Deletion(keys=KEY, stamp=5), Deletion(keys=KEY + OTHER_KEY, stamp=3)] * 2
    keys, stamps = rows_of(KEY * 3 + OTHER_KEY * 3), np.array([0, 4, 5, 2, 3, 4])
    for order in permutations(deletions):
        floors = Floors()
        for each in order:
            floors.add(each)
        assert floors.admit(keys, stamps).tolist() == [False, False, True, False, True, True]


def test_a_forgotten_deletion_leaves_a_higher_floor():
    floors, older = Floors(), Deletion(keys=KEY + OTHER_KEY, stamp=3)
    floors.add(older)
    floors.add(Deletion(keys=KEY, stamp=5))
    floors.forget(older)
    assert floors.of(rows_of(KEY + OTHER_KEY)).tolist() == [5, 0]


def test_an_expiry_counts_once_and_goes_with_its_deletion():
    floors = Floors()
    first, second = (Deletion(expiries=[{"id": CHAT, "written": stamp}]) for stamp in (8, 9))
    for deletion in first, first, second:
        floors.add(deletion)
    assert floors.expiries_of(CHAT) == (*first.expiries, *second.expiries)
    floors.forget(first)
    assert floors.expiries_of(CHAT) == (*second.expiries,)
