"""Where LMCache's objects lie, as the driver takes it."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from host_driver.integrations.lmcache import l1_memory
from host_driver.integrations.lmcache.l1_memory import L1Memory
from host_driver.operations.buffers import block_list
from kvlane.errors import VerbsError

ARENA = np.zeros(1000, np.uint8)


class Object:
    def __init__(self, memory: np.ndarray) -> None:
        self.byte_array = memory
        self.data_ptr: int = memory.ctypes.data

    def get_size(self) -> int:
        return self.byte_array.nbytes


def arena(register: Any = len, **more: Any) -> L1Memory:
    return L1Memory(SimpleNamespace(ptr=ARENA.ctypes.data, size=ARENA.nbytes, **more), register)


@pytest.mark.parametrize(
    "spans",
    [
        [(0, 100), (100, 200), (200, 300)],
        [(10, 60), (110, 160), (210, 260)],
        [(900, 1000)],
        [(200, 300), (100, 200)],
        [(0, 100), (100, 150)],
        [(0, 100), (100, 200), (400, 500)],
        [(0, 100), (0, 100)],
    ],
)
def test_blocks_are_where_the_objects_are(spans: list[tuple[int, int]]) -> None:
    objects = [Object(ARENA[start:end]) for start, end in spans]
    blocks = block_list(arena().blocks_of(objects), name="blocks", writable=True)
    assert blocks.addrs.tolist() == [each.data_ptr for each in objects]
    assert blocks.lengths.tolist() == [each.get_size() for each in objects]


def test_objects_elsewhere_are_taken_one_by_one() -> None:
    objects = [Object(ARENA[:8]), Object(np.zeros(8, np.uint8))]
    for memory in (arena(), L1Memory(None, len)):
        blocks = block_list(memory.blocks_of(objects), name="blocks", writable=True)
        assert blocks.addrs.tolist() == [each.data_ptr for each in objects]


@pytest.mark.parametrize(("pinned", "expected"), [(None, 1000), (300, 300)])
def test_only_the_pinned_part_is_registered_at_first(pinned: int | None, expected: int) -> None:
    parts: list[np.ndarray] = []
    arena(parts.append, stable_registration_size=pinned)
    L1Memory(None, parts.append)
    assert spans_of(parts) == [(0, expected)]


def test_later_parts_are_registered_when_objects_lie_there(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(l1_memory, "GROWTH_BYTES", 200)
    parts: list[np.ndarray] = []
    memory = arena(parts.append, stable_registration_size=100)
    for end in (100, 150, 300, 900, 200, 950, 1000):
        memory.blocks_of([Object(ARENA[end - 50 : end])])
    assert spans_of(parts) == [(0, 100), (100, 300), (300, 900), (900, 1000)]


def test_a_part_that_cannot_be_registered_is_copied_after_one_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def register(part: np.ndarray) -> None:
        if part.ctypes.data != ARENA.ctypes.data:
            raise VerbsError("cannot lock memory")

    memory = arena(register, stable_registration_size=100)
    for _ in range(2):
        assert len(memory.blocks_of([Object(ARENA[500:600])])) == 1
    assert caplog.text.count("beyond 100 bytes will be copied") == 1


def spans_of(parts: list[np.ndarray]) -> list[tuple[int, int]]:
    starts = [part.ctypes.data - ARENA.ctypes.data for part in parts]
    return [(start, start + len(part)) for start, part in zip(starts, parts, strict=True)]
