"""Blocks out of the engine's cache and back, in each order of axes that vLLM has."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from vllm.v1.kv_cache_layout import KVCacheLayout

from host_driver.integrations.vllm.worker.paged_cache import PagedCache
from kvlane.errors import ConfigError

LAYERS, BLOCKS, HEADS, TOKENS, CONTENT = 3, 6, 2, 4, 8
BLOCK_BYTES = LAYERS * HEADS * TOKENS * CONTENT * 4


def caches(layout: KVCacheLayout) -> dict[str, torch.Tensor]:
    """A view ``[block, head, token, content]`` for each layer of one allocation."""
    sizes = (LAYERS, BLOCKS, HEADS, TOKENS, CONTENT)
    order = layout.stride_order
    memory = torch.arange(np.prod(sizes), dtype=torch.float32).view([sizes[i] for i in order])
    logical = memory.permute([order.index(axis) for axis in range(len(sizes))])
    return {f"layer {index}": logical[index] for index in range(LAYERS)}


@pytest.mark.parametrize("name", KVCacheLayout.__members__)
def test_blocks_move_with_all_layers(name: str) -> None:
    layers = caches(KVCacheLayout[name])
    before = {key: tensor.clone() for key, tensor in layers.items()}
    cache = PagedCache(layers, BLOCKS)
    assert cache.block_bytes == BLOCK_BYTES
    staging = cache.new_staging(2 * BLOCK_BYTES)
    cache.gather([4, 1], staging)
    cache.scatter(staging, [0, 5])
    for key, tensor in layers.items():
        assert torch.equal(tensor[[0, 5]], before[key][[4, 1]])
        assert torch.equal(tensor[1:5], before[key][1:5])


@pytest.mark.parametrize("name", KVCacheLayout.__members__)
def test_some_layers_of_blocks_move(name: str) -> None:
    layers = caches(KVCacheLayout[name])
    before = {key: tensor.clone() for key, tensor in layers.items()}
    cache = PagedCache(layers, BLOCKS)
    staging = cache.new_staging(2 * BLOCK_BYTES)
    cache.gather([4, 1], staging)
    assert cache.layers == {"layer 0": 0, "layer 1": 1, "layer 2": 2}
    cache.scatter(staging[:, cache.layer_starts[1] :], [0, 5], 1)
    assert torch.equal(layers["layer 0"], before["layer 0"])
    for key in ("layer 1", "layer 2"):
        assert torch.equal(layers[key][[0, 5]], before[key][[4, 1]])


@pytest.mark.parametrize(
    "tensor",
    [
        pytest.param(torch.zeros(2, BLOCKS, TOKENS, CONTENT), id="keys and values apart"),
        pytest.param(torch.zeros(BLOCKS + 1, HEADS, TOKENS, CONTENT), id="other blocks"),
        pytest.param(torch.zeros(BLOCKS + 1).as_strided((BLOCKS, 2), (1, 1)), id="overlapping"),
    ],
)
def test_an_unknown_layout_is_refused_by_name(tensor: torch.Tensor) -> None:
    # 6: after a change of the layout blocks were read as what they were not.
    with pytest.raises(ConfigError, match="layer 0 is in a layout that kvlane does not know"):
        PagedCache({"layer 0": tensor}, BLOCKS)


@pytest.mark.parametrize("block_id", [-1, BLOCKS])
def test_a_block_outside_the_cache_is_never_copied(block_id: int) -> None:
    cache = PagedCache(caches(KVCacheLayout.LBHNC), BLOCKS)
    with pytest.raises(IndexError, match="outside the cache's 6 blocks"):
        cache.scatter(cache.new_staging(1), [block_id])


@pytest.mark.parametrize("name", ["LBHNC", "LBNHC", "BLHNC", "BLNHC"])
def test_equal_layers_are_stored_in_the_order_of_their_addresses(name: str) -> None:
    layers = caches(KVCacheLayout[name])
    cache = PagedCache(dict(reversed(layers.items())), BLOCKS)
    cache.gather([4], rows := cache.new_staging(1))
    # Each element holds its own position in memory.
    expected = torch.stack([tensor[4] for tensor in layers.values()]).flatten().sort().values
    assert rows.tobytes() == expected.numpy().tobytes()


def test_blocks_that_kernels_see_in_pieces_are_whole() -> None:
    layers = caches(KVCacheLayout.LBHNC)
    cache = PagedCache(layers, BLOCKS // 2)
    assert cache.block_bytes == 2 * BLOCK_BYTES
    staging = cache.new_staging(1)
    cache.gather([1], staging)
    cache.scatter(staging, [0])
    for tensor in layers.values():
        assert torch.equal(tensor[:2], tensor[2:4])


@pytest.mark.parametrize("pieces", [1, 2])
@pytest.mark.parametrize("name", KVCacheLayout.__members__)
def test_a_split_head_has_the_bytes_of_a_rank_with_only_that_head(name: str, pieces: int) -> None:
    layers = caches(KVCacheLayout[name])
    cache = PagedCache(layers, BLOCKS // pieces, HEADS)
    rows = cache.new_staging(1)
    cache.gather([1], rows)
    for head, part in enumerate(rows.reshape(HEADS, -1)):
        alone = torch.stack([tensor[:, head : head + 1] for tensor in layers.values()])
        rank = PagedCache(dict(zip(layers, alone, strict=True)), BLOCKS // pieces)
        rank.gather([1], own := rank.new_staging(1))
        assert own.tobytes() == part.tobytes()
    cache.scatter(rows, [0])
    assert all(torch.equal(each[:pieces], each[pieces : 2 * pieces]) for each in layers.values())
