"""KV caches of many models, as the planner and the allocator of the installed vLLM build them."""

from __future__ import annotations

import ctypes
import mmap
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from vllm.v1 import kv_cache_interface
from vllm.v1.core import kv_cache_utils
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.kv_cache_layout import KVCacheLayout
from vllm.v1.worker.utils import allocate_kv_cache

from tests.support.engines.vllm_engine_config import engine

HAS_MANAGERS = hasattr(kv_cache_interface, "KVCacheGroup")
"""From 0.35 on, a layer names its manager, and a GPU's cache is extensible."""
BLOCKS = 6
_RESERVED_BLOCKS = 40


def _layer(kind: str, policy: dict[str, Any] | None = None, **form: Any) -> Any:
    """Return what a layer tells the planner."""
    form = {"num_kv_heads": 1, "dtype": torch.bfloat16, **form}
    is_latent, policy = form.pop("is_latent", False), policy or {}
    if is_latent:
        form["max_tp_shards"] = 1
    if HAS_MANAGERS:
        spec = getattr(kv_cache_interface, "MLAAttentionSpec" if is_latent else "AttentionSpec")
        return getattr(managers, f"{kind}Manager").layer_config(spec(**form), **policy)
    latent = {"FullAttention": "MLAAttention", "SlidingWindow": "SlidingWindowMLA"}
    name = latent[kind] if is_latent else kind
    return getattr(kv_cache_interface, f"{name}Spec")(**form, **policy)


def _full(heads: int = 2, head_size: int = 32, **form: Any) -> Any:
    return _layer("FullAttention", block_size=32, num_kv_heads=heads, head_size=head_size, **form)


def _window(kind: str = "SlidingWindow") -> Any:
    return _layer(kind, {"sliding_window": 64}, block_size=32, num_kv_heads=2, head_size=32)


def _latent(block_size: int, token_bytes: int, **form: Any) -> Any:
    form = {"block_size": block_size, "head_size": token_bytes, "dtype": torch.uint8, **form}
    return _layer("FullAttention", is_latent=True, **form)


def _latent_window(block_size: int, window: int, policy: Any = (), **form: Any) -> Any:
    told = {"sliding_window": window, **dict(policy)}
    return _layer("SlidingWindow", told, is_latent=True, block_size=block_size, **form)


def _state() -> Any:
    form = {"block_size": 32, "shapes": ((3, 40), (2, 8, 8)), "dtypes": (torch.float32,) * 2}
    form["page_size_padded"] = 32 * 2 * 64 * 2
    if HAS_MANAGERS:
        spec = kv_cache_interface.MambaSpec(**form)
        return managers.MambaManager.layer_config(spec, enable_prefix_caching=True)
    return kv_cache_interface.MambaSpec(**form, mamba_cache_mode="align")


def _compressed() -> list[Any]:
    """DeepSeek-V4's caches that compress 4 and 128 tokens, and its indexer."""
    sizes = ((584, 4), (584, 128), (132, 4))
    return [_latent(256, nbytes, tokens_per_state=ratio, alignment=576) for nbytes, ratio in sizes]


def _v4_window(**policy: bool) -> Any:
    return _latent_window(64, 128, policy, head_size=584, dtype=torch.uint8, alignment=576)


def _compressors() -> list[Any]:
    form = {"dtype": torch.float32, "alignment": 576}
    return [
        _latent_window(4, 8, head_size=2048, **form),
        _latent_window(4, 8, head_size=512, **form),
        _latent_window(8, 128, head_size=1024, **form),
    ]


def _ring() -> Any:
    return _layer("CircularBuffer", block_size=8, num_kv_heads=2, head_size=128, head_size_v=0)


MODELS = {
    "dense": lambda: [_full()] * 4,
    "fp8": lambda: [_full(dtype=torch.uint8)] * 3,
    "latent": lambda: [_latent(64, 656)] * 3,
    "windows": lambda: [_window(), _window(), _full()] * 2,
    "recurrent": lambda: [_state(), _full()] * 2,
    "latent and recurrent": lambda: [_state(), _latent(32, 256)] * 2,
    "draft with other heads": lambda: [_full()] * 3 + [_full(3, 48)],
    "draft with equal bytes": lambda: [_full(), _full(), _full(4, 16)],
    "DeepSeek-V3.2": lambda: [_latent(64, 132), _latent(64, 656)] * 3,
    "DeepSeek-V4": lambda: [*_compressed(), _v4_window(), _v4_window(), *_compressors()] * 2,
    "DeepSeek-V4.1": lambda: [*_compressed(), _v4_window(bounded_replay=True), _ring()] * 2,
    "pooled indexer": lambda: [_latent(64, 656), _latent(64, 132, tokens_per_state=4), _ring()] * 2,
}
if HAS_MANAGERS:
    MODELS["DFlash"] = lambda: [_full(), _full(), _window("DFlashSlidingWindow")]


