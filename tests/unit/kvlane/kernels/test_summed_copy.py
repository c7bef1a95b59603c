"""The copy with a sum agrees with zlib, with and without folding, and stays inside its range."""

from __future__ import annotations

import zlib

import numpy as np
import pytest

from kvlane.kernels._summed_copy_kernels import FOLDING, copy_and_sum


@pytest.mark.parametrize("past_cache", [False, True])
@pytest.mark.parametrize("may_fold", [0, 1])
def test_any_length_alignment_and_seed(
    may_fold: int, past_cache: bool, request: pytest.FixtureRequest
) -> None:
    can_fold = FOLDING[2]
    request.addfinalizer(lambda: FOLDING.put(2, can_fold))
    FOLDING[2] &= may_fold
    rng = np.random.default_rng(0)
    source = rng.integers(1, 256, 70_000, np.uint8)
    for length in (*range(900), 4096, 16384, 16385, 65536 + 77):
        at, to, seed = rng.integers((64, 64, 1 << 32)).tolist()
        target = np.zeros(length + 256, np.uint8)
        places = (target.ctypes.data + to, source.ctypes.data + at)
        wanted = source[at : at + length].tobytes()
        assert copy_and_sum(seed, *places, length, past_cache) == zlib.crc32(wanted, seed)
        assert target.tobytes() == bytes(to) + wanted + bytes(256 - to)
