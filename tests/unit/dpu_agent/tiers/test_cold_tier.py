"""A tier of files as its mover uses it: reads that fail, many blocks at once, what is evicted."""

from __future__ import annotations

import inspect
import sys
import zlib
from dataclasses import replace
from types import FrameType

import numpy as np
import pytest

from dpu_agent.cache.store import BlockStore
from dpu_agent.data.arena import Arena
from dpu_agent.offload.slots import SlotBytes
from dpu_agent.segments.layout import TAG_BYTES
from dpu_agent.segments.requests import ItemStatus, Kept
from dpu_agent.tiers.movers.promotion import Wish
from tests.support.agent.capsule_host import key_array
from tests.support.storage.found_records import found_of
from tests.support.storage.tier_rig import BLOCK_BYTES, Rig


def want_all(rig: Rig, *keys: int) -> list[int]:
    """Promote blocks and return the ones that arrive."""
    came: list[Wish] = []
    rig.mover.want(key_array(*keys), came.append, rig.now)
    rig.step()
    (wish,) = came
    found = [key for key in keys if rig.content(key) == key]
    assert len(wish.pins) == len(found)
    rig.mover.end(wish)
    return found


def test_a_device_that_fails_for_a_moment_costs_no_block() -> None:
    rig = Rig()
    keys = [1, 2, 3]
    for key in keys:
        rig.leave(key)
    rig.medium.fails = True
    assert want_all(rig, *keys) == []
    assert [rig.places(key) for key in keys] == [(False, True)] * 3
    assert rig.medium.removed == []
    assert (rig.mover.figures.unread, rig.mover.figures.damaged) == (3, 0)
    rig.medium.fails = False
    assert want_all(rig, *keys) == keys
    assert rig.hot.stats().pinned == rig.cold.stats().pinned == 0


@pytest.mark.parametrize("is_kept", [False, True])
def test_what_could_not_be_read_is_written_anew_when_it_is_stored_again(is_kept: bool) -> None:
    rig = Rig(hot=1)
    rig.leave(1)
    (unreadable,) = rig.medium.blocks
    rig.medium.fails = True
    assert want_all(rig, 1) == []
    rig.medium.fails = False
    rig.store(1)
    if is_kept:
        rig.mover.keep(key_array(1), lambda: None)
    rig.step()
    assert rig.places(1) == (False, True)
    assert len(rig.medium.blocks) == 1
    assert unreadable not in rig.medium.blocks
    assert want_all(rig, 1) == [1]


def test_a_copy_that_was_read_again_needs_no_new_one() -> None:
    rig = Rig()
    rig.leave(1)
    rig.medium.fails = True
    assert want_all(rig, 1) == []
    rig.medium.fails = False
    assert want_all(rig, 1) == [1]
    before = list(rig.medium.blocks)
    rig.mover.keep(key_array(1), lambda: None)
    rig.step()
    assert list(rig.medium.blocks) == before


def test_a_copy_that_could_not_be_read_outlives_a_new_one_that_cannot_be_written() -> None:
    rig = Rig()
    rig.leave(1)
    (unreadable,) = rig.medium.blocks
    rig.medium.fails = True
    assert want_all(rig, 1) == []
    rig.store(1)
    rig.mover.keep(key_array(1), lambda: None)
    rig.step()
    rig.hot.delete(key_array(1))
    assert (rig.places(1), list(rig.medium.blocks)) == ((False, True), [unreadable])
    rig.medium.fails = False
    assert want_all(rig, 1) == [1]


def test_a_copy_that_could_not_be_read_goes_when_its_block_is_deleted_meanwhile() -> None:
    """Else it would be there again after a restart, though its host was told that it is gone."""
    rig = Rig()
    rig.leave(1)
    rig.medium.fails = True
    assert want_all(rig, 1) == []
    rig.store(1)
    rig.mover.keep(key_array(1), lambda: None)
    told: list[bool] = []
    rig.mover.delete(key_array(1), told.append, rig.now)
    rig.step()
    assert told == [True]
    assert (rig.medium.blocks, rig.medium.gone) == ({}, {})


