"""The cache form and the namespace of a transformers model."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any

import torch

from host_driver.integrations.naming import named_by_content
from host_driver.integrations.releases import TRANSFORMERS
from host_driver.integrations.tensor_checksums import checksum_of
from host_driver.integrations.transformers.adapters import (
    adapter_configs,
    adapter_settings,
    require_plain_adapters,
)
from host_driver.integrations.transformers.tensors import Tensors, new_cache, tensors_of
from kvlane.errors import ConfigError
from kvlane.namespace import Namespace

with TRANSFORMERS.fitting():
    from transformers import DynamicCache
    from transformers.cache_utils import DynamicLayer

_DTYPES = (torch.bfloat16, torch.float16, torch.float32)
_LAYOUT = "layer, key or value, head, token, element"
IGNORED_FIELDS = ("_name_or_path", "transformers_version", "architectures", "dtype", "use_cache")
"""Configuration fields that do not identify the model."""
_LENGTH_DEPENDENT_ROPE = ("dynamic", "longrope")
_KEEPS_ALL = {
    DynamicLayer.__name__: True,
    "DynamicSlidingWindowLayer": False,
    "LinearAttentionLayer": False,
    "LinearAttentionAndFullAttentionLayer": True,
}
"""The classes of layers that can be restored, and whether they keep the keys of all tokens."""
_RESUMING = ("falcon_h1", "granitemoehybrid", "lfm2", "qwen3_5_text", "qwen3_next")
"""Recurrent models that are tested. Others, such as Jamba, drop their state before a prefill."""
_DIGEST_BYTES = 12


@dataclass(frozen=True, slots=True)
class CacheForm:
    """The layers of a cache. Keys and values are [prompts, heads, tokens, head_dim]."""

    kinds: tuple[str, ...]
    """The class of each layer."""
    heads: int
    head_dim: int
    dtype: Any

    @property
    def full(self) -> list[str]:
        """The names of the tensors that hold all tokens, in their order within a block."""
        layers = (index for index, kind in enumerate(self.kinds) if _KEEPS_ALL[kind])
        return [f"{index}.{part}" for index in layers for part in ("keys", "values")]

    @property
    def is_hybrid(self) -> bool:
        """Whether the cache has windows or states."""
        return set(self.kinds) != {DynamicLayer.__name__}

    @property
    def tensor_bytes(self) -> int:
        """The bytes of one token in one of the ``full`` tensors."""
        return self.heads * self.head_dim * int(self.dtype.itemsize)

    def states_of(self, cache: Any, prompts: int = 1) -> Tensors:
        """Return a cache's tensors; raise ``ConfigError`` for a cache of another form."""
        if not isinstance(cache, DynamicCache) or cache.offloading:
            raise ConfigError(
                f"kvlane keeps a DynamicCache that is not offloaded, not {type(cache).__name__}"
            )
        kinds, tensors = _kinds_of(cache), tensors_of(cache)
        if tensors and (kinds != self.kinds or not tensors.keys() >= set(self.full)):
            raise ConfigError(
                f"this cache has {len(kinds)} layers ({', '.join(dict.fromkeys(kinds))}) that are "
                f"not the model's {len(self.kinds)}; fill a DynamicCache(config=model.config)"
            )
        if any(getattr(layer, "record_past", False) for layer in cache.layers):
            raise ConfigError("this cache records its past, as for a draft model; save another")
        for name, tensor in tensors.items():
            form = (tensor.shape[1], tensor.shape[-1], tensor.dtype)
            is_odd = name in self.full and form != (self.heads, self.head_dim, self.dtype)
            if is_odd or len(tensor) != prompts:
                raise ConfigError(
                    f"this cache has tensors of {tuple(tensor.shape)}, {tensor.dtype}, not "
                    f"[{prompts}, {self.heads}, tokens, {self.head_dim}] in {self.dtype}; save "
                    f"takes one prompt a cache, save_batch those of load_batch, and neither beams"
                )
        return tensors


def describe_model(
    model: Any, weights_version: str, block_tokens: int
) -> tuple[Namespace, CacheForm]:
    """Return a model's namespace and cache form, or raise ``ConfigError`` if it is unsupported."""
    config = getattr(model, "config", model)
    _require_told_by_tokens(config)
    require_plain_adapters(model)
    kinds = _kinds_of(new_cache(config))
    if any("Linear" in kind for kind in kinds) and config.model_type not in _RESUMING:
        raise ConfigError(
            f"{config.model_type} has recurrent layers that are not known to resume exactly; "
            f"kvlane takes those of {', '.join(_RESUMING)}"
        )
    heads = getattr(config, "num_key_value_heads", None) or config.num_attention_heads
    head_dim = getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
    form = CacheForm(kinds, heads, head_dim, model.dtype)
    if form.dtype not in _DTYPES:
        listed = ", ".join(str(dtype).removeprefix("torch.") for dtype in _DTYPES)
        raise ConfigError(f"kvlane keeps caches of {listed}, not of {form.dtype}")
    described = Namespace(
        model=f"{config.model_type} {_digest(config_fields(config))}",
        weights_version=weights_version or _whole_weights_digest(model),
        kv_dtype=str(form.dtype).removeprefix("torch."),
        layout=_LAYOUT,
        block_tokens=block_tokens,
        block_bytes=0 if form.is_hybrid else len(form.full) * form.tensor_bytes * block_tokens,
        num_layers=len(kinds),
        num_kv_heads=heads,
        head_dim=head_dim,
        lora=_adapters_digest(model),
    )
    return named_by_content("transformers", described), form


