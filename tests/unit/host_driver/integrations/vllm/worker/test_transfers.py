"""Loads and saves that always end."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np
import pytest

from host_driver.integrations.mover.threads import SAVE_DEADLINES, Mover
from host_driver.integrations.vllm.protocol.figures import Figures
from host_driver.integrations.vllm.protocol.plan import BlockRun
from host_driver.integrations.vllm.worker.block_loads import Loader
from host_driver.integrations.vllm.worker.block_saves import Saver
from host_driver.integrations.vllm.worker.staged_cache import StagedCache
from kvlane.errors import ConfigError
from kvlane.transport.shared_pages import new_shared_pages, shared_pages_at
from tests.support.engines.memory_cache import MemoryCache
from tests.support.engines.sending_link import SendingLink, failed
from tests.support.engines.small_engine import nothing
from tests.support.waiting import wait_until

BLOCK_BYTES = 8
DEADLINE_S = 1.0
ROOT = b"r" * 32


class Room:
    """Cache, agent, and both ways between them; each buffer holds two blocks."""

    def __init__(self) -> None:
        self.now_s, self.roots = 0.0, [ROOT]
        self.cache, self.link, self.figures = MemoryCache(BLOCK_BYTES), SendingLink(), Figures()
        self.mover = Mover([self.link], clock_s=lambda: self.now_s)
        self.loader = Loader(self.mover, self._staged(), self.figures)
        self.saver = Saver(self.mover, self._staged(), self.figures)
        self.may_answer = threading.Event()
        self.may_answer.set()

    def _staged(self) -> StagedCache:
        new_memory = partial(new_shared_pages, 2 * BLOCK_BYTES)
        return StagedCache([self.cache], [self.roots], self.link, new_memory)

    def end_saves(self) -> None:
        """An empty run reports its ticket after all earlier saves."""
        self.saver.begin(BlockRun("a", [], [], ticket=99), nothing)
        wait_until(lambda: 99 in self.saver.take_ended())

    def spend(self, seconds: float) -> None:
        self.now_s += seconds

    def slow_down(self, call: str, seconds: float, *, healthy_calls: int = 100) -> list[int]:
        """Make each call of a kind take time, and fail after some; return their sizes."""
        healthy, asked = getattr(self.link, call), list[int]()

        def slow(keys: list[bytes], *rest: Any) -> Any:
            self.may_answer.wait()
            asked.append(len(keys))
            self.spend(seconds)
            if len(asked) <= healthy_calls:
                return healthy(keys, *rest)
            return failed(keys)

        setattr(self.link, call, slow)
        return asked

    def save(self, *block_ids: int, written: Callable[[], None] = lambda: None) -> BlockRun:
        run = BlockRun("a", [f"block {i}".encode() for i in block_ids], list(block_ids))
        self.saver.begin(run, written)
        return run

    def load(self, run: BlockRun, *block_ids: int) -> set[int]:
        """Load blocks into others; returns those that are missing."""
        self.loader.begin([BlockRun("b", run.names, list(block_ids))], nothing)
        ended: set[str] = set()
        wait_until(lambda: ended.update(self.loader.take_ended()) or ended)
        assert ended == {"b"}
        assert self.loader.take_ended() == {}
        return self.loader.take_missing()


@pytest.fixture
def room() -> Iterator[Room]:
    made = Room()
    yield made
    made.mover.close()


def test_blocks_come_back_whole(room: Room) -> None:
    run = room.save(1, 2, 3, 4, 5)
    room.end_saves()
    assert room.load(run, 11, 12, 13, 14, 15) == set()
    np.testing.assert_array_equal(room.cache.blocks[11:16], room.cache.blocks[1:6])


def test_all_behind_a_gap_is_missing(room: Room) -> None:
    # 7: what had not come was reported as loaded, and the text was gibberish.
    run = room.save(1, 2, 3, 4, 5)
    room.end_saves()
    gone = sorted(room.link.stored)[0]
    position = [key == gone for key in room.link.stored].index(True)
    del room.link.stored[gone]
    assert room.load(run, 11, 12, 13, 14, 15) == set(range(11 + position, 16))


def test_a_spoiled_buffer_gives_no_block_and_is_never_used_again(room: Room) -> None:
    run = room.save(1, 2, 3, 4, 5)
    room.end_saves()
    retrieve, spoiled, used = room.link.retrieve, [], set()

    def spoil_the_second(keys: list[bytes], rows: Any, offset: int) -> Any:
        assert not spoiled or not np.shares_memory(rows, spoiled[0])
        used.add(rows.ctypes.data)
        if len(used) == 2:
            shared_pages_at(rows.ctypes.data).is_spoiled = True
            spoiled.append(rows)
        return retrieve(keys, rows, offset)

    room.link.retrieve = spoil_the_second  # type: ignore[method-assign]
    assert room.load(run, 11, 12, 13, 14, 15) == {13, 14, 15}
    for _ in range(3):
        assert room.load(run, 11, 12, 13, 14, 15) == set()


def test_a_load_ends_without_an_agent(room: Room) -> None:
    # 18: a request whose load was not reported waited for ever, and held its blocks.
    run = room.save(1, 2)
    room.end_saves()
    room.link.is_up = False
    assert room.load(run, 11, 12) == {11, 12}


def test_a_load_ends_after_a_mistake_and_the_next_one_does_well(
    room: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    # 20: an exception killed the thread, and all later loads hung.
    run = room.save(1, 2)
    room.end_saves()
    with monkeypatch.context() as broken:
        broken.setattr(room.link, "retrieve", refuse)
        assert room.load(run, 11, 12) == {11, 12}
    assert room.load(run, 11, 12) == set()


def queue_three_loads(room: Room, run: BlockRun) -> dict[str, bool]:
    """Load a run into blocks 11 to 15, 21 to 25 and 31 to 35; return how the loads ended."""
    room.may_answer.clear()
    for name, first in zip("bcd", (11, 21, 31), strict=True):
        load = BlockRun(name, run.names, list(range(first, first + 5)))
        room.loader.begin([load], None)
    room.may_answer.set()
    room.mover.close()
    return room.loader.take_ended()


def test_queued_loads_share_one_wait_for_a_frozen_agent(room: Room) -> None:
    # 22: each of those that waited for a slow agent waited anew.
    run = room.save(1, 2, 3, 4, 5)
    room.end_saves()
    asked = room.slow_down("retrieve", DEADLINE_S, healthy_calls=1)
    assert queue_three_loads(room, run) == {"b": False, "c": False, "d": False}
    assert room.loader.take_missing() == {13, 14, 15, *range(21, 26), *range(31, 36)}
    assert len(asked) == 3, "only the batch that was in flight follows the one that failed"


def test_long_loads_go_on_while_blocks_come(room: Room) -> None:
    run = room.save(1, 2, 3, 4, 5)
    room.end_saves()
    room.slow_down("retrieve", 0.9 * DEADLINE_S)
    assert queue_three_loads(room, run) == {"b": True, "c": True, "d": True}
    np.testing.assert_array_equal(room.cache.blocks[31:36], room.cache.blocks[1:6])


def test_a_load_after_a_freeze_gets_its_own_deadline(room: Room) -> None:
    run = room.save(1, 2)
    room.end_saves()
    retrieve = room.link.retrieve
    room.slow_down("retrieve", DEADLINE_S, healthy_calls=0)
    assert room.load(run, 11, 12) == {11, 12}
    room.link.retrieve = retrieve  # type: ignore[method-assign]
    assert room.load(run, 11, 12) == set()


@pytest.mark.parametrize(("healthy_calls", "calls", "saved"), [(100, 9, 15), (1, 4, 2)])
def test_queued_saves_go_on_until_the_agent_stalls(
    room: Room, healthy_calls: int, calls: int, saved: int
) -> None:
    asked = room.slow_down("store", SAVE_DEADLINES * DEADLINE_S / 2, healthy_calls=healthy_calls)
    room.may_answer.clear()
    for first in (1, 11, 21):
        room.save(*range(first, first + 5), written=None)
    room.may_answer.set()
    room.mover.close()
    assert (len(asked), len(room.link.stored)) == (calls, saved)
    assert len(room.saver.take_ended()) == 3


def test_the_work_of_the_device_uses_up_no_deadline(room: Room) -> None:
    def long_work() -> None:
        room.spend(2 * DEADLINE_S)

    room.cache.before_gather = long_work
    run = room.save(1, 2, 3, 4, 5, written=long_work)
    room.end_saves()
    room.loader.begin([BlockRun("b", run.names, [11, 12, 13, 14, 15])], long_work)
    room.mover.close()
    assert room.loader.take_ended() == {"b": True}


def refuse(*_: object) -> None:
    raise ConfigError("no such thing")


def test_a_block_in_two_parts_needs_both(room: Room) -> None:
    room.roots.append(b"s" * 32)
    run = room.save(1, 2, 3)
    room.end_saves()
    assert [len(part) for part in room.link.stored.values()] == [BLOCK_BYTES // 2] * 6
    room.link.stored.popitem()
    assert room.load(run, 11, 12, 13) == {13}
    np.testing.assert_array_equal(room.cache.blocks[11:13], room.cache.blocks[1:3])


def test_a_request_ends_once_after_all_its_runs(room: Room) -> None:
    first, second = room.save(1, 2), room.save(3)
    room.end_saves()
    lost = BlockRun("b", [b"lost"], [14])
    room.loader.begin([first, second, lost, BlockRun("b", second.names, [15])], nothing)
    room.mover.close()
    assert room.loader.take_ended() == {"a": True, "b": False}
    assert room.loader.take_missing() == {14, 15}


@pytest.mark.parametrize("trouble", ["no agent", "mistake", "frozen"])
def test_a_failed_save_is_reported_once(room: Room, trouble: str) -> None:
    # 18: with the store away the engine's memory filled with blocks that waited for it.
    room.link.is_up = trouble != "no agent"
    room.slow_down("store", DEADLINE_S, healthy_calls=0 if trouble == "frozen" else 1)
    room.save(1, 2, written=refuse if trouble == "mistake" else nothing)
    room.mover.close()
    assert (room.saver.take_ended(), room.saver.take_ended()) == ([0], [])
    assert room.figures.take()["dropped_blocks"] == 2


def test_loads_that_overlap_count_their_time_once(room: Room) -> None:
    run = room.save(1, 2, 3, 4, 5)
    room.end_saves()
    room.slow_down("retrieve", 0.5)
    queue_three_loads(room, run)
    assert room.figures.take()["load_seconds"] == room.now_s


def test_a_load_shows_its_progress_and_stops_when_it_is_cancelled(room: Room) -> None:
    run = room.save(*range(1, 11))
    room.end_saves()
    retrieve, progress = room.link.retrieve, []

    def cancel_in_second_batch(*told: Any) -> Any:
        progress.append(room.figures.take().get("loaded_bytes", 0))
        if any(progress):
            room.loader.cancel("b")
        return retrieve(*told)

    room.link.retrieve = cancel_in_second_batch
    assert {19, 20} <= room.load(run, *range(11, 21))
    assert 2 * BLOCK_BYTES in progress
    assert room.figures.take()["missing_blocks"] == 0
    room.loader.cancel("b")