def test_room_for_a_new_copy_is_not_made_by_the_one_that_could_not_be_read() -> None:
    rig = Rig()
    rig.leave(1)
    rig.medium.fails = True
    assert want_all(rig, 1) == []
    rig.store(1)
    rig.is_short = True
    rig.mover.keep(key_array(1), lambda: None)
    rig.step()
    rig.hot.delete(key_array(1))
    rig.medium.fails = False
    assert want_all(rig, 1) == [1]


def test_a_copy_that_could_not_be_read_is_marked_and_does_not_count() -> None:
    rig = Rig()
    for key in (1, 2):
        rig.leave(key)
    rig.medium.fails = True
    assert want_all(rig, 1) == []
    assert rig.tier.unreadable.sum() == 1
    assert rig.tier.has(key_array(1, 2, 3)).tolist() == [False, True, False]


def store_calls_to_bring(count: int) -> int:
    """Calls of the block stores while so many blocks come back."""
    rig = Rig(hot=64)
    keys = range(1, count + 1)
    for key in keys:
        rig.leave(key)
    calls = 0

    def watch(frame: FrameType, event: str, _: object) -> None:
        nonlocal calls
        calls += event == "call" and frame.f_code.co_filename == inspect.getfile(BlockStore)

    sys.setprofile(watch)
    rig.mover.want(key_array(*keys), rig.mover.end, rig.now)
    rig.step()
    sys.setprofile(None)
    assert rig.mover.figures.promoted == count
    return calls


def test_many_blocks_take_as_many_calls_of_the_stores_as_two() -> None:
    assert store_calls_to_bring(40) == store_calls_to_bring(2)


@pytest.mark.slow
def test_millions_that_do_not_fit_are_forgotten_a_part_at_a_time() -> None:
    rig = Rig(cold=8)
    count = 20_000
    kept = [
        Kept(number.to_bytes(32, "little"), 1000 + number, BLOCK_BYTES, 0, bytes(TAG_BYTES), 0)
        for number in range(count)
    ]
    assert rig.tier.load(found_of(kept), 1) == count - 8
    asked = [len(items) for _, items in rig.medium.pending]
    assert sum(asked) == count - 8
    assert max(asked) < 5000
    rig.step()
    assert rig.cold.stats().blocks == 8


@pytest.mark.parametrize("makes_room", ["rows", "files"])
def test_a_full_tier_evicts_no_persistent_block(makes_room: str) -> None:
    rig = Rig(cold=4 if makes_room == "rows" else 64)
    for key in range(1, 5):
        rig.leave(key)
    rig.is_short = makes_room == "files"
    rig.store(5, 6)
    rig.mover.keep(key_array(5, 6), lambda: None)
    rig.step()
    assert rig.tier.has(key_array(1, 2, 3, 4)).all()
    assert rig.tier.persistent_room.refused == (2 if makes_room == "rows" else 0)


def test_an_unreadable_persistent_block_keeps_its_place_beside_a_new_one() -> None:
    rig = Rig(cold=1)
    rig.leave(2)
    rig.medium.fails = True
    assert want_all(rig, 2) == []
    rig.medium.fails = False
    rig.store(1, 2)
    rig.mover.keep(key_array(1, 2), lambda: None)
    rig.step()
    assert [rig.places(key)[1] for key in (1, 2)] == [False, True]
    assert len(rig.medium.blocks) == 1


def test_what_is_kept_stays_so_when_it_is_written_anew() -> None:
    rig = Rig(hot=1, cold=1)
    rig.leave(1)
    rig.medium.fails = True
    assert want_all(rig, 1) == []
    rig.medium.fails = False
    rig.store(1)
    rig.step()
    assert rig.places(1) == (False, True)
    rig.store(2)
    rig.step()
    assert [rig.places(key)[1] for key in (1, 2)] == [True, False]
    rig.leave(2)
    assert [rig.places(key)[1] for key in (1, 2)] == [True, False]


