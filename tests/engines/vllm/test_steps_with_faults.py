"""Text and stored blocks stay right under losses, aborts and preemptions.

The seed in a test's name reproduces its steps.
"""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from host_driver.integrations.vllm.scheduler import side as scheduler
from tests.engines.vllm.engines import BLOCK_TOKENS
from tests.engines.vllm.simulated_steps import MOST_STEPS, ConnectedEngine, answer_to
from tests.support.engines.vllm_requests import AtOnce

SEEDS = 60
REQUESTS = 12


@pytest.mark.parametrize(
    ("kinds", "by_layer"),
    [
        ("FullAttention", True),
        ("FullAttention", False),
        ("SlidingWindow", False),
        ("SlidingWindow FullAttention", False),
        ("Mamba FullAttention SlidingWindow", True),  # which turns itself off
    ],
)
@pytest.mark.parametrize("seed", range(SEEDS))
def test_nothing_wrong_is_said_or_stored(
    model: Path, monkeypatch: pytest.MonkeyPatch, seed: int, kinds: str, by_layer: bool
) -> None:
    monkeypatch.setattr(scheduler, "ThreadPoolExecutor", AtOnce)
    rng = random.Random(seed)
    blocks = rng.choice([18, 26, 60]) * len(kinds.split())
    engine = ConnectedEngine(model, rng, kinds.split(), blocks, by_layer=by_layer)
    texts = [[rng.randrange(1, 100) for _ in range(9 * BLOCK_TOKENS)] for _ in range(2)]
    for text in texts:
        engine.remember(text[: rng.randrange(len(text))])
    waiting = []
    for number in range(REQUESTS):
        prompt = rng.choice(texts)[: rng.randrange(1, 9 * BLOCK_TOKENS)]
        if rng.random() < 0.2:
            prompt = [*prompt[: len(prompt) // 2], rng.randrange(100, 200), *prompt[:9]]
        waiting.append((str(number), prompt))
    prompts, aborted = dict(waiting), set()
    for _ in range(MOST_STEPS):
        if rng.random() < 0.2:
            for each in waiting[:3]:
                limits = rng.sample(
                    ["max_load_tokens", "max_offload_tokens"], rng.choice([0, 0, 1])
                )
                engine.add(*each, **{name: rng.randrange(6 * BLOCK_TOKENS) for name in limits})
            waiting = waiting[3:]
        victim = None
        unfinished = [name for name, each in engine.requests.items() if not each.is_finished()]
        if unfinished and rng.random() < 0.05:
            victim = rng.choice(unfinished)
            aborted.add(victim)
        engine.step(loss=rng.choice([0, 0.1, 0.4]), aborted=victim)
        if rng.random() < 0.3:
            engine.scheduler.reset_prefix_cache(reset_connector=rng.random() < 0.03)
        if rng.random() < 0.03:
            engine.sleep(weights=0)
        if rng.random() < 0.03:
            engine.pause(weights=0)
        if not waiting and not engine.scheduler.has_requests():
            break
    else:
        raise AssertionError("requests wait for ever")
    assert engine.scheduler.reset_prefix_cache(), "blocks are still held"
    for name, prompt in prompts.items():
        if name not in aborted:
            assert list(engine.requests[name].output_token_ids) == answer_to(prompt), name
