"""Models with windows and states, and batches of any model, resume from a real agent."""

from __future__ import annotations

import random
from contextlib import closing
from functools import cache

import pytest
import torch
from transformers import DynamicCache, JambaConfig

from host_driver.emulated import EmulatedOptions
from host_driver.integrations.transformers import PromptCache
from host_driver.integrations.transformers.tensors import cache_of, tensors_of
from kvlane.errors import ConfigError
from kvlane.keys import adopted_key
from tests.engines.hybrid_models import FORMS, make_hybrid
from tests.engines.make_model import make_model
from tests.support.driver.driver_calls import start_agent

NEW_TOKENS = 6


@pytest.fixture(scope="module")
def agent():
    with closing(start_agent(EmulatedOptions(capacity=256 << 20))) as running:
        yield running


@cache
def model_of(name):
    return make_model(257) if name == "llama" else make_hybrid(name)


def text(seed, length):
    return random.Random(seed).choices(range(256), k=length)


def generate(model, ids, **more):
    limits = {"min_new_tokens": NEW_TOKENS, "max_new_tokens": NEW_TOKENS}
    return model.generate(torch.as_tensor(ids), do_sample=False, **limits | more)


def answer(model, prompt, **more):
    return generate(model, [prompt], **more)[0, len(prompt) :].tolist()


def computed(model, tokens):
    filled = DynamicCache(config=model.config)
    with torch.no_grad():
        model(torch.tensor([tokens]), cache=filled)
    return filled


@pytest.mark.parametrize("name", FORMS)
def test_a_hybrid_resumes_with_equal_tokens_and_loads_only_what_it_needs(agent, name):
    model, prompt = model_of(name), text(1, 170)
    original = computed(model, prompt[:151])
    with PromptCache(agent.control, model) as first:
        assert first.save(original, prompt) == 151
    with PromptCache(agent.control, model) as second:

        def retrieved_bytes():
            return second.link.call(lambda dpu: dpu.stats().traffic.retrieved_bytes, None)

        before = retrieved_bytes()
        tensors = tensors_of(second.load(prompt).cache)
        assert retrieved_bytes() - before <= 1.05 * sum(t.nbytes for t in tensors.values())
        assert tensors.keys() == tensors_of(original).keys()
        assert all(torch.equal(tensors[n], tensor) for n, tensor in tensors_of(original).items())
        assert second.load(prompt[:151]).tokens == 0
        for length in (170, 152):
            restored, tokens = second.load(prompt[:length])
            assert tokens == 151
            expected = answer(model, prompt[:length])
            assert answer(model, prompt[:length], cache=restored) == expected
        zeroed = {n: tensor * (n in second._form.full) for n, tensor in tensors.items()}
        assert answer(model, prompt[:152], cache=cache_of(model.config, zeroed, 151)) != expected


@pytest.mark.parametrize("name", ["llama", *FORMS])
def test_a_batch_of_unequal_prompts_gets_the_tokens_of_each_alone(agent, name):
    model = model_of(name)
    prompts = [text(2, 140), text(3, 41), text(4, 70), text(5, 3)]
    with PromptCache(agent.control, model, salt="batch") as kept:
        hits = [
            kept.save(computed(model, prompts[n][:end]), prompts[n])
            for n, end in [(0, 133), (1, 33)]
        ]
        for _turn in range(2):
            batch = kept.load_batch(prompts, pad_token_id=256)
            assert batch.tokens == [*hits, 0, 0][:4]
            mask = batch.attention_mask
            tokens = generate(model, batch.input_ids, attention_mask=mask, cache=batch.cache)
            answers = tokens[:, -NEW_TOKENS:].tolist()
            assert answers == [answer(model, prompt) for prompt in prompts]
            hits = kept.save_batch(batch, tokens)
            prompts = [
                [*p, *a, *text(6, 9 * n)]
                for n, (p, a) in enumerate(zip(prompts, answers, strict=True))
            ]
            assert hits[0] >= 144


