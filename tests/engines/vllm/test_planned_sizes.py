"""``kvlane size`` prints the groups that vLLM's newest release plans with the printed flags."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.engines.unpacked import unpacked
from tests.support.engines import model_configs as models
from tests.support.repository import ROOT

SMALL = {"vocab_size": 256, "max_position_embeddings": 32768, "intermediate_size": 256}
"""Fields that vLLM needs and that shape no cache. Few experts keep the building short."""
EXPERTS = {"n_routed_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 128}
SPARSE = EXPERTS | {"first_k_dense_replace": 100}
KIMI = {
    "first_k_dense_replace": 100,
    "mla_use_nope": True,
    "q_lora_rank": 1536,
    "qk_nope_head_dim": 128,
    "v_head_dim": 128,
}
MIMO = {"moe_layer_freq": [0] * 48, "attention_bias": False, "layernorm_epsilon": 1e-5}
STEP = EXPERTS | {
    "moe_layers_enum": "1",
    "use_moe_router_bias": True,
    "moe_router_activation": "sigmoid",
    "need_fp32_gate": True,
    "moe_router_scaling_factor": 3.0,
    "norm_expert_weight": True,
}
V41 = EXPERTS | {
    "qk_rope_head_dim": 64,
    "q_lora_rank": 1280,
    "o_lora_rank": 1024,
    "o_groups": 8,
    "rms_norm_eps": 1e-20,
    "rope_theta": 10000,
    "compress_rope_theta": 160000,
    "rope_scaling": {"rope_type": "yarn", "factor": 16, "original_max_position_embeddings": 2048},
    "n_shared_experts": 1,
    "norm_topk_prob": True,
    "routed_scaling_factor": 1.5,
    "swiglu_limit": 10.0,
    "hc_mult": 4,
    "hc_sinkhorn_iters": 20,
    "hc_eps": 1e-6,
    "hidden_act": "silu",
    "scoring_func": "sqrtsoftplus",
    "topk_method": "noaux_tc",
}
GLM_53 = models.GLM_53_FLASH | {
    "mhc": True,
    "mla_use_nope": True,
    "pad_token_id": 0,
    "mlp_layer_types": ["dense"] * 45,
}
SHARING = models.GEMMA4_26B | {"attention_k_eq_v": False, "num_kv_shared_layers": 12}
CASES: dict[str, tuple[str, Any, str]] = {
    "DeepSeek-V3.2": ("DeepseekV32ForCausalLM", models.DEEPSEEK_V32 | SPARSE, ""),
    "GLM-5.2 in fp8": ("GlmMoeDsaForCausalLM", models.GLM_52 | SPARSE, "--kv-dtype=fp8"),
    "DeepSeek-V4-Flash": ("DeepseekV4ForCausalLM", models.DEEPSEEK_V4_FLASH | EXPERTS, ""),
    "DeepSeek-V4-Pro": ("DeepseekV4ForCausalLM", models.DEEPSEEK_V4_PRO | EXPERTS, ""),
    "DeepSeek-V4.1-Flash": ("DeepseekV41ForCausalLM", models.DEEPSEEK_V41_FLASH | V41, ""),
    "GLM-5.3-Flash": ("Glm5NextForCausalLM", GLM_53, ""),
    "GLM-5.3-Flash in fp8": ("Glm5NextForCausalLM", GLM_53, "--kv-dtype=fp8"),
    "Kimi K3": ("KimiLinearForCausalLM", models.KIMI_K3 | KIMI, ""),
    "Llama 4": ("Llama4ForCausalLM", models.LLAMA_4 | {"num_local_experts": 2}, ""),
    "Gemma 4": ("Gemma4ForCausalLM", models.GEMMA4_26B, ""),
    "Gemma 4 with shared layers": ("Gemma4ForCausalLM", SHARING, ""),
    "MiniMax M3": (
        "MiniMaxM3SparseForCausalLM",
        models.MINIMAX_M3 | {"moe_layer_freq": [0] * 60},
        "",
    ),
    "MiMo V2": ("MiMoV2FlashForCausalLM", models.MIMO_V2 | MIMO, ""),
    "Step 3.7": ("Step3p5ForCausalLM", models.STEP_37 | STEP, ""),
    "Nemotron 3 Ultra": ("NemotronHForCausalLM", models.NEMOTRON_ULTRA | EXPERTS, ""),
}


def flags_of(printed: str) -> dict[str, Any]:
    """Turn printed flags into the fields of vLLM's ``EngineArgs``."""
    flags = {}
    for flag in printed.split("--")[1:]:
        name, _, value = flag.strip().partition(" ")
        flags[name.replace("-", "_")] = int(value) if value.isdigit() else value or True
    return flags


def write_case(folder: Path, name: str) -> list[list[Any]]:
    """Write a model's folder, and return the groups that ``kvlane size`` gives it."""
    architecture, config, options = CASES[name]
    config = {field: value for field, value in (SMALL | config).items() if value is not None}
    if config["model_type"] == "deepseek_v41_text":  # vLLM reads it only in its published form
        config = {"model_type": "deepseek_v41", "text_config": config}
    stored = models.sized(config, "--capacity=64GiB", *options.split())["stored"]
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(config | {"architectures": [architecture]}))
    (folder / "flags.json").write_text(json.dumps(flags_of(stored["settings"]["vllm"])))
    return sorted([*group.values()] for group in stored["groups"])


@pytest.fixture(scope="module")
def groups(tmp_path_factory: pytest.TempPathFactory) -> dict[str, tuple[Any, Any]]:
    """kvlane's groups and vLLM's for each model. One process builds them all."""
    release, root = unpacked("vllm"), tmp_path_factory.mktemp("models")
    folders = {name: root / str(number) for number, name in enumerate(CASES)}
    sized = {name: write_case(folder, name) for name, folder in folders.items()}
    variables = {
        "PYTHONPATH": str(release),
        "VLLM_TARGET_DEVICE": "cpu",
        "GLOO_SOCKET_IFNAME": "lo",
        "VLLM_CACHE_ROOT": str(root),
        "VLLM_HOST_IP": "127.0.0.1",
    }
    ended = subprocess.run(
        [sys.executable, "-m", "tests.engines.vllm.planned_groups", *folders.values()],
        cwd=ROOT,
        env=os.environ | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert ended.returncode == 0, ended.stdout
    return {
        name: (sized[name], sorted(json.loads((folder / "groups.json").read_text())))
        for name, folder in folders.items()
    }


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_the_groups_are_those_that_vllm_plans(
    groups: dict[str, tuple[Any, Any]], name: str
) -> None:
    sized, planned = groups[name]
    assert sized == planned
