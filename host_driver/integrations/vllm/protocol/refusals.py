"""The ways to run vLLM that kvlane refuses at the start, each with its cause and remedy.

Models and caches that kvlane cannot restore are refused where they are read.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from vllm.utils.hashing import get_hash_fn_by_name
from vllm.v1.core.kv_cache_utils import resolve_none_hash_seed

from host_driver.integrations.releases import VLLM
from kvlane.errors import ConfigError


class Refusal(NamedTuple):
    """A test of vLLM's configuration, and the error if it holds."""

    applies: Callable[[Any], object]
    message: str


def refuse(engine: Any, *tables: list[Refusal]) -> None:
    """Raise ``ConfigError`` for the first row that applies to a ``VllmConfig``."""
    for table in tables:
        for row in table:
            if row.applies(engine):
                raise ConfigError(row.message.format(engine=engine))


def require_layers_in_each_group(cache: Any) -> None:
    """Refuse a pipeline stage that has no part in some group's blocks."""
    if not all(group.layer_names for group in cache.kv_cache_groups):
        raise ConfigError(
            "a pipeline stage has no layer of one of the KV cache's groups, and kvlane needs a "
            "part of each block from every stage; use fewer stages, or move layers with "
            "VLLM_PP_LAYER_PARTITION"
        )


def _has_unstable_hashes(engine: Any) -> bool:
    hash_function = get_hash_fn_by_name(engine.cache_config.prefix_caching_hash_algo)
    return bool(resolve_none_hash_seed(hash_function) != resolve_none_hash_seed(hash_function))


FOR_ALL = [
    # Data-parallel ranks count too: one that waits for a load skips a step that the others take.
    Refusal(
        lambda engine: (
            engine.parallel_config.distributed_executor_backend == "external_launcher"
            and engine.parallel_config.world_size > 1
        ),
        "under external_launcher all ranks must take equal steps, but kvlane's answers reach each "
        "rank at another time; give each engine one rank, or use --distributed-executor-backend mp",
    ),
]

FOR_CONNECTOR = [
    Refusal(
        _has_unstable_hashes,
        "with --prefix-caching-hash-algo {engine.cache_config.prefix_caching_hash_algo} each "
        "process draws a seed of its own, so engines share no blocks; set PYTHONHASHSEED for all, "
        "or use sha256",
    ),
]

FOR_BY_LAYER = [
    Refusal(
        lambda engine: engine.max_concurrent_batches > 1,
        "this engine's steps overlap, so with by_layer it would emit a token that builds on a "
        "missing block; turn by_layer off, or pass --no-async-scheduling and use no pipeline "
        "parallelism",
    ),
    # vLLM grants the connector's wish for piecewise graphs, but may take that back.
    Refusal(
        lambda engine: engine.compilation_config.cudagraph_mode.has_full_cudagraphs(),
        "a full CUDA graph cannot wait for a layer, and this model or a pass such as "
        "fuse_attn_quant has made the graphs full; turn by_layer off, or pass --enforce-eager",
    ),
    # The plugin sets the policy in time. The connector comes after the workers have read it.
    Refusal(
        lambda engine: (
            engine.model_config.enable_prompt_embeds
            and engine.kv_transfer_config.kv_load_failure_policy != "recompute"
        ),
        "with by_layer a failed load needs the prompt's embeddings again, which vLLM would have "
        'freed; set "kv_load_failure_policy": "recompute"',
    ),
]

FOR_TIER = [
    Refusal(
        lambda engine: engine.parallel_config.nnodes_within_dp > 1,
        "the tier sees vLLM's CPU cache only on its own machine, but this engine's ranks are on "
        "several; use the connector",
    ),
    # From 0.36 on, vLLM's workers compare their machines, and refuse this themselves.
    Refusal(
        lambda engine: (
            engine.parallel_config.distributed_executor_backend == "ray"
            and engine.parallel_config.world_size > 1
            and VLLM.is_before("0.36")
        ),
        "the tier sees vLLM's CPU cache only on its own machine, and Ray may put ranks on others; "
        "use --distributed-executor-backend mp, vLLM 0.36 or the connector",
    ),
]
