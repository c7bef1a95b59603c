"""A busy engine keeps its hits: vLLM's scheduler with the connector, before simulated workers."""

from __future__ import annotations

import random

import pytest
from vllm.lora.request import LoRARequest

from host_driver.integrations.vllm.scheduler import side as scheduler
from tests.engines.vllm.engines import BLOCK_TOKENS
from tests.engines.vllm.simulated_steps import MOST_STEPS, STEP_S, ConnectedEngine
from tests.support.engines.vllm_requests import AtOnce, FakeLink

PLAIN, HYBRID = ["FullAttention"], ["Mamba", "FullAttention", "SlidingWindow"]
BLOCKS = 8
PROMPT = [1 + n % 97 for n in range(BLOCKS * BLOCK_TOKENS + 5)]
both_caches = pytest.mark.parametrize("kinds", [PLAIN, HYBRID], ids=["plain", "hybrid"])


@pytest.fixture(params=range(3))
def new_replica(request, model, monkeypatch):
    """Makes engines that share one agent."""
    monkeypatch.setattr(scheduler, "ThreadPoolExecutor", AtOnce)
    link, rng = FakeLink(), random.Random(request.param)

    def make(kinds=PLAIN, blocks=200, **options):
        return ConnectedEngine(model, rng, kinds, blocks, link=link, **options)

    return make


def loaded_by(engine, prompt=PROMPT, **params):
    """Serve a prompt with an empty cache, and count the loaded blocks."""
    assert engine.scheduler.reset_prefix_cache()
    before, name = engine.loaded_blocks, str(len(engine.requests))
    engine.add(name, prompt, **params)
    engine.run()
    assert 0 not in engine.requests[name].output_token_ids
    return engine.loaded_blocks - before


@pytest.mark.parametrize(("kinds", "by_layer"), [(PLAIN, False), (PLAIN, True), (HYBRID, False)])
def test_requests_with_one_prefix_share_one_load(new_replica, kinds, by_layer):
    engine = new_replica(kinds, by_layer=by_layer)
    engine.remember(PROMPT, share=1)
    for number in range(4):
        engine.add(f"sample {number}", [*PROMPT, 100 + number])
    engine.run()
    together = engine.loaded_blocks
    assert together == loaded_by(engine) >= BLOCKS


def test_requests_that_part_load_their_common_prefix_once(new_replica):
    engine, other = new_replica(), [*PROMPT[: 3 * BLOCK_TOKENS], *PROMPT[: 2 * BLOCK_TOKENS + 1]]
    for name, prompt in (("a", PROMPT), ("b", other)):
        engine.remember(prompt)
        engine.add(name, prompt)
    engine.run()
    assert engine.loaded_blocks == BLOCKS + 2


def test_a_load_starts_before_its_step(new_replica):
    engine = new_replica()
    engine.remember(PROMPT)
    engine.add("a", PROMPT)
    engine.step()
    assert engine.last_output.kv_connector_metadata.plan.loads
    assert engine.last_output.has_sync_kv_loads


@pytest.mark.parametrize("defers_frees", [False, True])
@pytest.mark.parametrize(("kinds", "by_layer"), [(PLAIN, False), (PLAIN, True), (HYBRID, False)])
def test_a_load_waits_for_a_step_that_may_use_its_blocks(
    new_replica, kinds, by_layer, defers_frees
):
    engine = new_replica(kinds, by_layer=by_layer)
    engine.scheduler.defer_block_free = defers_frees
    engine.remember(PROMPT, 1)
    engine.add("a", PROMPT)
    engine.step()
    plan = engine.last_output.kv_connector_metadata.plan
    assert plan.loads
    assert plan.has_unused_blocks == (defers_frees and kinds == PLAIN and not by_layer)


def test_a_preempted_request_loads_the_blocks_that_it_has_saved(new_replica):
    engine = new_replica(blocks=2 * BLOCKS + 4)
    engine.add("a", PROMPT, 6 * BLOCK_TOKENS)
    engine.add("b", PROMPT[::-1], 6 * BLOCK_TOKENS)
    engine.run()
    assert engine.requests["b"].num_preemptions
    assert engine.loaded_blocks >= 4
    assert 0 not in engine.requests["b"].output_token_ids


@pytest.mark.parametrize(("others", "blocks"), [(4, 200), (1, 12)], ids=["slot", "blocks"])
def test_a_queued_request_loads_blocks_that_were_stored_while_it_waited(
    new_replica, others, blocks
):
    engine = new_replica(blocks=blocks)
    for number in range(others):
        engine.add(f"other {number}", [150 + number] * 5 * BLOCK_TOKENS, 60)
    for _ in range(20):
        engine.step()
    engine.add("queued", PROMPT)
    for _ in range(10):
        engine.step()
    engine.remember(PROMPT)
    engine.run()
    assert engine.loaded_blocks == BLOCKS


@pytest.mark.parametrize(("limit", "blocks"), [(0, 0), (31, 0), (100, 3), (10_000, BLOCKS)])
def test_a_request_loads_and_saves_no_more_than_its_limits(new_replica, limit, blocks):
    engine = new_replica()
    loaded_by(engine, max_offload_tokens=limit)
    assert len(engine.link.stored) == blocks
    engine.remember(PROMPT)
    assert loaded_by(engine, max_load_tokens=limit) == blocks


@both_caches
def test_a_request_that_may_not_offload_stores_nothing(new_replica, kinds):
    engine = new_replica(kinds)
    loaded_by(engine, max_offload_tokens=0)
    assert not engine.link.stored


