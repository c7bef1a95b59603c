"""The settings of vLLM that change a block's bytes, and that no field of a namespace holds.

A setting enters the key only where it differs from its default, so that ordinary engines keep
their keys when one is added here. A choice of precision is in the key; a choice between kernels
that only round differently is not. tests/engines/vllm/judged_fields.txt lists all other settings.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from hashlib import blake2b
from pathlib import Path
from typing import Any

Defaults = Mapping[str, Mapping[str, Any]]
"""The default of each field, by the path of its configuration in ``VllmConfig``."""

KEYED: Defaults = {
    "": {"additional_config": {}, "weight_transfer_config": None},
    "model_config": {
        "code_revision": None,
        "disable_sliding_window": False,
        "model_class_overrides": {},
        "model_impl": "auto",
        "model_weights": "",
        "quantization_config": None,
    },
    "model_config.multimodal_config": {
        "media_io_kwargs": {},
        "mm_encoder_attn_dtype": None,
        "video_pruning_method": "evs",
        "video_pruning_rate": None,
    },
    "cache_config": {
        "kv_cache_dtype_skip_layers": [],
        "replayssm_buffer_len": 16,
        "sliding_window_cache_dtype": None,
        "swa_bounded_replay": True,
        "use_kda_recoverssm": False,
        "use_replayssm": False,
    },
    "attention_config": {
        "backend_per_kind": {},
        "disable_flashinfer_q_quantization": False,
        "hisparse_config": None,
        "indexer_kv_dtype": "auto",
        "indexer_logits_dtype": "auto",
        "use_prefill_query_quantization": False,
    },
    "lora_config": {
        "enable_embedding_modules": False,
        "enable_mixed_moe_lora_format": False,
        "enable_moe_shared_loras": False,
        "enable_tower_connector_lora": False,
        "target_modules": None,
    },
}
KEYED_VARIABLES: Mapping[str, Any] = {
    "VLLM_B12X_MOE_FP4_FORCE_A16": False,
    "VLLM_BATCH_INVARIANT": False,
    "VLLM_CPU_INT4_W4A8": True,
    "VLLM_DEEPEPLL_NVFP4_DISPATCH": False,
    "VLLM_FLASHINFER_MOE_A2A_LOW_PRECISION_COMBINE": False,
    "VLLM_FP8_MOE_REQUANT": "none",
    "VLLM_FP8_MOE_REQUANT_ACT": "a8w4",
    "VLLM_HUMMING_INPUT_QUANT_CONFIG": None,
    "VLLM_HUMMING_ONLINE_QUANT_CONFIG": None,
    "VLLM_KIMI_K3_AUX_ATTN_RES_STREAM": False,
    "VLLM_MARLIN_INPUT_DTYPE": None,
    "VLLM_MEDIA_CONNECTOR": "http",
    "VLLM_MLA_DISABLE": False,
    "VLLM_MOE_ROUTING_SIMULATION_STRATEGY": "",
    "VLLM_PP_LAYER_PARTITION": None,
    "VLLM_ROCM_MUSE_MOE_ONLINE_QUANT": "",
    "VLLM_ROCM_QUICK_REDUCE_QUANTIZATION": "NONE",
    "VLLM_ROCM_SHUFFLE_KV_CACHE_LAYOUT": False,
    "VLLM_ROCM_USE_AITER_FP4BMM": None,
    "VLLM_ROCM_USE_AITER_FP8BMM": None,
    "VLLM_ROCM_USE_AITER_MOE_A4W4_DSV4": None,
    "VLLM_ROCM_USE_AITER_MOE_SITUV2": "auto",
    "VLLM_SSM_CONV_STATE_LAYOUT": None,
    "VLLM_USE_DEEP_GEMM_E8M0": True,
    "VLLM_USE_MODELSCOPE": False,
    "VLLM_VIDEO_LOADER_BACKEND": "opencv",
    "VLLM_XPU_INC_WNA16_BACKEND": "auto",
}
"""The default of each environment variable; None also where releases differ in it."""
KEYED_OF_DRAFT = (
    "attention_backend",
    "draft_tensor_parallel_size",
    "index_share_for_mtp_iteration",
    "kv_cache_dtype",
    "method",
    "num_speculative_tokens",
    "parallel_drafting",
    "speculator_options",
    "subfolder",
    "use_heterogeneous_vocab",
)
"""Fields of ``SpeculativeConfig``. They count only with a draft model, whose KV is in a block."""
_PLAIN_FORMATS = ("auto", "fastsafetensors", "hf", "instanttensor", "runai_streamer", "safetensors")
"""Load formats that read the model's usual files."""
_IGNORED_FILES = ["original/**/*"]


def unusual_settings(engine: Any) -> dict[str, Any]:
    """Return the keyed settings of a ``VllmConfig`` that are not at their defaults."""
    return {
        **changed_fields(engine, KEYED),
        **changed_variables(KEYED_VARIABLES),
        **unusual_loading(getattr(engine, "load_config", None), engine.model_config),
        **_adapter_type(engine),
        **_encoder_scales(engine),
    }


def changed_fields(engine: Any, defaults: Defaults) -> dict[str, Any]:
    """Return the fields that differ from their defaults. A release may lack any of them."""
    changed = {}
    for path, fields in defaults.items():
        part = _part_of(engine, path)
        for name, default in fields.items():
            if (value := getattr(part, name, None)) not in (None, default):
                changed[f"{path}.{name}"] = value
    return changed


def changed_variables(defaults: Mapping[str, Any]) -> dict[str, Any]:
    """Return vLLM's environment variables that are set to other values than their defaults."""
    variables = sys.modules.get("vllm.envs")
    if variables is None:
        return {}
    known = (name for name in defaults if name in variables.environment_variables)
    values = {name: getattr(variables, name) for name in known if variables.is_set(name)}
    return {name: value for name, value in values.items() if value != defaults[name]}


def unusual_loading(loading: Any, model: Any) -> dict[str, Any]:
    """Return the settings of a ``LoadConfig`` that give a model other weights than its files'."""
    if loading is None:
        return {}
    unusual: dict[str, Any] = {}
    if loading.load_format not in _PLAIN_FORMATS:
        unusual["load_format"] = loading.load_format, loading.model_loader_extra_config
    if loading.load_format == "dummy":
        unusual["seed"] = getattr(model, "seed", None)
    if loading.ignore_patterns not in (None, _IGNORED_FILES):
        unusual["ignore_patterns"] = loading.ignore_patterns
    return unusual


def _adapter_type(engine: Any) -> dict[str, Any]:
    dtype = getattr(_part_of(engine, "lora_config"), "lora_dtype", "auto")
    return {} if dtype in ("auto", engine.model_config.dtype) else {"lora_dtype": dtype}


def _encoder_scales(engine: Any) -> dict[str, Any]:
    media = _part_of(engine, "model_config.multimodal_config")
    if not (path := getattr(media, "mm_encoder_fp8_scale_path", None)):
        return {}
    return {"mm_encoder_fp8_scale_path": blake2b(Path(path).read_bytes()).hexdigest()}


def _part_of(engine: Any, path: str) -> Any:
    part = engine
    for name in filter(None, path.split(".")):
        part = getattr(part, name, None)
    return part
