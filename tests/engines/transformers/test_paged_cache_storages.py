"""vLLM's cache on a GPU has a torch storage for each layer. These tests need only torch."""

import tracemalloc

import numpy as np
import pytest
import torch

from host_driver.integrations.vllm.worker.paged_cache import PagedCache

LAYERS, BLOCKS, HEADS, TOKENS, CONTENT = 3, 12, 2, 4, 8
LAYER_ELEMENTS = BLOCKS * HEADS * TOKENS * CONTENT


def cache_and_memory(order, heads, pieces, *, are_apart):
    """The layers lie in one range of addresses, with a gap before each."""
    memory = np.random.default_rng(0).integers(1 << 14, size=(LAYERS, 1000), dtype=np.int16)
    used = memory[:, -LAYER_ELEMENTS:]
    rows = map(torch.from_numpy, used) if are_apart else torch.from_numpy(used)
    if order == "heads first":
        tensors = [row.view(BLOCKS, HEADS, TOKENS, CONTENT) for row in rows]
    else:
        tensors = [row.view(BLOCKS, TOKENS, HEADS, CONTENT).transpose(1, 2) for row in rows]
    layers = {f"layer {n}": each.view(torch.bfloat16) for n, each in enumerate(tensors)}
    return PagedCache(layers, BLOCKS // pieces, heads), memory


@pytest.mark.parametrize("pieces", [1, 2])
@pytest.mark.parametrize("heads", [1, HEADS])
@pytest.mark.parametrize("order", ["heads first", "tokens first"])
def test_separate_storages_move_the_same_bytes_as_one(order, heads, pieces):
    results = []
    for are_apart in (True, False):
        cache, memory = cache_and_memory(order, heads, pieces, are_apart=are_apart)
        rows = cache.new_staging(3 * cache.block_bytes)
        cache.gather([5, 0, 2], rows)
        cache.scatter(rows, [1, 4, 3])
        cache.scatter(rows[:0], [])
        results.append((rows.tobytes(), memory.tobytes()))
    assert results[0] == results[1]


def test_one_layer_of_separate_storages_loads_alone():
    cache, memory = cache_and_memory("heads first", 1, 1, are_apart=True)
    expected = memory.copy()
    blocks = expected[1, -LAYER_ELEMENTS:].reshape(BLOCKS, -1)
    blocks[[0, 11]] = blocks[[4, 1]]
    rows = cache.new_staging(2 * cache.block_bytes)
    cache.gather([4, 1], rows)
    cache.scatter(rows[:, cache.layer_starts[1] : cache.layer_starts[2]], [0, 11], 1)
    assert np.array_equal(memory, expected)


def test_a_cpu_copies_without_a_temporary_of_the_bytes():
    memory = torch.zeros(LAYERS, BLOCKS, HEADS, 64, 1024, dtype=torch.bfloat16)
    cache = PagedCache({f"layer {n}": each for n, each in enumerate(memory)}, BLOCKS)
    rows = cache.new_staging(4 * cache.block_bytes)
    tracemalloc.start()
    try:
        cache.gather([5, 0, 2, 3], rows)
        cache.scatter(rows, [1, 4, 7, 6])
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < rows.nbytes // 20
