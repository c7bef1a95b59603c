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


def run_size(*arguments: str | Path, stdin: str | None = None) -> Result:
    return CliRunner().invoke(main, ["size", *map(str, arguments)], input=stdin)


def sized(config: Any, *options: str) -> Any:
    result = run_size("-", "--json", *options, stdin=json.dumps(config))
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)
