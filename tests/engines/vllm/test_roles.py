"""Every ``kv_role`` loads, and none opens an input that vLLM keeps for trusted clients."""

from __future__ import annotations

import json
import random
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from transformers import Qwen2AudioConfig
from vllm.renderers import online_renderer

from host_driver.integrations.releases import VLLM
from host_driver.integrations.vllm.scheduler import side as scheduler
from kvlane.errors import ConfigError
from tests.engines.manual import printed
from tests.engines.vllm.beside_siblings import MultiEngine, kvlane, multi, sibling
from tests.engines.vllm.engines import BLOCK_TOKENS
from tests.engines.vllm.real_config import config_of
from tests.engines.vllm.simulated_steps import answer_to
from tests.support.engines.vllm_requests import AtOnce

ROLES = ["kv_producer", "kv_consumer", "kv_both"]
PROMPT = random.Random(0).choices(range(1, 100), k=4 * BLOCK_TOKENS + 3)
TIER = json.loads(printed("docs/reference/engines.md", "KvlaneTier")[0][-1])
ALONE = [*(kvlane() | {"kv_role": role} for role in ROLES), multi(kvlane(), kvlane())]
BESIDE_PREFILL = multi(sibling() | {"kv_role": "kv_producer"}, kvlane())
BESIDE_DECODE = multi(sibling() | {"kv_role": "kv_consumer"}, kvlane())


@pytest.fixture(autouse=True)
def lookups_at_once(monkeypatch):
    monkeypatch.setattr(scheduler, "ThreadPoolExecutor", AtOnce)


@pytest.fixture(scope="module")
def media_model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("media")
    Qwen2AudioConfig(architectures=["Qwen2AudioForConditionalGeneration"]).save_pretrained(folder)
    return folder


@pytest.mark.parametrize("role", ROLES)
def test_every_role_loads_and_only_a_consumer_saves_nothing(model, role):
    engine = MultiEngine(model, multi(kvlane() | {"kv_role": role}) | {"kv_role": role})
    engine.remember(PROMPT[: 2 * BLOCK_TOKENS])
    engine.add("a", PROMPT)
    assert engine.kvlane.may_load_async(engine.requests["a"])
    assert engine.kvlane.has_unordered_loads
    engine.run()
    assert list(engine.requests["a"].output_token_ids) == answer_to(PROMPT)
    assert (engine.loaded_blocks, len(engine.link.stored)) == (2, 2 if role == "kv_consumer" else 4)


@pytest.mark.slow
@pytest.mark.parametrize("transfer", [*ALONE, TIER, BESIDE_PREFILL])
@pytest.mark.parametrize("choice", [False, True])
def test_clients_embeddings_stay_the_users_choice(media_model, transfer, choice):
    config = config_of(media_model, kv_transfer_config=transfer, enable_mm_embeds=choice)
    with patch("vllm.triton_utils.HAS_TRITON", True):
        config.__post_init__()  # as in the core, and for each part of a model
    media = config.model_config.multimodal_config
    assert (media.enable_mm_embeds, media.allow_missing_mm_embeddings) == (choice, False)
    assert config.kv_transfer_config.kv_role == transfer["kv_role"]


@pytest.mark.slow
@pytest.mark.parametrize("transfer", [sibling(), BESIDE_DECODE])
def test_another_connectors_decode_engine_still_takes_embeddings(media_model, transfer):
    media = config_of(media_model, kv_transfer_config=transfer).model_config.multimodal_config
    assert (media.enable_mm_embeds, media.allow_missing_mm_embeddings) == (True, True)


@pytest.mark.parametrize(
    ("transfer", "is_taken"),
    [(multi(kvlane()), False), (BESIDE_PREFILL, False), (BESIDE_DECODE, True)],
)
def test_a_client_shifts_positions_only_for_another_connector(model, transfer, is_taken):
    engine = MultiEngine(model, transfer)
    engine.add("a", PROMPT, mrope_position_delta=-4)
    for_workers = engine.requests["a"].sampling_params.extra_args["kv_transfer_params"]
    assert ("mrope_position_delta" in for_workers) == is_taken


@pytest.mark.parametrize("transfer", ALONE)
def test_a_clients_token_ids_replace_the_chat_template_no_more_than_without(model, transfer):
    def taken_ids(transfer):
        config = config_of(model, kv_transfer_config=transfer)
        renderer = SimpleNamespace(
            config=config,
            model_config=config.model_config,
            validate_token_ids=lambda *_, **__: None,
        )
        request = SimpleNamespace(kv_transfer_params={"prompt_token_ids": [1, 2]})
        return online_renderer._reused_prompt_token_ids(request, renderer)

    assert taken_ids(transfer) == taken_ids(None)
    assert taken_ids(BESIDE_DECODE) == [1, 2]


def test_a_new_release_without_its_list_of_caches_is_refused(model, monkeypatch):
    monkeypatch.delattr(online_renderer, "_OFFLOAD_ONLY_CONNECTORS", raising=False)
    monkeypatch.setattr(type(VLLM), "version", "0.37.0")
    config_of(model, kv_transfer_config=sibling())
    with pytest.raises(ConfigError, match=r"vLLM 0\.37\.0 .* lacks .*_OFFLOAD_ONLY_CONNECTORS"):
        config_of(model)
