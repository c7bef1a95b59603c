"""Blocks move whole and alone in every cache that vLLM's planner makes."""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise, product

import pytest
import torch
from vllm.v1.core.kv_cache_utils import resolve_kv_cache_block_sizes
from vllm.v1.kv_cache_layout import KVCacheLayout

from host_driver.integrations.vllm.protocol.groups import FULL, SCRATCH, STATE, WINDOW, groups_of
from host_driver.integrations.vllm.worker.paged_cache import PagedCache
from tests.engines.vllm.planned_caches import BLOCKS, HAS_MANAGERS, MODELS, allocated, plan

EXTENSIBLE = (False, True) if HAS_MANAGERS else (False,)


def fitting_layouts():
    """Yield each model with each layout that the planner accepts for it."""
    for model, layout in product(MODELS, KVCacheLayout.__members__):
        with suppress(ValueError, AssertionError, NotImplementedError):
            plan(model, layout)
            yield model, layout


CASES = list(fitting_layouts())


def blocks_of(tensor, pieces=1):
    """View a layer's bytes by block."""
    return tensor.view(torch.uint8).unflatten(0, (BLOCKS, pieces))


def filled_groups(planned, pieces=1):
    """Yield each group's cache and the bytes of its layers, which are random but repeatable."""
    for group in planned.config.kv_cache_groups:
        tensors = {name: planned.tensors[name] for name in group.layer_names}
        layers = {name: blocks_of(tensor, pieces) for name, tensor in tensors.items()}
        generator = torch.Generator().manual_seed(1)
        for each in layers.values():
            each.copy_(torch.randint(256, each.shape, dtype=torch.uint8, generator=generator))
        yield PagedCache(tensors, BLOCKS), layers


def check_copies(planned, pieces=1):
    """Copy two blocks of each group over two others, and return the stored bytes."""
    stored = []
    for cache, layers in filled_groups(planned, pieces):
        expected = {name: each[[4, 1, 2, 3, 4, 1]] for name, each in layers.items()}
        assert cache.block_bytes == sum(each[0].numel() for each in layers.values())
        cache.gather([4, 1], rows := cache.new_staging(2 * cache.block_bytes))
        cache.scatter(rows, [0, BLOCKS - 1])
        assert all(torch.equal(layers[name], expected[name]) for name in layers)
        stored.append(rows.tobytes())
    return stored


def test_every_model_and_every_layout_is_tried():
    assert {model for model, _ in CASES} == set(MODELS)
    assert {layout for _, layout in CASES} == set(KVCacheLayout.__members__)


@pytest.mark.parametrize(("model", "layout"), CASES)
def test_blocks_move_alike_whether_the_cache_is_extensible_or_not(model, layout):
    stored = []
    # With a connector, vLLM extends no cache whose layers have their heads apart.
    for is_extensible in EXTENSIBLE if KVCacheLayout[layout].is_block_compact else [False]:
        with allocated(model, layout, is_extensible=is_extensible) as planned:
            stored.append(check_copies(planned))
    assert stored[0] == stored[-1]


@pytest.mark.parametrize("is_extensible", EXTENSIBLE)
@pytest.mark.parametrize("layout", ["LBHNC", "LBNHC"])
@pytest.mark.parametrize("model", ["dense", "draft with other heads", "DeepSeek-V3.2"])
def test_blocks_move_that_kernels_see_in_pieces(model, layout, is_extensible):
    with allocated(model, layout, is_extensible=is_extensible, pieces=2) as planned:
        check_copies(planned, pieces=2)


@pytest.mark.parametrize("is_extensible", EXTENSIBLE)
@pytest.mark.parametrize("layout", ["LBNHC", "BLHNC"])
@pytest.mark.parametrize("model", ["draft with other heads", "DeepSeek-V3.2"])
def test_each_of_unequal_layers_loads_alone(model, layout, is_extensible):
    with allocated(model, layout, is_extensible=is_extensible) as planned:
        ((cache, layers),) = filled_groups(planned)
        cache.gather([4], rows := cache.new_staging(1))
        for position, (start, stop) in enumerate(pairwise(cache.layer_starts)):
            cache.scatter(rows[:, start:stop], [2], position)
            arrived = {name for name, each in layers.items() if torch.equal(each[2], each[4])}
            assert arrived == {name for name in layers if cache.layers[name] <= position}


def test_indexers_are_stored_before_the_latent_layers():
    with allocated("DeepSeek-V3.2", "LBNHC") as planned:
        ((cache, _),) = filled_groups(planned)
    assert list(cache.layers.values()) == [0, 3, 1, 4, 2, 5]


def needs_of(model, tokens):
    """Return each kind of group with the tokens whose blocks a hit needs."""
    groups = groups_of(*plan(model, "BLHNC"))
    return {(each.kind, len(each.needed(tokens)) * each.block_tokens) for each in groups.each}


@pytest.mark.parametrize(
    ("model", "needs"),
    [
        ("DeepSeek-V3.2", {(FULL, 1024)}),
        ("DeepSeek-V4", {(FULL, 1024), (WINDOW, 128), (WINDOW, 8)}),
        ("DeepSeek-V4.1", {(FULL, 1024), (SCRATCH, 0)}),
        ("pooled indexer", {(FULL, 1024), (SCRATCH, 0)}),
        ("recurrent", {(FULL, 1024), (STATE, 32)}),
        *[("DFlash", {(FULL, 1024), (WINDOW, 64)})] * HAS_MANAGERS,
    ],
)
def test_a_hit_needs_what_vllms_own_hit_needs(model, needs):
    assert needs_of(model, 1024) == needs


@pytest.mark.parametrize("model", MODELS)
def test_hashes_and_hits_have_vllms_sizes(model):
    engine, cache = plan(model, "BLHNC")
    first = cache.kv_cache_groups[0]
    engine.cache_config.block_size = getattr(first, "kv_cache_spec", first).block_size
    engine.cache_config.prefix_match_unit, engine.kv_transfer_config = None, object()
    groups = groups_of(engine, cache)
    assert (groups.hit_tokens, groups.hash_tokens) == resolve_kv_cache_block_sizes(cache, engine)
