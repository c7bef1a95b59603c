"""The tier below vLLM's own scheduler and offloading, with a real agent and simulated workers."""

from __future__ import annotations

import random
from contextlib import ExitStack
from unittest.mock import patch

import pytest

from kvlane.errors import ConfigError
from tests.engines.vllm.engines import BLOCK_TOKENS
from tests.engines.vllm.simulated_steps import TieredEngine, answer_to
from tests.support.agent_process import AgentProcess
from tests.support.waiting import wait_until

PROMPTS = [random.Random(n).choices(range(1, 100), k=n * BLOCK_TOKENS + 1) for n in (3, 5, 8)]


@pytest.fixture
def own_agent():
    with AgentProcess() as started:
        yield started


@pytest.fixture
def new_tiered(model, own_agent, caplog):
    """Makes engines that share an agent."""
    with ExitStack() as stack:

        def make(kinds="FullAttention", **settings):
            settings["deadline_ms"] = 60_000
            target = own_agent.control
            engine = TieredEngine(model, random.Random(0), kinds.split(), target, **settings)
            stack.callback(engine.scheduler.shutdown)
            return engine

        yield make
    assert "Failed to close" not in "".join(e.getMessage() for e in caplog.get_records("teardown"))


def finish(engine):
    """Step until all requests and saves have ended, and check the answers."""
    unfinished = [request for request in engine.requests.values() if not request.is_finished()]
    wait_until(lambda: engine.step() or not engine.scheduler.has_requests(), 120)
    for request in unfinished:
        assert list(request.output_token_ids) == answer_to(request.prompt_token_ids, engine.weights)


def loaded_blocks(engine, prompts=PROMPTS):
    """Answer all prompts at once, and count the loaded blocks."""
    before = engine.loaded_blocks
    for prompt in prompts:
        engine.add(str(len(engine.requests)), prompt)
    finish(engine)
    return engine.loaded_blocks - before


@pytest.mark.parametrize(
    ("kinds", "needed"),
    [("FullAttention", 16), ("SlidingWindow FullAttention", 22), ("Mamba FullAttention", 19)],
)
def test_a_second_engine_loads_what_the_first_has_offloaded(new_tiered, own_agent, kinds, needed):
    assert loaded_blocks(new_tiered(kinds)) == 0
    assert loaded_blocks(second := new_tiered(kinds, pipeline="zstd")) == needed
    assert loaded_blocks(new_tiered(kinds, salt="another")) == 0
    assert second.scheduler.reset_prefix_cache(reset_connector=True)
    assert loaded_blocks(second) == 0, "the user wants the blocks hidden"

    losing = new_tiered(kinds)
    submit = losing.tier.submit_load
    losing.tier.submit_load = lambda job: (
        own_agent.process.kill(),
        own_agent.process.wait(),
        submit(job),
    )
    assert loaded_blocks(losing) == 0


def reset_own_cache(engine, weights):
    engine.weights = weights
    assert engine.core.reset_prefix_cache()


@pytest.mark.parametrize("change", [TieredEngine.pause, TieredEngine.call_workers, reset_own_cache])
def test_weights_that_change_beside_a_kept_cpu_cache_are_shared_with_no_engine(new_tiered, change):
    changed, other = new_tiered(), new_tiered()
    loaded_blocks(other, PROMPTS[:1])
    change(changed, 0)
    assert loaded_blocks(changed, PROMPTS[:1]) == 3
    loaded_blocks(other, PROMPTS[1:2])
    change(changed, 1)
    assert loaded_blocks(changed, PROMPTS[1:]) == 0
    assert loaded_blocks(other, PROMPTS[2:]) == 0


def test_a_request_that_runs_on_with_new_weights_stores_nothing_for_others(new_tiered):
    changed, other = new_tiered(), new_tiered()
    changed.add("runs", PROMPTS[2])
    wait_until(lambda: changed.step() or changed.requests["runs"].num_computed_tokens)
    computed = changed.requests["runs"].num_computed_tokens // BLOCK_TOKENS
    changed.pause(weights=1)
    wait_until(lambda: changed.step() or not changed.scheduler.has_requests(), 120)
    assert loaded_blocks(other, PROMPTS[2:]) <= computed < 8


def test_a_block_that_is_lost_after_its_lookup_is_computed(new_tiered):
    loaded_blocks(new_tiered())
    losing = new_tiered()
    jobs, submit = losing.tier._jobs, losing.tier._jobs.submit

    def lose_last_block(job):
        if job.is_load:
            jobs._link.call(lambda dpu: dpu.delete(jobs._keys(job.names[-1:])), None)
        submit(job)

    jobs.submit = lose_last_block
    assert loaded_blocks(losing) == 16 - len(PROMPTS)


def test_a_load_for_which_the_cpu_cache_has_no_room_is_computed(new_tiered):
    loaded_blocks(new_tiered())
    full = new_tiered()
    primary = full.scheduler.connector.connector_scheduler.manager.primary_tier
    with patch.object(primary, "prepare_write", return_value=None) as claim:
        assert loaded_blocks(full) == 0
    assert claim.called


@pytest.mark.parametrize("kinds", ["FullAttention", "Mamba FullAttention"])
def test_a_waiting_request_loads_what_was_stored_after_its_lookup(new_tiered, kinds):
    waiting = new_tiered(kinds)
    pool, lookups = waiting.scheduler.kv_cache_manager.block_pool, waiting.tier._jobs.lookups
    taken = pool.get_new_blocks(pool.get_num_free_blocks())
    waiting.add("waits", PROMPTS[2])

    def answers():
        waiting.step()
        return set(lookups._requests["waits"].answers.values())

    wait_until(lambda: answers() == {False})
    loaded_blocks(new_tiered(kinds))
    wait_until(lambda: True in answers())
    pool.free_blocks(taken)
    finish(waiting)
    assert waiting.loaded_blocks == 8 + ("Mamba" in kinds)


def test_a_preempted_request_loads_what_was_stored_after_its_lookup(new_tiered):
    preempted = new_tiered()
    preempted.add("runs", PROMPTS[2])
    wait_until(lambda: preempted.step() or preempted.requests["runs"].num_computed_tokens)
    assert preempted.requests["runs"].num_computed_tokens < 8 * BLOCK_TOKENS
    loaded_blocks(new_tiered())
    assert preempted.scheduler.reset_prefix_cache(reset_running_requests=True)
    finish(preempted)
    assert preempted.loaded_blocks == 8


@pytest.mark.parametrize(
    ("settings", "named"),
    [({"pipeline": "int8"}, "int8 cannot quantise"), ({"by_layer": True}, "has no 'by_layer'")],
)
def test_a_bad_setting_of_the_tier_is_refused_by_name(model, settings, named):
    with pytest.raises(ConfigError, match=named):
        TieredEngine(model, random.Random(0), ["FullAttention"], "127.0.0.1:1", **settings)
