"""A change of a model's keys and values changes its namespace, or stops the caching."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import fields
from functools import wraps
from typing import Any
from unittest.mock import patch

import pytest
import torch
from peft import IA3Config, LoraConfig, PrefixTuningConfig, get_peft_model
from torch.testing._internal.two_tensor import TwoTensor
from transformers import (
    Gemma2Config,
    GPT2Config,
    GPT2LMHeadModel,
    LlamaConfig,
    LlamaForCausalLM,
)

from host_driver.emulated import EmulatedAgent, EmulatedOptions
from host_driver.integrations.transformers import PromptCache
from host_driver.integrations.transformers import adapters as transformers_adapters
from host_driver.integrations.transformers import model as transformers_model
from host_driver.integrations.transformers.changes import ModelWatch
from host_driver.integrations.transformers.model import config_fields, describe_model
from kvlane.errors import ConfigError
from kvlane.keys import root_key
from tests.support.driver.driver_calls import start_agent
from tests.support.waiting import wait_until

SIZES: dict[str, Any] = {
    "vocab_size": 64,
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "dtype": torch.float32,
}
PROMPT = list(range(33))

NOT_IN_THE_CONFIG_DIGEST = {
    "dtype": "in the key as the model's type",
    "_name_or_path": "the weights' content is in the key",
    "_commit_hash": "the weights' content is in the key",
    "_attn_implementation_internal": "in the key where logits are capped; else only rounding",
    "_experts_implementation_internal": "only rounding",
    "_output_attentions": "in the key as output_attentions",
    "_post_init_done": "no effect",
    "architectures": "no effect",
    "transformers_version": "no effect",
    "use_cache": "no effect",
}
"""All other attributes of a configuration are in the key, also those that a release adds."""


@pytest.fixture(scope="module")
def agent() -> Iterator[EmulatedAgent]:
    running = start_agent(EmulatedOptions(capacity=16 << 20))
    yield running
    running.close()


def llama(**changed: Any) -> Any:
    torch.manual_seed(1)
    return LlamaForCausalLM(LlamaConfig(**SIZES, **changed)).eval()


def lora(**changed: Any) -> LoraConfig:
    told = {"r": 2, "target_modules": ["k_proj", "v_proj"], "init_lora_weights": False}
    return LoraConfig(**{**told, **changed})


def adapted(**changed: Any) -> Any:
    return get_peft_model(llama(), lora(**changed)).eval()


def key_of(model: Any, weights_version: str = "") -> str:
    return root_key(describe_model(model, weights_version, 16)[0], b"").hex()


def counting_gpt2() -> Any:
    """A model whose bytes depend on no random generator and no arithmetic."""
    model = GPT2LMHeadModel(GPT2Config(vocab_size=64, n_embd=8, n_layer=1, n_head=2))
    for parameter in model.parameters():
        parameter.data.view(-1).copy_(torch.arange(parameter.numel()))
    return model


def test_the_keys_of_plain_models_are_stable() -> None:
    assert key_of(LlamaConfig(**SIZES), "v1")[:32] == "15dd4411e38877fe61e4241e8bf36177"
    assert key_of(counting_gpt2())[:32] == "91f15ddf97f8390921fbc224b05e8ca3"


def test_every_attribute_of_a_configuration_is_judged() -> None:
    config = llama().config
    assert vars(config).keys() - config_fields(config).keys() <= NOT_IN_THE_CONFIG_DIGEST.keys()
    assert set(transformers_model.IGNORED_FIELDS) <= NOT_IN_THE_CONFIG_DIGEST.keys()


def test_every_other_attribute_changes_the_digest() -> None:
    config = llama().config
    for name in vars(config).keys() - NOT_IN_THE_CONFIG_DIGEST.keys():
        other = copy.copy(config)
        vars(other)[name] = "other"
        assert config_fields(other) != config_fields(config), name


@pytest.mark.parametrize(
    "changed",
    [
        {"rope_parameters": {"rope_type": "linear", "factor": 2.0, "rope_theta": 1e4}},
        {"quantization_config": {"quant_method": "fp8"}},
        {"rms_norm_eps": 0.1},
    ],
    ids=lambda changed: next(iter(changed)),
)
def test_a_configuration_is_in_the_key_beside_a_weights_version(changed: dict[str, Any]) -> None:
    assert key_of(LlamaConfig(**SIZES, **changed), "v1") != key_of(LlamaConfig(**SIZES), "v1")


def test_the_attention_kernel_is_in_the_key_only_where_logits_are_capped() -> None:
    for kind, count in ((Gemma2Config, 2), (LlamaConfig, 1)):
        configs = [kind(**SIZES, attn_implementation=name) for name in ("sdpa", "eager")]
        assert len({key_of(config, "v1") for config in configs}) == count


def test_all_tensors_inside_a_quantised_weight_are_in_the_key() -> None:
    def wrapped(scale: float) -> Any:
        model = llama()
        elements = model.lm_head.weight.data
        model.lm_head.weight = torch.nn.Parameter(TwoTensor(elements, elements * scale))
        return model

    assert key_of(wrapped(1)) == key_of(wrapped(1)) != key_of(wrapped(2))


@pytest.mark.parametrize("weights_version", ["", "base"])
def test_adapters_and_their_settings_are_in_the_key(weights_version: str) -> None:
    disabled, rescaled, retrained, inside = adapted(), adapted(), adapted(), llama()
    disabled.base_model.disable_adapter_layers()
    rescaled.base_model.model.model.layers[0].self_attn.k_proj.set_scale("default", 0.5)
    retrained.base_model.model.model.layers[0].self_attn.k_proj.lora_B["default"].weight.data += 1
    inside.add_adapter(lora())
    first, second = adapted(), adapted()
    for model in (first, second):
        torch.manual_seed(2)
        model.add_adapter("second", lora())
    second.set_adapter("second")
    models = [llama(), adapted(), adapted(lora_alpha=64), adapted(use_rslora=True)]
    models += [disabled, rescaled, retrained, inside, first, second]
    models.append(get_peft_model(llama(), IA3Config()))
    keys = [key_of(model, weights_version) for model in models]
    assert len(set(keys)) == len(models)
    assert key_of(adapted(), weights_version) == keys[1]


def test_every_field_of_an_adapter_is_in_the_key_or_judged() -> None:
    no_effect = {"auto_mapping", "base_model_name_or_path", "inference_mode"}
    no_effect |= {"peft_version", "revision"}
    model = adapted()
    config, before = model.peft_config["default"], transformers_adapters.adapter_settings(model)
    for field in fields(config):
        model.peft_config["default"] = other = copy.copy(config)
        setattr(other, field.name, "other")
        is_same = transformers_adapters.adapter_settings(model) == before
        assert is_same == (field.name in no_effect), field.name


@pytest.mark.parametrize(
    ("make", "named"),
    [
        (lambda: llama(is_causal=False), "later tokens"),
        (lambda: llama(use_bidirectional_attention=True), "later tokens"),
        (lambda: adapted(alora_invocation_tokens=[1], task_type="CAUSAL_LM"), "invocation"),
        (
            lambda: get_peft_model(
                llama(), PrefixTuningConfig(num_virtual_tokens=2, task_type="CAUSAL_LM")
            ),
            "virtual tokens",
        ),
    ],
    ids=["not causal", "bidirectional", "activated LoRA", "prefix tuning"],
)
def test_a_model_whose_keys_do_not_follow_from_the_prefix_is_refused(make: Any, named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        key_of(make())


def filled(model: Any, cache: Any, tokens: list[int]) -> Any:
    with torch.no_grad():
        model(torch.tensor([tokens]), cache=cache)
    return cache


def opened(agent: EmulatedAgent, model: Any, salt: str) -> PromptCache:
    """A cache that holds ``PROMPT``."""
    prompts = PromptCache(agent.control, model, salt=salt, deadline_ms=60_000)
    wait_until(lambda: prompts.link.is_up)
    assert prompts.save(filled(model, prompts.load(PROMPT).cache, PROMPT), PROMPT) == 32
    assert prompts.load(PROMPT).tokens == 32
    return prompts


def first_weight(model: Any) -> Any:
    return next(model.parameters())


def swap_rows(matrix: Any) -> None:
    matrix[[5, 7]] = matrix[[7, 5]]


def test_swapped_embeddings_change_the_key() -> None:
    swap_rows(first_weight(model := llama()).data)
    assert key_of(model) != key_of(llama())


CHANGES = {
    "one weight": lambda model: first_weight(model).detach()[0, 1].add_(1),
    "through data": lambda model: first_weight(model).data.mul_(2),
    "one weight through data": lambda model: first_weight(model).data[5, 3].add_(1),
    "swapped rows": lambda model: swap_rows(first_weight(model).data),
    "buffer": lambda model: model.get_decoder().rotary_emb.inv_freq[1].mul_(2),
    "type": lambda model: model.to(torch.bfloat16).to(torch.float32),
    "configuration": lambda model: setattr(model.config, "rms_norm_eps", 0.1),
    "new adapter": lambda model: (model.add_adapter("new", lora()), model.set_adapter("new")),
    "merged": lambda model: model.merge_adapter(),
    "unloaded": lambda model: model.unload(),
    "wrapped module": lambda model: setattr(
        layer := model.get_decoder().layers[0], "mlp", torch.nn.Sequential(layer.mlp)
    ),
    "dropout": lambda model: model.train(),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_model_that_changes_in_place_neither_loads_nor_saves(
    agent: EmulatedAgent, change: str, caplog: pytest.LogCaptureFixture
) -> None:
    model, other = adapted(lora_dropout=0.5), PROMPT[::-1]
    with opened(agent, model, change) as prompts:
        cache, batch = prompts.load(other).cache, prompts.load_batch([other], 0)
        CHANGES[change](model)
        assert prompts.load(PROMPT).tokens == 0
        assert prompts.load_batch([PROMPT], 0).tokens == [0]
        assert prompts.save(filled(model, cache, other), other) == 0
        filled(model, batch.cache, other)
        assert prompts.save_batch(batch, batch.input_ids) == [0]
    assert caplog.text.count("create a new PromptCache") == 1


def doubled(module: Any) -> Any:
    original = module.forward
    return patch.object(module, "forward", wraps(original)(lambda rows: 2 * original(rows)))


HOOKS = {
    "embeddings": lambda inner: inner.embed_tokens.register_forward_hook(lambda *t: t[2] * 2),
    "tokens": lambda inner: inner.embed_tokens.register_forward_pre_hook(lambda _, t: t[0] // 2),
    "positions": lambda inner: inner.rotary_emb.register_forward_hook(lambda *t: t[2][::-1]),
    "layer": lambda inner: inner.layers[0].register_forward_hook(lambda *t: t[2] * 2),
    "inside": lambda inner: inner.layers[0].mlp.register_forward_pre_hook(lambda _, t: t[0] * 2),
    "all modules": lambda _: torch.nn.modules.module.register_module_forward_hook(lambda *_: None),
    "forward": lambda inner: doubled(inner.layers[0].mlp),
}


@pytest.mark.parametrize("place", HOOKS)
def test_a_hooked_model_is_cached_only_under_a_weights_version(
    agent: EmulatedAgent, place: str, caplog: pytest.LogCaptureFixture
) -> None:
    model, other = llama(), PROMPT[::-1]
    with opened(agent, model, place) as prompts:
        with HOOKS[place](model.model):
            assert prompts.load(PROMPT).tokens == 0
            cache = filled(model, prompts.load(other).cache, other)
            for version, saved in (("", 0), ("steered", 32)):
                with PromptCache(agent.control, model, weights_version=version) as later:
                    wait_until(lambda later=later: later.link.is_up)
                    assert later.save(cache, other) == saved
        assert prompts.save(cache, other) == 0
        assert prompts.load(PROMPT).tokens == 32
    assert "weights_version names them" in caplog.text


@pytest.mark.parametrize("hooked", [0, 1])
def test_a_hook_in_any_nested_model_is_a_change(hooked: int) -> None:
    model = llama()
    model.encoder = llama().model
    watch = ModelWatch(model, names_hooks=False)
    assert watch.is_unchanged()
    with HOOKS["layer"]((model.model, model.encoder)[hooked]):
        assert not watch.is_unchanged()


def test_hooks_that_record_outputs_or_watch_the_whole_model_are_no_change(
    agent: EmulatedAgent,
) -> None:
    model = llama()
    with opened(agent, model, "recorded") as prompts:
        for whole in (model, model.model):
            whole.register_forward_pre_hook(lambda *_: None)
        model(torch.tensor([PROMPT]), output_hidden_states=True)
        assert prompts.load(PROMPT).tokens == 32


def test_a_cache_of_a_disabled_adapter_is_not_saved_later(agent: EmulatedAgent) -> None:
    model, other = adapted(), PROMPT[::-1]
    with opened(agent, model, "disabled") as prompts:
        with model.disable_adapter():
            assert prompts.load(PROMPT).tokens == 0
            cache = filled(model, prompts.load(other).cache, other)
        assert prompts.save(cache, other) == 0
        assert prompts.load(PROMPT).tokens == 32


@contextmanager
def ablated(model: Any) -> Iterator[None]:
    weight = model.get_decoder().layers[0].self_attn.o_proj.weight.data
    before = weight.clone()
    weight[:, 8:16] = 0
    yield
    weight.copy_(before)


@pytest.mark.parametrize("change", ["ablated", "disabled", "adapter_names"])
def test_a_cache_is_not_saved_after_a_change_that_was_undone(
    agent: EmulatedAgent, change: str
) -> None:
    model, other = adapted(), PROMPT[::-1]
    with opened(agent, model, f"undone {change}") as prompts:
        cache = prompts.load(other).cache
        if change == "adapter_names":
            model(torch.tensor([other]), cache=cache, adapter_names=["__base__"])
        else:
            with ablated(model) if change == "ablated" else model.disable_adapter():
                filled(model, cache, other)
        assert prompts.save(cache, other) == 0
        assert prompts.save(filled(model, prompts.load(other).cache, other), other) == 32


def test_a_new_prompt_cache_saves_no_cache_of_the_former_weights(agent: EmulatedAgent) -> None:
    model, other = llama(), PROMPT[::-1]
    with opened(agent, model, "former") as prompts:
        loaded = prompts.load(PROMPT).cache
        computed = filled(model, prompts.load(other).cache, other)
    first_weight(model).data.mul_(2)
    with opened(agent, model, "former") as prompts:
        assert [prompts.save(loaded, PROMPT), prompts.save(computed, other)] == [0, 0]


def test_a_watched_model_can_be_copied_and_keeps_no_hook(agent: EmulatedAgent) -> None:
    model = llama()
    with opened(agent, model, "copied"):
        assert key_of(copy.deepcopy(model)) == key_of(model)
    assert not model.model._forward_hooks


def test_generating_and_a_new_pad_token_are_no_change(agent: EmulatedAgent) -> None:
    model = adapted()
    with opened(agent, model, "generated") as prompts:
        model.config.pad_token_id = 0
        model.generate(torch.tensor([PROMPT]), max_new_tokens=2)
        assert prompts.load(PROMPT).tokens == 32
