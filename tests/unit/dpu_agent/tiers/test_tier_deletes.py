"""DELETE through a mover: durability, retries, and races with reads and writes."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest

from dpu_agent.segments.requests import ItemStatus
from kvlane.capsule import KeyStatus
from tests.support.agent.capsule_host import key_array
from tests.support.storage.tier_rig import BLOCK_BYTES, Rig


def test_a_delete_reaches_the_medium_before_it_is_told() -> None:
    rig = Rig(hot=1)
    rig.store(1)
    rig.step()
    told: list[bool] = []
    removed = rig.mover.delete(key_array(1, 9), told.append, rig.now)
    assert removed.tolist() == [True, False]
    assert rig.places(1) == (False, False)
    assert told == []
    assert list(rig.medium.gone.values()) == [key_array(1)[0].tobytes()]
    rig.step()
    assert told == [True]
    assert (rig.medium.blocks, rig.medium.gone) == ({}, {})


def test_a_block_that_is_deleted_while_it_leaves_does_not_come_back() -> None:
    rig = Rig(hot=1)
    rig.store(1)
    rig.mover.step(1)
    rig.hot.delete(key_array(1))
    rig.step()
    assert rig.places(1) == (False, False)
    assert rig.medium.blocks == {}
    assert rig.free() == 1


def test_a_block_that_is_deleted_while_it_comes_back_is_not_seen() -> None:
    rig = Rig(hot=1)
    rig.store(1)
    rig.step()
    told: list[str] = []
    rig.mover.want(key_array(1), lambda _: told.append("want"), rig.now)
    rig.mover.delete(key_array(1), lambda _: told.append("delete"), rig.now)
    rig.step()
    assert sorted(told) == ["delete", "want"]
    assert rig.places(1) == (False, False)
    assert rig.medium.blocks == {}
    assert rig.free() == 1


def test_a_delete_is_tried_again_until_there_is_room_for_it() -> None:
    rig = Rig(hot=1)
    rig.store(1)
    rig.step()
    rig.medium.bury_fails_with = ItemStatus.NO_SPACE
    told: list[bool] = []
    rig.mover.delete(key_array(1), told.append, rig.now)
    for turn in range(1, 4):
        rig.medium.perform_all()
        rig.mover.step(rig.now)
        assert (told, rig.full) == ([], turn)
        rig.mover.step(rig.now)
    rig.medium.bury_fails_with = None
    rig.step()
    assert told == [True]
    assert rig.medium.blocks == {}


def test_a_delete_that_the_medium_cannot_carry_out_is_told() -> None:
    rig = Rig(hot=1)
    rig.store(1)
    rig.step()
    rig.medium.bury_fails_with = ItemStatus.IO_ERROR
    told: list[bool] = []
    rig.mover.delete(key_array(1), told.append, rig.now)
    rig.step()
    assert told == [False]


def test_a_delete_waits_for_a_copy_that_is_under_way() -> None:
    """Told before, it would not hold: the copy is durable once it is written."""
    rig = Rig(hot=1)
    rig.store(1)
    rig.mover.step(1)
    rig.hot.delete(key_array(1))
    told: list[bool] = []
    rig.mover.delete(key_array(1), told.append, rig.now)
    rig.medium.perform()
    assert told == []
    rig.mover.step(rig.now)
    assert (told, len(rig.medium.gone)) == ([], 1)
    rig.step()
    assert (told, rig.medium.blocks, rig.medium.gone) == ([True], {}, {})


def test_a_delete_is_told_when_not_even_what_was_evicted_comes_back() -> None:
    rig = Rig(hot=1, cold=1)
    for key in (1, 2):
        rig.store(key)
        rig.step()
    assert list(rig.medium.gone.values()) == [key_array(1)[0].tobytes()]
    told: list[bool] = []
    rig.mover.delete(key_array(1), told.append, rig.now)
    assert told == []
    rig.step()
    assert (told, rig.medium.gone) == ([True], {})
    assert [key for key, _, _ in rig.medium.blocks.values()] == [key_array(2)[0].tobytes()]


@pytest.mark.parametrize("fails_with", [ItemStatus.NO_SPACE, ItemStatus.IO_ERROR])
def test_a_delete_waits_for_its_own_blocks_alone(fails_with: ItemStatus) -> None:
    """Others may fail, or find no room, for as long as they will."""
    rig = Rig(hot=1, cold=2)
    for key in (1, 2, 3):
        rig.store(key)
        rig.step()
    rig.medium.bury_fails_with = fails_with
    told: dict[int, bool] = {}
    for key in (1, 2, 9):
        rig.mover.delete(key_array(key), partial(told.__setitem__, key), rig.now)
    for _ in range(3):
        rig.medium.perform_all()
        rig.mover.step(rig.now)
    fails = fails_with is ItemStatus.IO_ERROR
    assert told == ({1: False, 2: False, 9: True} if fails else {9: True})
    rig.medium.bury_fails_with = None
    rig.mover.delete(key_array(1, 2), partial(told.__setitem__, 12), rig.now)
    rig.step()
    assert told[12]
    assert rig.medium.gone == {}


def test_evictions_go_on_where_a_delete_finds_no_room() -> None:
    """Compaction needs dead records, and no STORE may arrive to cause evictions."""
    rig = Rig(hot=1, cold=8)
    for key in range(1, 8):
        rig.store(key)
        rig.step()
    rig.medium.bury_fails_with = ItemStatus.NO_SPACE
    rig.is_short = True
    told: list[bool] = []
    rig.mover.delete(key_array(7), told.append, rig.now)
    before = rig.cold.stats().blocks
    rig.medium.perform_all()
    rig.mover.step(rig.now)
    assert (rig.full, before - rig.cold.stats().blocks) == (1, 2)
    rig.is_short = False
    rig.mover.step(rig.now)
    rig.medium.perform_all()
    rig.mover.step(rig.now)
    assert (rig.full, before - rig.cold.stats().blocks) == (2, 2)


def test_a_block_is_kept_that_is_stored_anew_while_its_deleted_one_is_copied() -> None:
    rig = Rig()
    told: list[str] = []
    rig.store(1)
    rig.mover.keep(key_array(1), lambda: told.append("old"))
    rig.hot.delete(key_array(1))
    rig.store(1)
    rig.mover.keep(key_array(1), lambda: told.append("new"))
    rig.step()
    assert told == ["old", "new"]
    assert rig.places(1) == (True, True)
    assert len(rig.medium.blocks) == 1


def test_a_delete_takes_what_has_come_up_since_the_lane_has_looked() -> None:
    rig = Rig()
    rig.leave(1)
    rig.mover.want(key_array(1), lambda _: None, rig.now)
    # The lane deletes in memory, where the block is not seen yet; then it comes.
    assert rig.hot.delete(key_array(1)).tolist() == [KeyStatus.NOT_FOUND]
    rig.medium.perform_all()
    rig.mover.step(rig.now)
    assert rig.places(1) == (True, True)
    told: list[bool] = []
    rig.mover.delete(key_array(1), told.append, rig.now)
    rig.step()
    assert (told, rig.places(1)) == ([True], (False, False))


def test_a_delete_is_told_when_a_read_under_way_has_given_its_slot_back() -> None:
    rig = Rig()
    rig.leave(1)
    rig.mover.want(key_array(1), lambda _: None, rig.now)
    reads = rig.medium.pending[:]
    rig.medium.pending.clear()
    told: list[bool] = []
    rig.mover.delete(key_array(1), told.append, rig.now)
    rig.step()
    assert told == []
    rig.medium.pending += reads
    rig.step()
    assert told == [True]
    assert rig.hot.reserve(key_array(1), np.array([BLOCK_BYTES]))[1].tolist() == [KeyStatus.OK]
