"""kvlane's plugin for vLLM makes LMCache hash other tokens for each LoRA adapter."""

from __future__ import annotations

import sys
from importlib import import_module
from types import SimpleNamespace

import pytest

from host_driver.integrations.private_parts.lmcache import LmcacheConnectorPart
from host_driver.integrations.vllm import plugin
from host_driver.integrations.vllm.patches.lmcache_lora import keep_adapters_apart
from tests.engines.removed_parts import removed

METADATA = "lmcache.integration.vllm.lmcache_mp_metadata"
TOKENS = list(range(600))


@pytest.fixture
def server(monkeypatch):
    """LMCache's real record of a request. vLLM cannot be installed beside SGLang."""
    core = type("EngineCore", (), {"add_lora": lambda self, lora_request: True})
    bases = dict.fromkeys(("KVConnectorMetadata", "KVConnectorWorkerMetadata"), object)
    for name, members in {
        "vllm.distributed.kv_transfer.kv_connector.v1.base": bases,
        "vllm.distributed.kv_events": {"KVConnectorKVEvents": object},
        "vllm.v1.utils": {"ConstantList": list},
        "vllm.v1.engine.core": {"EngineCore": core},
        "lmcache.integration.vllm.vllm_multi_process_adapter": {"LoadStoreOp": object},
    }.items():
        monkeypatch.setitem(sys.modules, name, SimpleNamespace(**members))
    tracker = import_module(METADATA).LMCacheMPRequestTracker
    monkeypatch.setattr(tracker, "__init__", tracker.__init__)
    keep_adapters_apart.cache_clear()
    transfer = SimpleNamespace(kv_connector="LMCacheMPConnector")
    engine = SimpleNamespace(model_config=True, lora_config=True, kv_transfer_config=transfer)
    plugin._note_files(engine)

    def hashed_tokens(lora):
        told = {"all_token_ids": TOKENS, "num_prompt_tokens": 500, "lora_request": lora}
        request = SimpleNamespace(request_id="1", cache_salt=None, sampling_params=None, **told)
        return tuple(tracker(request).get_token_ids())

    return SimpleNamespace(hashed_tokens=hashed_tokens, add_lora=core().add_lora)


def adapter_in(folder, number, weights):
    folder.mkdir(exist_ok=True)
    (folder / "adapter_config.json").write_text("{}")
    (folder / "adapter_model.safetensors").write_bytes(weights)
    return SimpleNamespace(lora_int_id=number, lora_path=str(folder), load_inplace=False)


def test_only_adapters_with_equal_files_share_chunks(server, tmp_path):
    loras = [adapter_in(tmp_path / str(n), n, each) for n, each in enumerate((b"a", b"a", b"b"))]
    plain, first, copy, other = map(server.hashed_tokens, (None, *loras))
    assert plain == tuple(TOKENS)
    assert first == copy
    assert len({each[:4] for each in (plain, first, other)}) == 3
    assert first[4:] == plain[4:]


def test_an_adapter_whose_files_have_changed_since_its_load_shares_nothing(server, tmp_path):
    assert server.add_lora(adapter_in(tmp_path, 1, b"old"))
    lora = adapter_in(tmp_path, 1, b"newer")
    assert server.hashed_tokens(lora) != server.hashed_tokens(lora)


@pytest.mark.usefixtures("server")
def test_a_release_that_lacks_a_part_stops_no_engine_before_its_server_is_known(caplog):
    keep_adapters_apart.cache_clear()
    with removed(LmcacheConnectorPart.HASHED_IDS):
        keep_adapters_apart()
    assert "LMCache's keys name no LoRA adapter" in caplog.text
