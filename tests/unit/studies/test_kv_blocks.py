"""The synthetic KV blocks of the studies."""

from __future__ import annotations

import numpy as np

from tests.studies.steps.kv_blocks import kv_block


def test_kv_blocks_are_numbers_as_described() -> None:
    nbytes = 256 << 10
    block = kv_block(nbytes, seed=1)
    assert (block.dtype, len(block)) == (np.uint8, nbytes)
    assert np.array_equal(block, kv_block(nbytes, seed=1))
    assert not np.array_equal(block, kv_block(nbytes, seed=2))
    numbers = (block.view(np.uint16).astype(np.uint32) << 16).view(np.float32).reshape(-1, 128)
    scales = np.sort(numbers.std(axis=0))
    assert scales[-4] > 3 * scales[64], "outlier channels"
    alike = [np.corrcoef(numbers[:-1, c], numbers[1:, c])[0, 1] for c in range(128)]
    assert 0.4 < np.mean(alike) < 0.8
