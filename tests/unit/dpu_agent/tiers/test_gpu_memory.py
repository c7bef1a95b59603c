"""Memory of a GPU, by a CuPy that is none: whether what is asked of it is what it has."""

from __future__ import annotations

import ctypes
import sys
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from dpu_agent.tiers.memory._block_copy_kernels import copy_blocks
from dpu_agent.tiers.memory.gpu_memory import gpu_arena
from kvlane.errors import ConfigError


class FakeCupy:
    """One device, whose memory is the host's."""

    def __init__(self) -> None:
        self.in_use: list[int] = []
        self.copied: list[tuple[int, int, int, int]] = []
        self.kept: list[Any] = []
        fake = self

        class Device:
            def __init__(self, number: int) -> None:
                if number != 0:
                    raise RuntimeError("cudaErrorInvalidDevice")
                self.number = number

            def __enter__(self) -> None:
                fake.in_use.append(self.number)

            def __exit__(self, *_: object) -> None:
                fake.in_use.pop()

        def alloc(nbytes: int) -> SimpleNamespace:
            assert fake.in_use == [0]
            memory = np.zeros(nbytes, np.uint8)
            fake.kept.append(memory)
            return SimpleNamespace(ptr=memory.ctypes.data)

        def memcpy(destination: int, source: int, nbytes: int, kind: int) -> None:
            assert fake.in_use == [0]
            fake.copied.append((destination, source, nbytes, kind))
            ctypes.memmove(destination, source, nbytes)

        self.cuda = SimpleNamespace(
            Device=Device, alloc=alloc, runtime=SimpleNamespace(memcpy=memcpy)
        )


@pytest.fixture
def cupy(monkeypatch: pytest.MonkeyPatch) -> FakeCupy:
    fake = FakeCupy()
    monkeypatch.setitem(sys.modules, "cupy", fake)
    return fake


def test_blocks_are_copied_by_cuda_in_either_direction(cupy: FakeCupy) -> None:
    arena = gpu_arena(8192, 0)
    assert arena.buffer.nbytes == 8192
    host = np.arange(4096, dtype=np.uint8)
    back = np.zeros_like(host)
    there = arena.address + 4096
    moves = np.array([[there, host.ctypes.data, 4096], [back.ctypes.data, there, 4096]], np.int64)
    assert copy_blocks(arena.copier, moves) == 2
    assert np.array_equal(back, host)
    assert [kind for *_, kind in cupy.copied] == [4, 4]


def test_a_copy_that_cuda_refuses_is_told(cupy: FakeCupy, monkeypatch: pytest.MonkeyPatch) -> None:
    arena = gpu_arena(4096, 0)

    def refuse(*_: int) -> None:
        raise RuntimeError("cudaErrorIllegalAddress")

    monkeypatch.setattr(cupy.cuda.runtime, "memcpy", refuse)
    assert copy_blocks(arena.copier, np.array([[1, 2, 3]], np.int64)) == 0


def test_a_device_that_is_not_there_is_named(cupy: FakeCupy) -> None:
    with pytest.raises(ConfigError, match=r"hbm\.cuda_device 7"):
        gpu_arena(4096, 7)


def test_without_cupy_there_is_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cupy", None)
    with pytest.raises(ConfigError, match=r"pip install 'kvlane\[cuda\]'"):
        gpu_arena(4096, 0)