@pytest.mark.parametrize("lost", ["block", "first of snapshot", "second of snapshot"])
def test_a_lost_block_falls_back_to_an_earlier_snapshot_until_it_is_saved_again(agent, lost):
    model, prompt = model_of("gemma3_text"), text(7, 120)
    with PromptCache(agent.control, model, salt=lost, pipeline="zstd") as kept:
        caches = [computed(model, prompt[:length]) for length in (48, 100)]
        assert [kept.save(each, prompt) for each in caches] == [48, 100]
        chain = [kept._root, *kept._keys(prompt, 6)]
        first = kept._snapshots.key(chain, prompt, 100)
        key = {"b": chain[5], "f": first, "s": adopted_key(first, b"1")}[lost[0]]
        assert kept.link.call(lambda dpu: dpu.delete([key]).tolist(), None) == [0]
        restored, tokens = kept.load(prompt)
        assert tokens == 48
        assert answer(model, prompt, cache=restored) == answer(model, prompt)
        assert kept.save(caches[1], prompt) == kept.load(prompt).tokens == 100


@pytest.mark.parametrize("name", ["llama", "lfm2"])
@pytest.mark.parametrize("returned", [1, 3])
def test_a_cache_of_beams_is_refused(agent, name, returned):
    model = model_of(name)
    with PromptCache(agent.control, model, salt="beams") as kept:
        batch = kept.load_batch([text(1, 30)])
        options = {"num_beams": 3, "num_return_sequences": returned}
        tokens = generate(model, batch.input_ids, cache=batch.cache, **options)
        with pytest.raises(ConfigError, match="beams"):
            kept.save_batch(batch, tokens)


@pytest.mark.parametrize("name", ["lfm2", "gemma3_text"])
def test_a_padded_row_that_ends_early_resumes_at_its_end(agent, name):
    model, prompts = model_of(name), [text(10, 50), text(11, 20)]
    end = answer(model, prompts[1])[1]
    right_padded = {
        "input_ids": torch.tensor([prompts[0], prompts[1] + [256] * 30]),
        "attention_mask": torch.tensor([[1] * 50, [1] * 20 + [0] * 30]),
    }
    with PromptCache(agent.control, model, salt="early") as kept:
        batch = kept.load_batch(right_padded)
        options = {"attention_mask": batch.attention_mask, "eos_token_id": end, "min_new_tokens": 0}
        tokens = generate(model, batch.input_ids, cache=batch.cache, **options)
        assert kept.save_batch(batch, tokens) == [55, 22]
        turn = [*tokens[1, 30:52].tolist(), 7]
        restored, loaded = kept.load(turn)
        assert (loaded, answer(model, turn, cache=restored)) == (22, answer(model, turn))


def test_a_hybrid_without_an_agent_is_computed():
    model, prompts = model_of("lfm2"), [text(8, 40), text(9, 20)]
    with closing(start_agent(EmulatedOptions(capacity=16 << 20))) as lost:
        kept = PromptCache(lost.control, model)
    with kept:
        assert kept.save(computed(model, prompts[0]), prompts[0]) == 0
        cache, ids, mask, loaded, _ = kept.load_batch(prompts)
        assert loaded == [0, 0]
        tokens = generate(model, ids, attention_mask=mask, cache=cache)
        assert tokens[:, -NEW_TOKENS:].tolist() == [answer(model, prompt) for prompt in prompts]


def test_bad_batches_and_inexact_models_are_refused_by_name(agent):
    model = model_of("lfm2")
    with pytest.raises(ConfigError, match="jamba has recurrent layers"):
        PromptCache(agent.control, JambaConfig(dtype=torch.float32), weights_version="1")
    with pytest.raises(ConfigError, match="int8 cannot quantise windows and states"):
        PromptCache(agent.control, model, pipeline="int8")
    with PromptCache(agent.control, model) as kept:
        for prompts, named in [
            ([], "at least one token"),
            ([[1], []], "at least one token"),
            ([1, 2], "one row of token ids"),
            ([[1.5]], "float64"),
            (torch.ones(2, 5, dtype=torch.long), "which tokens are padding"),
        ]:
            with pytest.raises(ConfigError, match=named):
                kept.load_batch(prompts)
        with pytest.raises(ConfigError, match="block_tokens is 0"):
            PromptCache(agent.control, model, block_tokens=0)
        assert kept.save(computed(model, text(1, 40)), text(1, 39)) == 0
