"""Groups of the KV cache, made of the types that the installed release of vLLM has."""

from __future__ import annotations

from typing import Any

import torch
from vllm.v1 import kv_cache_interface
from vllm.v1.core import single_type_kv_cache_manager
from vllm.v1.kv_cache_interface import KVCacheConfig

POLICIES: dict[str, dict[str, int]] = {
    "FullAttention": {},
    "SlidingWindow": {"sliding_window": 64},
    "Mamba": {},
    "CircularBuffer": {},
    "SinkFullAttention": {"sink_len": 16},
}
"""Kinds by vLLM's names, and what each needs to be told."""


def cache_of(*kinds: str, blocks: int, block_tokens: int) -> KVCacheConfig:
    """A cache with a group of one layer for each kind."""
    groups = [_group(f"layer {i}", kind, block_tokens) for i, kind in enumerate(kinds)]
    cache = KVCacheConfig(blocks, [], groups, kv_cache_layout="LBHNC")
    if hasattr(cache, "global_kv_cache_groups"):
        # Since 0.36 the offloading needs the planner's account of the pipeline's stages.
        layers = frozenset(name for group in groups for name in group.layer_names)
        block_bytes = max((group.page_size_bytes for group in groups), default=0)
        cache.pipeline_stages = (kv_cache_interface.KVCacheStage(block_bytes, layers),)
        cache.global_kv_cache_groups = tuple(groups)
    return cache


def _group(layer: str, kind: str, block_tokens: int) -> Any:
    form = {"block_size": block_tokens, "num_kv_heads": 1, "head_size": 8, "dtype": torch.float32}
    is_new, policy = hasattr(kv_cache_interface, "KVCacheGroup"), POLICIES[kind]
    if kind == "Mamba":
        form = {"block_size": block_tokens, "shapes": ((512,),), "dtypes": (torch.float32,)}
        policy = {"enable_prefix_caching": True} if is_new else {"mamba_cache_mode": "align"}
    if is_new:
        # Since 0.35 the group's manager tells the kind, and no more the type of a specification.
        manager = getattr(single_type_kv_cache_manager, f"{kind}Manager")
        spec = getattr(kv_cache_interface, "MambaSpec" if kind == "Mamba" else "AttentionSpec")
        managed = manager.layer_config(spec(**form), **policy)
        return kv_cache_interface.KVCacheGroup.from_layers({layer: managed})
    spec = getattr(kv_cache_interface, f"{kind}Spec")(**form, **policy)
    return kv_cache_interface.KVCacheGroupSpec([layer], spec)
