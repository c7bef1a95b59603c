"""The data path alone ends a tenant's blocks at their age, without a sweep."""

import time

import numpy as np
import pytest

from dpu_agent.cache.ages import AgeClock
from dpu_agent.cache.store import empty_store
from dpu_agent.data.fairness._period_kernels import bind_for_good, bind_to_period
from kvlane.capsule import KeyStatus, Opcode
from kvlane.customers import customer_id, customers_of, mark_keys
from tests.support.agent.shared_lane import SharedLane

READS = Opcode.MATCH, Opcode.EXIST, Opcode.RETRIEVE
AGE_S, START_S = 1000, 1_800_000_990
"""The start is just before a multiple of the age."""


class AgedLane(SharedLane):
    def __init__(self):
        super().__init__()
        self.set_clock(0)

    def set_clock(self, since_start_s):
        AgeClock(self.store).follow(1000 * (START_S + since_start_s), time.monotonic_ns())

    def found(self, host, number):
        return [self.call(host, opcode, number).result for opcode in READS]

    def store_one(self, host, number):
        return self.call(host, Opcode.STORE, number).results["status"][0]


@pytest.mark.parametrize("has_policy", [False, True])
def test_each_block_is_found_until_it_is_as_old_as_the_limit(has_policy):
    rig = AgedLane()
    aged = rig.host("a", isolates_keys=has_policy, max_age_s=AGE_S)
    other = rig.host("b", isolates_keys=has_policy)
    assert [rig.store_one(host, 1) for host in (aged, other)] == [KeyStatus.OK] * 2
    rig.set_clock(AGE_S // 2)
    assert [rig.store_one(aged, number) for number in (1, 2)] == [KeyStatus.EXISTS, KeyStatus.OK]
    assert rig.found(aged, 1) == [1, 1, 1]
    rig.set_clock(AGE_S + 100)
    assert rig.found(aged, 1) == [0, 0, 0]
    assert rig.found(aged, 2) == rig.found(other, 1) == [1, 1, 1]


@pytest.mark.parametrize("opcode", [*READS, Opcode.DELETE, Opcode.STORE], ids=lambda op: op.name)
def test_no_command_meets_an_expired_block(opcode):
    rig = AgedLane()
    rig.store_one(aged := rig.host("a", max_age_s=AGE_S), 1)
    rig.set_clock(AGE_S + 100)
    assert rig.call(aged, opcode, 1).result == (opcode is Opcode.STORE)
    rig.set_clock(2 * AGE_S)
    assert rig.found(aged, 1) == [opcode is Opcode.STORE] * 3


def test_a_clock_that_goes_back_makes_no_block_younger():
    clock = AgeClock(store := empty_store())
    clock.follow(1000 * START_S, 0)
    clock.follow(1000 * (START_S - 500), 7 * 10**9)
    assert (clock.read_s(7 * 10**9), AgeClock(store).lead_s) == (START_S + 7, 507)
    assert clock.to_wall([0, START_S]).tolist() == [0, START_S - 507]
    theirs = [0, START_S - 507, START_S + 10**6]
    assert clock.from_wall(theirs, 7 * 10**9).tolist() == [0, START_S, START_S + 7]


def test_bound_keys_keep_their_marks():
    keys = np.random.default_rng(1).integers(256, size=(4, 32), dtype=np.uint8)
    mark_keys(keys, customer := customer_id("a", "salt"))
    bind_for_good(words := (plain := keys.view(np.int64)).copy())
    assert (words != plain).all()
    assert (words[:, :2] ^ words[:, 2:] == plain[:, :2] ^ plain[:, 2:]).all()
    assert (customers_of(words.view(np.uint8)) == customer).all()


def test_bound_keys_never_change():
    bind_to_period(words := np.zeros((1, 4), np.int64), 3600, 500_000)
    assert words.tobytes().hex() == "524bbf35524bbf35724bbf35524bbf35" * 2
    bind_for_good(words := np.zeros((1, 4), np.int64))
    assert words.tobytes().hex() == "b179371e" * 8
