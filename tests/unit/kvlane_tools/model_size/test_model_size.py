"""``kvlane size``: the figures of known models, each engine's blocks, and the refusals."""

from __future__ import annotations

import json
from itertools import product
from typing import Any

import pytest

from host_driver.integrations.vllm.protocol.groups import CacheGroup, CacheGroups
from host_driver.integrations.vllm.scheduler.request_params import RequestParams
from host_driver.integrations.vllm.scheduler.saves import new_blocks
from host_driver.integrations.vllm.scheduler.tracked import Tracked
from kvlane.errors import ConfigError
from kvlane_tools.model_size.blocks import size_of
from kvlane_tools.model_size.layers import layers_of
from kvlane_tools.model_size.serving import EngineSetup
from tests.support.engines import model_configs as models
from tests.support.engines.model_configs import LLAMA_8B, LLAMA_70B, run_size, sized
from tests.support.engines.vllm_requests import FakeRequest

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30
UNKNOWN = LLAMA_8B | {"model_type": "novel"}


@pytest.mark.parametrize(
    ("config", "layers", "token_bytes"),
    [
        (LLAMA_8B, (32, 0, 0), 128 * KIB),
        (LLAMA_70B, (80, 0, 0), 320 * KIB),
        (models.GPT2, (12, 0, 0), 36 * KIB),
        (models.GPT2 | {"model_type": "opt", "n_layer": 40, "n_embd": 5120, "n_head": 40},
         (40, 0, 0), 800 * KIB),  # OPT-13B in the PagedAttention paper
        (models.DEEPSEEK_V3, (61, 0, 0), 70_272),  # "Insights into DeepSeek-V3", table 1
        (models.JAMBA, (4, 0, 28), 4 * GIB // (256 * KIB)),  # Jamba's paper: 4 GB for 256K tokens
        (models.MISTRAL_7B, (0, 32, 0), 128 * KIB),
        (models.MISTRAL_7B | {"sliding_window": None}, (32, 0, 0), 128 * KIB),
        (models.QWEN2_7B, (28, 0, 0), 56 * KIB),
        (models.QWEN2_7B | {"use_sliding_window": True, "max_window_layers": 21},
         (21, 7, 0), 56 * KIB),
        (models.GEMMA3_27B, (10, 52, 0), (80 + 416) * KIB),
        ({"text_config": {"model_type": "gemma3_text", "num_hidden_layers": 34}},
         (5, 29, 0), 136 * KIB),
        (models.GEMMA3N, (4, 16, 0), 40 * KIB),
        ({"model_type": "internvl_chat", "llm_config": LLAMA_8B}, (32, 0, 0), 128 * KIB),
        (models.GPT_OSS, (18, 18, 0), 72 * KIB),
        (models.QWEN3_NEXT, (12, 0, 36), 24 * KIB),
        (models.GRANITE_TINY, (4, 0, 36), 8 * KIB),
        (models.FALCON_H1, (36, 0, 36), 18 * KIB),
        (models.NEMOTRON_H, (4, 0, 24), 16 * KIB),
        (models.LFM2, (6, 0, 10), 12 * KIB),
        (models.NEMOTRON_ULTRA, (12, 0, 48), 12 * KIB),
        (models.DEEPSEEK_V32, (61, 0, 0), 61 * (1152 + 132)),
        (models.GLM_5, (78, 0, 0), 78 * (1152 + 132)),
        (models.GLM_52, (78, 0, 0), 78 * 1152 + 21 * 132),
        (models.GLM_52 | {"indexer_types": ["full", "shared"] * 39},
         (78, 0, 0), 78 * 1152 + 39 * 132),
        (models.GLM_5 | {"index_topk_pattern": "FSS" * 26}, (78, 0, 0), 78 * 1152 + 26 * 132),
        (models.DEEPSEEK_V4_FLASH, (41, 43, 0),
         3851 + 43 * 584 // 2 + 21 * 10 * KIB // 32 + 20 * 4 * KIB // 2),
        (models.DEEPSEEK_V41_FLASH, (4, 0, 0), (584 + 132) * 5 // 2),
        (models.GLM_53_FLASH, (11, 0, 34), 11 * (1024 + 132 // 4)),
        (models.KIMI_K3, (24, 0, 69), 24 * 1152),
        ({"model_type": "llama4", "text_config": models.LLAMA_4}, (48, 0, 0), 192 * KIB),
        (models.GEMMA4_26B, (5, 25, 0), (20 + 200) * KIB),
        (models.GEMMA4_26B | {"attention_k_eq_v": False}, (5, 25, 0), (80 + 200) * KIB),
        (models.GEMMA4_26B | {"num_kv_shared_layers": 12}, (3, 15, 0), (12 + 120) * KIB),
        (models.MINIMAX_M3, (60, 0, 0), 120 * KIB + 57 * 256),
        ({"model_type": "minimax_m3_vl",
          "text_config": {k: v for k, v in models.MINIMAX_M3.items() if k != "model_type"}},
         (60, 0, 0), 120 * KIB + 57 * 256),
        (models.MIMO_7B, (36, 0, 0), 144 * KIB),
        (models.MIMO_V2, (9, 39, 0), 9 * 2560 + 39 * 5120),
        (models.STEP_37, (12, 33, 0), 180 * KIB),
    ],
)  # fmt: skip
def test_layers_and_bytes_of_a_token(config: Any, layers: Any, token_bytes: int) -> None:
    found = sized(config)
    assert tuple(found["model"][kind] for kind in ("full", "windowed", "recurrent")) == layers
    assert found["token_bytes"] == token_bytes


@pytest.mark.parametrize(
    ("config", "options", "state_mib"),
    [
        (models.QWEN3_NEXT, "", 37.69),
        (models.QWEN3_NEXT, "--engine sglang", 73.69),
        (models.QWEN3_NEXT | {"mamba_ssm_dtype": "float32"}, "--ranks 2", 36.84),
        (models.GRANITE_TINY, "", 27.69),
        (models.GRANITE_TINY, "--ranks 4", 6.96),  # each rank has a copy of the one group
        (models.JAMBA, "", 8.31),
        (models.NEMOTRON_H, "", 97.41),
        (models.NEMOTRON_H | {"mamba_ssm_cache_dtype": "bfloat16"}, "", 49.41),
        (models.KIMI_K3, "--ranks 8", 53.57),
        (models.LFM2, "", 0.08),
    ],
)
def test_bytes_of_a_state(config: Any, options: str, state_mib: float) -> None:
    assert round(sized(config, *options.split())["state_bytes"] / MIB, 2) == state_mib


@pytest.mark.parametrize(
    ("config", "options", "block_bytes", "blocks", "tokens"),
    [
        (LLAMA_8B, "", 2 * MIB, 1, 32768),
        (LLAMA_8B, "--block-tokens 128", 16 * MIB, 1, 32768),
        (LLAMA_8B, "--kv-dtype fp8", MIB, 1, 65536),
        (LLAMA_8B, "--engine lmcache", 32 * MIB, 1, 32768),
        (LLAMA_8B, "--engine sglang", 4 * MIB, 2, 32768),
        (LLAMA_8B, "--engine transformers", 2 * MIB, 1, 32768),
        (models.GPT2, "--engine transformers", 1152 * KIB, 1, 58240),
        (LLAMA_70B, "--ranks 4 --capacity 64GiB", 1280 * KIB, 4, 209_712),
        (LLAMA_70B, "--ranks 8", 640 * KIB, 8, 13104),
        (LLAMA_70B, "--ranks 16", 640 * KIB, 8, 13104),
        (models.DEEPSEEK_V3, "--ranks 8", 16 * 70_272, 1, 61008),
        (models.DEEPSEEK_V3, "--ranks 8 --engine sglang", 64 * 70_272, 1, 61056),
        (models.DEEPSEEK_V3, "--ranks 8 --engine lmcache", 256 * 70_272, 1, 60928),
        (models.QWEN3_NEXT, "--engine sglang", 768 * KIB, 2, 124_416),
        (models.QWEN3_NEXT, "", 544 * 24 * KIB, 1, 271 * 544),
        (models.GRANITE_TINY, "", 400 * 8 * KIB, 1, 920 * 400),
        (models.GPT_OSS, "", 576 * KIB, 1, 114_688),
        (models.GPT_OSS, "--engine transformers", 576 * KIB, 1, 114_688),
        (models.GEMMA3_27B, "", 1280 * KIB, 1, 31120),
        (models.DEEPSEEK_V32, "--kv-dtype fp8 --ranks 8", 64 * 61 * (656 + 132), 1, 89216),
        (models.GEMMA4_26B, "", 640 * KIB, 1, 90112),
        (models.MINIMAX_M3, "--ranks 8", 128 * (60 * 512 + 57 * 256), 8, 11776),
    ],
)
def test_blocks_of_an_engine(
    config: Any, options: str, block_bytes: int, blocks: int, tokens: int
) -> None:
    stored = sized(config, *options.split())["stored"]
    found = stored["block_bytes"], stored["blocks"], stored["capacity_tokens"]
    assert found == (block_bytes, blocks, tokens)


@pytest.mark.parametrize("engine", ["vllm", "sglang", "transformers"])
@pytest.mark.parametrize("prompt_tokens", [1, 2000, 50_000])
def test_the_capacity_holds_one_state_for_each_prompt(engine: str, prompt_tokens: int) -> None:
    options = f"--engine={engine}", f"--prompt-tokens={prompt_tokens}", "--capacity=1TiB"
    found = sized(models.QWEN3_NEXT, *options)
    stored = found["stored"]
    assert 0 <= stored["prompt_tokens"] - prompt_tokens < stored["block_tokens"]
    prompt_bytes = stored["prompt_tokens"] * found["token_bytes"] + found["state_bytes"]
    prompts = stored["capacity_tokens"] / stored["prompt_tokens"]
    assert prompts == pytest.approx(1024 * GIB / prompt_bytes, rel=0.002)


@pytest.mark.parametrize(
    "config",
    [models.DEEPSEEK_V4_PRO, models.MIMO_V2, models.GEMMA4_26B | {"sliding_window": 17}],
)
def test_the_counted_blocks_are_those_that_the_connector_saves(config: Any) -> None:
    stored = sized(config, "--capacity=1TiB")["stored"]
    each = tuple(
        CacheGroup(g["kind"], g["block_tokens"], g["reach_tokens"]) for g in stored["groups"]
    )
    groups = CacheGroups(each, hash_tokens=1)
    tokens = stored["prompt_tokens"]
    request = FakeRequest("a", tokens + 16, num_prompt_tokens=tokens + 16)
    saved = new_blocks(Tracked(request, groups, RequestParams(), b"", b""), tokens)
    nbytes = sum(len(blocks) * stored["groups"][at]["block_bytes"] for at, blocks in saved)
    assert stored["block_tokens"] == groups.hit_tokens
    assert stored["capacity_tokens"] == pytest.approx((1 << 40) / nbytes * tokens, rel=0.01)


FP8_CACHE = {"quantization_config": {"kv_cache_scheme": {"num_bits": 8, "type": "float"}}}


@pytest.mark.parametrize(
    ("config", "options", "flags"),
    [
        (LLAMA_8B, "", "--dtype bfloat16 --t"),
        (LLAMA_8B | FP8_CACHE, "", "--kv-cache-dtype fp8_e4m3 --t"),
        ({"text_config": LLAMA_8B | FP8_CACHE}, "--engine sglang", "--kv-cache-dtype fp8_e4m3"),
        (LLAMA_8B | FP8_CACHE, "--kv-dtype bfloat16", "--kv-cache-dtype bfloat16"),
        (LLAMA_8B | FP8_CACHE, "--kv-dtype float16 --engine lmcache", "--kv-cache-dtype float16"),
        (models.GLM_5, "", "--kv-cache-dtype bfloat16 --tensor-parallel-size 1 --block-size 64"),
        (models.GLM_5 | FP8_CACHE, "", "--kv-cache-dtype fp8_ds_mla"),
        (models.DEEPSEEK_V4_PRO, "", "fp8_ds_mla --tensor-parallel-size 1 --block-size 256"),
        (models.DEEPSEEK_V41_FLASH, "", "fp8_ds_mla --tensor-parallel-size 1 --block-size 64"),
        (models.GLM_53_FLASH, "--ranks 8", "bfloat16 --tensor-parallel-size 8 --block-size 640"),
        (models.GLM_53_FLASH, "--ranks 8 --kv-dtype fp8", "--kv-cache-dtype fp8_e4m3"),
        (models.GEMMA4_26B, "", "--block-size 16\n"),
        (models.LLAMA_4, "", "--disable-hybrid-kv-cache-manager"),
    ],
)
def test_the_settings_fix_what_the_sizes_assume(config: Any, options: str, flags: str) -> None:
    assert flags in run_size("-", *options.split(), stdin=json.dumps(config)).stdout


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in vars(models) if name.isupper()])
def test_a_damaged_field_gives_a_size_or_a_refusal(name: str) -> None:
    config = getattr(models, name)
    more = "per_layer_config", "quantization_config", "compress_rates", "indexer_types"
    for field, value in product([*config, *more], [None, 0, 1, 3, -1, "x", [], [[]], {"1": {}}]):
        try:
            cache = size_of(layers_of(config | {field: value}), EngineSetup("vllm", 1, GIB << 9, 0))
        except ConfigError:
            continue
        assert cache.token_bytes > 0, (field, value)


def test_the_limit_for_blocks_is_set_only_where_an_eighth_is_too_little() -> None:
    stored = sized(LLAMA_8B, "--engine", "lmcache", "--capacity", "128MiB")["stored"]
    assert stored["settings"]["kvlane emulate"] == "--capacity 128MiB --block-bytes 32MiB"


def test_the_table_has_the_figures_and_no_flag_for_windows() -> None:
    text = run_size("-", "--ranks", "2", stdin=json.dumps(models.GPT_OSS)).stdout
    assert "18 full, 18 with a window of 128" in text
    assert "36,864 bytes (36.0 KiB)" in text
    assert "--capacity 4GiB\n" in text
    assert "--tensor-parallel-size 2 --block-size 16\n" in text


@pytest.mark.parametrize(
    ("config", "engine", "reason"),
    [
        (models.MISTRAL_7B, "transformers", "only the last window"),
        (models.JAMBA, "lmcache", "does not know which blocks"),
        (models.GEMMA3N, "sglang", "does not know which blocks"),
        (models.DEEPSEEK_V32, "sglang", "the sizes are those in vLLM"),
        (models.GEMMA4_26B, "lmcache", "the sizes are those in vLLM"),
        (models.DEEPSEEK_V3, "transformers", "does not serve latent"),
        ({"text_config": LLAMA_8B}, "transformers", "more than text"),
        (LLAMA_8B | {"rope_scaling": {"type": "longrope"}}, "transformers", "prompt's length"),
    ],
)
def test_a_model_that_is_not_served_gets_no_settings(config: Any, engine: str, reason: str) -> None:
    text = run_size("-", "--engine", engine, stdin=json.dumps(config)).stdout
    assert reason in text
    assert "--block-bytes" not in text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("config", "options", "named"),
    [
        ({}, "", "'model_type' is missing"),
        (LLAMA_8B | {"model_type": "bert"}, "", "'model_type' is 'bert'"),
        (LLAMA_8B | {"model_type": "\x1b[2J[red]"}, "", r"'\x1b[2J[red]'"),
        (UNKNOWN | {"architectures": ["NovelForMaskedLM"]}, "", "an encoder has no KV cache"),
        (models.GPT2 | {"model_type": "novel"}, "", "an encoder has no KV cache"),
        (UNKNOWN | {"model_type": 7}, "", "'model_type' is 7"),
        (UNKNOWN | {"kv_lora_rank": 512}, "", "'kv_lora_rank'"),
        (UNKNOWN | {"linear_num_key_heads": 16}, "", "'linear_num_key_heads'"),
        (UNKNOWN | {"layer_types": ["linear_attention"] * 32}, "", "no layer 'linear_attention'"),
        (UNKNOWN | {"hybrid_layer_pattern": [0, 1] * 16}, "", "'hybrid_layer_pattern'"),
        (UNKNOWN | {"full_attention_interval": 4}, "", "'full_attention_interval'"),
        (UNKNOWN | {"num_hidden_layers": None}, "", "'num_hidden_layers'"),
        (LLAMA_8B | {"is_encoder_decoder": True}, "", "'is_encoder_decoder'"),
        (LLAMA_8B | {"is_causal": False}, "", "'is_causal'"),
        (LLAMA_8B | {"kv_lora_rank": 512}, "", "'kv_lora_rank'"),
        (LLAMA_8B | {"mamba_d_state": 16}, "", "'mamba_d_state'"),
        (models.DEEPSEEK_V3 | {"index_topk": 2048}, "", "'index_topk'"),
        (LLAMA_8B | {"layer_types": ["mamba"] * 32}, "", "no layer 'mamba'"),
        (LLAMA_8B | {"layer_types": ["full_attention"]}, "", "'layer_types'"),
        (models.NEMOTRON_H | {"hybrid_override_pattern": "X" * 52}, "", "'hybrid_override_patt"),
        (models.GRANITE_TINY | {"layer_types": None}, "", "'layer_types'"),
        (LLAMA_8B | {"num_hidden_layers": 10**9}, "", "'num_hidden_layers'"),
        (LLAMA_8B | {"num_key_value_heads": [8, 4]}, "", "'num_key_value_heads'"),
        (LLAMA_8B | {"head_dim": True}, "", "'head_dim'"),
        (LLAMA_8B | {"torch_dtype": "int8"}, "", "'torch_dtype'"),
        (LLAMA_8B | {"quantization_config": {"kv_cache_scheme": {"num_bits": 8}}}, "", "--kv-dt"),
        ({"llm_config": {"model_type": "llama"}}, "", "'llm_config.num_hidden_layers' is miss"),
        ({"text_config": {"model_type": "llama"}}, "", "'text_config.num_hidden_layers' is miss"),
        (models.GPT2 | {"model_type": "mixtral"}, "", "'num_key_value_heads' is missing"),
        (models.GEMMA4_26B | {"use_bidirectional_attention": "all"}, "", "decoders only"),
        (models.GEMMA4_26B | {"per_layer_config": {"5": {"head_dim": 8}}}, "", "equal heads"),
        (models.GEMMA4_26B | {"per_layer_config": {"5": {"skip": 1}}}, "", "'per_layer_config'"),
        (models.KIMI_K3 | {"dsa_config": {"index_topk": 8}}, "", "'dsa_config'"),
        (models.KIMI_K3 | {"linear_attn_config": {"kda_layers": [0]}}, "", "kda_layers' is [0]"),
        (models.GLM_5 | {"index_kpool": 4}, "", "'index_kpool'"),
        (models.GLM_5 | {"kv_lora_rank": 256}, "--kv-dtype fp8", "vectors of 320"),
        (models.DEEPSEEK_V4_FLASH | {"compress_ratios": [2] * 43}, "", "no layer 2"),
        (models.DEEPSEEK_V4_FLASH | {"compress_ratios": [4] * 43}, "", "both 4 and 128"),
        (models.DEEPSEEK_V4_FLASH | {"head_dim": 256}, "", "only for 512"),
        (models.DEEPSEEK_V4_FLASH, "--kv-dtype bfloat16", "omit --kv-dtype"),
        (models.DEEPSEEK_V4_FLASH, "--block-tokens 512", "blocks of 256"),
        (models.DEEPSEEK_V41_FLASH, "--block-tokens 256", "blocks of 64"),
        (models.DEEPSEEK_V41_FLASH | {"compress_ratios": [4] * 40}, "", "no layer 4"),
        (models.DEEPSEEK_V41_FLASH | {"kv_source_layer_ids": [40]}, "", "from 0 to 39"),
        (models.DEEPSEEK_V41_FLASH | {"kv_source_layer_ids": [3]}, "", "must include"),
        (models.GLM_53_FLASH | {"index_kpool": 16}, "", "only for 4"),
        (models.GLM_53_FLASH, "--block-tokens 200", "blocks of 128"),
        (models.DEEPSEEK_V32, "--block-tokens 16", "blocks of 64"),
        (models.MINIMAX_M3, "--pipeline int8", "not an indexer's cache"),
        (models.MIMO_V2, "--pipeline int8", "not heads of several sizes"),
        (LLAMA_8B | FP8_CACHE, "--kv-dtype float32", "give --kv-dtype bfloat16"),
        (LLAMA_8B, "--ranks 3", "8 KV heads"),
        (LLAMA_8B, "--ranks 64", "32 attention heads"),
        (LLAMA_8B, "--ranks 2 --engine transformers", "one rank"),
        (LLAMA_8B, "--capacity 1MiB", "take 2MiB"),
        (LLAMA_8B, "--block-tokens 16384", "lower --block-tokens"),
        (LLAMA_8B, "--kv-dtype fp8 --pipeline int8", "not fp8"),
        (LLAMA_8B, "--pipeline fast --engine lmcache", "does not fit lmcache"),
        (LLAMA_8B, "--pipeline strong:9 --ranks 2", "does not fit several ranks"),
        (models.QWEN3_NEXT, "--engine sglang --pipeline int8", "not recurrent states"),
    ],
)
def test_a_refusal_names_its_cause(config: Any, options: str, named: str) -> None:
    result = run_size("-", *options.split(), stdin=json.dumps(config))
    assert (result.exit_code, result.stdout) == (2, "")
    assert named in result.stderr


@pytest.mark.parametrize(
    ("config", "layers", "token_bytes"),
    [
        (UNKNOWN, (32, 0), 128 * KIB),
        (UNKNOWN | {"head_dim": 64}, (32, 0), 64 * KIB),
        ({"model_type": "novel_vl", "text_config": UNKNOWN}, (32, 0), 128 * KIB),
        (models.GPT2 | {"model_type": "novel", "architectures": ["NovelForCausalLM"]},
         (12, 0), 36 * KIB),
        (UNKNOWN | {"layer_types": ["sliding_attention", "full_attention"] * 16,
                    "sliding_window": 128}, (16, 16), 128 * KIB),
    ],
)  # fmt: skip
def test_an_unknown_type_with_the_usual_fields_is_estimated(
    config: dict[str, Any], layers: tuple[int, int], token_bytes: int
) -> None:
    facts = sized(config)
    assert (facts["model"]["full"], facts["model"]["windowed"]) == layers
    assert (facts["token_bytes"], facts["is_estimate"]) == (token_bytes, True)
    assert "This is an estimate" in run_size("-", stdin=json.dumps(config)).stdout


def test_a_known_type_is_no_estimate() -> None:
    assert sized(LLAMA_8B)["is_estimate"] is False
    assert "estimate" not in run_size("-", stdin=json.dumps(LLAMA_8B)).stdout


def test_a_calibrated_step_counts_its_typical_size_and_states_a_limit_for_the_full_one() -> None:
    said = run_size("-", "--capacity=8MiB", "--pipeline=strong", stdin=json.dumps(LLAMA_8B)).stdout
    assert "--block-bytes 2052KiB" in said
    assert " 384" in said  # tokens; 64 fit without the step


def test_the_index_of_the_ssds_is_given_alone_and_in_a_cluster() -> None:
    files = sized(LLAMA_8B, "--nvme-capacity=128TB")["nvme"]
    assert files["member_index_bytes"] - files["index_bytes"] == 72 * files["blocks"]
    assert 0.9 * files["blocks"] < files["usable_blocks"] < files["blocks"]
    assert (round(files["index_bytes"] / 1e9), round(files["member_index_bytes"] / 1e9)) == (13, 18)


@pytest.mark.slow
def test_a_configuration_that_lists_9_mb_of_tensors_is_read() -> None:
    listed = {"quantization_config": {"ignore": ["model.layers.0.mlp.up_proj"] * 320_000}}
    assert sized(LLAMA_8B | listed) == sized(LLAMA_8B)
