"""A request whose KV its block hashes do not determine is not cached."""

from __future__ import annotations

import copy

import pytest
import torch
from vllm.config import DiffusionConfig, MultiModalConfig
from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
from vllm.pooling_params import PoolingParams
from vllm.sampling_params import SamplingParams
from vllm.v1.request import Request

from host_driver.integrations.vllm.keys.cacheable import NOT_CAUSAL, cacheable_under
from tests.engines.vllm.real_config import changed, config_of

PLACEHOLDER = 9
IMAGE = MultiModalFeatureSpec(None, "image", "5e" * 32, PlaceholderRange(1, 1))
HANDOVER = {"kv_transfer_params": {"do_remote_prefill": True}}
MIXED = {"prompt_embeds": torch.ones(3, 8), "prompt_is_token_ids": [True, False, True]}


def request(tokens=(1, 2, 3), arguments=None, **fields):
    return Request("a", list(tokens), SamplingParams(extra_args=arguments), None, **fields)


def named(uuid):
    return MultiModalFeatureSpec(None, "image", uuid, PlaceholderRange(2, 1))


def configured(config, **fields):
    configuration = copy.deepcopy(config.model_config.hf_config)
    configuration.update(fields)
    return changed(config, "model_config.hf_config", configuration)


@pytest.fixture(scope="module")
def engine(model):
    config = configured(config_of(model), image_token_id=PLACEHOLDER)
    return changed(config, "model_config.multimodal_config", MultiModalConfig())


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"mm_features": [IMAGE]},
        {"mm_features": [named("3F2504E0-4F89-41D3-9A0C-0305E82C3301")]},
        {"resumable": True},
        {"arguments": {"of_a_plugin": 1}},
        {"arguments": HANDOVER},
        {"arguments": {"kv_transfer_params": {"mrope_position_delta": 0}}},
        {"arguments": HANDOVER, "tokens": [1, PLACEHOLDER], "mm_features": [IMAGE]},
        {"tokens": [1, 0, 3], **MIXED},
    ],
)
def test_an_ordinary_request_is_cached(engine, fields):
    assert cacheable_under(engine)(request(**fields))


def test_a_pooling_request_is_cached(engine):
    assert cacheable_under(engine)(Request("a", [1], None, PoolingParams(task="embed")))


@pytest.mark.parametrize(
    "fields",
    [
        {"arguments": {"prefix_lm_len": 2}},
        {"arguments": {"segment_lengths": [1, 2]}},
        {"arguments": {"kv_transfer_params": {"mrope_position_delta": -4}}},
        {"arguments": HANDOVER, "tokens": [1, PLACEHOLDER]},
        {"tokens": [0, 2, 3], **MIXED},
        {"mm_features": [IMAGE, named("image-1")]},
    ],
)
def test_a_request_with_input_outside_its_hashes_is_not_cached(engine, fields):
    assert not cacheable_under(engine)(request(**fields))


@pytest.mark.parametrize("has_prefix_cache", [False, True])
@pytest.mark.parametrize("processor_cache_gb", [0, 4])
def test_media_are_cached_only_where_vllm_hashes_them(
    engine, has_prefix_cache, processor_cache_gb, caplog
):
    engine = changed(engine, "cache_config.enable_prefix_caching", has_prefix_cache)
    path = "model_config.multimodal_config.mm_processor_cache_gb"
    is_cacheable = cacheable_under(changed(engine, path, processor_cache_gb))
    is_hashed = has_prefix_cache or processor_cache_gb > 0
    assert is_cacheable(request(mm_features=[IMAGE])) == is_hashed
    assert is_cacheable(request(resumable=True)) == is_hashed
    assert ("does not hash media" in caplog.text) != is_hashed
    assert is_cacheable(request())


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("attention_config.use_non_causal", True),
        ("diffusion_config", DiffusionConfig(canvas_length=8)),
        ("model_config.multimodal_config.mm_encoder_only", True),
    ],
)
def test_an_engine_without_causal_kv_caches_nothing(engine, path, value, caplog):
    assert not cacheable_under(changed(engine, path, value))(request())
    assert "no request is cached" in caplog.text


@pytest.mark.parametrize(
    "fields",
    [{"is_causal": False}, {"is_encoder_decoder": True}]
    + [{"architectures": [name]} for name in NOT_CAUSAL],
)
def test_a_model_without_causal_kv_caches_nothing(engine, fields):
    config = configured(engine, **fields)
    vars(config.model_config).pop("is_encoder_decoder", None)  # vLLM remembers the answer
    assert not cacheable_under(config)(request())
