"""Many adopted keys at once are those that are made one by one."""

from __future__ import annotations

import numpy as np
import pytest

from kvlane.capsule import KeyArray
from kvlane.keys import adopted_key
from kvlane.native.key_batches import adopted_keys

ROOT = bytes(range(32))


def one_by_one(hashes: np.ndarray) -> KeyArray:
    keys = b"".join(adopted_key(ROOT, row.tobytes()) for row in hashes)
    return np.frombuffer(keys, np.uint8).reshape(len(hashes), 32)


@pytest.mark.parametrize("count", [0, 1, 3, 100])
@pytest.mark.parametrize("nbytes", [1, 8, 40, 96, 97, 300])
def test_batches_are_what_single_calls_make(count: int, nbytes: int) -> None:
    hashes = np.random.default_rng(nbytes).integers(0, 256, (count, nbytes), np.uint8)
    keys = adopted_keys(ROOT, hashes)
    assert keys.dtype == np.uint8
    np.testing.assert_array_equal(keys, one_by_one(hashes))


@pytest.mark.parametrize("widths", [(8, 16), (8, 32, 8), (8, 20), (3, 5), (64, 64)])
def test_parts_are_joined_as_they_stand(widths: tuple[int, ...]) -> None:
    random = np.random.default_rng(0)
    columns = [random.integers(0, 256, (5, width), np.uint8) for width in widths]
    np.testing.assert_array_equal(adopted_keys(ROOT, *columns), one_by_one(np.hstack(columns)))
