"""Reset, sleep, wake-up and shutdown work as in plain vLLM, through the calls that users make."""

from __future__ import annotations

import asyncio
import inspect
import threading
from contextlib import ExitStack, closing
from itertools import count

import pytest
from vllm import LLM, AsyncEngineArgs, TokensPrompt
from vllm.v1.engine.async_llm import AsyncLLM

import host_driver
from host_driver.integrations.vllm.patches import transfers
from tests.engines.vllm.beside_siblings import Sibling, multi, sibling
from tests.engines.vllm.engines import BLOCK_TOKENS, FAULT_FILE
from tests.engines.vllm.stand_in_engines import (
    STORED_TOKENS,
    cached_tokens,
    check_answer,
    engine_arguments,
    greedy,
    new_prompt,
    start,
)
from tests.support.agent_process import AgentProcess
from tests.support.waiting import wait_until

new_weights = count(1)
SLEEPS = {"level 1": {"level": 1}, "level 2": {"level": 2}}
if "reset_connector" in inspect.signature(LLM.sleep).parameters:
    SLEEPS["kept connector"] = {"level": 1, "reset_connector": False}


@pytest.fixture(scope="module")
def own_agent():
    with AgentProcess("--capacity=256MiB") as process:
        yield process


@pytest.fixture(scope="module")
def count_sessions(own_agent):
    namespace = host_driver.Namespace(name="watcher")
    with closing(host_driver.connect_sync(own_agent.control, namespace=namespace)) as watcher:
        yield lambda: watcher.stats().sessions


@pytest.fixture(scope="module", params=["connector", "tier"])
def kind(request):
    return request.param


@pytest.fixture(scope="module")
def started(tmp_path_factory, own_agent, kind):
    """Starts engines of one model, and shuts them down at the end."""
    folder = tmp_path_factory.mktemp("stand-in")
    with pytest.MonkeyPatch.context() as patch, ExitStack() as undo:
        patch.setenv(FAULT_FILE, str(tmp_path_factory.mktemp("faults") / "none"))

        def new_engine(*, is_server=False):
            engine = start(engine_arguments(folder, own_agent.control, kind), is_server=is_server)
            undo.callback(engine.llm_engine.engine_core.shutdown)
            return engine

        yield new_engine


@pytest.fixture(
    scope="module", params=["own process", pytest.param("server", marks=pytest.mark.slow)]
)
def running(request, started):
    return started(is_server=request.param == "server")


@pytest.fixture(scope="module")
def replica(started):
    return started()


@pytest.fixture
def engine(running):
    """An engine whose weights are new, so that no earlier case has hidden its blocks."""
    train_asleep(running, next(new_weights))
    return running


def train_asleep(engine, weight, level=2, **how):
    """Sleep, and wake up with a weight in the steps that vLLM advises."""
    engine.sleep(level, **how)
    engine.wake_up(["weights"])
    engine.collective_rpc("update_weights", args=(weight,))
    engine.wake_up(["kv_cache"])


def batch():
    """Return prompts of which each fills a block in its last step."""
    return [new_prompt(STORED_TOKENS + BLOCK_TOKENS - 2) for _ in range(16)]


def test_a_reset_right_after_generate_drops_the_former_weights_kv(engine, kind):
    prompts = batch()
    for _ in range(3):
        assert cached_tokens(engine, *prompts, tokens=3) == 0
        engine.collective_rpc("update_weights", args=(next(new_weights),))
        assert engine.reset_prefix_cache(reset_connector=kind == "tier")


def test_a_reset_does_not_wait_for_ever_for_another_connector(tmp_path, own_agent, monkeypatch):
    arguments = engine_arguments(tmp_path, own_agent.control, "connector")
    arguments["kv_transfer_config"] = multi(arguments["kv_transfer_config"], sibling())
    engine = start(arguments, is_server=False)
    try:
        monkeypatch.setattr(transfers, "FOREIGN_TRANSFER_WAIT_S", 0)
        monkeypatch.setattr(Sibling, "has_pending_push_work", lambda _: True)
        cached_tokens(engine, *batch(), tokens=3)
        assert engine.reset_prefix_cache()
    finally:
        engine.llm_engine.engine_core.shutdown()


def test_control_new_weights_without_a_reset_spoil_the_answer(replica):
    cached_tokens(replica, prompt := new_prompt())
    replica.apply_model(lambda model: model.weight.fill_(next(new_weights)))
    with pytest.raises(AssertionError, match="wrong KV"):
        cached_tokens(replica, prompt)


