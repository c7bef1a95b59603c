"""Loads and saves that always end."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from host_driver.integrations.vllm.copier import Copier
from host_driver.integrations.vllm.figures import Figures
from host_driver.integrations.vllm.plan import BlockRun
from host_driver.integrations.vllm.transfers import Loader, Saver
from kvlane.errors import ConfigError
from tests.support.memory_cache import MemoryCache
from tests.support.small_engine import nothing
from tests.support.vllm_requests import FakeLink
from tests.support.waiting import wait_until

BLOCK_BYTES = 8
DEADLINE_S = 1.0
ROOT = b"r" * 32


class StoringLink(FakeLink):
    """An agent that keeps blocks."""

    def store(self, keys: list[bytes], rows: NDArray[np.uint8], positions: list[int]) -> Any:
        for key, row in zip(keys, rows, strict=True):
            self.stored.setdefault(key, row.tobytes())
        return np.ones(len(keys), np.bool_)

    def retrieve(self, keys: list[bytes], rows: NDArray[np.uint8]) -> Any:
        for key, row in zip(keys, rows, strict=True):
            row[:] = np.frombuffer(self.stored.get(key, b"?" * len(row)), np.uint8)
        return SimpleNamespace(ok=np.array([key in self.stored for key in keys]))


class Room:
    """Cache, agent, and both ways between them; the staging holds two blocks."""

    def __init__(self) -> None:
        self.now_s, self.roots = 0.0, [ROOT]
        self.cache, self.link, self.figures = MemoryCache(BLOCK_BYTES), StoringLink(), Figures()
        self.loader, self.saver = Loader(self._copier()), Saver(self._copier())

    def _copier(self) -> Copier:
        staging = np.zeros((2, BLOCK_BYTES), np.uint8)
        link: Any = self.link
        return Copier(
            link, [self.cache], self.roots, staging, self.figures, DEADLINE_S, lambda: self.now_s
        )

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
    made.loader.close()
    made.saver.close()


def test_blocks_come_back_whole(room: Room) -> None:
    run = room.save(1, 2, 3, 4, 5)
    room.saver.close()
    assert room.load(run, 11, 12, 13, 14, 15) == set()
    np.testing.assert_array_equal(room.cache.blocks[11:16], room.cache.blocks[1:6])


def test_all_behind_a_gap_is_missing(room: Room) -> None:
    # 7: what had not come was reported as loaded, and the text was gibberish.
    run = room.save(1, 2, 3, 4, 5)
    room.saver.close()
    gone = sorted(room.link.stored)[0]
    position = [key == gone for key in room.link.stored].index(True)
    del room.link.stored[gone]
    assert room.load(run, 11, 12, 13, 14, 15) == set(range(11 + position, 16))


def test_a_load_ends_without_an_agent(room: Room) -> None:
    # 18: a request whose load was not reported waited for ever, and held its blocks.
    run = room.save(1, 2)
    room.saver.close()
    room.link.is_up = False
    assert room.load(run, 11, 12) == {11, 12}


def test_a_load_ends_after_a_mistake_and_the_next_one_does_well(
    room: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    # 20: an exception killed the thread, and all later loads hung.
    run = room.save(1, 2)
    room.saver.close()
    with monkeypatch.context() as broken:
        broken.setattr(room.link, "retrieve", refuse)
        assert room.load(run, 11, 12) == {11, 12}
    assert room.load(run, 11, 12) == set()


def test_loads_that_are_late_end_with_what_has_come(room: Room) -> None:
    # 22: each of those that waited for a slow agent waited anew.
    run = room.save(1, 2, 3, 4, 5)
    room.saver.close()
    retrieve, asked = room.link.retrieve, []

    def retrieve_slowly(keys: list[bytes], rows: NDArray[np.uint8]) -> Any:
        asked.append(len(keys))
        room.now_s += 2 * DEADLINE_S
        return retrieve(keys, rows)

    room.link.retrieve = retrieve_slowly  # type: ignore[method-assign]
    are_queued = threading.Event()
    for name in "bc":
        room.loader.begin([BlockRun(name, run.names, [11, 12, 13, 14, 15])], are_queued.wait)
    are_queued.set()
    room.loader.close()
    assert room.loader.take_ended() == {"b": False, "c": False}
    assert room.loader.take_missing() == {11, 12, 13, 14, 15}
    assert asked == [2]


def refuse(*_: object) -> None:
    raise ConfigError("no such thing")


def test_a_block_in_two_parts_needs_both(room: Room) -> None:
    room.roots.append(b"s" * 32)
    run = room.save(1, 2, 3)
    room.saver.close()
    assert [len(part) for part in room.link.stored.values()] == [BLOCK_BYTES // 2] * 6
    room.link.stored.popitem()
    assert room.load(run, 11, 12, 13) == {13}
    np.testing.assert_array_equal(room.cache.blocks[11:13], room.cache.blocks[1:3])


def test_a_request_ends_once_after_all_its_runs(room: Room) -> None:
    first, second = room.save(1, 2), room.save(3)
    room.saver.close()
    lost = BlockRun("b", [b"lost"], [14])
    room.loader.begin([first, second, lost, BlockRun("b", second.names, [15])], nothing)
    room.loader.close()
    assert room.loader.take_ended() == {"a": True, "b": False}
    assert room.loader.take_missing() == {14, 15}


@pytest.mark.parametrize("trouble", ["no agent", "mistake", "late"])
def test_a_failed_save_is_reported_once(room: Room, trouble: str) -> None:
    # 18: with the store away the engine's memory filled with blocks that waited for it.
    def wait_too_long() -> None:
        room.now_s += 2 * DEADLINE_S

    room.link.is_up = trouble != "no agent"
    room.save(1, 2, written={"mistake": refuse, "late": wait_too_long}.get(trouble, nothing))
    room.saver.close()
    assert (room.saver.take_ended(), room.saver.take_ended()) == ([0], [])
    assert room.figures.take()["dropped_blocks"] == 2
