"""Engines with one rank and with two share blocks, in both directions."""

from __future__ import annotations

import random

import pytest

from tests.engines.hybrid_models import write_hybrid
from tests.engines.vllm.engines import BLOCK_TOKENS, Engine, connector_options


@pytest.mark.parametrize("name", ["llama", "gemma3_text"])
@pytest.mark.slow
def test_two_ranks_feed_one_and_one_feeds_two(name, model, agent, tmp_path):
    folder = model if name == "llama" else write_hybrid(name, tmp_path / "model")
    options = connector_options(agent.control, split_heads=True)
    prompts = [random.Random(n).choices(range(256), k=n * BLOCK_TOKENS + 1) for n in (5, 9)]
    with (
        Engine(folder, tmp_path / "two.log", tensor_parallel_size=2, **options) as two,
        Engine(folder, tmp_path / "one.log", one_process=True, **options) as one,
    ):
        for prompt, (storing, loading) in zip(prompts, [(two, one), (one, two)], strict=True):
            computed = storing.ask("generate", prompts=[prompt], max_tokens=16)
            storing.empty_cache()
            loaded = loading.ask("generate", prompts=[prompt], max_tokens=16)
            assert computed["cached"] + loaded["cached"] == [0, len(prompt) - 1]
            assert loaded["tokens"] == computed["tokens"]
            assert loading.ask("figures").get("kvlane_missing_blocks", 0) == 0
