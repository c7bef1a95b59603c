"""Many adopted keys at once are those that are made one by one."""

from __future__ import annotations

import numpy as np
import pytest

from host_driver.integrations.key_batches import adopted_keys, keys_by_root
from kvlane.capsule import KeyArray
from kvlane.keys import adopted_key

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


@pytest.mark.parametrize(
    "lengths", [[], [32], [36] * 1100, [53] * 20, [96] * 20, [97] * 20, [31, 33] * 10]
)
def test_keys_by_root_equal_single_keys(lengths):
    names = list(map(np.random.default_rng(1).bytes, lengths))
    roots = [ROOT, bytes(32)]
    keys = keys_by_root(roots, names)
    assert keys.shape == (2, len(names), 32)
    assert keys.tobytes() == b"".join(adopted_key(root, name) for root in roots for name in names)
