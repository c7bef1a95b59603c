"""Servers whose arguments change the pages' bytes have other keys, and plain ones keep theirs."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from tests.engines.sglang.host_pools import host_pool, latent_pool  # first, for its stand-in

# isort: split
from sglang.srt.environ import envs
from sglang.srt.lora.lora_registry import LoRARef
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig
from sglang.srt.mem_cache.utils import storage_namespace_seed
from sglang.srt.runtime_context import get_context
from sglang.srt.server_args import ServerArgs

from host_driver.emulated import EmulatedAgent, EmulatedOptions
from host_driver.integrations import folder_name
from host_driver.integrations.file_history import claim
from host_driver.integrations.sglang import weights as sglang_weights
from host_driver.integrations.sglang.arguments import (
    KEYED,
    KEYED_FOR_RAW_BYTES,
    KEYED_VARIABLES,
    unusual_arguments,
)
from kvlane.errors import ConfigError
from tests.engines.sglang.judged_arguments import JUDGED
from tests.engines.sglang.storages import attach, page_hashes
from tests.support.driver.driver_calls import start_agent
from tests.support.engines.hub_cache import download
from tests.support.waiting import wait_until

ARGUMENTS = set(ServerArgs.__struct_fields__)
STORAGE_FIELDS = {
    "in the key": "tp_rank tp_size pp_rank pp_size attn_cp_rank attn_cp_size dcp_rank dcp_size "
    "is_mla_model rank_replicated model_name extra_config logical_page_size is_page_first_layout",
    "refused": "tp_lcm_size should_split_heads unified_suffixes unified_chunk_spans "
    "unified_pool_plans",
    "no effect": "enable_storage_metrics dp_rank kv_sharded_store storage_writer_override",
}
YARN = {"rope_type": "yarn", "factor": 4.0}


@pytest.fixture(scope="module")
def agent() -> Iterator[EmulatedAgent]:
    running = start_agent(EmulatedOptions(capacity=16 << 20))
    yield running
    running.close()


@pytest.fixture
def server() -> Iterator[Any]:
    """Publish a server's default arguments; the result changes them, as SGLang does."""
    with get_context().override_server_args():
        yield lambda **changed: get_context().override("test", **changed)


def key_of(storage: Any) -> str:
    wait_until(lambda: storage._folder_names() is not None)
    return storage._keys("kv", page_hashes(1, "prompt"))[0].tobytes().hex()[:32]


def new_key(agent: EmulatedAgent, pool: Any = None, **changed: Any) -> str:
    with closing(attach(agent.control, pool or host_pool(), **changed)) as storage:
        return key_of(storage)


def digest(*, has_raw_bytes: bool = False) -> str:
    return unusual_arguments(has_raw_bytes=has_raw_bytes)


def test_every_server_argument_is_judged_once() -> None:
    judged = [*KEYED, *KEYED_FOR_RAW_BYTES, *JUDGED]
    assert len(judged) == len(set(judged))
    assert ARGUMENTS - set(judged) == set()


def test_every_field_of_the_storage_configuration_is_judged() -> None:
    judged = " ".join(STORAGE_FIELDS.values()).split()
    assert HiCacheStorageConfig.__dataclass_fields__.keys() - set(judged) == set()


def test_plain_servers_keep_the_keys_of_earlier_releases(
    agent: EmulatedAgent, tmp_path: Path
) -> None:
    (tmp_path / "model.safetensors").write_bytes(b"weights")
    (tmp_path / "config.json").write_text('{"rope_scaling": {"rope_type": "llama3"}}')
    usual = {"dtype": "bfloat16", "load_format": "safetensors", "context_length": 4096}
    usual |= {"device": "cuda", "attention_backend": "torch_native", "enable_lora": True}
    keys = [new_key(agent)]
    for arguments in ({}, usual, {"model_path": str(tmp_path)}):
        with get_context().override_server_args(**arguments):
            keys.append(new_key(agent))
    with get_context().override_server_args(kv_cache_dtype="fp8_e4m3", attention_backend="fa3"):
        keys.append(new_key(agent, host_pool(dtype=torch.uint8)))
    with get_context().override_server_args():
        keys.append(new_key(agent, latent_pool(), is_mla_model=True, tp_size=2))
    assert keys == [
        "ac8f6d71678f7a700b1ee73a7b717c6c",
        "1dd76b853367dcadeb7ff87218826618",
        "1dd76b853367dcadeb7ff87218826618",
        "30daa1fcffdd29be9d8a28c495a368f6",
        "11400ee85870fdebc32a7332b07868b8",
        "1717ec49a5844259b5bad520a200423a",
    ]


def test_each_keyed_argument_changes_the_digest(server: Any) -> None:
    assert digest(has_raw_bytes=True) == ""
    seen = set()
    for name in ARGUMENTS & {*KEYED, *KEYED_FOR_RAW_BYTES}:
        before = get_context().config_leaf(name)
        for value in ("one", "two"):
            server(**{name: [LoRARef(lora_path=value)] if name == "lora_paths" else value})
            assert bool(digest()) == (name in KEYED), name
            assert digest(has_raw_bytes=True) not in {"", *seen}, name
            seen.add(digest(has_raw_bytes=True))
        server(**{name: before})


def test_each_keyed_variable_changes_the_digest(monkeypatch: pytest.MonkeyPatch) -> None:
    known = [name for name in KEYED_VARIABLES if hasattr(envs, name)]
    assert len(known) > len(KEYED_VARIABLES) // 2
    for name in known:
        with monkeypatch.context() as patch:
            patch.setenv(name, "0" if getattr(envs, name).default is True else "1")
            assert digest(), name


