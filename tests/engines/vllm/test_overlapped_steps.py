"""Asynchronous scheduling, vLLM's default on a GPU, under preemptions, aborts and lost blocks."""

from __future__ import annotations

import random
from contextlib import closing

import pytest

from host_driver.integrations.vllm.connector import KvlaneConnector
from tests.engines.vllm.engines import connector_options
from tests.engines.vllm.overlapped_steps import OverlappedEngine

LEAST_REQUESTS, MOST_REQUESTS = 25, 400
EVENTS = "preemptions", "missing_blocks", "loaded_blocks"
"""The traffic goes on until each of these has happened."""


def wrong_requests(model, agent, seed, window):
    """Serve random traffic, and read some of it back. Return the requests with a wrong token."""
    rng = random.Random(seed)
    settings = {"salt": f"{seed} {window}", "staging_bytes": 1 << 17, "deadline_ms": 60_000}
    settings |= {"weights_version": "stamps", "compute_if_faster": False}
    options = connector_options(agent.control, **settings, driver={"spin_us": 0})
    varied = {
        "max_num_batched_tokens": rng.choice([64, 160, 2048]),
        "scheduling_policy": ("fcfs", "priority")[seed % 2],
        "enable_prefix_caching": seed % 5 != 4,
    }
    roots = [rng.choices(range(1, 200), k=380) for _ in range(3)]
    aborted = set()
    with closing(OverlappedEngine(model, 20, window, **options, **varied)) as engine:
        for root in roots:
            engine.add(root, 1)
        engine.run()
        engine.worker.disturb(random.Random(seed))
        while len(engine.texts) < LEAST_REQUESTS or not all(map(engine.worker.seen.get, EVENTS)):
            assert len(engine.texts) < MOST_REQUESTS, engine.worker.seen
            prompt = rng.choice(roots)[: rng.randrange(1, 380)] + [7] * rng.choice([0, 0, 5, 30])
            engine.add(prompt, rng.choice([1, 2, 40, 100, 100]), priority=rng.randrange(3))
            for _ in range(rng.randrange(25)):
                engine.step()
            if rng.random() < 0.2:
                aborted.add(name := rng.choice(list(engine.texts)[-6:]))
                engine.core.abort_requests([name])
        engine.run()
        pool = engine.core.scheduler.kv_cache_manager.block_pool
        assert pool.get_num_free_blocks() == pool.num_gpu_blocks - 1, "blocks are still held"
        for text in list(engine.texts.values())[::3]:
            assert engine.core.reset_prefix_cache()
            engine.add(text.tokens, 1, max_offload_tokens=0)
            engine.run()
    return [
        name
        for name, text in engine.texts.items()
        for answer in [engine.answers[name]]
        if answer != text.answer[: len(answer) if name in aborted else None]
    ]


@pytest.mark.parametrize(
    ("seed", "window"),
    [
        (0, 0),
        (1, 64),
        *(pytest.param(n, 64 * (n % 3 == 0), marks=pytest.mark.slow) for n in range(2, 12)),
    ],
)
def test_no_token_is_wrong_and_no_block_leaks(model, agent, seed, window):
    assert wrong_requests(model, agent, seed, window) == []


@pytest.mark.slow
def test_control_a_connector_that_hides_its_missing_blocks_is_noticed(model, agent, monkeypatch):
    monkeypatch.setattr(KvlaneConnector, "get_block_ids_with_load_errors", lambda _: set())
    assert wrong_requests(model, agent, 100, 0)
