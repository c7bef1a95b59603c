"""Prompts of transformers that are kept behind a real agent, and what becomes of them.

Row numbers are those of docs/internals/published-faults.md.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, DynamicCache

from host_driver import DriverConfig
from host_driver.emulated import EmulatedAgent, EmulatedOptions
from host_driver.integrations.transformers import PromptCache
from host_driver.integrations.transformers import prompt_cache as integration
from kvlane.errors import ConfigError
from tests.engines.make_model import make_model
from tests.engines.transformers.second_process import answer
from tests.support.driver.driver_calls import freeze, start_agent
from tests.support.waiting import wait_until

DTYPES = ("float32", "bfloat16", "float16")
VOCABULARY = 257
PROMPT = [(7 * n * n + 3 * n) % 256 for n in range(100)]
LIMIT_S = 300


@pytest.fixture(scope="module")
def agent() -> Iterator[EmulatedAgent]:
    running = start_agent(EmulatedOptions(capacity=64 << 20))
    yield running
    running.close()


@pytest.fixture(scope="module")
def model() -> torch.nn.Module:
    return make_model(VOCABULARY)


def computed(model: torch.nn.Module, tokens: list[int]) -> DynamicCache:
    """The cache that the model makes of a prompt."""
    cache = DynamicCache(config=model.config)
    with torch.no_grad():
        model(torch.tensor([tokens]), cache=cache)
    return cache


def same(cache: DynamicCache, other: DynamicCache, tokens: int) -> bool:
    """Whether two caches are equal in every bit of their first tokens."""
    return all(
        torch.equal(one.keys[:, :, :tokens], two.keys[:, :, :tokens])
        and torch.equal(one.values[:, :, :tokens], two.values[:, :, :tokens])
        for one, two in zip(cache.layers, other.layers, strict=True)
    )


def test_a_second_process_continues_without_the_prefill(
    agent: EmulatedAgent, tmp_path: Path
) -> None:
    make_model(VOCABULARY).save_pretrained(tmp_path)
    first, expected = PROMPT, {}
    follow_up = [*first, *answer(make_model(VOCABULARY), first), *b"And then?"]
    for dtype in DTYPES:
        model = AutoModelForCausalLM.from_pretrained(tmp_path, dtype=getattr(torch, dtype))
        cache = computed(model, follow_up[:120])
        with PromptCache(agent.control, model) as prompts:
            assert prompts.save(cache, follow_up) == 112
        # The process that has them still says the same as the one that gets them from the agent.
        cache.crop(112 - 120)
        expected[dtype] = {"loaded": 112, "answer": answer(model, follow_up, cache)}
    second = subprocess.run(
        [sys.executable, "-m", answer.__module__, agent.control, str(tmp_path), *DTYPES],
        input=json.dumps(follow_up),
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        # Row 1: no key hangs on a seed of the process.
        env={**os.environ, "PYTHONHASHSEED": "1234"},
        check=False,
    )
    assert second.returncode == 0, second.stderr
    assert json.loads(second.stdout) == expected
    assert expected["float32"]["answer"] == answer(make_model(VOCABULARY), follow_up)


def test_a_long_prompt_passes_the_buffer_in_parts(
    agent: EmulatedAgent, model: torch.nn.Module, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(integration, "_BUFFER_BYTES", 3 * 65536)
    cache = computed(model, PROMPT)
    with PromptCache(agent.control, model, salt=b"parts") as prompts:
        assert prompts.save(cache, PROMPT) == 96
        loaded = prompts.load(PROMPT)
    assert loaded.tokens == 96
    assert same(loaded.cache, cache, 96)


def test_a_salt_gives_the_same_keys_in_every_form(
    agent: EmulatedAgent, model: torch.nn.Module, tmp_path: Path
) -> None:
    (file := tmp_path / "salt").write_bytes(b"forms\r\n")
    with PromptCache(agent.control, model, salt_file=file) as prompts:
        assert prompts.save(computed(model, PROMPT), PROMPT) == 96
    for salt, tokens in ("forms", 96), (b"forms", 96), (b"forms\r\n", 0):
        with PromptCache(agent.control, model, salt=salt) as prompts:
            assert prompts.load(PROMPT).tokens == tokens
    with pytest.raises(ConfigError, match="both set"):
        PromptCache(agent.control, model, salt=b"\xff", salt_file=file)


def test_one_token_at_least_is_left_to_compute(
    agent: EmulatedAgent, model: torch.nn.Module
) -> None:
    # Row 32: a hit of the whole prompt, and one that ends within a block.
    with PromptCache(agent.control, model, salt=b"whole") as prompts:
        prompts.save(computed(model, PROMPT[:64]), PROMPT[:64])
        assert [prompts.load(PROMPT[:n]).tokens for n in (1, 16, 17, 64, 65, 100)] == [
            *(0, 0, 16, 48, 64, 64)
        ]


def test_what_is_gone_in_the_middle_ends_the_prefix(
    agent: EmulatedAgent, model: torch.nn.Module
) -> None:
    # Rows 7 and 31: what is said to be loaded has arrived.
    cache = computed(model, PROMPT)
    with PromptCache(agent.control, model, salt=b"gap") as prompts:
        prompts.save(cache, PROMPT)
        gone = prompts._keys(PROMPT, 6)[3]
        prompts.link.call(lambda dpu: dpu.delete([gone]), otherwise=None)
        loaded = prompts.load(PROMPT)
        assert loaded.tokens == 48
        assert same(loaded.cache, cache, 48)
        assert prompts.save(cache, PROMPT) == 96
        assert prompts.load(PROMPT).tokens == 96


def test_nothing_is_shared_across_weights_dtypes_blocks_or_tenants(
    agent: EmulatedAgent, model: torch.nn.Module
) -> None:
    # Rows 3, 4 and 28.
    changed = make_model(VOCABULARY)
    with torch.no_grad():
        changed.model.layers[2].mlp.up_proj.weight[5, 5] += 0.001
    # Imitate how `model.to(dtype)` rounds the position buffers, which are never saved.
    rounded = make_model(VOCABULARY)
    rounded.model.rotary_emb.bfloat16().float()
    others = [
        PromptCache(agent.control, changed),
        PromptCache(agent.control, make_model(VOCABULARY).to(torch.bfloat16)),
        PromptCache(agent.control, rounded),
        PromptCache(agent.control, model, block_tokens=8),
        PromptCache(agent.control, model, salt=b"another"),
        PromptCache(agent.control, model, weights_version="step 7"),
    ]
    with PromptCache(agent.control, model) as prompts:
        other_prompt = PROMPT[::-1]
        prompts.save(computed(model, other_prompt), other_prompt)
        assert prompts.load(other_prompt).tokens == 96
    for other in others:
        with other:
            assert other.link.is_up
            assert other.load(other_prompt).tokens == 0


@pytest.mark.parametrize("end", ["dies", "freezes"])
def test_an_agent_that_is_lost_is_an_empty_cache(model: torch.nn.Module, end: str) -> None:
    # Rows 20, 21 and 22.
    agent, cache = start_agent(EmulatedOptions(capacity=16 << 20)), computed(model, PROMPT)
    with PromptCache(agent.control, model, deadline_ms=500) as prompts:
        assert prompts.save(cache, PROMPT[:50]) == 48
        if end == "freezes":
            freeze(agent.pid)
        else:
            agent.close()
        assert prompts.load(PROMPT).tokens == 0
        assert prompts.load(PROMPT).cache.get_seq_length() == 0
        assert prompts.save(cache, PROMPT) == 0
        assert not prompts.link.is_up
    agent.close()


def test_without_any_agent_there_is_an_empty_cache(model: torch.nn.Module) -> None:
    with PromptCache("127.0.0.1:1", model) as prompts:
        cache, loaded = prompts.load(PROMPT)
        assert (cache.get_seq_length(), loaded) == (0, 0)
        assert answer(model, PROMPT, cache) == answer(model, PROMPT)


def test_a_quantised_cache_comes_back_close_and_stays_apart(agent: EmulatedAgent) -> None:
    model = make_model(VOCABULARY, seed=24).bfloat16()
    cache = computed(model, PROMPT)
    with PromptCache(agent.control, model, pipeline="int8,zstd") as prompts:
        wait_until(lambda: prompts.link.is_up)
        assert prompts.save(cache, PROMPT) == 96
        loaded, tokens = prompts.load(PROMPT)
    assert tokens == 96
    for one, two in zip(cache.layers, loaded.layers, strict=True):
        assert 0 < (one.keys[:, :, :tokens] - two.keys).abs().max() < one.keys.abs().max() / 100
    with PromptCache(agent.control, model) as exact:
        assert exact.load(PROMPT).tokens == 0


def test_the_settings_of_all_engines_are_taken(model: torch.nn.Module) -> None:
    driver = {"device_options": {"link": "pcie"}}
    with closing(start_agent(EmulatedOptions(capacity=16 << 20, link="pcie"))) as local:
        with PromptCache(local.control, model, salt="secret", driver=driver) as prompts:
            assert prompts.save(computed(model, PROMPT), PROMPT) == 96
        config = DriverConfig(**driver)
        with PromptCache(
            local.control, model, salt=b"secret", config=config, service_class="background"
        ) as prompts:
            assert prompts.load(PROMPT).tokens == 96
