"""The arguments of an SGLang server that change a page's bytes without changing its shape.

Each counts only if its value is unusual, so that a plain server's keys do not depend on this list.
tests/engines/sglang/judged_arguments.py lists all other arguments.
"""

from __future__ import annotations

import json
from hashlib import blake2b
from pathlib import Path
from typing import Any

from host_driver.integrations.amd_gpus import amd_generation
from host_driver.integrations.downloads import CONFIG_FILE, model_folder
from host_driver.integrations.folder_name import BY_FILES
from host_driver.integrations.naming import weight_files
from host_driver.integrations.releases import SGLANG

with SGLANG.fitting():
    from sglang.srt.environ import envs
    from sglang.srt.runtime_context import get_context

_PLAIN_LOADERS = (
    *("auto", "safetensors", "fastsafetensors", "instanttensor", "runai_streamer"),
    *("pt", "npcache", "gguf", "mistral", "layered", "sharded_state", "presharded", "remote"),
)
"""Formats that load the weights of ``model_path`` as they are."""

KEYED: dict[str, tuple[object, ...]] = {
    # The weights and the model.
    "load_format": _PLAIN_LOADERS,
    "model_loader_extra_config": ("{}",),
    "json_model_override_args": ("{}",),
    "decrypted_config_file": (),
    "model_config_parser": ("auto",),
    "model_impl": ("auto", "sglang"),
    "model_checksum": (),
    "checkpoint_engine_wait_weights_before_ready": (),
    "lora_paths": (),
    "lora_target_modules": (),
    "experts_shared_outer_loras": (),
    "forward_hooks": (),
    "is_embedding": (),
    "training_free_loop": (),
    "inkling2_loop_num_passes": (),
    "inkling2_loop_share_cache": (),
    "dllm_algorithm": (),
    "dllm_algorithm_config": (),
    "enable_encoder_swa_bounded_replay": (),
    "enable_decoder_swa_bounded_replay": (),
    "enable_flashindexer": (),
    "hisparse_config": (),
    "uocr_doc_split": (),
    "uocr_doc_page_window": (1,),
    "mm_process_config": (),
    "enable_precise_embedding_interpolation": (),
    # Quantisation of weights and activations.
    "quantization": (),
    "quantization_param_path": (),
    "modelopt_quant": (),
    "modelopt_checkpoint_restore_path": (),
    "rl_quant_profile": (),
    "enable_quant_communications": (),
    "enable_w4a4_mxfp4_megamoe": (),
    "flashinfer_mxfp4_moe_precision": ("default",),
    "deepep_dispatcher_output_dtype": ("auto",),
    "flashinfer_a2a_dispatch_type": ("auto",),
    "kt_weight_path": (),
    "kt_method": ("AMXINT4",),
    "kt_num_gpu_experts": (),
    "kt_max_deferred_experts_per_token": (),
    # The types and the order of states and indices.
    "device": ("cuda", "cpu"),
    "mamba_ssm_dtype": (),
    "enable_int8_mamba_checkpoint": (),
    "indexer_kv_cache_dtype": (),
    "qsa_indexer_dtype": ("auto",),
    "enable_deepseek_v4_fp4_indexer": (),
    "enable_fp4_indexer": (),
    "enable_dsa_fp4_indexer": (),
    "c128_page_size": (16,),
    "enable_page_major_kv_layout": (),
    "enable_unified_memory": (),
    "enable_scattered_sconv": (),
    "cp_strategy": (),
    "cp_kv_layout": (),
    "enable_cp_tp_group_sharing": (),
    "enable_cp_decode_attn_tp": (),
    "enable_dsa_cache_layer_split": (),
    # A draft model's layers may be inside the main pool's pages.
    "speculative_algorithm": ("NGRAM",),
    "speculative_draft_model_path": (),
    "speculative_draft_model_revision": (),
    "speculative_draft_load_format": _PLAIN_LOADERS,
    "speculative_draft_model_quantization": (),
    "speculative_draft_kv_cache_dtype": (),
    "speculative_draft_window_size": (),
    "speculative_draft_sink_size": (),
    "speculative_dflash_draft_kv_ring": (),
    "decrypted_draft_config_file": (),
    "enable_multi_layer_eagle": (),
    "uno_lora_path": (),
}
"""Each argument's usual values. None, False and empty values are usual for all."""

