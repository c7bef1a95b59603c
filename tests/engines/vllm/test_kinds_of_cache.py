"""The caches that the connector takes, told by the release's own types."""

from __future__ import annotations

import pytest

from host_driver.integrations.vllm.groups import groups_of
from kvlane.errors import ConfigError
from tests.engines.vllm.cache_groups import cache_of
from tests.support.vllm_engine_config import describe, engine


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
