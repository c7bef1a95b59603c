"""Memory written out before an agent ends: from the bottom, as far as time and room allow."""

from __future__ import annotations

import pytest

from dpu_agent.tiers.lower_tiers import WriteOut, WrittenOut, published_keys
from kvlane.capsule import KeyArray, KeyStatus
from tests.support.agent.capsule_host import key_array
from tests.support.storage.lower_tier_rig import StackRig
from tests.support.storage.tier_rig import HOT_BLOCKS, Rig


def work_of(rig: Rig) -> tuple[WriteOut, list[WrittenOut]]:
    done: list[WrittenOut] = []

    def count(keys: KeyArray) -> int:
        return int((rig.cold.exist(keys) == KeyStatus.OK).sum())

    return WriteOut(rig.mover, [rig.hot], count, done.append), done


def test_all_of_memory_is_copied_and_stays() -> None:
    rig = Rig()
    rig.store(*range(1, HOT_BLOCKS))
    work, done = work_of(rig)
    work.go_on()
    rig.step()
    assert done == [WrittenOut(HOT_BLOCKS - 1, 0)]
    assert all(rig.cold.exist(published_keys(rig.hot)) == KeyStatus.OK)


def test_an_empty_memory_is_written_out_at_once() -> None:
    work, done = work_of(Rig())
    work.go_on()
    assert done == [WrittenOut(0, 0)]


def test_what_time_was_too_short_for_is_counted() -> None:
    rig = Rig()
    rig.store(1, 2, 3)
    work, done = work_of(rig)
    work.go_on()
    work.end()
    assert done == [WrittenOut(3, 3)]
    rig.step()
    work.end()
    assert len(done) == 1


def test_files_that_fail_are_counted_and_nobody_waits_for_ever() -> None:
    rig = Rig()
    rig.store(1, 2, 3)
    rig.medium.fails = True
    work, done = work_of(rig)
    work.go_on()
    rig.step()
    assert done == [WrittenOut(3, 3)]


def test_the_memory_below_goes_first_so_that_nothing_is_pushed_out_of_it() -> None:
    rig = StackRig(hot=4, warm=4)
    for key in range(1, 7):
        rig.store(key)
        if key < 5:
            rig.upper.keep(key_array(key), lambda: None)
            rig.step()
            rig.hot.delete(key_array(key))
    assert [rig.places(key) for key in range(1, 7)].count("h") == 2
    done: list[WrittenOut] = []

    def count(keys: KeyArray) -> int:
        return int((rig.cold.exist(keys) == KeyStatus.OK).sum())

    WriteOut(rig.mover, [rig.warm, rig.hot], count, done.append).go_on()
    rig.step()
    assert done[0].missing == 0
    assert all("c" in rig.places(key) for key in range(1, 7))


@pytest.mark.slow
def test_there_may_be_any_number_of_blocks_that_are_in_files_already() -> None:
    rig = Rig(hot=4000, cold=8000)
    rig.store(1, 2)
    rig.mover.keep(key_array(1, 2), lambda: None)
    rig.step()
    work, done = work_of(rig)
    work._waiting = [key_array(1)] * 5000
    work.go_on()
    assert done == [WrittenOut(2, 0)]
