"""A step that computes with blocks while their last layers are still on their way."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from host_driver.integrations.mover.jobs import SLOTS_PER_LINK
from host_driver.integrations.mover.threads import Mover
from host_driver.integrations.vllm.protocol.figures import Figures
from host_driver.integrations.vllm.protocol.plan import BlockRun
from host_driver.integrations.vllm.worker import layer_loads
from host_driver.integrations.vllm.worker.layer_loads import LayerLoader, Layers
from host_driver.integrations.vllm.worker.staged_cache import SAVE_BUFFERS, StagedCache
from kvlane.keys import adopted_key
from tests.support.engines.memory_cache import MemoryCache
from tests.support.engines.sending_link import SendingLink
from tests.support.engines.small_engine import nothing

LAYERS, LAYER_BYTES = 4, 8
NAMES = {f"layer {number}": number for number in range(LAYERS)}
BLOCK_BYTES = LAYERS * LAYER_BYTES
DEADLINE_S = 1.0
ROOT = b"r" * 32


class LayeredLink(SendingLink):
    """An agent that gives parts of blocks."""

    def __init__(self) -> None:
        super().__init__()
        self.offsets: list[int] = []
        self.before_part: Any = lambda offset: None

    def retrieve(self, keys: list[bytes], rows: NDArray[np.uint8], offset: int) -> Any:
        self.before_part(offset)
        self.offsets.append(offset)
        return super().retrieve(keys, rows, offset)


class Room:
    """Cache and agent; a buffer holds one block, or a layer of four. The model has run."""

    def __init__(self, *, verifies: bool = False, silent: str = "") -> None:
        self.cache, self.link = MemoryCache(BLOCK_BYTES, LAYERS), LayeredLink()
        self.figures, self.now_s = Figures(), 0.0
        link: Any = self.link
        self.staging = np.zeros((SAVE_BUFFERS, BLOCK_BYTES), np.uint8)
        staged = StagedCache([self.cache], [[ROOT]], link, iter(self.staging).__next__)
        self.mover = Mover([link], lambda: self.now_s)
        layers = Layers(NAMES, self.cache.layer_starts, verifies)
        self.loader = LayerLoader(self.mover, staged, self.figures, link, layers)
        for name in NAMES.keys() - {silent}:
            self.loader.wait_for_layer(name)
        self.blocks = np.random.default_rng(1).integers(0, 256, (6, BLOCK_BYTES), np.uint8)
        for number, block in enumerate(self.blocks):
            self.link.stored[self.key(number)] = block.tobytes()

    def spend(self, seconds: float) -> None:
        self.now_s += seconds

    def key(self, number: int) -> bytes:
        return adopted_key(ROOT, str(number).encode())

    def begin(self, ready: Callable[[], None] = nothing) -> None:
        """Load blocks 0 to 3 of one request and 4 and 5 of another into 10 to 15."""
        names = [str(number).encode() for number in range(6)]
        self.loader.begin(
            [BlockRun("a", names[:4], [10, 11, 12, 13]), BlockRun("b", names[4:], [14, 15])],
            ready,
        )

    def layer(self, layer: int) -> tuple[NDArray[np.uint8], NDArray[np.uint8]]:
        """Return a layer's actual and expected bytes."""
        part = slice(layer * LAYER_BYTES, (layer + 1) * LAYER_BYTES)
        return self.cache.blocks[10:16, part], self.blocks[:, part]


@pytest.fixture(autouse=True)
def _small_exchanges(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layer_loads, "LEAST_BYTES", 1)


@pytest.fixture
def room() -> Iterator[Room]:
    made = Room()
    yield made
    made.mover.close()


def test_a_layer_may_be_used_while_the_next_is_awaited(room: Room) -> None:
    may_come = threading.Semaphore(0)
    room.link.before_part = lambda offset: offset == 0 or may_come.acquire()
    room.begin()
    for name, layer in NAMES.items():
        room.loader.wait_for_layer(name)
        np.testing.assert_array_equal(*room.layer(layer))
        assert max(room.link.offsets) == layer * LAYER_BYTES
        # Six blocks pass a staging that holds a layer of four.
        may_come.release(2)
    assert room.loader.take_missing() == set()
    assert room.loader.take_ended() == {}
    assert room.figures.take()["loaded_blocks"] == 6


def test_blocks_come_whole_from_an_agent_with_a_pipeline(room: Room) -> None:
    room.link.pipeline = "aes-256-gcm"
    room.begin()
    assert room.loader.take_missing() == set()
    assert set(room.link.offsets) == {0}
    np.testing.assert_array_equal(room.cache.blocks[10:16], room.blocks)


