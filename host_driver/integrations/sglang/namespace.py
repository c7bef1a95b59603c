"""The namespace of SGLang's pages.

SGLang passes a storage only the served model's name. The weights, the element type and the other
arguments are read from the server that runs in this process.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch

from host_driver.integrations.engine_pipeline import quantiser_of
from host_driver.integrations.folder_name import BY_FILES, sample_of
from host_driver.integrations.naming import weight_files, within_limit
from host_driver.integrations.releases import SGLANG
from host_driver.integrations.sglang.arguments import argument, unusual_arguments
from host_driver.integrations.sglang.settings import HiCacheSettings
from host_driver.integrations.sglang.weights import loaded_weights, require_named_weights
from kvlane.errors import ConfigError
from kvlane.namespace import Namespace

with SGLANG.fitting():
    from sglang.srt.mem_cache.hicache_storage import HiCacheStorage, PoolName


def describe_pool(
    config: Any, pool: Any, part_bytes: tuple[int, ...], settings: HiCacheSettings, group: str
) -> Namespace:
    """Return the namespace of one rank's pool, or raise ``ConfigError`` if it is ambiguous."""
    if not config.model_name:
        raise ConfigError("SGLang does not say which model this is; give --served-model-name")
    if config.should_split_heads:
        raise ConfigError(
            "kvlane keeps the pages of each tensor-parallel size apart; leave out tp_lcm_size"
        )
    is_shared = has_equal_ranks(config) and not _is_split(pool, group)
    tensor = (0, 1) if is_shared else (config.tp_rank, config.tp_size)
    return Namespace(
        model=_model_name(config),
        weights_version=_weights_version(pool, settings),
        kv_dtype=f"{str(pool.dtype).removeprefix('torch.')} {_element_type(pool, settings)}",
        layout=_layout(config, pool, part_bytes),
        block_tokens=pool.page_size,
        first_layer=getattr(pool, "start_layer", None) or 0,
        num_layers=getattr(pool, "layer_num", 0),
        num_kv_heads=getattr(pool, "head_num", 0),
        head_dim=getattr(pool, "head_dim", 0),
        tensor_rank=tensor[0],
        tensor_size=tensor[1],
        pipeline_rank=config.pp_rank,
        pipeline_size=config.pp_size,
        context_rank=config.attn_cp_rank,
        context_size=config.attn_cp_size,
        group=group,
        engine_key_format="sglang page hash",
    )


def has_equal_ranks(config: Any) -> bool:
    """Whether all tensor-parallel ranks have the same pages, so that one copy is stored."""
    # SGLang 0.5.23 derives this from the kind of model; 1.0.1 has a separate flag.
    told = "is_rank_replicated" if hasattr(config, "is_rank_replicated") else "is_mla_model"
    return bool(getattr(config, told))


def require_whole_drafts(config: Any, pool: Any, group: str) -> None:
    """Refuse a pool whose pages differ by rank if SGLang stores only the first rank's."""
    stores_all = hasattr(HiCacheStorage, "rank_keyed_mha_drafts") or group == PoolName.MAMBA
    if has_equal_ranks(config) and config.tp_size > 1 and _is_split(pool, group) and not stores_all:
        raise ConfigError(
            f"beside a model with a latent cache SGLang {SGLANG.version} stores the drafting "
            f"model's pages ({group}) of the first tensor-parallel rank alone, so no prompt could "
            f"ever be loaded; use SGLang 1.0.1, or no drafting model"
        )


def require_like_first_pool(first: Namespace, further: Namespace, pipeline: str) -> None:
    """Refuse to quantise states and indices: the agent reads all pools as it reads the first."""
    is_alike = (further.kv_dtype, further.head_dim) == (first.kv_dtype, first.head_dim)
    if (step := quantiser_of(pipeline)) and not (is_alike and further.head_dim):
        raise ConfigError(
            f"the pool {further.group} does not hold attention heads of the first pool's type and "
            f"size, so {step} cannot quantise it; remove {step} from pipeline"
        )


def _model_name(config: Any) -> str:
    """Return SGLang's name of model and format. A sample of the files replaces a folder's path."""
    path, served = str(argument("model_path")), argument("served_model_name")
    is_by_path = served in (None, path) and config.model_name.startswith(path)
    if not is_by_path or not weight_files(Path(path)):
        return str(config.model_name)
    return f"{BY_FILES} {sample_of(Path(path))}{config.model_name.removeprefix(path)}"


def _layout(config: Any, pool: Any, part_bytes: tuple[int, ...]) -> str:
    """Describe the order of a page's bytes, and the tokens that this rank holds."""
    words = [pool.layout, "+".join(map(str, part_bytes))]
    # The model's name includes the first pool's format; a draft model's format may differ.
    own_format = getattr(pool, "storage_format_tag", None)
    if own_format and own_format not in config.model_name:
        words.append(own_format)
    if config.dcp_size > 1:  # decoding splits the tokens of a page over ranks
        words.append(f"tokens {config.dcp_rank}/{config.dcp_size} of {config.tp_size} ranks")
    return within_limit(" ".join(words))  # page_head has two parts for each head


def _is_split(pool: Any, group: str) -> bool:
    """Whether ranks differ in this pool of a latent-cache model: true of states and draft heads."""
    return group == PoolName.MAMBA or (bool(group) and hasattr(pool, "head_num"))


def _weights_version(pool: Any, settings: HiCacheSettings) -> str:
    require_named_weights(settings.weights_version)
    words = [settings.weights_version, loaded_weights()]
    if unusual := unusual_arguments(has_raw_bytes=pool.dtype == torch.uint8):
        words.append(unusual)
    return within_limit(" ".join(words))


def _element_type(pool: Any, settings: HiCacheSettings) -> str:
    """Return the configured element type, which a pool of raw bytes requires."""
    named = settings.kv_dtype or str(argument("kv_cache_dtype") or "")
    if pool.dtype == torch.uint8 and named in ("", "auto"):
        # Two 8-bit types would silently be read as each other.
        raise ConfigError(
            "this KV cache is kept as raw bytes; say of which type they are, by --kv-cache-dtype "
            'or by "kv_dtype" in the extra config'
        )
    return named
