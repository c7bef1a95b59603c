"""Small models with windows or recurrent layers, and random weights, which run on a CPU."""

from __future__ import annotations

from pathlib import Path

import torch
from transformers import AutoConfig, AutoModelForCausalLM

from tests.engines.make_model import make_tokenizer

_COMMON = {
    "vocab_size": 257,
    "hidden_size": 256,
    "intermediate_size": 256,
    "num_hidden_layers": 4,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "initializer_range": 0.15,
    "tie_word_embeddings": False,
    "bos_token_id": None,
    "eos_token_id": 256,
    "pad_token_id": 256,
}
_DELTA_NET = {
    "head_dim": 32,
    "layer_types": ["linear_attention"] * 3 + ["full_attention"],
    "linear_key_head_dim": 128,
    "linear_value_head_dim": 128,
    "linear_num_key_heads": 1,
    "linear_num_value_heads": 2,
}
_MAMBA = {
    "mamba_n_heads": 16,
    "mamba_d_head": 32,
    "mamba_d_state": 16,
    "mamba_n_groups": 1,
    "mamba_chunk_size": 32,
}
FORMS = {
    "gemma3_text": {
        "head_dim": 32,
        "sliding_window": 64,
        "layer_types": ["sliding_attention"] * 3 + ["full_attention"],
        "query_pre_attn_scalar": 32,
    },
    "gpt_oss": {
        "head_dim": 64,
        "sliding_window": 128,
        "num_local_experts": 4,
        "num_experts_per_tok": 2,
    },
    "qwen3_next": {
        **_DELTA_NET,
        "num_experts": 4,
        "num_experts_per_tok": 2,
        "moe_intermediate_size": 128,
        "shared_expert_intermediate_size": 128,
    },
    "lfm2": {
        "layer_types": ["conv", "conv", "full_attention", "conv"],
        "conv_dim": 256,
        "block_dim": 256,
        "block_ff_dim": 512,
        "block_auto_adjust_ff_dim": False,
        "tie_word_embeddings": True,
    },
    "granitemoehybrid": {
        **_MAMBA,
        "layer_types": ["mamba", "mamba", "attention", "mamba"],
        "num_local_experts": 0,
        "num_experts_per_tok": 0,
        "shared_intermediate_size": 256,
    },
    "qwen3_5_text": _DELTA_NET,
    "falcon_h1": {**_MAMBA, "head_dim": 32, "mamba_d_ssm": 512},
    "mistral": {"head_dim": 32, "sliding_window": 64},
}
"""By model type. Mistral has nothing but windows."""


def make_hybrid(model_type: str) -> torch.nn.Module:
    config = AutoConfig.for_model(model_type, **{**_COMMON, **FORMS[model_type]})
    torch.manual_seed(20)
    return AutoModelForCausalLM.from_config(config, dtype=torch.float32).eval()


def write_hybrid(model_type: str, folder: Path) -> Path:
    make_hybrid(model_type).save_pretrained(folder)
    make_tokenizer().save_pretrained(folder)
    return folder