@both_caches
@pytest.mark.parametrize("tokens", [len(PROMPT), BLOCKS * BLOCK_TOKENS])
def test_a_decode_engine_waits_for_the_saves_of_a_prefill_engine(new_replica, kinds, tokens):
    prefill, decode, prompt = new_replica(kinds), new_replica(kinds), PROMPT[:tokens]
    prefill.add("a", prompt, 1, do_remote_decode=True)
    while not prefill.requests["a"].is_finished():
        prefill.step()
    late = dict(prefill.link.stored)
    prefill.link.stored.clear()
    decode.add("a", prompt, **prefill.answered_params["a"])
    for _ in range(5):
        decode.step()
    prefill.link.stored.update(late)
    prefill.run()
    decode.run()
    assert decode.clock_s < 3, "the deadline has passed"
    handed = decode.loaded_blocks
    assert handed == loaded_by(new_replica(kinds), prompt) > 0


def test_a_decode_engine_waits_while_blocks_arrive_and_then_computes(new_replica):
    engine = new_replica()
    engine.add("a", PROMPT, kvlane_saved_tokens=BLOCKS * BLOCK_TOKENS)
    for blocks in range(1, 4):
        for _ in range(int(2 / STEP_S)):
            engine.step()
        engine.remember(PROMPT[: blocks * BLOCK_TOKENS])
    engine.run()
    assert engine.loaded_blocks == 3
    assert 9 < engine.clock_s < 13


def test_a_decode_engine_does_not_wait_for_an_agent_that_is_down(new_replica):
    engine = new_replica()
    engine.link.is_up = False
    engine.add("a", PROMPT, kvlane_saved_tokens=BLOCKS * BLOCK_TOKENS)
    engine.step()
    assert engine.requests["a"].num_computed_tokens


@pytest.mark.parametrize("steps", range(8))
@pytest.mark.parametrize("weights", [0, 1])
@pytest.mark.parametrize("change", [ConnectedEngine.pause, ConnectedEngine.call_workers])
def test_weights_that_change_without_a_reset_give_others_no_blocks(
    new_replica, steps, weights, change
):
    paused, other = new_replica(), new_replica()
    paused.add("running", PROMPT, 2 * BLOCK_TOKENS)
    paused.add("twin", PROMPT[::-1], 2 * BLOCK_TOKENS)
    for _ in range(steps):
        paused.step()
    change(paused, weights)
    paused.add("later", PROMPT[5:])
    paused.run()
    assert loaded_by(other, PROMPT[5:]) == (0 if weights else BLOCKS - 1)
    for name in ("running", "twin"):
        loaded = loaded_by(other, list(paused.requests[name].all_token_ids))
        assert loaded <= BLOCKS if weights else loaded == BLOCKS + 2


def test_replicas_share_the_weights_of_a_pause_after_a_reset(new_replica):
    for engine, loaded in ((new_replica(), 0), (new_replica(), BLOCKS)):
        engine.pause(weights=1)
        assert loaded_by(engine) == 0
        assert engine.scheduler.reset_prefix_cache(reset_connector=True)
        assert loaded_by(engine) == loaded


def test_a_reset_of_vllms_cache_alone_hides_blocks_only_of_other_weights(new_replica):
    first, second = new_replica(), new_replica()
    loaded_by(first)
    for engine, weights, loaded in ((first, 0, BLOCKS), (first, 1, 0), (second, 1, BLOCKS)):
        engine.weights = weights
        assert engine.core.reset_prefix_cache()
        assert loaded_by(engine) == loaded


def test_a_reset_that_vllm_refuses_has_the_weights_checked(new_replica):
    changed, other = new_replica(), new_replica()
    changed.add("running", PROMPT[::-1], 4 * BLOCK_TOKENS)
    while not changed.requests["running"].num_output_tokens:
        changed.step()
    changed.weights, changed._may_mix_weights = 1, True
    assert not changed.core.reset_prefix_cache()
    changed.add("later", PROMPT)
    changed.run()
    assert loaded_by(other) == 0


def test_an_adapter_whose_files_were_replaced_since_its_load_is_not_shared(new_replica, tmp_path):
    (tmp_path / "adapter_config.json").write_text("{}")
    lora = LoRARequest("name", 1, str(tmp_path))
    engines = [new_replica() for _ in range(3)]
    for engine, weights in zip(engines, ("first", "second", "second"), strict=True):
        (tmp_path / "adapter_model.safetensors").write_text(weights)
        assert engine.core.add_lora(lora)
    suffixes = [engine.scheduler.connector._scheduler.adapters.of(lora) for engine in engines]
    assert suffixes[0] != suffixes[1] == suffixes[2]


def test_a_reset_while_serving_hides_blocks_unless_the_weights_are_new(new_replica):
    first, second = new_replica(), new_replica()
    loaded_by(first)
    assert first.scheduler.reset_prefix_cache(reset_connector=True)
    assert loaded_by(first) == 0
    for engine, loaded in ((first, 0), (second, BLOCKS)):
        engine.weights = 1
        assert engine.scheduler.reset_prefix_cache(reset_connector=True)
        assert loaded_by(engine) == loaded


@both_caches
def test_no_request_reads_the_blocks_of_other_weights(new_replica, kinds):
    rng, engines = random.Random(0), [new_replica(kinds), new_replica(kinds)]
    for number in range(MOST_STEPS):
        engine = rng.choice(engines)
        if rng.random() < 0.08:
            engine.add(str(number), PROMPT[: rng.randrange(1, len(PROMPT))])
        if rng.random() < 0.03:
            engine.sleep(weights=rng.randrange(3))
        if rng.random() < 0.01:
            engine.core.reset_prefix_cache(reset_connector=rng.random() < 0.5)
        if rng.random() < 0.02:
            engine.call_workers(engine.weights)
        engine.step()
    for engine in engines:
        engine.run()
        assert engine.loaded_blocks
        assert not any(0 in each.output_token_ids for each in engine.requests.values())
