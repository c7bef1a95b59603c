"""Blocks between fast memory, memory below it and files: from neighbour to neighbour."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence

import numpy as np
import pytest

from dpu_agent.tiers.movers.mover import Pace
from dpu_agent.tiers.movers.promotion import Wish
from kvlane.capsule import KeyStatus
from kvlane.kernels.native.calls import Callbacks
from tests.support.agent.capsule_host import key_array
from tests.support.storage.lower_tier_rig import BLOCK_BYTES, StackRig
from tests.support.storage.store_invariants import check_invariants


def test_what_leaves_goes_one_tier_down_and_from_there_to_files() -> None:
    rig = StackRig(hot=4, warm=4)
    for key in range(1, 13):
        rig.store(key)
        rig.step()
    assert [rig.places(key) for key in (1, 2)] == ["c", "c"]
    assert rig.places(12) == "h"
    assert sorted("".join(rig.places(key) for key in range(1, 13))) == sorted(
        "h" * rig.hot.stats().blocks + "w" * rig.warm.stats().blocks + "c" * rig.cold.stats().blocks
    )
    assert rig.upper.figures.dropped == rig.lower.figures.dropped == 0
    assert all(rig.places(key) for key in range(1, 13))


def test_what_is_wanted_comes_up_through_both() -> None:
    rig = StackRig()
    rig.store(1, 2)
    rig.leave(1)
    told: list[Wish] = []
    rig.mover.want(key_array(1, 2, 9), told.append, rig.now)
    assert not told
    rig.step()
    assert len(told) == 1
    assert rig.content(1) == 1
    assert rig.places(1) == "hwc"
    assert rig.hot.stats().pinned == 2
    assert rig.warm.stats().pinned == 0
    rig.mover.end(told[0])
    assert rig.hot.stats().pinned == 0


def test_what_lies_in_the_middle_stays_there_until_all_else_has_come() -> None:
    rig = StackRig(hot=4, warm=4)
    rig.store(1, 2)
    rig.leave(1)
    rig.mover.keep(key_array(2), lambda: None)
    rig.step()
    rig.hot.delete(key_array(2))
    told: list[Wish] = []
    rig.mover.want(key_array(1, 2), told.append, rig.now)
    # Files are slow, and meanwhile all else of the middle is evicted.
    for key in range(10, 14):
        slots, statuses = rig.warm.reserve(key_array(key), np.array([BLOCK_BYTES]))
        if statuses[0] == KeyStatus.OK:
            rig.warm.publish(slots, np.zeros(1, np.uint32), rig.now)
    rig.step()
    assert [rig.content(key) for key in (1, 2)] == [1, 2]
    assert len(told) == 1


@pytest.mark.parametrize(
    ("wanted", "fate", "promoted"),
    [
        ((1,), "demoted", [1]),
        ((1, 2), "demoted", [1, 2]),
        ((1, 2), "deleted", [2]),
        ((1,), "deleted", []),
    ],
)
def test_a_waiting_promotion_reads_from_ssd_after_its_block_leaves_the_middle_tier(
    wanted, fate, promoted
) -> None:
    rig = StackRig(hot=4, warm=16)
    rig.store(2)
    rig.leave(2)
    fill_middle(rig, [1])
    rig.lower.keep(key_array(1), lambda: None)
    rig.step()
    rig.store(11, 12, 13, 14)
    pins = rig.hot.pin(key_array(11, 12, 13, 14), rig.now)
    told: list[Wish] = []
    rig.mover.want(key_array(*wanted), told.append, rig.now)
    assert rig.upper.has_waiting

    if fate == "demoted":
        rig.warm.evict(key_array(1))
    else:
        rig.mover.delete(key_array(1), lambda _: None, rig.now)
    rig.hot.unpin(pins, rig.hot.generations(pins))
    rig.hot.delete(key_array(11, 12, 13, 14))
    rig.step()

    assert [(len(wish.pins), wish.refusals) for wish in told] == [(len(promoted), {})]
    assert [key for key in wanted if rig.content(key) == key] == promoted


def test_a_promotion_waits_for_room_if_its_first_piece_is_deleted() -> None:
    rig = StackRig(hot=4, warm=2)
    rig.store(1, 2)
    rig.leave(1)
    rig.leave(2)
    told: list[Wish] = []
    rig.mover.want(key_array(1, 2), told.append, rig.now)
    rig.mover.delete(key_array(1), lambda _: None, rig.now)
    rig.store(11, 12, 13, 14)
    pins = rig.hot.pin(key_array(11, 12, 13, 14), rig.now)
    rig.step()
    assert told == []

    rig.hot.unpin(pins, rig.hot.generations(pins))
    rig.hot.delete(key_array(11, 12, 13, 14))
    rig.step()

    assert [(len(wish.pins), wish.refusals) for wish in told] == [(1, {})]
    assert rig.content(2) == 2


def test_what_is_kept_lies_in_files() -> None:
    rig = StackRig()
    rig.store(1)
    told: list[int] = []
    rig.mover.keep(key_array(1), lambda: told.append(1))
    rig.mover.step(rig.now)
    assert (told, rig.places(1)) == ([], "h")
    rig.step()
    assert (told, rig.places(1)) == ([1], "hwc")


ANY_MIDDLE = pytest.mark.parametrize("warm", [1, 2, 7, 16, 64])
"""Slots of the memory between: far fewer than a command has blocks, or more."""


def all_in_files(rig: StackRig, keys: Sequence[int]) -> bool:
    return all("c" in rig.places(key) for key in keys)


def fill_middle(rig: StackRig, keys: Sequence[int]) -> None:
    """Have blocks lie there and nowhere else."""
    for key in keys:
        rig.store(key)
        rig.sink(key)
        rig.hot.delete(key_array(key))
    assert [rig.places(key) for key in keys] == ["w"] * len(keys)


@pytest.mark.slow
@ANY_MIDDLE
def test_more_is_kept_than_the_middle_holds(warm: int) -> None:
    rig = StackRig(hot=48, warm=warm, cold=128)
    keys = range(1, 41)
    rig.store(*keys)
    told: list[int] = []
    rig.mover.keep(key_array(*keys), lambda: told.append(1))
    rig.step()
    assert told == [1]
    assert all_in_files(rig, keys)


def test_all_is_kept_of_which_a_crowded_middle_has_some() -> None:
    rig = StackRig(hot=64, warm=32, cold=128)
    first, others, rest = range(1, 9), range(100, 124), range(9, 33)
    rig.store(*first)
    rig.sink(*first)
    fill_middle(rig, others)
    assert rig.warm.free_blocks == 0
    rig.store(*rest)
    rig.mover.keep(key_array(*first, *rest), lambda: None)
    rig.step()
    assert all_in_files(rig, [*first, *rest])
    assert all(rig.places(key) for key in others)


@pytest.mark.parametrize("warm", [1, 8])
def test_what_is_kept_together_does_not_push_itself_out_of_full_files(warm: int) -> None:
    """``warm`` is for one piece after the other, or for all at a time."""
    rig = StackRig(hot=16, warm=warm, cold=6)
    for key in (1, 101, 102, 103, 104, 105):
        rig.store(key)
        rig.mover.keep(key_array(key), lambda: None, persistent=False)
        rig.step()
        for store in (rig.hot, rig.warm):
            store.delete(key_array(key))
    assert rig.cold.free_blocks == 0
    keys = range(1, 6)
    rig.store(*keys)
    found: list[bool] = []
    rig.mover.keep(key_array(*keys), lambda: found.append(all_in_files(rig, keys)))
    rig.step()
    assert found == [True]
    assert rig.cold.stats().pinned == 0


def test_what_files_have_already_pushes_nothing_out_of_the_middle() -> None:
    rig = StackRig(hot=64, warm=16, cold=128)
    keys, others = range(1, 33), range(100, 116)
    rig.store(*keys)
    rig.mover.keep(key_array(*keys), lambda: None)
    rig.step()
    rig.warm.delete(key_array(*keys))
    fill_middle(rig, others)
    told: list[int] = []
    rig.mover.keep(key_array(*keys), lambda: told.append(1))
    assert told == [1]
    assert [rig.places(key) for key in others] == ["w"] * len(others)


@pytest.mark.slow
@ANY_MIDDLE
def test_more_comes_up_than_the_middle_holds(warm: int) -> None:
    rig = StackRig(hot=64, warm=warm, cold=128)
    keys = range(1, 41)
    rig.store(*keys)
    rig.mover.keep(key_array(*keys), lambda: None)
    rig.step()
    rig.hot.delete(key_array(*keys))
    rig.warm.delete(key_array(*keys))
    others = range(100, 100 + warm // 2)
    fill_middle(rig, others)
    wishes: list[Wish] = []
    for some in (keys, keys[20:]):
        rig.mover.want(key_array(*some), wishes.append, rig.now)
    rig.step()
    assert sorted(len(wish.pins) for wish in wishes) == [20, 40]
    assert [rig.content(key) for key in keys] == list(keys)
    assert all(rig.places(key) for key in others)
    assert rig.warm.stats().pinned == 0
    for wish in wishes:
        rig.mover.end(wish)
    assert rig.hot.stats().pinned == 0


def test_whoever_waits_does_not_wait_for_the_rate_at_which_blocks_may_leave() -> None:
    rig = StackRig(hot=64, warm=8, cold=128, pace=Pace(demote_bytes_per_s=1))
    keys = range(1, 21)
    rig.store(*keys)
    rig.mover.keep(key_array(*keys), lambda: None)
    rig.step()
    assert all_in_files(rig, keys)
    rig.hot.delete(key_array(*keys))
    fill_middle(rig, range(100, 108))
    rig.mover.want(key_array(*keys), rig.mover.end, rig.now)
    rig.step()
    assert [rig.content(key) for key in keys] == list(keys)


@pytest.mark.parametrize("steps", range(5))
def test_a_delete_ends_a_block_wherever_it_is_on_its_way(steps: int) -> None:
    rig = StackRig()
    rig.store(1)
    rig.mover.keep(key_array(1), lambda: None)
    for _ in range(steps):
        rig.jobs.perform_all()
        rig.medium.perform_all()
        rig.mover.step(rig.now)
    told: list[bool] = []
    rig.hot.delete(key_array(1))
    rig.mover.delete(key_array(1), told.append, rig.now)
    rig.step()
    assert (told, rig.places(1)) == ([True], "")
    assert rig.medium.blocks == {}
    for store in (rig.hot, rig.warm, rig.cold):
        check_invariants(store)
        assert store.stats().pinned == store.stats().writing == 0


def test_a_block_stored_anew_while_it_is_deleted_is_kept() -> None:
    rig = StackRig()
    rig.store(1)
    told: list[object] = []
    rig.mover.keep(key_array(1), lambda: told.append("kept"))
    rig.hot.delete(key_array(1))
    rig.mover.delete(key_array(1), told.append, rig.now)
    rig.store(1)
    rig.mover.keep(key_array(1), lambda: told.append("kept anew"))
    rig.step()
    assert sorted(map(str, told)) == ["True", "kept", "kept anew"]
    assert rig.places(1) == "hwc"


def test_a_guess_of_a_match_comes_up_as_far_as_its_mover_reaches() -> None:
    rig = StackRig()
    assert rig.mover.next_step_in_ns(rig.now) is None
    rig.mover.notice(key_array(1, 2), rig.now)
    rig.step()
    assert rig.places(1) == ""


class FarMemory:
    """Memory that the processor cannot see: its addresses lead nowhere, and copies are counted."""

    DISTANCE = 1 << 48
    """Beyond every address that there is."""

    def __init__(self, fails: bool = False, fails_once: bool = False) -> None:
        self.fails, self.fails_once = fails, fails_once
        self.copies = 0
        self._callbacks = Callbacks()
        self.copier = self._callbacks.add(self._copy)

    def _copy(self, destination: int, source: int, nbytes: int, unused: int) -> int:
        assert unused == 0
        self.copies += 1
        if self.fails or self.fails_once:
            self.fails_once = False
            return -1
        ctypes.memmove(self._near(destination), self._near(source), nbytes)
        return 0

    def _near(self, address: int) -> int:
        return address - self.DISTANCE if address >= self.DISTANCE else address


def test_fast_memory_that_the_processor_cannot_see_is_only_copied() -> None:
    far = FarMemory()
    rig = StackRig(copier=far.copier)
    rig.upper._pair._address += far.DISTANCE
    rig.store(1, 2)
    rig.leave(1)
    told: list[Wish] = []
    rig.mover.want(key_array(1), told.append, rig.now)
    rig.step()
    assert rig.content(1) == 1
    assert far.copies == 2


def test_a_copy_that_fails_is_no_copy() -> None:
    far = FarMemory(fails=True)
    rig = StackRig(copier=far.copier)
    rig.store(1, 2)
    told: list[int] = []
    rig.mover.keep(key_array(1), lambda: told.append(1))
    rig.step()
    assert (told, rig.places(1)) == ([1], "h")
    assert far.copies
    check_invariants(rig.warm)
    assert rig.warm.stats().writing == 0


def test_a_copy_that_fails_costs_no_other_and_not_the_block_itself() -> None:
    far = FarMemory()
    rig = StackRig(copier=far.copier)
    rig.store(1, 2, 3)
    rig.upper.keep(key_array(1, 2, 3), lambda: None)
    rig.step()
    rig.hot.delete(key_array(1, 2, 3))
    far.fails_once = True
    told: list[Wish] = []
    rig.mover.want(key_array(1, 2, 3), told.append, rig.now)
    rig.step()
    assert len(told) == 1
    found = [rig.content(key) for key in (1, 2, 3)]
    assert sorted(map(str, found)).count("None") == 1
    assert all("w" in rig.places(key) for key in (1, 2, 3))


def test_a_delete_is_told_once_though_two_movers_end_it() -> None:
    rig = StackRig()
    rig.store(1)
    rig.leave(1)
    rig.mover.want(key_array(1), lambda _: None, rig.now)
    rig.medium.perform_all()
    rig.mover.step(rig.now)
    assert rig.jobs.jobs
    told: list[bool] = []
    rig.mover.delete(key_array(1), told.append, rig.now)
    while rig.medium.pending:
        rig.medium.perform_all()
        rig.mover.step(rig.now)
    assert told == []
    rig.step()
    assert (told, rig.places(1)) == ([True], "")
    _, statuses = rig.hot.reserve(key_array(1), np.array([BLOCK_BYTES]))
    assert statuses.tolist() == [KeyStatus.OK]


def test_blocks_leave_fast_memory_only_as_files_make_room_below_it() -> None:
    rig = StackRig(hot=4, warm=4)
    stored = 0
    while rig.hot.free_blocks:
        stored += 1
        rig.store(stored)
        while rig.mover.step(rig.now) or rig.jobs.jobs:
            rig.jobs.perform_all()
    assert stored > 4
    assert all(rig.places(key) for key in range(1, stored + 1))
    rig.step()
    assert rig.hot.free_blocks
    assert all(rig.places(key) for key in range(1, stored + 1))
    assert rig.upper.figures.dropped == rig.lower.figures.dropped == 0
