"""The caches that the connector takes, told by the release's own types."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from host_driver.integrations.vllm.protocol.groups import groups_of
from host_driver.integrations.vllm.worker.block_layout import layout_of
from host_driver.integrations.vllm.worker.paged_cache import PagedCache
from kvlane.errors import ConfigError
from tests.engines.vllm.cache_groups import cache_of
from tests.support.engines.vllm_engine_config import describe, engine


def test_one_kind_of_full_attention_is_described() -> None:
    described = describe(engine(), cache_of("FullAttention", blocks=4, block_tokens=16))
    assert (described.num_kv_heads, described.head_dim) == (1, 8)
    assert described.kv_dtype.startswith("float32 ")


def test_a_hit_needs_all_attention_the_tail_of_a_window_and_one_state() -> None:
    cache = cache_of("Mamba", "FullAttention", "SlidingWindow", blocks=4, block_tokens=16)
    needed = [group.needed(160) for group in groups_of(engine(), cache).each]
    assert needed == [range(9, 10), range(10), range(6, 10)]
    assert describe(engine(), cache).head_dim == 8


def test_another_kind_of_cache_is_refused_by_name() -> None:
    with pytest.raises(ConfigError, match="SinkFullAttention"):
        describe(engine(), cache_of("SinkFullAttention", blocks=4, block_tokens=16))


def test_a_cache_of_only_ring_buffers_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"CircularBuffer.* does not let a connector store"):
        groups_of(engine(), cache_of("CircularBuffer", blocks=4, block_tokens=16))


def test_a_calibrated_step_refuses_unequal_layers() -> None:
    tensors = {f"layer {n}": torch.zeros(4, heads, 16, 8) for n, heads in enumerate((2, 1))}
    config = engine()
    config.compilation_config = SimpleNamespace(static_forward_context=tensors)
    cache = cache_of("FullAttention", blocks=4, block_tokens=16)
    with pytest.raises(ConfigError, match=r"the layers of this cache differ.*take int8"):
        layout_of(config, cache, tensors, PagedCache(tensors, 4), 0)


def engine_with_eagle() -> SimpleNamespace:
    """An engine of vLLM 0.32, whose hashes do not cover the token that a draft model reads next."""
    config = engine()
    config.speculative_config = SimpleNamespace(use_eagle_block_drop=lambda: True)
    config.num_prefill_lookahead_tokens = 1
    return config


def test_a_block_with_draft_kv_is_named_by_the_next_block_too() -> None:
    cache = cache_of("FullAttention", "Mamba", blocks=4, block_tokens=16)
    plain, ahead = groups_of(engine(), cache), groups_of(engine_with_eagle(), cache)
    hashes, parting = [b"a", b"b", b"c"], [b"a", b"b", b"x"]
    assert (plain.named_tokens(3), ahead.named_tokens(3), ahead.named_tokens(0)) == (48, 32, 0)
    ours, theirs = (ahead.names(each, b"", 0, range(2)) for each in (hashes, parting))
    assert [a == b for a, b in zip(ours, theirs, strict=True)] == [True, False]
    # Blocks that an earlier kvlane has stored under their own hashes are other blocks.
    assert not set(ours) & set(plain.names(hashes, b"", 0, range(3)))
    assert ahead.names(hashes, b"", 1, range(2)) == plain.names(hashes, b"", 1, range(2))


def test_hashes_that_cover_the_next_token_name_their_own_block() -> None:
    config, cache = engine_with_eagle(), cache_of("FullAttention", blocks=4, block_tokens=16)
    config.num_hash_lookahead_tokens = 1
    assert groups_of(config, cache).names([b"a", b"b"], b"", 0, range(2)) == [b"a", b"b"]