_SCALING_BACKENDS = ("flashinfer", "fa3", "triton", "trtllm_mha", "dsa")
KEYED_FOR_RAW_BYTES: dict[str, tuple[object, ...]] = {
    "attention_backend": _SCALING_BACKENDS,
    "prefill_attention_backend": _SCALING_BACKENDS,
    "decode_attention_backend": _SCALING_BACKENDS,
    "speculative_draft_attention_backend": _SCALING_BACKENDS,
    "dsv4_attn_backend": ("auto",),
}
"""Backends pack a quantised cache in their own ways, and some ignore the checkpoint's scales."""

KEYED_VARIABLES = (
    "SGLANG_AITER_KV_CACHE_LAYOUT",
    "SGLANG_USE_HND_KVCACHE",
    "SGLANG_DSV4_KV_LAYOUT",
    "SGLANG_DSV4_COMPRESSED_KV_LAYOUT",
    "SGLANG_DSV4_UNIFIED_KV_FP8",
    "SGLANG_DSV4_COMPRESS_STATE_DTYPE",
    "SGLANG_MAMBA_CONV_DTYPE",
    "SGLANG_MAMBA_SSM_DTYPE",
    "SGLANG_MINIMAX_M3_AMD_KV_FORMAT",
    "SGLANG_OPT_MINIMAX_M3_FP8_INDEX_CACHE",
    "SGLANG_CPU_QUANTIZATION",
    "SGLANG_FP8_IGNORED_LAYERS",
    "SGLANG_FP4_IGNORED_LAYERS",
    "SGLANG_NVFP4_ONLINE_DENSE_LINEAR",
    "SGLANG_HUMMING_ONLINE_QUANT_CONFIG",
    "SGLANG_HUMMING_INPUT_QUANT_CONFIG",
)
"""Environment variables that select a layout or a quantisation."""

_PATH_ENDINGS = ("_path", "_file", "_profile", "_algorithm_config")
_DIGEST_BYTES = 16


def argument(name: str) -> Any:
    """Return an argument as SGLang has resolved it; None without a server, or in other releases."""
    try:
        return get_context().config_leaf(name)
    except ValueError:
        return None


def unusual_arguments(*, has_raw_bytes: bool) -> str:
    """Hash the unusual settings of this process's server; return "" if there are none."""
    keyed = KEYED | KEYED_FOR_RAW_BYTES if has_raw_bytes else KEYED
    unusual = {
        name: _comparable(name, value)
        for name, usual in keyed.items()
        if (value := argument(name)) and value not in usual
    }
    for name in KEYED_VARIABLES:
        variable = getattr(envs, name, None)
        if variable is not None and variable.get() != variable.default:
            unusual[name] = variable.get()
    if has_raw_bytes:
        unusual["gpu"] = amd_generation()
    unusual = {name: value for name, value in unusual.items() if value not in (None, "")}
    if not unusual:
        return ""
    text = json.dumps(unusual, sort_keys=True, default=str)
    return blake2b(text.encode(), digest_size=_DIGEST_BYTES).hexdigest()


def keyed_paths() -> list[str]:
    """Return the paths in the keyed arguments, whose content may change while they stay."""
    paths = [argument(name) for name in KEYED if name.endswith(_PATH_ENDINGS)]
    # A page's hash names these adapters by name and path, and those loaded later at random.
    paths += sorted(adapter.lora_path for adapter in argument("lora_paths") or ())
    return [str(path) for path in paths if path]


def download_of(path: str) -> Path | None:
    """Return the snapshot of a draft model or an adapter, if ``path`` is its name on the hub."""
    is_draft = path == argument("speculative_draft_model_path")
    revision = argument("speculative_draft_model_revision") if is_draft else None
    found = (model_folder(path, file, revision) for file in (CONFIG_FILE, "adapter_config.json"))
    return next((folder for folder in found if folder != Path(path)), None)


def _comparable(name: str, value: Any) -> Any:
    """Return an argument in a form that is equal on all hosts."""
    if name == "lora_paths":
        return sorted(_name_of(adapter.lora_path) for adapter in value)
    if isinstance(value, set):  # whose order differs between processes
        return sorted(value)
    return _name_of(value) if name.endswith(_PATH_ENDINGS) else value


def _name_of(path: str) -> str:
    """Hash a name. Local weights are named by their bytes, wherever they lie."""
    name = BY_FILES if weight_files(Path(path)) else path
    if download := download_of(path):  # a branch may later mean another commit
        name += f"@{download.name}"
    return blake2b(name.encode(), digest_size=_DIGEST_BYTES).hexdigest()