def test_a_block_counts_as_persistent_while_it_is_written_anew() -> None:
    """Else a clear or a dropped conversation would discard it during a recoding."""
    rig, keys = Rig(), key_array(1, 2)
    rig.store(1, 2)
    rig.mover.keep(keys[:1], lambda: None)
    rig.step()
    rig.tier.outdate(keys, are_outdated=True)
    rig.mover.keep(keys, lambda: None, persistent=False)
    assert rig.medium.pending
    assert rig.tier.may_be_promised(keys).tolist() == [True, False]


def test_a_copy_whose_mark_has_failed_is_not_persistent_until_it_is_written_again(monkeypatch):
    rig = Rig()
    rig.store(1)
    rig.mover.keep(key_array(1), lambda: None, persistent=False)
    rig.step()
    finish = rig.tier._marks.finish
    failed = (ItemStatus.IO_ERROR,)
    monkeypatch.setattr(
        rig.tier._marks, "finish", lambda done: finish(replace(done, statuses=failed))
    )
    for is_persistent in (False, True):
        rig.mover.keep(key_array(1), lambda: None)
        rig.step()
        assert rig.tier.has(key_array(1))[0] == is_persistent
        assert rig.tier.may_be_promised(key_array(1))[0] == is_persistent


@pytest.mark.parametrize("fails", [False, True])
def test_a_shorter_block_replaces_its_persistent_copy_only_once_it_is_written(fails: bool) -> None:
    rig, keys = Rig(), key_array(1)
    rig.store(1)
    rig.mover.keep(keys, lambda: None)
    rig.step()
    slots, memory = rig.hot.pin(keys, 0), SlotBytes(rig.hot, Arena(rig.memory))
    former, short = int(rig.hot.checksums(slots)[0]), rig.memory[: BLOCK_BYTES // 2].copy()
    assert not memory.rewrite(int(slots[0]), former + 1, short, 0)
    rig.hot.pin(keys, 0)
    assert not memory.rewrite(int(slots[0]), former, short, 0)
    rig.hot.unpin(slots, rig.hot.generations(slots))
    assert memory.rewrite(int(slots[0]), former, short, zlib.crc32(short))
    rig.medium.fails = fails
    rig.tier.outdate(keys, are_outdated=True)
    rig.mover.keep(keys, lambda: None, persistent=False)
    rig.step()
    assert (len(rig.medium.blocks), rig.tier.may_be_promised(keys).all()) == (1, True)
    kept = rig.tier.store.used_table["length"][rig.tier._slots_of(keys)]
    assert kept.tolist() == [BLOCK_BYTES if fails else len(short)]


@pytest.mark.parametrize("fault", [None, "write", "room"])
def test_a_longer_block_replaces_its_persistent_copy_only_once_it_is_written(fault, monkeypatch):
    rig, keys, short_bytes = Rig(), key_array(1), BLOCK_BYTES // 2
    slots, _ = rig.hot.reserve(keys, np.array([short_bytes]))
    rig.hot.publish(slots, np.array([zlib.crc32(bytes(short_bytes))], np.uint32), 0)
    rig.mover.keep(keys, lambda: None)
    rig.step()
    rig.tier.outdate(keys, are_outdated=True)
    rig.hot.delete(keys)
    rig.store(1)
    rig.medium.fails = fault == "write"
    if fault == "room":
        monkeypatch.setattr(rig.tier, "_lacking_bytes", lambda _: 1)
        monkeypatch.setattr(rig.tier, "_reserve_evicting", lambda *_: np.array([-1]))
    rig.mover.keep(keys, lambda: None, persistent=False)
    rig.step()
    assert (len(rig.medium.blocks), rig.tier.may_be_promised(keys).all()) == (1, True)
    kept = rig.cold.used_table["length"][rig.tier._slots_of(keys)]
    assert kept.tolist() == [short_bytes if fault else BLOCK_BYTES]