class Planned(NamedTuple):
    """The cache as a worker's connector gets it."""

    engine: Any
    config: Any
    tensors: dict[str, torch.Tensor]


def plan(model: str, layout: str, blocks: int = BLOCKS) -> tuple[Any, Any]:
    """Return an engine's configuration and its cache's; ``ValueError`` if the layout misfits."""
    config = engine()
    config.speculative_config = None
    config.attention_config = SimpleNamespace(hisparse_config=None)
    config.scheduler_config = SimpleNamespace(disable_hybrid_kv_cache_manager=False)
    config.cache_config.get_resolved_kv_cache_layout = lambda: KVCacheLayout[layout]
    config.cache_config.prefix_cache_retention_interval = None
    config.cache_config.num_gpu_blocks_override = blocks
    layers = {f"model.layers.{n}": each for n, each in enumerate(MODELS[model]())}
    planner: Any = kv_cache_utils
    if HAS_MANAGERS:
        from vllm.v1.core import kv_cache_planning as planner  # new in 0.35
    groups = planner.get_kv_cache_groups(config, layers)
    # The last argument is the memory in 0.32, where the override decides.
    cache = planner.get_kv_cache_config_from_groups(config, groups, blocks)
    return config, replace(cache, kv_cache_layout=layout)


@contextmanager
def allocated(
    model: str, layout: str, *, is_extensible: bool = False, pieces: int = 1
) -> Iterator[Planned]:
    """Allocate a cache in host memory. Its kernels see each block in so many ``pieces``."""
    config, cache = plan(model, layout, _RESERVED_BLOCKS if is_extensible else BLOCKS)
    sizes = [getattr(group, "kv_cache_spec", group).block_size for group in cache.kv_cache_groups]
    form = KVCacheLayout[layout], [size // pieces for size in sizes]
    if not is_extensible:
        yield Planned(config, cache, allocate_kv_cache(cache, torch.device("cpu"), *form))
        return
    from vllm.v1.worker import extensible_kv_cache  # new in 0.35

    with (
        patch("vllm.utils.extensible_tensor.get_vmm_driver", return_value=_MappingDriver()),
        patch("torch.accelerator.synchronize"),
    ):
        cache = extensible_kv_cache.pad_kv_cache_segments(cache, form[0], _MappingDriver.GRANULE)
        memory = extensible_kv_cache.ExtensibleKVCache(cache, torch.device("cuda:0"), form[0])
        try:
            memory.commit(BLOCKS)
            cache = replace(cache, num_blocks=BLOCKS)
            yield Planned(config, cache, memory.committed_views(cache, *form))
        finally:
            memory.free()


class _MappingDriver:
    """Stands in for CUDA's virtual memory. An access outside the committed granules crashes."""

    GRANULE = 2 << 20

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None)
        self._libc.mprotect.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
        self._reserved: mmap.mmap | None = None

    def granularity(self, device: int) -> int:
        return self.GRANULE

    def reserve(self, nbytes: int) -> int:
        self._reserved = mmap.mmap(-1, nbytes)
        address = ctypes.addressof(ctypes.c_char.from_buffer(self._reserved))
        self.unmap(address, nbytes)
        return address

    def map(self, address: int, nbytes: int, handle: None) -> None:
        assert self._libc.mprotect(address, nbytes, mmap.PROT_READ | mmap.PROT_WRITE) == 0

    def unmap(self, address: int, nbytes: int) -> None:
        assert self._libc.mprotect(address, nbytes, 0) == 0

    def uint8_tensor(self, address: int, nbytes: int, device: int) -> torch.Tensor:
        return torch.frombuffer((ctypes.c_uint8 * nbytes).from_address(address), dtype=torch.uint8)

    def _do_nothing(self, *_: object) -> None:
        """Host memory needs no context, handle or permission."""

    ensure_context = create = release = set_access = free_reserved = _do_nothing
