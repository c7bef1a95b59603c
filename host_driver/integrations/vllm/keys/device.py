"""The part of a key for the GPU and the compiler. It is empty where they do not change the bytes.

| cache | in the key |
| --- | --- |
| floats of 16 or 32 bits | nothing |
| plain FP8 | its variant, since AMD's MI300 has another bias |
| values with their scales | the GPU's family, whose kernels pack them in their own way |
| that of ``ROCM_ATTN`` | the compiler's pass that interleaves the values |
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

from host_driver.integrations.nonfinite import PLAIN_FP8_MULTIPLE
from host_driver.integrations.vllm.keys.keyed_settings import changed_variables

_INTERLEAVING_BACKEND = "ROCM_ATTN"


def device_departures(engine: Any, specs: list[Any], backends: set[str] | None) -> dict[str, Any]:
    """Describe the device of some layers. ``backends`` is None if their backends are unknown."""
    departures: dict[str, Any] = {}
    if quantised := [spec for spec in specs if _is_quantised(spec)]:
        platform = import_module("vllm.platforms").current_platform
        departures["fp8"] = platform.fp8_dtype()
        if not all(map(_is_plain_fp8, quantised)):
            departures["family"] = _family_of(platform)
    if (backends is None or _INTERLEAVING_BACKEND in backends) and _fuses_writes(engine):
        # The pass leaves the values as they are without AITER.
        departures["interleaved"] = changed_variables({"VLLM_ROCM_USE_AITER": False})
    return departures


def _mode_of(spec: Any) -> str:
    return getattr(getattr(spec, "kv_quant_mode", None), "name", "NONE")


def _is_quantised(spec: Any) -> bool:
    # An indexer keeps raw bytes, whatever the cache's type.
    return _mode_of(spec) != "NONE" or getattr(getattr(spec, "dtype", None), "itemsize", 0) == 1


def _is_plain_fp8(spec: Any) -> bool:
    if _mode_of(spec) != "FP8_PER_TENSOR":
        return False
    is_record = not spec.head_size_v and spec.state_content_bytes is not None
    return not is_record and not spec.state_content_size_bytes % PLAIN_FP8_MULTIPLE


def _family_of(platform: Any) -> list[object]:
    """NVIDIA's families differ in the first number of a capability, and AMD's in the second too."""
    capability = list(platform.get_device_capability() or ())
    return [platform.device_name, *(capability[:1] if platform.is_cuda() else capability)]


def _fuses_writes(engine: Any) -> bool:
    compilation = getattr(engine, "compilation_config", None)
    if not compilation or not getattr(compilation, "mode", None):
        return False
    return bool(compilation.pass_config.fuse_qk_norm_rope_kvcache)
