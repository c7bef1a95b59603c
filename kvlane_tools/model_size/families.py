"""The values of ``model_type`` whose layers are known, and what their fields mean when absent.

A list of known types is the only safe rule: a new type may change its cache in any field.
"""

from __future__ import annotations

from typing import Any

LATENT = ("deepseek_v2", "deepseek_v3", "kimi_k2", "glm4_moe_lite", "minicpm3")
DELTA_NET = ("qwen3_next", "qwen3_5_text", "qwen3_5_moe_text")
CONVOLUTION = ("lfm2", "lfm2_moe")
RECURRENT = ("jamba", "nemotron_h", "falcon_h1", "granitemoehybrid", *DELTA_NET, *CONVOLUTION)

# A null head_dim is hidden_size / heads, and null KV heads are as many as the heads.
_GROUPED: dict[str, Any] = {"head_dim": None}
_UNGROUPED = _GROUPED | {"num_key_value_heads": None}
_GEMMA = {"head_dim": 256, "num_attention_heads": 8, "num_key_value_heads": 4}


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
    **_each("ministral3 nemotron_h", {}),
    **{name: {} for name in LATENT},
    **{name: {"full_attention_interval": 4} for name in DELTA_NET},
    "qwen3": {"head_dim": 128, "use_sliding_window": False},
    "mistral": _GROUPED | {"sliding_window": 4096},
    "gemma": {"head_dim": 256},
    "gemma2": _GEMMA | {"sliding_window": 4096, "sliding_window_pattern": 2},
    "gemma3_text": _GEMMA | {"sliding_window": 4096, "sliding_window_pattern": 6},
    "gemma3n_text": {
        "sliding_window": 512,
        "sliding_window_pattern": 5,
        "num_kv_shared_layers": 15,
    },
    "cohere2": _GROUPED | {"sliding_window": 4096, "sliding_window_pattern": 4},
    "olmo3": _UNGROUPED | {"sliding_window": 4096, "sliding_window_pattern": 4},
    "gpt_oss": {"sliding_window": 128, "sliding_window_pattern": 2},
}

OTHER_NAMES = {
    "num_hidden_layers": ("n_layer",),
    "num_attention_heads": ("n_head",),
    "hidden_size": ("n_embd", "n_embed"),
    "head_dim": ("attention_head_dim",),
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
"""The names that some types use for a field."""
