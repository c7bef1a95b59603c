"""Dynamo's indexer follows the blocks that only the agent holds."""

from __future__ import annotations

import json
import random
from contextlib import ExitStack

import numpy as np
import pytest

import host_driver
from tests.engines.dynamo_indexer import indexer
from tests.engines.hybrid_models import write_hybrid
from tests.engines.manual import printed
from tests.engines.vllm.engines import BLOCK_TOKENS, Engine, connector_options, tier_options
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import keys_of
from tests.support.waiting import wait_until


@pytest.mark.parametrize(
    ("name", "way"), [("llama", "connector"), ("llama", "tier"), ("gemma3_text", "connector")]
)
@pytest.mark.slow
def test_dynamo_matches_a_prefix_in_the_agent_until_it_is_evicted(name, way, model, tmp_path):
    folder = model if name == "llama" else write_hybrid(name, tmp_path / "model")
    events, rng = f"ipc://{tmp_path}/events", random.Random(1)
    prompt = rng.choices(range(256), k=5 * BLOCK_TOKENS + 1)
    _, worker = printed("docs/engines.md", "dynamo.vllm")
    options = {
        "kv_events_config": json.loads(worker[-1]) | {"endpoint": events},
        "num_gpu_blocks_override": 12 if name == "llama" else 40,
        "max_model_len": 8 * BLOCK_TOKENS,
    }

    def generate(tokens):
        return engine.ask("generate", prompts=[tokens], max_tokens=2)["cached"][0]

    def displace():
        """Push the prompt out of the engine's own caches."""
        for _ in range(6):
            generate(rng.choices(range(256), k=7 * BLOCK_TOKENS + 1))
        wait_until(lambda: matched() == (0, 5 * BLOCK_TOKENS))

    def is_subscribed():
        """ZMQ drops events until then."""
        generate(probe := rng.choices(range(256), k=BLOCK_TOKENS + 1))
        return any(matched(probe) != (0, 0) for _ in range(10))

    def matched(tokens=prompt):
        """The prompt's tokens in the engine's own caches, and in any. Only a step publishes."""
        generate([1])
        found = query(tokens).get("instances", {}).get("1", {})
        return found.get("cpu", 0), found.get("disk", 0)

    with AgentProcess("--capacity=32MiB") as agent, ExitStack() as stack:
        if way == "tier":
            options |= tier_options(agent.control, cpu_bytes_to_use=1 << 20)
        else:
            options |= connector_options(agent.control)
        with Engine(folder, tmp_path / "engine.log", **options) as engine:
            engine.ask("ready")
            query = stack.enter_context(indexer(events, BLOCK_TOKENS))
            wait_until(is_subscribed)
            generate(prompt)
            displace()

            with host_driver.connect_sync(agent.control) as dpu:
                for seed in range(64):
                    dpu.store(keys_of(seed, 1), np.zeros((1, 1 << 20), np.uint8))
            wait_until(lambda: matched() == (0, 0))
            assert generate(prompt) == 0
            wait_until(lambda: matched() == (5 * BLOCK_TOKENS, 5 * BLOCK_TOKENS))

            for _ in range(5 * (way == "connector")):  # a reset makes routers forget all blocks
                engine.empty_cache()
                wait_until(lambda: matched() == (0, 0))
                engine.empty_cache()
                assert generate(prompt) == 5 * BLOCK_TOKENS
                displace()
