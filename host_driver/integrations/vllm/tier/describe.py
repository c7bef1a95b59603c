"""Builds the namespace of the secondary tier's rows."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import vllm
from vllm import platforms

from host_driver.integrations.downloads import CONFIG_FILE
from host_driver.integrations.engine_pipeline import quantiser_of
from host_driver.integrations.given_settings import EngineSettings
from host_driver.integrations.naming import named_by_content, scales_digest
from host_driver.integrations.vllm.keys.device import device_departures
from host_driver.integrations.vllm.keys.keyed_settings import (
    Defaults,
    changed_fields,
    changed_variables,
)
from host_driver.integrations.vllm.keys.model_identity import (
    commit_of,
    configuration_of,
    departures_of,
    depends_on_length,
    digest_of,
    edits_of,
    name_of,
    weights_of,
)
from host_driver.integrations.vllm.protocol.layer_forms import require_causal, specs_by_layer
from kvlane.errors import ConfigError
from kvlane.namespace import Namespace

KEYED_FOR_TIER: Defaults = {
    "attention_config": {"backend": None, "use_trtllm_attention": None},
    "cache_config": {"mamba_cache_dtype": "auto", "mamba_ssm_cache_dtype": "auto"},
}
"""Settings whose outcome the connector sees in its workers. A tier has no part there."""
VARIABLES_FOR_TIER: Mapping[str, Any] = {
    "VLLM_ROCM_USE_AITER": False,
    "VLLM_ROCM_USE_AITER_MHA": True,
    "VLLM_ROCM_USE_AITER_MLA": True,
    "VLLM_ROCM_USE_AITER_UNIFIED_ATTENTION": False,
}
"""Likewise: these choose the attention backend."""
_OVERRIDES: Defaults = {
    "model_config": {"config_format": "auto", "hf_config_path": None, "hf_overrides": {}},
    "model_config.multimodal_config": {"mm_processor_kwargs": {}},
}
"""Settings that make a model's configuration differ from its file."""
_WHOLE_BLOCK_TOKENS = 64
"""The kernels of some GPUs cut a longer block into pieces."""


def describe_tier(
    engine: Any, cache: Any, offloading_spec: Any, row_bytes: int, settings: EngineSettings
) -> Namespace:
    """Describe the rows of vLLM's CPU cache."""
    if step := quantiser_of(settings.driver.pipeline):
        raise ConfigError(
            f"{step} cannot quantise the tier's blocks, which may hold states and padding; "
            f"remove it from pipeline, or use the connector"
        )
    config, groups = offloading_spec.config, cache.kv_cache_groups
    specs = [spec for group in groups for spec in specs_by_layer(group).values()]
    require_causal(specs)
    model, named = engine.model_config, settings.weights_version
    departures = {
        **departures_of(engine, named, settings.OPTION),
        **changed_fields(engine, KEYED_FOR_TIER),
        **changed_variables(VARIABLES_FOR_TIER),
        **_model_departures(engine),
        **_cache_departures(engine, config, specs),
        **device_departures(engine, specs, backends=None),
        **_kernel_departures(engine, config),
    }
    described = Namespace(
        model=name_of(model, named),
        weights_version=weights_of(model, named, settings.OPTION),
        kv_dtype=config.model.dtype,
        layout=f"{config.kv_cache_layout}{' canonical' * config.canonical_layout}",
        block_bytes=row_bytes,
        group=digest_of(_rows_of(config, model, named), departures),
        engine_key_format=f"vllm {vllm.__version__} tier",
    )
    return named_by_content("vllm-tier", described)


def _rows_of(config: Any, model: Any, named: str) -> str:
    """Describe the groups and ranks in a row, and a local model's configuration file."""
    parallel, file = config.parallel, Path(model.model) / CONFIG_FILE
    ranks = [parallel.tp_size, parallel.pp_size, parallel.pcp_size, parallel.dcp_size]
    told = [
        [(group.group_id, group.tokens_per_block, group.layer_names) for group in config.groups],
        [config.cache.tokens_per_hash, config.cache.blocks_per_chunk, config.replicated_layout],
        [] if config.canonical_layout and parallel.is_parallelism_agnostic else ranks,
        file.read_bytes().hex() if file.is_file() and (named or not commit_of(model)) else "",
    ]
    return json.dumps(told)


def _model_departures(engine: Any) -> dict[str, Any]:
    """Return what the configuration file does not say about the model."""
    model, departures = engine.model_config, {}
    configuration = configuration_of(model)
    if commit_of(model):
        has_file = CONFIG_FILE not in edits_of(model)
    else:
        has_file = (Path(model.model) / CONFIG_FILE).is_file()
    if changed_fields(engine, _OVERRIDES) or depends_on_length(configuration) or not has_file:
        departures["configuration"] = configuration
    stored = getattr(model.hf_config, "quantization_config", None)
    if model.quantization != (stored.get("quant_method") if isinstance(stored, dict) else None):
        departures["quantization"] = model.quantization
    return departures


def _cache_departures(engine: Any, config: Any, specs: list[Any]) -> dict[str, Any]:
    """Return what the type and the size of a row do not say about its content."""
    model, departures = engine.model_config, dict[str, Any]()
    if engine.cache_config.cache_dtype != "auto":
        scales = "" if commit_of(model) else scales_digest(Path(model.model))
        departures["scales"] = model.dtype, scales
    if (copies := getattr(config, "canonical_kv_replicas", 1)) != 1:
        departures["copies of a head"] = copies
    # Speculative tokens lengthen a state, within the padding of its row.
    shapes = [spec.shapes for spec in specs if hasattr(spec, "shapes")]
    if shapes and engine.speculative_config is not None:
        departures["states"] = shapes
    return departures


def _kernel_departures(engine: Any, config: Any) -> dict[str, Any]:
    """Return the kind of device, where the unseen kernel that vLLM picks for it orders a block."""
    platform = platforms.current_platform
    if platform.is_cpu():
        return {}
    longest = max(group.tokens_per_block for group in config.groups)
    is_by_head = "NH" not in str(config.kv_cache_layout)
    is_cut = longest > _WHOLE_BLOCK_TOKENS and is_by_head
    if platform.is_cuda() and not is_cut and engine.cache_config.cache_dtype == "auto":
        return {}
    return {"device": [platform.device_name, platform.get_device_capability()]}
