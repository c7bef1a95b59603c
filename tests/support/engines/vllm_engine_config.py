"""The configuration of a vLLM engine as far as kvlane reads it, without vLLM."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from host_driver.integrations.vllm.keys.describe import describe_rank
from host_driver.integrations.vllm.protocol.settings import ConnectorSettings
from kvlane.namespace import Namespace


class ModelConfig(SimpleNamespace):
    """A configuration of transformers, as far as it is read."""

    def to_dict(self) -> dict[str, Any]:
        """An engine's whole configuration."""
        return dict(vars(self))


def engine() -> Any:
    """An engine with a model from a hub, on two ranks."""
    return SimpleNamespace(
        model_config=SimpleNamespace(
            model="somebody/model",
            dtype="bfloat16",
            quantization=None,
            use_mla=False,
            get_total_num_kv_heads=lambda: 8,
            hf_config=ModelConfig(rope_theta=10_000, _commit_hash="c0ffee"),
        ),
        parallel_config=SimpleNamespace(
            tensor_parallel_size=2,
            pipeline_parallel_size=1,
            decode_context_parallel_size=1,
            prefill_context_parallel_size=1,
            cp_kv_cache_interleave_size=1,
        ),
        cache_config=SimpleNamespace(
            cache_dtype="auto",
            block_size=16,
            prefix_caching_hash_algo="sha256",
            enable_prefix_caching=True,
        ),
    )


def describe(engine: Any, cache: Any, settings: Any = None, **changes: Any) -> Namespace:
    """The namespace of one of its ranks."""
    known = {"engine_version": "1", "kernel": "CPU_ATTN vec", "num_layers": 4, "block_bytes": 64}
    ranks = {"pipeline_rank": 0, "tensor_rank": 0}
    settings = ConnectorSettings(target="there:1", **(settings or {}))
    return describe_rank(engine, cache, settings=settings, **{**known, **ranks, **changes})