@pytest.mark.parametrize(
    "changed",
    [
        {"json_model_override_args": json.dumps({"rope_scaling": YARN})},
        {"quantization": "fp8"},
        {"load_format": "dummy"},
        {"speculative_draft_model_path": "a/draft"},
        {"revision": "other"},
        {"weight_version": "2"},
        {"kv_cache_dtype": "fp8_e5m2"},
    ],
    ids=lambda changed: next(iter(changed)),
)
def test_an_argument_reaches_the_key(agent: EmulatedAgent, server: Any, changed: Any) -> None:
    plain = new_key(agent)
    server(**changed)
    assert new_key(agent) != plain


def test_a_hub_model_whose_branch_has_moved_has_other_keys(
    agent: EmulatedAgent, server: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    repository, keys = tmp_path / "models--a--model", []
    (repository / "refs").mkdir(parents=True)
    for commit in ("1" * 40, "2" * 40):
        (repository / "snapshots" / commit).mkdir(parents=True)
        (repository / "snapshots" / commit / "config.json").write_text("{}")
        (repository / "refs" / "main").write_text(commit)
        sglang_weights._weights_at.cache_clear()  # as in a new server
        server(model_path="a/model")
        keys.append(new_key(agent))
    server(model_path="a/model", revision="1" * 40)
    assert keys[1] != keys[0] == new_key(agent)


@pytest.mark.parametrize("name", ["model_path", "lora_paths", "speculative_draft_model_path"])
def test_other_weights_under_one_name_on_the_hub_change_the_key(
    agent: EmulatedAgent, server: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    def restarted() -> str:
        sglang_weights._weights_at.cache_clear()
        sglang_weights._folder_name_at.cache_clear()
        return new_key(agent)

    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    server(**{name: [LoRARef(lora_path="a/model")] if name == "lora_paths" else "a/model"})
    download(tmp_path, "1" * 40, b"first")
    first = restarted()
    weights = download(tmp_path, "2" * 40, b"second")
    second = restarted()
    weights.write_bytes(b"edited")
    assert len({first, second, restarted()}) == 3


@pytest.mark.parametrize(
    "source", [{"model_path": "s3://bucket/model"}, {"load_format": "remote_instance"}], ids=str
)
def test_weights_that_kvlane_cannot_read_need_a_version(
    agent: EmulatedAgent, server: Any, source: dict[str, str]
) -> None:
    server(**source)
    with pytest.raises(ConfigError, match="weights_version"):
        new_key(agent)
    server(weight_version="1")
    assert new_key(agent)


@pytest.mark.parametrize("file", ["model.safetensors", "config.json", "adapter_config.json"])
@pytest.mark.parametrize("name", ["model_path", "lora_paths", "speculative_draft_model_path"])
def test_files_that_change_under_one_path_change_the_key(
    agent: EmulatedAgent, server: Any, tmp_path: Path, name: str, file: str
) -> None:
    path = str(tmp_path)
    server(**{name: [LoRARef(lora_path=path)] if name == "lora_paths" else path})
    keys = []
    for content in "121":
        (tmp_path / file).write_text(content)
        sglang_weights._folder_name_at.cache_clear()  # as in a new server
        keys.append(new_key(agent))
    assert keys[1] != keys[0] == keys[2]


def test_a_folders_name_is_not_in_the_key(
    agent: EmulatedAgent, server: Any, tmp_path: Path
) -> None:
    keys, names = [], []
    for name, weights in (("first", "equal"), ("second", "equal"), ("tuned", "other")):
        (folder := tmp_path / name).mkdir()
        (folder / "model.safetensors").write_text(weights)
        server(model_path=str(folder), served_model_name=str(folder))
        with closing(attach(agent.control, host_pool(), model_name=f"{folder}-bf16")) as storage:
            keys.append(key_of(storage))
            names.append(storage._pools["kv"].namespace.model)
    assert keys[0] == keys[1] != keys[2]
    assert names[0] == names[1] != names[2]
    assert names[0].endswith("-bf16")


def test_pages_are_stored_once_the_folder_is_hashed(
    agent: EmulatedAgent, server: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(folder_name, "_START_WAIT_S", 0)
    (weights := tmp_path / "model.safetensors").write_text("weights")
    server(model_path=str(tmp_path))
    pool = host_pool()
    (name,) = page_hashes(1, "prompt")
    with ExitStack() as stack:
        with claim(weights):
            storage = stack.enter_context(closing(attach(agent.control, pool)))
            assert not storage.set(name, pool.get_dummy_flat_data_page())
        wait_until(lambda: storage.set(name, pool.get_dummy_flat_data_page()))
        assert storage.exists(name)


def test_sglang_hashes_a_requests_adapter_and_names_later_adapters_at_random() -> None:
    first, second = (LoRARef(lora_name="a", lora_path="a").lora_id for _ in range(2))
    assert len({storage_namespace_seed(each, None) for each in (None, first, second)}) == 3


def test_amds_generations_do_not_share_a_quantised_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    digests = {digest(has_raw_bytes=True)}
    gpu = SimpleNamespace()
    monkeypatch.setattr(torch.version, "hip", "7.0")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: gpu)
    for name in ("gfx942:xnack-", "gfx942:xnack+", "gfx950"):
        gpu.gcnArchName = name
        digests.add(digest(has_raw_bytes=True))
    assert len(digests) == 3
    assert digest() == ""


def test_weights_that_a_running_server_reloads_change_the_key(
    agent: EmulatedAgent, server: Any, tmp_path: Path
) -> None:
    keys = set()
    with closing(attach(agent.control, host_pool())) as storage:
        keys.add(key_of(storage))
        for weights in ("first", "retrained"):
            (tmp_path / "model.safetensors").write_text(weights)
            server(model_path=str(tmp_path), load_format="auto")
            keys.add(key_of(storage))
    assert len(keys) == 3