@pytest.mark.parametrize("how", SLEEPS.values(), ids=SLEEPS)
def test_the_last_blocks_before_a_sleep_are_loaded_after_it(engine, how):
    train_asleep(engine, weight := next(new_weights))
    cached_tokens(engine, *(prompts := batch()), tokens=3)
    train_asleep(engine, weight, **how)
    assert cached_tokens(engine, *prompts) == len(prompts) * STORED_TOKENS


def test_a_released_cache_is_loaded_again(engine):
    cached_tokens(engine, *(prompts := batch()), tokens=3)
    engine.sleep(level=0)
    engine.release_kv_cache_memory()
    engine.wake_up()
    assert cached_tokens(engine, *prompts) == len(prompts) * STORED_TOKENS


def test_replicas_share_blocks_after_a_sleep_if_their_weights_are_equal(engine, replica):
    prompt, weight = new_prompt(), next(new_weights)
    train_asleep(engine, weight)
    cached_tokens(engine, prompt)
    train_asleep(engine, next(new_weights))
    assert cached_tokens(engine, prompt) == 0
    for its_weight, cached in (next(new_weights), 0), (weight, STORED_TOKENS):
        train_asleep(replica, its_weight)
        assert cached_tokens(replica, prompt) == cached


@pytest.mark.parametrize("steps", [1, 2, 3, 5, 8, 13, 21])
@pytest.mark.parametrize("call", ["reset", "sleep"])
def test_requests_that_run_load_or_save_outlast_a_reset_and_a_sleep(engine, kind, call, steps):
    train_asleep(engine, weight := next(new_weights))
    cached_tokens(engine, *(stored := batch()))
    train_asleep(engine, weight)
    driven, ended = engine.llm_engine, []
    for number, prompt in enumerate(stored + batch()):
        driven.add_request(str(number), TokensPrompt(prompt_token_ids=prompt), greedy(number + 1))
    for _ in range(steps):
        ended += [each for each in driven.step() if each.finished]
    if call == "reset":
        assert engine.reset_prefix_cache(True, reset_connector=kind == "tier")
    else:
        train_asleep(engine, next(new_weights), mode="keep")
    while driven.has_unfinished_requests():
        ended += [each for each in driven.step() if each.finished]
    assert len(ended) == 2 * len(stored)
    for output in ended:
        check_answer(output)


@pytest.mark.slow
async def test_a_server_with_traffic_takes_new_weights_in_a_pause(tmp_path, own_agent):
    prompts, names, cached = batch(), map(str, count()), []

    async def ask(tokens):
        prompt = TokensPrompt(prompt_token_ids=tokens)
        outputs = [each async for each in server.generate(prompt, greedy(8), next(names))]
        check_answer(outputs[-1])
        cached.append(outputs[-1].num_cached_tokens)

    arguments = engine_arguments(tmp_path, own_agent.control, "connector")
    server = AsyncLLM.from_engine_args(AsyncEngineArgs(**arguments))
    try:
        for turn in range(8):
            asking = [asyncio.create_task(ask(each)) for each in prompts + batch() + prompts]
            await asyncio.wait(asking, return_when=asyncio.FIRST_COMPLETED)
            await server.pause_generation(mode="keep")
            await server.collective_rpc("update_weights", args=(turn % 2,))
            await server.resume_generation()
            await asyncio.gather(*asking)
    finally:
        server.shutdown()
    assert any(cached)


@pytest.mark.parametrize("cycles", [5, pytest.param(1000, marks=pytest.mark.slow)])
def test_cycles_leave_no_session_thread_or_block_behind(engine, count_sessions, cycles):
    def cycle():
        assert cached_tokens(engine, prompt := new_prompt()) == 0
        engine.sleep(level=1)
        engine.wake_up()
        assert cached_tokens(engine, prompt) == STORED_TOKENS
        assert engine.reset_prefix_cache(), "a block is still in use"
        train_asleep(engine, next(new_weights))

    cycle()
    sessions, (threads,) = count_sessions(), engine.collective_rpc("count_threads")
    for _ in range(cycles):
        cycle()
    assert count_sessions() <= sessions
    assert engine.collective_rpc("count_threads")[0] <= threads


def test_a_shutdown_asleep_leaves_no_session_or_thread_behind(started, count_sessions):
    sessions, threads = count_sessions(), set(threading.enumerate())
    engine = started()
    cached_tokens(engine, *batch(), tokens=3)
    engine.sleep(level=1)
    engine.llm_engine.engine_core.shutdown()
    wait_until(lambda: count_sessions() <= sessions and set(threading.enumerate()) <= threads)
