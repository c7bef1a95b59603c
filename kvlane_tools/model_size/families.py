"""The values of ``model_type`` whose layers are known, and what their fields mean when absent.

A new type may change its cache in any field, so the size of an unknown type is only an estimate.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

FULL, WINDOWED, STATE, BOTH, NONE = "full", "windowed", "state", "both", "none"
INDEXED = "indexed"
"""Full attention, beside the keys of an indexer that picks the tokens to attend to."""
COMPRESSED = {f"compressed by {ratio}": ratio for ratio in (1, 2, 4, 128)}
"""One vector for so many tokens. The first three have an indexer, and the last two a window."""
BY_1, BY_2, BY_4, BY_128 = COMPRESSED

SPARSE_LATENT = ("deepseek_v32", "glm_moe_dsa")
COMPRESSING = ("deepseek_v4",)
REPLAYING = ("deepseek_v41", "deepseek_v41_text")
"""A few layers compress for all. vLLM computes the windows again after a hit, so none is stored."""
GLM_LINEAR = ("glm5_next", "glm5_next_text")
KIMI_LINEAR = ("kimi_linear",)
LLAMA_4 = ("llama4_text",)
GEMMA_4 = ("gemma4_text", "gemma4_unified_text")
MINIMAX_3 = ("minimax_m3", "minimax_m3_vl", "minimax_m3_vl_text")
MIMO_2 = ("mimo_v2_flash", "mimo_v2")
STEP = ("step3p5", "step3p7")
_DENSE_LATENT = ("deepseek_v2", "deepseek_v3", "kimi_k2", "glm4_moe_lite", "minicpm3")
LATENT = (*_DENSE_LATENT, *SPARSE_LATENT, *KIMI_LINEAR, *GLM_LINEAR)
DELTA_NET = ("qwen3_next", "qwen3_5_text", "qwen3_5_moe_text")
CONVOLUTION = ("lfm2", "lfm2_moe")
_MAMBA = ("jamba", "nemotron_h", "falcon_h1", "granitemoehybrid")
RECURRENT = (*_MAMBA, *DELTA_NET, *CONVOLUTION, *KIMI_LINEAR, *GLM_LINEAR)
_INDEXING = (*SPARSE_LATENT, *COMPRESSING, *REPLAYING, *GLM_LINEAR, *MINIMAX_3)
ONLY_IN_VLLM = (*_INDEXING, *KIMI_LINEAR, *LLAMA_4, *GEMMA_4, *MIMO_2)
"""Types whose cache each engine lays out in its own way, of which kvlane knows vLLM's."""

VLLM_BLOCK_TOKENS = {
    **dict.fromkeys((*SPARSE_LATENT, *REPLAYING), 64),
    **dict.fromkeys((*MINIMAX_3, *KIMI_LINEAR, *GLM_LINEAR), 128),
    **dict.fromkeys(COMPRESSING, 256),
}
"""vLLM's block is a multiple of this on NVIDIA's GPUs."""

# A null head_dim is hidden_size / heads, and null KV heads are as many as the heads.
_GROUPED: dict[str, Any] = {"head_dim": None}
_UNGROUPED = _GROUPED | {"num_key_value_heads": None}
_GEMMA = {"head_dim": 256, "num_attention_heads": 8, "num_key_value_heads": 4}
_GEMMA_4 = {"head_dim": 256, "global_head_dim": 512, "sliding_window_pattern": 6}


def _each(names: str, defaults: dict[str, Any]) -> dict[str, dict[str, Any]]:
    return dict.fromkeys(names.split(), defaults)


