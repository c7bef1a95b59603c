"""After a clear, vLLM neither saves nor reads the blocks that it had before."""

from __future__ import annotations

import random
from contextlib import ExitStack

import pytest
from vllm.v1.request import RequestStatus

from host_driver import AdminClient
from host_driver.integrations.generations import Generation
from kvlane.limits import MAX_DOUBTFUL_HITS
from tests.engines.vllm.engines import BLOCK_TOKENS
from tests.engines.vllm.simulated_steps import WRONG, ConnectedEngine, TieredEngine, answer_to
from tests.support.agent_process import AgentProcess
from tests.support.waiting import wait_until

PROMPT = random.Random(0).choices(range(1, 100), k=5 * BLOCK_TOKENS + 1)
KINDS = "FullAttention", "SlidingWindow FullAttention", "Mamba FullAttention"
CLEAR, DOUBT = Generation(5, cleared=5), Generation(5)


def spoil(engine):
    for cells in engine._cells.values():
        cells[:] = [WRONG] * BLOCK_TOKENS


def with_sparse_states(model, kinds):
    """Return an engine in which vLLM 0.36 caches an answer's last state when it frees it."""
    engine = ConnectedEngine(model, random.Random(2), kinds.split(), 120)
    assert engine.scheduler.kv_cache_config.prefix_cache_retention_interval == 0
    return engine


def is_answered_rightly(engine, name, prompt=PROMPT, **params):
    engine.add(name, prompt, **params)
    wait_until(lambda: engine.step() or not engine.scheduler.has_requests(), 120)
    return list(engine.requests[name].output_token_ids) == answer_to(prompt)


@pytest.mark.parametrize("kinds", KINDS)
@pytest.mark.parametrize("teller", ["link", "worker"])
def test_a_running_request_leaves_no_block_behind_a_clear(model, kinds, teller):
    """The simulated worker refuses a wrong block."""
    engine = with_sparse_states(model, kinds)
    assert is_answered_rightly(engine, "first")
    engine.add("running", PROMPT, tokens=3 * BLOCK_TOKENS)
    running = engine.requests["running"]
    wait_until(lambda: engine.step() or (running.output_token_ids and not engine.is_moving_blocks))
    spoil(engine)
    engine.link.stored.clear()
    if teller == "link":
        engine.link.generations.present = CLEAR
    else:
        engine.scheduler.connector._scheduler.generations_reported([CLEAR])
    engine.run()
    assert not engine.link.stored
    assert not engine.cached_blocks
    assert is_answered_rightly(engine, "again")
    assert is_answered_rightly(engine, "longer", list(running.all_token_ids))
    other = ConnectedEngine(model, random.Random(1), kinds.split(), 120, link=engine.link)
    assert is_answered_rightly(other, "shared")
    assert other.loaded_blocks


@pytest.mark.parametrize("kinds", KINDS)
def test_an_aborted_load_of_an_answer_leaves_no_block_in_the_prefix_cache(model, kinds):
    engine, answer = with_sparse_states(model, kinds), [1] * 2 * BLOCK_TOKENS
    engine.remember(PROMPT + answer, share=1)
    engine.add("resumed", PROMPT, tokens=3 * BLOCK_TOKENS)
    resumed = engine.requests["resumed"]
    resumed.append_output_token_ids(answer)
    resumed.num_preemptions = 1
    wait_until(lambda: engine.step() or resumed.num_computed_tokens)
    assert resumed.status == RequestStatus.WAITING_FOR_REMOTE_KVS
    engine.scheduler.finish_requests("resumed", RequestStatus.FINISHED_ABORTED)
    wait_until(lambda: engine.step(loss=1) or not engine.scheduler.requests)
    assert not engine.cached_blocks


@pytest.mark.parametrize("kinds", KINDS)
def test_doubtful_blocks_serve_hits_and_nothing_that_builds_on_them_is_saved(model, kinds):
    engine = ConnectedEngine(model, random.Random(2), kinds.split(), 120)
    assert is_answered_rightly(engine, "first")
    engine.add("running", [7, *PROMPT], tokens=3 * BLOCK_TOKENS)
    running = engine.requests["running"]
    wait_until(lambda: engine.step() or (running.output_token_ids and not engine.is_moving_blocks))
    engine.link.stored.clear()
    engine.link.generations.present = DOUBT
    engine.run()
    longer = PROMPT * 2
    for name, prompt in ("again", PROMPT), ("longer", longer), ("longest", longer + PROMPT):
        assert is_answered_rightly(engine, name, prompt)
    assert is_answered_rightly(engine, "next turn", [*running.all_token_ids, *PROMPT])
    assert not engine.link.stored
    for number in range(1, 3):
        before = len(engine.link.stored)
        assert is_answered_rightly(engine, f"new {number}", [8, *PROMPT * number])
        assert len(engine.link.stored) > before


def test_a_hot_doubtful_prompt_is_computed_anew_and_saved(model):
    engine = ConnectedEngine(model, random.Random(2), ["FullAttention"], 120)
    assert is_answered_rightly(engine, "first")
    engine.link.stored.clear()
    engine.link.generations.present = DOUBT
    for number in range(MAX_DOUBTFUL_HITS):
        assert is_answered_rightly(engine, str(number), [*PROMPT, number + 1])
    assert not engine.link.stored
    spoil(engine)
    assert is_answered_rightly(engine, "anew")
    assert is_answered_rightly(engine, "longer", PROMPT * 2)
    assert len(engine.link.stored) == 2 * len(PROMPT) // BLOCK_TOKENS


def test_a_save_has_the_generation_at_which_its_request_began(model):
    engine = ConnectedEngine(model, random.Random(1), ["FullAttention"], 120)
    engine.link.generations.present = CLEAR
    engine.add("after", PROMPT)
    wait_until(lambda: engine.step() or engine.last_output.kv_connector_metadata.plan.saves)
    assert engine.last_output.kv_connector_metadata.plan.saves[0].terms.generation == 5


def test_a_request_that_replaces_reads_no_cache(model):
    engine = ConnectedEngine(model, random.Random(1), ["FullAttention"], 120)
    assert is_answered_rightly(engine, "first")
    spoil(engine)
    engine.link.stored.clear()
    assert is_answered_rightly(engine, "repair", kvlane_replace=True)
    assert len(engine.link.stored) == len(PROMPT) // BLOCK_TOKENS
    spoil(engine)
    assert not is_answered_rightly(engine, "too soon", kvlane_replace=True)


def test_the_tier_resets_both_caches_and_shares_again(model):
    with AgentProcess() as agent, ExitStack() as stack:
        engine, other = (
            TieredEngine(
                model, random.Random(0), ["FullAttention"], agent.control, deadline_ms=60_000
            )
            for _ in range(2)
        )
        for each in engine, other:
            stack.callback(each.scheduler.shutdown)
        assert is_answered_rightly(engine, "first")
        engine.add("running", PROMPT, tokens=3 * BLOCK_TOKENS)
        wait_until(lambda: engine.step() or engine.requests["running"].output_token_ids)
        spoil(engine)
        engine._rows()[:] = WRONG
        AdminClient(agent.control).clear()
        for link in engine.tier._jobs._link, other.tier._jobs._link:
            wait_until(lambda link=link: link.generation and link.is_up)
        del link
        assert is_answered_rightly(engine, "again")
        assert 0 not in engine.requests["running"].output_token_ids
        assert is_answered_rightly(other, "shared")
        assert other.loaded_blocks == len(PROMPT) // BLOCK_TOKENS
