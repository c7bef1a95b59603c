"""Memory by address does what zlib, slices and numpy do, compiled and as plain Python."""

from __future__ import annotations

import zlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvlane.kernels.jit.dispatch import Entry, Kernel
from kvlane.kernels.native.rawmem import (
    copy,
    copy_past_cache,
    crc32,
    record_accessor,
)
from tests.support.memory_kernels import ROW, chain_rows, fill_bytes, sum_bytes
from tests.support.repository import run_python

DATA = np.frombuffer(np.random.default_rng(7).bytes(5000), np.uint8)


def plain_crc32(seed: int, data: bytes) -> int:
    """CRC-32 bit by bit, as its definition says."""
    crc = seed ^ 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0xEDB88320 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


class TestCrc32:
    @pytest.mark.parametrize("seed", [0, 1, 0xDEADBEEF, 0x80000000, 0xFFFFFFFF])
    @pytest.mark.parametrize("length", [*range(18), 63, 64, 65, 1031])
    def test_the_checksum_equals_zlibs(self, length: int, seed: int) -> None:
        for start in (0, 1, 3, 8):
            expected = zlib.crc32(DATA[start : start + length].tobytes(), seed)
            assert crc32(seed, DATA.ctypes.data + start, length) == expected

    def test_the_checksum_follows_its_definition(self) -> None:
        assert crc32(5, DATA.ctypes.data, 333) == plain_crc32(5, DATA[:333].tobytes())

    def test_a_checksum_continues_from_that_of_the_earlier_bytes(self) -> None:
        whole = crc32(0, DATA.ctypes.data, len(DATA))
        for cut in (0, 1, 7, 2048, len(DATA)):
            first = crc32(0, DATA.ctypes.data, cut)
            assert crc32(first, DATA.ctypes.data + cut, len(DATA) - cut) == whole

    def test_the_checksum_of_the_digits_is_the_algorithms_check_value(self) -> None:
        digits = np.frombuffer(b"123456789", np.uint8)
        assert crc32(0, digits.ctypes.data, 9) == 0xCBF43926


CRC_PROGRAM = """
import zlib
import numpy as np
from kvlane.kernels.native import rawmem
data = np.arange(999, dtype=np.uint8)
address = np.int64(data.ctypes.data + 1)
assert rawmem.crc32(0xDEADBEEF, address, 997) == zlib.crc32(data[1:998].tobytes(), 0xDEADBEEF)
"""


@pytest.mark.slow
def test_crc32_is_right_as_plain_python(tmp_path: Path) -> None:
    done = run_python(["-c", CRC_PROGRAM], cwd=tmp_path, env={"NUMBA_DISABLE_JIT": "1"})
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_a_missing_libdeflate_is_an_error_with_the_remedy(tmp_path: Path) -> None:
    hide = "import sys; sys.modules['deflate'] = None"
    done = run_python(["-c", hide + CRC_PROGRAM], cwd=tmp_path)
    assert "install the wheel of deflate" in done.stderr


@pytest.mark.parametrize(
    ("destination", "source", "length"),
    [(500, 0, 100), (0, 500, 100), (10, 0, 100), (0, 10, 100), (3, 4, 1), (7, 7, 50), (0, 9, 0)],
)
def test_copy_is_a_move_also_where_the_ranges_overlap(
    destination: int, source: int, length: int
) -> None:
    memory = DATA[:1000].copy()
    expected = bytearray(memory.tobytes())
    expected[destination : destination + length] = bytes(expected[source : source + length])
    start = memory.ctypes.data
    copy(start + destination, start + source, length)
    assert memory.tobytes() == bytes(expected)


def test_copy_of_nothing_touches_no_memory() -> None:
    copy(0, 0, 0)
    memory = DATA[:16].copy()
    copy(memory.ctypes.data, memory.ctypes.data + 8, -8)
    assert memory.tobytes() == DATA[:16].tobytes()


@pytest.mark.parametrize("length", [0, 1, 1000])
def test_bytes_at_an_address_are_read(length: int) -> None:
    assert sum_bytes(DATA.ctypes.data + 1, length) == int(DATA[1 : 1 + length].sum())


def test_bytes_at_an_address_are_the_memory_itself() -> None:
    memory = np.zeros(10, np.uint8)
    fill_bytes(memory.ctypes.data + 3, 4, 9)
    assert memory.tolist() == [0, 0, 0, 9, 9, 9, 9, 0, 0, 0]


def test_record_is_a_reference_into_the_table() -> None:
    table: Any = np.zeros(5, ROW)
    total = chain_rows(table.ctypes.data + ROW.itemsize, 3)
    assert table["id"].tolist() == [0, -1, 0, 1, 0]
    assert table["small"].tolist() == [0, 250, 251, 252, 0]
    assert table["wide"].tolist() == [0, 4000000000, 4000000001, 4000000002, 0]
    assert table["tail"].tolist() == [0, -10, 0, 10, 0]
    assert total == 0 - 10 + 0 + 10


def test_accessors_of_other_dtypes_have_other_entries() -> None:
    def key_of(dtype: np.dtype[Any]) -> str:
        accessor = record_accessor(dtype)
        return Entry(Kernel(getattr(accessor, "py_func", accessor)), ()).key

    first, second = np.dtype([("x", "i8")]), np.dtype([("y", "i8")])
    assert key_of(first) == key_of(first) != key_of(second)


@given(length=st.integers(0, 600), at=st.integers(0, 70), to=st.integers(0, 70))
def test_past_the_cache_the_same_bytes_arrive_and_nothing_beside_them(
    length: int, at: int, to: int
) -> None:
    target = np.full(800, 0xA5, np.uint8)
    copy_past_cache(target.ctypes.data + to, DATA.ctypes.data + at, length)
    assert (target[to : to + length] == DATA[at : at + length]).all()
    assert (target[:to] == 0xA5).all()
    assert (target[to + length :] == 0xA5).all()
