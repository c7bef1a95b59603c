"""The fields of some models that decide their caches, written from their published dimensions."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from click.testing import CliRunner, Result

from kvlane_tools.command_line.main import main


def model(family: str, layers: int, hidden: int, heads: int, kv_heads: int, **more: Any) -> Any:
    return {
        "model_type": family,
        "num_hidden_layers": layers,
        "hidden_size": hidden,
        "num_attention_heads": heads,
        "num_key_value_heads": kv_heads,
        "torch_dtype": "bfloat16",
        **more,
    }


def mamba(heads: int, head_dim: int, state: int) -> dict[str, int]:
    sizes = {"n_heads": heads, "d_head": head_dim, "d_state": state, "n_groups": 1, "d_conv": 4}
    return {f"mamba_{name}": value for name, value in sizes.items()}


LLAMA_8B = model("llama", 32, 4096, 32, 8)
LLAMA_70B = model("llama", 80, 8192, 64, 8)
GPT2 = {"model_type": "gpt2", "n_layer": 12, "n_embd": 768, "n_head": 12}
DEEPSEEK_V3 = model("deepseek_v3", 61, 7168, 128, 128, kv_lora_rank=512, qk_rope_head_dim=64)
MISTRAL_7B = model("mistral", 32, 4096, 32, 8, sliding_window=4096)
QWEN2_7B = model("qwen2", 28, 3584, 28, 4, sliding_window=131072, use_sliding_window=False)
GEMMA3_27B = {
    "model_type": "gemma3",
    "text_config": model("gemma3_text", 62, 5376, 32, 16, head_dim=128, sliding_window=1024),
}
GEMMA3N = model("gemma3n_text", 35, 2048, 8, 2, head_dim=256, num_kv_shared_layers=15)
GPT_OSS = model("gpt_oss", 36, 2880, 64, 8, head_dim=64, sliding_window=128) | {
    "layer_types": ["sliding_attention", "full_attention"] * 18
}
QWEN3_NEXT = model("qwen3_next", 48, 2048, 16, 2, head_dim=256) | {
    "linear_num_key_heads": 16,
    "linear_num_value_heads": 32,
    "linear_key_head_dim": 128,
    "linear_value_head_dim": 128,
    "linear_conv_kernel_dim": 4,
}
JAMBA = model("jamba", 32, 4096, 32, 8, attn_layer_period=8, attn_layer_offset=4) | {
    "mamba_expand": 2,
    "mamba_d_state": 16,
    "mamba_d_conv": 4,
}
GRANITE_TINY = model("granitemoehybrid", 40, 1536, 12, 4, **mamba(48, 64, 128)) | {
    "layer_types": (["mamba"] * 5 + ["attention"] + ["mamba"] * 4) * 4
}
FALCON_H1 = model("falcon_h1", 36, 1024, 8, 2, head_dim=64, **mamba(24, 64, 128))
NEMOTRON_H = model("nemotron_h", 52, 4096, 32, 8, attention_head_dim=128) | {
    "hybrid_override_pattern": "M-" * 24 + "*" * 4,
    "mamba_num_heads": 128,
    "mamba_head_dim": 64,
    "ssm_state_size": 128,
    "n_groups": 8,
    "conv_kernel": 4,
}
LFM2 = model("lfm2", 16, 2048, 32, 8, conv_L_cache=3) | {
    "layer_types": ["conv"] * 10 + ["full_attention"] * 6
}

NEMOTRON_ULTRA = model("nemotron_h", 108, 8192, 64, 2, head_dim=128) | {
    "num_hidden_layers": None,
    "layers_block_type": (["mamba", "moe"] * 4 + ["attention"]) * 12,
    "mamba_num_heads": 256,
    "mamba_head_dim": 64,
    "ssm_state_size": 128,
    "n_groups": 8,
    "conv_kernel": 4,
}
DEEPSEEK_V32 = DEEPSEEK_V3 | {
    "model_type": "deepseek_v32",
    "index_head_dim": 128,
    "index_n_heads": 64,
    "index_topk": 2048,
}
GLM_5 = DEEPSEEK_V32 | model("glm_moe_dsa", 78, 6144, 64, 64, index_n_heads=32)
GLM_52 = GLM_5 | {"index_topk_freq": 4, "index_skip_topk_offset": 3}
DEEPSEEK_V4_FLASH = model("deepseek_v4", 43, 4096, 64, 1, head_dim=512, sliding_window=128) | {
    "index_head_dim": 128,
    "compress_ratios": [0, 0, *[4, 128] * 20, 4, 0],
}
DEEPSEEK_V4_PRO = DEEPSEEK_V4_FLASH | {
    **model("deepseek_v4", 61, 7168, 128, 1),
    "compress_ratios": [128, 128, *[4, 128] * 29, 4, 0],
}
DEEPSEEK_V41_FLASH = model("deepseek_v41_text", 40, 5120, 64, 1, head_dim=512) | {
    "sliding_window": 128,
    "compress_ratios": [0, 0, *[2] * 18, *[1] * 20, 0, 0, 0],
    "kv_source_layer_ids": [2, 8, 14, 20],
    "index_source_layer_ids": [2, 8, 14, 20, 24, 28, 32, 36],
    "index_head_dim": 128,
    "index_n_heads": 32,
    "index_topk": 512,
}
GLM_53_FLASH = model("glm5_next_text", 45, 4096, 64, 64, kv_lora_rank=512, qk_rope_head_dim=0) | {
    "head_dim": 0,
    "v_head_dim": 256,
    "layer_types": ((["linear_attention"] * 3 + ["deepseek_sparse_attention"]) * 12)[:45],
    "linear_attn_config": {"num_heads": 64, "head_dim": 128, "short_conv_kernel_size": 4},
    "indexer_types": ["full"] * 45,
    "index_head_dim": 128,
    "index_n_heads": 32,
    "index_topk": 2048,
    "index_kpool": 4,
    "index_kpool_always_select_tail": True,
    "index_kpool_compress": True,
    "index_share_for_mtp_iteration": True,
    "indexer_rope_interleave": True,
}
KIMI_K3 = model("kimi_linear", 93, 7168, 96, 96, kv_lora_rank=512, qk_rope_head_dim=64) | {
    "linear_attn_config": {
        "kda_layers": [number for number in range(1, 93) if number % 4],
        "full_attn_layers": [*range(4, 93, 4), 93],
        "num_heads": 96,
        "head_dim": 128,
        "short_conv_kernel_size": 4,
    }
}
LLAMA_4 = model("llama4_text", 48, 5120, 40, 8, head_dim=128, attention_chunk_size=8192)
GEMMA4_26B = model("gemma4_text", 30, 2816, 16, 8, head_dim=256, sliding_window=1024) | {
    "global_head_dim": 512,
    "num_global_key_value_heads": 2,
    "attention_k_eq_v": True,
    "use_bidirectional_attention": "vision",
    "layer_types": (["sliding_attention"] * 5 + ["full_attention"]) * 5,
}
MINIMAX_M3 = model("minimax_m3_vl_text", 60, 6144, 64, 4, head_dim=128) | {
    "sparse_attention_config": {
        "sparse_index_dim": 128,
        "sparse_attention_freq": [0] * 3 + [1] * 57,
    }
}
MIMO_7B = model("mimo", 36, 4096, 32, 8, sliding_window=32768, use_sliding_window=False)
MIMO_V2 = model("mimo_v2_flash", 48, 4096, 64, 4, head_dim=192, v_head_dim=128) | {
    "sliding_window": 128,
    "sliding_window_size": 128,
    "attention_chunk_size": 128,
    "swa_num_attention_heads": 64,
    "swa_num_key_value_heads": 8,
    "swa_head_dim": 192,
    "swa_v_head_dim": 128,
    "hybrid_layer_pattern": [int(n > 0 and n % 6 != 5) for n in range(48)],
}
STEP_37 = {
    "model_type": "step3p5",
    "num_hidden_layers": 45,
    "hidden_size": 4096,
    "num_attention_heads": 64,
    "num_attention_groups": 8,
    "head_dim": 128,
    "sliding_window": 512,
    "num_nextn_predict_layers": 3,
    "layer_types": (["full_attention"] + ["sliding_attention"] * 3) * 12,
}


def run_size(*arguments: str | Path, stdin: str | None = None) -> Result:
    return CliRunner().invoke(main, ["size", *map(str, arguments)], input=stdin)


def sized(config: Any, *options: str) -> Any:
    result = run_size("-", "--json", *options, stdin=json.dumps(config))
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)