DEFAULTS: dict[str, dict[str, Any]] = {
    **_each("llama gpt2 gptj gpt_neox opt bloom phi phi3 olmo olmo2 olmoe cohere", _UNGROUPED),
    **_each("granite granitemoe granitemoehybrid", _UNGROUPED),
    **_each("mixtral starcoder2 phimoe internlm2 jamba falcon_h1 lfm2 lfm2_moe", _GROUPED),
    **_each(
        "qwen2 qwen2_moe qwen3_moe qwen2_vl qwen2_vl_text qwen2_5_vl qwen2_5_vl_text smollm3",
        _GROUPED | {"use_sliding_window": False},
    ),
    **_each("glm glm4 glm4_moe minimax_m2 seed_oss qwen3_vl_text qwen3_vl_moe_text", {}),
    **{name: {} for name in ("ministral3", *LATENT, *_INDEXING, *MIMO_2, *STEP)},
    **dict.fromkeys(LLAMA_4, _GROUPED),
    **{name: {"index_topk_freq": 1, "index_skip_topk_offset": 2} for name in SPARSE_LATENT},
    **{name: {"mamba_ssm_dtype": "float32"} for name in ("nemotron_h", *KIMI_LINEAR)},
    **{name: {"mamba_ssm_dtype": "float32", "index_kpool": 16} for name in GLM_LINEAR},
    **{name: {"full_attention_interval": 4} for name in DELTA_NET},
    "qwen3": {"head_dim": 128, "use_sliding_window": False},
    "mimo": _GROUPED | {"use_sliding_window": False},
    "mistral": _GROUPED | {"sliding_window": 4096},
    "gemma": {"head_dim": 256},
    "gemma2": _GEMMA | {"sliding_window": 4096, "sliding_window_pattern": 2},
    "gemma3_text": _GEMMA | {"sliding_window": 4096, "sliding_window_pattern": 6},
    "gemma3n_text": {
        "sliding_window": 512,
        "sliding_window_pattern": 5,
        "num_kv_shared_layers": 15,
    },
    "gemma4_text": _GEMMA_4 | {"sliding_window": 512},
    "gemma4_unified_text": _GEMMA_4 | {"sliding_window": 1024},
    "cohere2": _GROUPED | {"sliding_window": 4096, "sliding_window_pattern": 4},
    "olmo3": _UNGROUPED | {"sliding_window": 4096, "sliding_window_pattern": 4},
    "gpt_oss": {"sliding_window": 128, "sliding_window_pattern": 2},
}
UNKNOWN_DEFAULTS = _UNGROUPED

OTHER_NAMES = {
    "num_hidden_layers": ("n_layer",),
    "num_attention_heads": ("n_head",),
    "hidden_size": ("n_embd", "n_embed"),
    "head_dim": ("attention_head_dim",),
    "num_key_value_heads": ("num_attention_groups",),
    "index_head_dim": ("sparse_attention_config.sparse_index_dim",),
    "linear_num_heads": ("linear_attn_config.num_heads",),
    "linear_head_dim": ("linear_attn_config.head_dim",),
    "linear_conv_kernel_dim": ("linear_attn_config.short_conv_kernel_size",),
    "dtype": ("torch_dtype",),
    "layer_types": ("layers_block_type", "hybrid_override_pattern"),
    "sliding_window_pattern": ("_sliding_window_pattern",),
    "rope_parameters": ("rope_scaling",),
    "mamba_n_heads": ("mamba_num_heads",),
    "mamba_d_head": ("mamba_head_dim",),
    "mamba_d_state": ("ssm_state_size",),
    "mamba_n_groups": ("n_groups",),
    "mamba_d_conv": ("conv_kernel",),
    "mamba_ssm_dtype": ("mamba_ssm_cache_dtype",),
}
"""The names that some types use for a field. A dot leads into a nested object."""

