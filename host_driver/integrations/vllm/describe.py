"""Builds the namespace of one rank's blocks. Each worker sends its own to the scheduler."""

from __future__ import annotations

import json
from dataclasses import replace
from hashlib import blake2b
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from host_driver.integrations.engine_pipeline import quantiser_of
from host_driver.integrations.naming import files_digest, named_by_content
from host_driver.integrations.vllm.groups import STATE, CacheGroups, groups_of, spec_of
from host_driver.integrations.vllm.settings import ConnectorSettings
from kvlane.errors import ConfigError
from kvlane.namespace import Namespace

_IGNORED_FIELDS = ("_name_or_path", "transformers_version")
"""Configuration fields that do not identify the model."""
_BY_LONGEST_PROMPT = '"longrope"'
"""A position encoding whose factors vLLM selects by ``--max-model-len``."""


def describe_rank(  # noqa: PLR0913 - each is known in another place
    engine: Any,
    cache: Any,
    *,
    settings: ConnectorSettings,
    engine_version: str,
    kernel: str,
    num_layers: int,
    block_bytes: int,
    pipeline_rank: int,
    tensor_rank: int,
) -> Namespace:
    """Describe a rank from vLLM's configuration, its cache configuration and attention kernel."""
    groups, model, parallel = groups_of(engine, cache), engine.model_config, engine.parallel_config
    pairs = zip(groups.each, cache.kv_cache_groups, strict=True)
    attention = [spec_of(group) for each, group in pairs if each.kind != STATE]
    if len(attention) < len(groups.each) and (step := quantiser_of(settings.driver.pipeline)):
        raise ConfigError(f"{step} cannot quantise recurrent states; remove it from pipeline")
    spec = attention[0] if attention else SimpleNamespace(dtype="", num_kv_heads=0, head_size=0)
    described = Namespace(
        model=Path(model.model).name if Path(model.model).exists() else model.model,
        weights_version=weights_of(model, settings.weights_version),
        kv_dtype=f"{str(spec.dtype).removeprefix('torch.')} of {model.dtype}",
        quantization=f"{engine.cache_config.cache_dtype}/{model.quantization or ''}",
        layout=f"{cache.kv_cache_layout}/{kernel}",
        block_tokens=engine.cache_config.block_size,
        block_bytes=block_bytes,
        num_layers=num_layers,
        num_kv_heads=spec.num_kv_heads,
        head_dim=spec.head_size,
        tensor_rank=tensor_rank,
        tensor_size=parallel.tensor_parallel_size,
        pipeline_rank=pipeline_rank,
        pipeline_size=parallel.pipeline_parallel_size,
        engine_key_format=f"vllm {engine_version} {engine.cache_config.prefix_caching_hash_algo}",
    )
    if not groups.is_plain:
        described = replace(described, block_bytes=0, group=_group_digest(groups, cache))
    if settings.split_heads:
        described = replace(
            described,
            layout=f"{described.layout}/by head",
            block_bytes=described.block_bytes // len(heads_of(engine, cache, tensor_rank)),
            num_kv_heads=1,
            tensor_rank=0,
            tensor_size=1,
        )
    return named_by_content("vllm", described)


def weights_of(model: Any, named: str) -> str:
    """Return a version that covers the weights and all settings that change the blocks."""
    configuration = {k: v for k, v in model.hf_config.to_dict().items() if k not in _IGNORED_FIELDS}
    # vLLM's image hash covers the request's processor options, but not the engine's.
    images = getattr(getattr(model, "multimodal_config", None), "mm_processor_kwargs", None)
    told = json.dumps([configuration, images], sort_keys=True, default=str)
    if _BY_LONGEST_PROMPT in told:
        told += str(model.max_model_len)
    form = blake2b(told.encode(), digest_size=8)
    # A hub model is identified by its commit, because its name may later mean other weights.
    commit = getattr(model.hf_config, "_commit_hash", None)
    weights = named or files_digest(Path(model.model)) or commit
    if not weights:
        raise ConfigError(
            f"cannot determine the version of the weights of {model.model}; give one as "
            f'"weights_version" in kv_connector_extra_config'
        )
    return f"{weights}/{form.hexdigest()}"


def heads_of(engine: Any, cache: Any, tensor_rank: int) -> range:
    """Return a rank's KV heads, or raise ``ConfigError`` if its blocks cannot be split by them."""
    model, ranks = engine.model_config, engine.parallel_config.tensor_parallel_size
    total = 1 if model.use_mla else model.get_total_num_kv_heads()
    count, first = max(total // ranks, 1), tensor_rank * total // ranks
    for group in cache.kv_cache_groups:
        if getattr(spec := spec_of(group), "num_kv_heads", None) != count:
            raise ConfigError(
                f"split_heads needs {count} KV heads in each layer of a rank, but "
                f"{group.layer_names[0]} has a {type(spec).__name__} without them; turn it off"
            )
    return range(first, first + count)


def _group_digest(groups: CacheGroups, cache: Any) -> str:
    """Hash which layers each group has, and the form of the states."""
    told = [
        (each, group.layer_names, [getattr(spec_of(group), n, 0) for n in ("shapes", "dtypes")])
        for each, group in zip(groups.each, cache.kv_cache_groups, strict=True)
    ]
    return blake2b(json.dumps(told, default=str).encode(), digest_size=8).hexdigest()