def _kinds_of(cache: Any) -> tuple[str, ...]:
    """Name the class of each layer; raise ``ConfigError`` for one that kvlane cannot restore."""
    kinds = tuple(type(layer).__name__ for layer in cache.layers)
    for index, kind in enumerate(kinds):
        if kind not in _KEEPS_ALL:
            raise ConfigError(
                f"layer {index} of this cache is a {kind}; kvlane keeps {', '.join(_KEEPS_ALL)}"
            )
    return kinds


def _require_told_by_tokens(config: Any) -> None:
    """Refuse models in which equal tokens can give different keys and values."""
    if config.is_encoder_decoder or config.get_text_config(decoder=True) is not config:
        raise ConfigError(
            f"{config.model_type} sees more than text, and tokens do not say which image or sound "
            f"a prompt has; kvlane keeps caches of models of text alone"
        )
    if not getattr(config, "is_causal", True) or _is_bidirectional(config):
        raise ConfigError(
            f"this {config.model_type} attends to later tokens, so a prefix's keys differ between "
            f"prompts; kvlane keeps caches of causal models alone"
        )
    rope = getattr(config, "rope_parameters", None) or {}
    for parameters in (rope, *(each for each in rope.values() if isinstance(each, dict))):
        if parameters.get("rope_type") in _LENGTH_DEPENDENT_ROPE:
            raise ConfigError(
                f"with {parameters['rope_type']} positions a token's keys depend on the length of "
                f"the whole prompt, so they cannot be used in another"
            )


def _is_bidirectional(config: Any) -> bool:
    # Gemma's "vision" applies to the tokens of images alone.
    return getattr(config, "use_bidirectional_attention", None) in (True, "all")


def config_fields(config: Any) -> dict[str, Any]:
    """Return the part of a configuration that identifies the model."""
    told = {name: value for name, value in config.to_dict().items() if name not in IGNORED_FIELDS}
    attention = config._attn_implementation
    if getattr(config, "attn_logit_softcapping", None) and attention not in (None, "sdpa"):
        told["attention"] = attention  # sdpa, the default, leaves the capping out
    return told


def _adapters_digest(model: Any) -> str:
    """Hash adapters' settings and weights; ``weights_version`` may name only the base model."""
    if not isinstance(model, torch.nn.Module) or not (settings := adapter_settings(model)):
        return ""
    names = adapter_configs(model).keys()
    own = [(name, tensor) for name, tensor in tensors_in(model) if names & set(name.split("."))]
    return _digest({**settings, "weights": _weights_digest(own)})


def _digest(told: dict[str, Any]) -> str:
    text = json.dumps(told, sort_keys=True, default=str)
    return blake2b(text.encode(), digest_size=_DIGEST_BYTES).hexdigest()


def _whole_weights_digest(model: Any) -> str:
    tensors = list(tensors_in(model))
    has_shards = any(hasattr(each, "device_mesh") for each in model.parameters())
    if has_shards or getattr(model.config, "distributed_config", None):
        raise ConfigError(
            "other processes hold a part of this model's weights, which kvlane cannot check; give "
            "weights_version to name the weights"
        )
    return _weights_digest(tensors)


def _weights_digest(tensors: Iterable[tuple[str, Any]]) -> str:
    """Hash the weights' content, because a model's name may later mean other weights."""
    listed = list(tensors)
    for name, tensor in listed:
        if tensor.is_meta:
            raise ConfigError(f"{name} is not in memory; give weights_version to name the weights")
    return checksum_of(listed).hex()


def tensors_in(model: Any) -> Iterator[tuple[str, Any]]:
    """Yield weights and buffers. Unsaved position buffers count: ``model.to`` rounds them."""
    if not isinstance(model, torch.nn.Module):
        raise ConfigError("a configuration does not say which weights: give weights_version too")
    for name, value in {**model.state_dict(), **dict(model.named_buffers())}.items():
        if isinstance(value, torch.Tensor) and value.numel():
            yield from ((name, tensor) for tensor in _plain_tensors(value))


def _plain_tensors(tensor: Any) -> list[Any]:
    """Return a tensor's data: itself, or the elements and scales that a quantised one wraps."""
    if not hasattr(tensor, "__tensor_flatten__"):
        return [tensor.detach()]
    inner = (getattr(tensor, name) for name in tensor.__tensor_flatten__()[0])
    parts = (each for each in inner if isinstance(each, torch.Tensor))
    return [plain for part in parts for plain in _plain_tensors(part)]