def test_of_a_few_blocks_several_layers_come_at_once(
    room: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(layer_loads, "LEAST_BYTES", 3 * 6 * LAYER_BYTES)
    room.begin()
    assert room.loader.take_missing() == set()
    np.testing.assert_array_equal(room.cache.blocks[10:16], room.blocks)
    assert sorted(set(room.link.offsets)) == [0, 3 * LAYER_BYTES]


def test_a_step_without_loads_waits_for_nothing(room: Room) -> None:
    room.loader.wait_for_layer("layer 3")
    assert room.loader.take_missing() == set()


def test_a_layer_that_keeps_nothing_in_blocks_waits_for_nothing(room: Room) -> None:
    may_come = threading.Event()
    room.link.before_part = lambda _: may_come.wait()
    room.begin()
    room.loader.wait_for_layer("encoder")
    may_come.set()
    assert room.loader.take_missing() == set()


def test_no_byte_comes_before_the_blocks_are_ready(room: Room) -> None:
    room.begin(lambda: room.cache.blocks.fill(0))
    assert room.loader.take_missing() == set()
    np.testing.assert_array_equal(room.cache.blocks[10:16], room.blocks)


@pytest.mark.parametrize("gone_before", [0, 2])
def test_a_block_that_goes_between_two_layers_is_missing(room: Room, gone_before: int) -> None:
    # 7: what had not come was reported as loaded, and the text was gibberish.
    def before_part(offset: int) -> None:
        if offset == gone_before * LAYER_BYTES:
            room.link.stored.pop(room.key(2), None)

    room.link.before_part = before_part
    room.begin()
    assert room.loader.take_missing() == {12}


def test_layers_of_two_blocks_are_never_put_together(room: Room) -> None:
    # 8: a block that was evicted and stored anew gave a mixture of both.
    def before_part(offset: int) -> None:
        if offset == LAYER_BYTES:
            room.link.stored[room.key(2)] = bytes(BLOCK_BYTES)

    room.link.before_part = before_part
    room.begin()
    assert room.loader.take_missing() == {12}


@pytest.mark.parametrize("verifies", [False, True])
def test_bytes_that_changed_are_found_where_that_is_wanted(verifies: bool) -> None:
    room = Room(verifies=verifies)
    retrieve = room.link.retrieve

    def retrieve_changed(keys: list[bytes], rows: NDArray[np.uint8], offset: int) -> Any:
        result = retrieve(keys, rows, offset=offset)
        if offset == LAYER_BYTES and room.key(2) in keys:
            rows[keys.index(room.key(2)), 3] ^= 1
        return result

    room.link.retrieve = retrieve_changed  # type: ignore[method-assign]
    room.begin()
    assert room.loader.take_missing() == ({12} if verifies else set())
    room.mover.close()


def test_a_step_goes_on_without_an_agent(room: Room) -> None:
    # 18: whatever waited for a load that was not reported waited for ever.
    room.link.before_part = lambda offset: setattr(room.link, "is_up", offset < LAYER_BYTES)
    room.begin()
    room.loader.wait_for_layer("layer 3")
    assert room.loader.take_missing() == set(range(10, 16))
    assert room.loader.take_missing() == set()


def test_a_mistake_ends_the_step_and_the_next_one_does_well(room: Room) -> None:
    # 20: an exception killed the thread, and all later loads hung.
    def fail(_: int) -> None:
        raise RuntimeError("no such thing")

    before, room.link.before_part = room.link.before_part, fail
    room.begin()
    assert room.loader.take_missing() == set(range(10, 16))
    room.link.before_part = before
    room.begin()
    assert room.loader.take_missing() == set()


def test_an_agent_without_progress_is_given_up(room: Room) -> None:
    # 22: a waiting step delays all its requests.
    room.link.stored.clear()
    room.link.before_part = lambda _: room.spend(DEADLINE_S)
    room.begin()
    assert room.loader.take_missing() == set(range(10, 16))
    # Not even the second half of the first layer, which is longer than the staging.
    assert room.link.offsets == [0] * SLOTS_PER_LINK


def test_a_long_step_and_a_long_load_use_up_no_deadline(room: Room) -> None:
    room.link.before_part = lambda _: room.spend(DEADLINE_S / 2)
    room.begin(lambda: room.spend(2 * DEADLINE_S))
    assert room.loader.take_missing() == set()
    np.testing.assert_array_equal(room.cache.blocks[10:16], room.blocks)


def test_a_layer_that_never_waits_is_there_before_the_step_starts() -> None:
    room, may_come = Room(silent="layer 1"), threading.Event()
    room.link.before_part = lambda offset: offset <= LAYER_BYTES or may_come.wait()
    room.begin()
    arrived, expected = room.layer(1)
    is_there = np.array_equal(arrived, expected)
    may_come.set()
    room.mover.close()
    assert is_there


def test_only_the_rows_that_came_are_copied_and_straight_from_the_staging(room: Room) -> None:
    del room.link.stored[room.key(1)]
    before, scatter, are_views = room.cache.blocks[11].copy(), room.cache.scatter, []

    def watched(rows: NDArray[np.uint8], block_ids: Any, first_layer: int = 0) -> None:
        are_views.append(np.shares_memory(rows, room.staging))
        scatter(rows, block_ids, first_layer)

    room.cache.scatter = watched  # type: ignore[method-assign]
    room.begin()
    assert room.loader.take_missing() == {11}
    assert set(are_views) == {True}
    np.testing.assert_array_equal(
        room.cache.blocks[10:16], np.insert(np.delete(room.blocks, 1, 0), 1, before, 0)
    )
