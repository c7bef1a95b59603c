"""Each setting that is judged to be in the key changes it, and ordinary settings do not."""

from __future__ import annotations

import copy
import pickle
import shutil
import time
from functools import partial, reduce

import pytest
import torch
from huggingface_hub import ResolvedRevision
from vllm import envs
from vllm.config import LoadConfig, LoRAConfig, MultiModalConfig, WeightTransferConfig
from vllm.config.attention import HiSparseConfig
from vllm.v1.attention.backends.registry import AttentionBackendEnum

from host_driver.integrations.vllm.keys import keyed_settings
from host_driver.integrations.vllm.keys.model_identity import departures_of
from host_driver.integrations.vllm.protocol.layer_forms import KEYED_OF_SPEC
from host_driver.integrations.vllm.tier.describe import KEYED_FOR_TIER, VARIABLES_FOR_TIER
from kvlane.errors import ConfigError
from tests.engines.vllm.real_config import changed, config_of, connector_key, folders_key, tier_key
from tests.engines.vllm.vllm_fields import installed_fields, verdicts

PATHS = {
    "VllmConfig": "",
    "ModelConfig": "model_config.",
    "MultiModalConfig": "model_config.multimodal_config.",
    "LoadConfig": "load_config.",
    "CacheConfig": "cache_config.",
    "AttentionConfig": "attention_config.",
    "LoRAConfig": "lora_config.",
    "SpeculativeConfig": "speculative_config.",
    "ParallelConfig": "parallel_config.",
}
OTHER_VALUES = {
    "additional_config": {"enable_kv_nz": True},
    "attention_backend": AttentionBackendEnum.TRITON_ATTN,
    "backend": AttentionBackendEnum.TRITON_ATTN,
    "backend_per_kind": {"mla_attention": AttentionBackendEnum.TRITON_MLA},
    "draft_load_config": LoadConfig(load_format="dummy"),
    "dtype": torch.float16,
    "hf_overrides": {"rope_theta": 1},
    "hisparse_config": HiSparseConfig(),
    "ignore_patterns": ["*.safetensors"],
    "kv_cache_dtype_skip_layers": ["0"],
    "load_format": "dummy",
    "lora_dtype": torch.float16,
    "media_io_kwargs": {"video": {"num_frames": 4}},
    "mm_encoder_fp8_scale_path": __file__,
    "mm_processor_kwargs": {"image_mean": [0.5]},
    "target_modules": ["k_proj"],
    "video_pruning_rate": 0.5,
    "weight_transfer_config": WeightTransferConfig(),
}
"""For other fields, a switch is turned, a number is raised, and a text is replaced."""
WITH_OWN_TEST = {
    "draft_model_config",
    "hf_config",
    "max_model_len",
    "model",
    "model_loader_extra_config",
    "revision",
    "seed",
}
COMMIT = "c0ffee" * 6 + "c0de"
KEYS = pytest.mark.parametrize("key", [connector_key, tier_key])
VERDICTS, INSTALLED = verdicts(), installed_fields()


def judged(kind, verdict):
    return sorted(INSTALLED[kind].intersection(VERDICTS[kind].get(verdict, ())) - WITH_OWN_TEST)


def paths_judged(verdict):
    return [path + name for kind, path in PATHS.items() for name in judged(kind, verdict)]


def with_other_value(config, path):
    value = reduce(getattr, path.split("."), config)
    other = not value if isinstance(value, bool) else value + 1 if isinstance(value, int) else "x"
    return changed(config, path, OTHER_VALUES.get(path.rpartition(".")[2], other))


@pytest.fixture(scope="module")
def plain(model):
    return config_of(model)


@pytest.fixture(scope="module")
def equipped(model):
    """An engine with every optional part at its defaults."""
    speculation = {"method": "draft_model", "model": str(model), "num_speculative_tokens": 2}
    config = config_of(model, speculative_config=speculation)
    config = changed(config, "lora_config", LoRAConfig())
    return changed(config, "model_config.multimodal_config", MultiModalConfig())


@KEYS
@pytest.mark.parametrize("path", paths_judged("key"))
def test_a_keyed_field_changes_the_key(equipped, key, path):
    assert key(with_other_value(equipped, path)) != key(equipped)


@pytest.mark.parametrize("path", paths_judged("key of the tier"))
def test_a_field_whose_outcome_a_tier_cannot_see_changes_its_key(equipped, path):
    assert tier_key(with_other_value(equipped, path)) != tier_key(equipped)


@pytest.mark.parametrize(
    ("key", "name"),
    [(connector_key, name) for name in judged("environment", "key")]
    + [(tier_key, name) for name in judged("environment", "key")]
    + [(tier_key, name) for name in judged("environment", "key of the tier")],
)
def test_a_keyed_variable_changes_the_key(plain, key, name, monkeypatch):
    keys = [key(plain)]
    for value in ("one", "another"):
        # Each variable has a grammar of its own, so its parser is replaced.
        monkeypatch.setitem(envs.environment_variables, f"VLLM_{name}", lambda value=value: value)
        monkeypatch.setenv(f"VLLM_{name}", value)
        keys.append(key(plain))
    assert len(set(keys)) == 3


def test_a_variable_that_is_set_to_its_default_keeps_the_keys(plain, monkeypatch):
    # vLLM sets some of them itself, as VLLM_USE_DEEP_GEMM_E8M0 for DeepSeek-V3.1.
    keys = connector_key(plain), tier_key(plain)
    for name, default in {**keyed_settings.KEYED_VARIABLES, **VARIABLES_FOR_TIER}.items():
        if default is not None and name in envs.environment_variables:
            assert getattr(envs, name) == default, name
            monkeypatch.setenv(name, str(int(default)) if isinstance(default, bool) else default)
    assert (connector_key(plain), tier_key(plain)) == keys


