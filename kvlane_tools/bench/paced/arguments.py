"""The arguments that start vLLM with the stand-in in place of a model. This module needs vLLM."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from kvlane_tools.bench.paced.pace import BLOCK_TOKENS, LONGEST_TOKENS
from kvlane_tools.bench.paced.stamps import VOCABULARY
from kvlane_tools.bench.paced.stand_in import HEAD_SIZE, LAYERS, StandInExecutor, StandInWorker

_MODEL = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "num_hidden_layers": LAYERS,
    "hidden_size": HEAD_SIZE,
    "head_dim": HEAD_SIZE,
    "num_attention_heads": 1,
    "num_key_value_heads": 1,
    "vocab_size": VOCABULARY,
    "max_position_embeddings": 2 * LONGEST_TOKENS,
}


def stand_in_arguments(
    folder: Path, blocks: int, worker: type[StandInWorker] = StandInWorker
) -> dict[str, Any]:
    """Write a model into ``folder``, and return the arguments of ``LLM`` or ``EngineArgs``.

    Engines of one folder share blocks.
    """
    if not (config := folder / "config.json").exists():
        config.write_text(json.dumps(_MODEL))
    return {
        "model": str(folder),
        "skip_tokenizer_init": True,
        "dtype": "float16",
        "enforce_eager": True,
        "block_size": BLOCK_TOKENS,
        "num_gpu_blocks_override": blocks,
        "worker_cls": f"{worker.__module__}.{worker.__name__}",
        "distributed_executor_backend": StandInExecutor,
    }
