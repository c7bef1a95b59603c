"""A real engine whose weights change loads no block of the former ones, and gives others none."""

from __future__ import annotations

import random

import pytest

from tests.engines.vllm.engines import BLOCK_TOKENS, connector_options, tier_options
from tests.support.agent_process import AgentProcess
from tests.support.waiting import wait_until

STORED_TOKENS = 6 * BLOCK_TOKENS


def answer(engine, seed):
    """Return the generated tokens, and the number of cached ones."""
    prompt = random.Random(seed).choices(range(3, 200), k=STORED_TOKENS + 5)
    result = engine.ask("generate", prompts=[prompt], max_tokens=8)
    return result["tokens"][0], result["cached"][0]


def loaded_after_sleep(engine, seed):
    engine.empty_cache()
    engine.ask("sleep")
    return answer(engine, seed)


def offloading(target):
    """A tier on a CPU needs a connector that tells the tests' copies the kinds of groups."""
    options = tier_options(target)
    options["kv_transfer_config"].update(
        kv_connector="SqueezedOffloading", kv_connector_module_path="tests.engines.vllm.faulty"
    )
    return options


@pytest.mark.parametrize("options", [connector_options, offloading], ids=["connector", "tier"])
def test_blocks_follow_the_weights_of_a_running_engine(new_engine, options):
    with AgentProcess() as agent, new_engine(**options(agent.control)) as engine:
        first, _ = answer(engine, 1)
        wait_until(lambda: loaded_after_sleep(engine, 1) == (first, STORED_TOKENS))

        engine.ask("scale_norms", factor=4.0)
        answer(engine, 2)
        second, cached = loaded_after_sleep(engine, 1)
        assert (second == first, cached) == (False, 0)
        wait_until(lambda: loaded_after_sleep(engine, 1) == (second, STORED_TOKENS))

        engine.ask("scale_norms", factor=0.25)
        assert loaded_after_sleep(engine, 2)[1] == 0, "it was computed with the other weights"
        assert answer(engine, 1) == (first, STORED_TOKENS)


def test_a_write_in_the_engines_own_process_needs_no_reset(new_engine):
    with AgentProcess() as agent:
        options = connector_options(agent.control) | {
            "one_process": True,
            "distributed_executor_backend": "uni",
            "enable_prefix_caching": False,
        }
        with new_engine(**options) as engine:
            first, _ = answer(engine, 1)
            wait_until(lambda: answer(engine, 1) == (first, STORED_TOKENS))
            engine.ask("scale_norms_unseen", factor=4.0)
            second, cached = answer(engine, 1)
            assert (second == first, cached) == (False, 0)
