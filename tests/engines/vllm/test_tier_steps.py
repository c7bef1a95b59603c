"""The tier below vLLM's own scheduler and offloading, with a real agent and simulated workers."""

from __future__ import annotations

import random
from contextlib import ExitStack

import pytest

from kvlane.errors import ConfigError
from tests.engines.vllm.engines import BLOCK_TOKENS
from tests.engines.vllm.simulated_steps import TieredEngine, answer_to
from tests.support.agent_process import AgentProcess
from tests.support.waiting import wait_until

PROMPTS = [random.Random(n).choices(range(1, 100), k=n * BLOCK_TOKENS + 1) for n in (3, 5, 8)]


def loaded_blocks(engine):
    """Answer all prompts at once, and wait for the saves."""
    before, names = engine.loaded_blocks, [str(len(engine.requests) + n) for n in range(3)]
    for name, prompt in zip(names, PROMPTS, strict=True):
        engine.add(name, prompt)
    wait_until(lambda: engine.step() or not engine.scheduler.has_requests())
    answers = [list(engine.requests[name].output_token_ids) for name in names]
    assert answers == [answer_to(prompt) for prompt in PROMPTS]
    return engine.loaded_blocks - before


@pytest.mark.parametrize(
    ("kinds", "needed"),
    [("FullAttention", 16), ("SlidingWindow FullAttention", 22), ("Mamba FullAttention", 19)],
)
def test_a_second_engine_loads_what_the_first_has_offloaded(model, kinds, needed, caplog):
    with AgentProcess() as agent, ExitStack() as stack:

        def new_engine(**settings):
            engine = TieredEngine(model, random.Random(0), kinds.split(), agent.control, **settings)
            stack.callback(engine.scheduler.shutdown)
            return engine

        assert loaded_blocks(new_engine()) == 0
        assert loaded_blocks(second := new_engine(pipeline="zstd")) == needed
        assert loaded_blocks(new_engine(salt="another")) == 0
        assert second.scheduler.reset_prefix_cache(reset_connector=True)
        assert loaded_blocks(second) == 0, "the weights may have changed"

        losing = new_engine()
        submit = losing.tier.submit_load
        losing.tier.submit_load = lambda job: (
            agent.process.kill(),
            agent.process.wait(),
            submit(job),
        )
        assert loaded_blocks(losing) == 0
    assert "Failed to close" not in caplog.text


@pytest.mark.parametrize(
    ("settings", "named"),
    [({"pipeline": "int8"}, "int8 cannot quantise"), ({"by_layer": True}, "has no 'by_layer'")],
)
def test_a_bad_setting_of_the_tier_is_refused_by_name(model, settings, named):
    with pytest.raises(ConfigError, match=named):
        TieredEngine(model, random.Random(0), ["FullAttention"], "127.0.0.1:1", **settings)