_ATTENTION = {"full_attention": FULL, "sliding_attention": WINDOWED}
_HYBRID = {
    **_ATTENTION,
    **dict.fromkeys(("attention", "*"), FULL),
    **dict.fromkeys(("linear_attention", "mamba", "conv", "M"), STATE),
    **dict.fromkeys(("mlp", "moe", "-", "E"), NONE),
    "hybrid": BOTH,
}
_INDEXERS = {"full": INDEXED, "F": INDEXED, "shared": FULL, "S": FULL}
_MINIMAX_LAYERS = {
    "full_attention": FULL,
    **dict.fromkeys(("minimax_m3_sparse", "indexed_attention"), INDEXED),
}
_COMPRESSING_LAYERS = {
    "sliding_attention": WINDOWED,
    "compressed_sparse_attention": BY_4,
    "heavily_compressed_attention": BY_128,
}
_GLM_LAYERS = {
    "linear_attention": STATE,
    **dict.fromkeys(("deepseek_sparse_attention", "indexed_attention", "full_attention"), INDEXED),
}
USUAL_LAYER_LISTS: dict[str, dict[Any, str]] = {"layer_types": _ATTENTION}
_LISTS: dict[tuple[str, ...], dict[str, dict[Any, str]]] = {
    RECURRENT: {"layer_types": _HYBRID},
    GLM_LINEAR: {"layer_types": _GLM_LAYERS},
    REPLAYING: {"compress_ratios": {0: NONE, 1: BY_1, 2: BY_2}},
    SPARSE_LATENT: {"indexer_types": _INDEXERS, "index_topk_pattern": _INDEXERS},
    COMPRESSING: {
        "layer_types": _COMPRESSING_LAYERS,
        "compress_ratios": {0: WINDOWED, 4: BY_4, 128: BY_128},
    },
    MINIMAX_3: {
        "layer_types": _MINIMAX_LAYERS,
        "sparse_attention_config.sparse_attention_freq": {0: FULL, 1: INDEXED},
    },
    MIMO_2: {"hybrid_layer_pattern": {0: FULL, 1: WINDOWED}, "layer_types": _ATTENTION},
    # vLLM keeps a layer of chunked attention as it keeps full attention.
    LLAMA_4: {"layer_types": {"full_attention": FULL, "chunked_attention": FULL}},
}
LAYER_LISTS = {name: lists for names, lists in _LISTS.items() for name in names}
"""The fields that can list an unusual type's layers, and the kind that each entry means."""

_WIDTHS = {"head_dim": 512, "index_head_dim": 128}
_RATES = {name: COMPRESSED[kind] for name, kind in _COMPRESSING_LAYERS.items() if kind != WINDOWED}
_V4_RATES = {"compress_rates": _RATES, "compress_rate_csa": 4, "compress_rate_hca": 128}
FIXED_FIELDS: dict[str, Mapping[str, Any]] = {
    **dict.fromkeys(COMPRESSING, _WIDTHS | _V4_RATES),
    **dict.fromkeys(REPLAYING, _WIDTHS),
    **{name: {"index_kpool": 4, "qk_rope_head_dim": 0} for name in GLM_LINEAR},
}
"""The only values for which vLLM's kernels, and so its blocks, are known."""

CACHE_FIELDS = {
    r"kv_lora_rank": LATENT,
    r"v_head_dim": (*LATENT, *MIMO_2),
    r"mamba_|ssm_|linear_(conv|key|num|value|attn)|attn_layer_|conv_": RECURRENT,
    r"index_(head_dim|n_heads|topk)": _INDEXING,
    r"index_(skip_topk_offset|share_for_mtp)|indexer_types": (*SPARSE_LATENT, *GLM_LINEAR),
    r"index_kpool": GLM_LINEAR,
    r"(kv|index)_source_layer": REPLAYING,
    r"index_(block_size|local_blocks)|sparse_attention_config": MINIMAX_3,
    r"compress_rat": (*COMPRESSING, *REPLAYING),
    r"swa_": MIMO_2,
    r"attention_chunk_size": (*LLAMA_4, *MIMO_2),
    r"(num_)?global_(head|key)": GEMMA_4,
    r"per_layer_config": (*GEMMA_4, *STEP),
    r"index_|dsa_config|cross_attention|block_configs|multi_query|kv_channels": (),
    r"num_kv_heads|num_key_value_heads_": (),
}
"""The beginnings of fields that change a cache, and the types that may have them.

The first pattern that matches decides.
"""
UNUSUAL_FIELDS = (
    r"hybrid_|full_attention_interval|attn_type_list|layer_group_size|block_types|lru_width|"
    r"use_cla$|(num_)?loop(s|_num)$|total_ut_steps"
)
"""The beginnings of fields that tell of recurrent, sharing or repeated layers in a new type."""