def test_the_verdicts_name_all_that_the_code_puts_into_keys():
    tables = {"key": keyed_settings.KEYED, "key of the tier": KEYED_FOR_TIER}
    kinds = {path.rstrip("."): kind for kind, path in PATHS.items()}
    for verdict, table in tables.items():
        for path, defaults in table.items():
            assert set(defaults) <= set(VERDICTS[kinds[path]][verdict])
    variables = {"key": keyed_settings.KEYED_VARIABLES, "key of the tier": VARIABLES_FOR_TIER}
    for verdict, names in variables.items():
        assert {f"VLLM_{name}" for name in VERDICTS["environment"][verdict]} == set(names)
    assert set(keyed_settings.KEYED_OF_DRAFT) <= set(VERDICTS["SpeculativeConfig"]["key"])
    assert set(KEYED_OF_SPEC) == set(VERDICTS["KVCacheSpec"]["key"])


def test_the_defaults_of_this_release_add_nothing_to_a_key(equipped):
    config = changed(equipped, "speculative_config", None)
    assert keyed_settings.changed_fields(config, KEYED_FOR_TIER) == {}
    assert departures_of(config, "", "") == {}


@pytest.mark.parametrize(
    "options",
    [
        {"enable_lora": True, "max_lora_rank": 64, "seed": 7, "enforce_eager": True},
        {"load_format": "safetensors", "max_model_len": 256, "served_model_name": "other"},
        {"speculative_config": {"method": "ngram", "num_speculative_tokens": 2}},
    ],
)
def test_ordinary_options_keep_the_keys(model, plain, options):
    config = config_of(model, **options)
    assert (connector_key(config), tier_key(config)) == (connector_key(plain), tier_key(plain))


@pytest.mark.parametrize(
    "options",
    [
        {"load_format": "dummy"},
        {"hf_overrides": {"rms_norm_eps": 0.5}},
        {"hf_overrides": lambda config: config.update({"rms_norm_eps": 0.5}) or config},
        {"quantization": "online", "quantization_config": {"linear": "fp8_per_tensor"}},
    ],
)
def test_engines_with_an_unusual_option_share_only_with_each_other(model, plain, options):
    first, second = (config_of(model, **copy.deepcopy(options)) for _ in range(2))
    for key in (connector_key, tier_key):
        assert key(plain) != key(first) == key(second)
        assert key(plain, weights_version="1") != key(first, weights_version="1")


@KEYS
@pytest.mark.parametrize(
    ("load_format", "path", "value"),
    [
        ("dummy", "model_config.seed", 7),
        ("tensorizer", "load_config.model_loader_extra_config", {"tensorizer_uri": "other"}),
    ],
)
def test_a_loaders_setting_counts_only_with_that_loader(plain, key, load_format, path, value):
    loading = changed(plain, "load_config.load_format", load_format)
    named = partial(key, weights_version="1")
    assert named(changed(loading, path, value)) != named(loading)
    assert key(changed(plain, path, value)) == key(plain)


@KEYS
@pytest.mark.parametrize("load_format", ["ipc_cache", "modelexpress", "npcache", "tensorizer"])
def test_weights_from_elsewhere_than_the_models_files_need_a_version(plain, key, load_format):
    with pytest.raises(ConfigError, match=f"from {load_format}; .*weights_version"):
        key(changed(plain, "load_config.load_format", load_format))


@KEYS
def test_the_longest_prompt_counts_where_it_selects_the_positions(plain, key):
    configuration = copy.deepcopy(plain.model_config.hf_config)
    configuration.rope_parameters = {"rope_type": "longrope"}
    config = changed(plain, "model_config.hf_config", configuration)
    assert key(changed(config, "model_config.max_model_len", 256)) != key(config)


@KEYS
@pytest.mark.parametrize("part", ["model_config", "speculative_config.draft_model_config"])
def test_other_weights_under_one_name_change_the_key(model, equipped, tmp_path, key, part):
    def key_after_start(config):
        return key(config), folders_key(changed(config, "instance_id", str(time.time_ns())))

    folder = shutil.copytree(model, tmp_path / "renamed")
    moved = changed(equipped, f"{part}.model", str(folder))
    assert key_after_start(moved) == key_after_start(equipped)
    weights = folder / "model.safetensors"
    weights.write_bytes(weights.read_bytes()[:-4] + b"news")
    assert key_after_start(moved) != key_after_start(equipped)


def online(config, commit=COMMIT, asked=None):
    # A worker gets its configuration pickled.
    revision = pickle.loads(pickle.dumps(ResolvedRevision(resolved=commit, initial=asked)))
    config = changed(config, "model_config.model", "some-body/model")
    return changed(config, "model_config.revision", revision)


def offline(config, cache, commit=COMMIT):
    folder = cache / "models--some-body--model" / "snapshots" / commit
    shutil.copytree(config.model_config.model, folder)
    return changed(config, "model_config.model", str(folder))


@KEYS
def test_a_hub_model_has_one_key_online_and_offline(plain, tmp_path, key):
    assert key(online(plain)) == key(offline(plain, tmp_path))
    assert key(online(plain)).model == "some-body/model"


@KEYS
@pytest.mark.parametrize("named", ["", "1"])
def test_another_revision_changes_the_key(plain, tmp_path, key, named):
    def key_of(config):
        return key(config, weights_version=named)

    assert key_of(online(plain)) != key_of(online(plain, "f" * 40, asked="old"))
    assert key_of(offline(plain, tmp_path)) != key_of(offline(plain, tmp_path, "f" * 40))
