"""Builds the namespace of one rank's blocks. Each worker sends its own to the scheduler."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from hashlib import blake2b
from types import SimpleNamespace
from typing import Any

from host_driver.integrations.engine_pipeline import quantiser_of
from host_driver.integrations.naming import named_by_content
from host_driver.integrations.vllm.keys.device import device_departures
from host_driver.integrations.vllm.keys.model_identity import (
    configuration_of,
    departures_of,
    digest_of,
    draft_of,
    name_of,
    weights_of,
)
from host_driver.integrations.vllm.protocol import layer_forms
from host_driver.integrations.vllm.protocol.groups import (
    SCRATCH,
    STATE,
    CacheGroups,
    groups_of,
    spec_of,
)
from host_driver.integrations.vllm.protocol.settings import ConnectorSettings
from kvlane.errors import ConfigError
from kvlane.namespace import BY_HEAD, Namespace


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
    tensors: Mapping[str, Any] | None = None,
) -> Namespace:
    """Describe a rank from vLLM's configuration, its cache configuration and attention kernel.

    ``tensors`` are the layers' caches, which show the size of the kernel's blocks.
    """
    groups, model, parallel = groups_of(engine, cache), engine.model_config, engine.parallel_config
    attention = layer_forms.attention_specs(groups, cache)
    layer_forms.require_causal(attention)
    if step := quantiser_of(settings.driver.pipeline):
        if any(group.kind == STATE for group in groups.each):
            raise ConfigError(f"{step} cannot quantise recurrent states; remove it from pipeline")
        layer_forms.require_equal_heads(attention, step)
    spec = attention[0] if attention else SimpleNamespace(dtype="", num_kv_heads=0, head_size=0)
    weights = weights_of(model, settings.weights_version, settings.OPTION)
    departures = {
        **departures_of(engine, settings.weights_version, settings.OPTION),
        **device_departures(engine, attention, layer_forms.backends_of(engine)),
        **layer_forms.unequal_layers(engine, groups, cache),
        **layer_forms.cache_scales(engine, cache),
        **layer_forms.kernel_blocks(tensors or {}, cache, splits_heads=settings.split_heads),
    }
    if (context_ranks := parallel.decode_context_parallel_size) > 1:
        if settings.split_heads:
            raise ConfigError("split_heads does not fit decode context parallelism; turn it off")
        departures["context"] = [
            context_ranks,
            parallel.prefill_context_parallel_size,
            parallel.cp_kv_cache_interleave_size,
        ]
    described = Namespace(
        model=name_of(model, settings.weights_version),
        weights_version=f"{weights}/{digest_of(configuration_of(model), departures)}",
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
            layout=described.layout + BY_HEAD,
            block_bytes=described.block_bytes // len(heads_of(engine, cache, tensor_rank)),
            num_kv_heads=1,
            tensor_rank=0,
            tensor_size=1,
        )
    return named_by_content("vllm", described)


def heads_of(engine: Any, cache: Any, tensor_rank: int) -> range:
    """Return a rank's KV heads, or raise ``ConfigError`` if its blocks cannot be split by them."""
    model, ranks = engine.model_config, engine.parallel_config.tensor_parallel_size
    total, draft = _total_heads(model), draft_of(engine)
    if draft is not None and _total_heads(draft) != total:
        raise ConfigError(
            f"split_heads needs {total} KV heads in the draft model too, but it has "
            f"{_total_heads(draft)}; turn it off"
        )
    count, first = max(total // ranks, 1), tensor_rank * total // ranks
    pairs = zip(groups_of(engine, cache).each, cache.kv_cache_groups, strict=True)
    for group in (group for own, group in pairs if own.kind != SCRATCH):
        for name, spec in layer_forms.specs_by_layer(group).items():
            if getattr(spec, "num_kv_heads", None) != count:
                raise ConfigError(
                    f"split_heads needs {count} KV heads in each layer of a rank, but "
                    f"{name} has a {type(spec).__name__} without them; turn it off"
                )
    return range(first, first + count)


def _total_heads(model: Any) -> int:
    return 1 if model.use_mla else int(model.get_total_num_kv_heads())


def _group_digest(groups: CacheGroups, cache: Any) -> str:
    """Hash which layers each group has, and the form of the states."""
    told = [
        (each, group.layer_names, [getattr(spec_of(group), n, 0) for n in ("shapes", "dtypes")])
        for each, group in zip(groups.each, cache.kv_cache_groups, strict=True)
    ]
    return blake2b(json.dumps(told, default=str).encode(), digest_size=8).hexdigest()
