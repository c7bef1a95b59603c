"""Builds vLLM's own models without weights, and writes the groups that its planner makes of them.

Run with vLLM 0.36 first in ``PYTHONPATH``. Each argument is a folder with a ``config.json`` and a
``flags.json``; it gets a ``groups.json``. What needs a GPU is replaced, and shapes no cache.
"""

from __future__ import annotations

import json
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, patch

import torch
from vllm.config import set_current_vllm_config
from vllm.distributed import ensure_model_parallel_initialized, init_distributed_environment
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor.model_loader.utils import initialize_model
from vllm.model_executor.models import registry
from vllm.platforms.cpu import CpuPlatform
from vllm.platforms.interface import Platform
from vllm.utils.torch_utils import set_default_torch_dtype
from vllm.v1.attention.backends.registry import AttentionBackendEnum
from vllm.v1.attention.backends.utils import get_supported_kv_cache_layouts, resolve_kv_cache_layout
from vllm.v1.core.kv_cache_planning import get_kv_cache_groups

KINDS = {"FullAttentionManager": "full", "SlidingWindowManager": "window", "MambaManager": "state"}


def backend_of_a_gpu(*_: Any, attn_selector_config: Any, **__: Any) -> str:
    dense = "TRITON_MLA" if attn_selector_config.use_mla else "TRITON_ATTN"
    is_narrow = attn_selector_config.head_size == 512
    sparse = "FLASHINFER_MLA_SPARSE_SM90" if is_narrow else "FLASHMLA_SPARSE"
    return AttentionBackendEnum[sparse if attn_selector_config.use_sparse else dense].get_path()


def without_a_gpu() -> ExitStack:
    stack = ExitStack()
    stack.enter_context(patch.object(CpuPlatform, "check_and_update_config"))
    stack.enter_context(patch.object(CpuPlatform, "get_attn_backend_cls", backend_of_a_gpu))
    # vLLM would start a process for each model, which lacks these replacements.
    stack.enter_context(patch.object(registry, "_run_in_subprocess", lambda inspect: inspect()))
    for name in (  # these need torchvision
        "vllm.transformers_utils.processors.minimax_m3",
        "transformers.models.glm4v.image_processing_glm4v",
        "transformers.models.glm4v.video_processing_glm4v",
        "transformers.models.qwen2_vl.image_processing_qwen2_vl",
    ):
        sys.modules[name] = MagicMock()
    sys.modules["vllm.models.minimax_m3.nvidia.ops"] = MagicMock()  # needs CUTLASS
    for name in (
        "vllm.models.minimax_m3.nvidia.model.MiniMaxM3MLP",
        "torch.accelerator.current_device_index",
        "vllm.v1.attention.backends.mla.flashmla_sparse.current_workspace_manager",
        "torch.cuda.Event",
        "torch.cuda.Stream",
    ):
        stack.enter_context(patch(name, MagicMock()))
    recipe = "vllm.models.deepseek_v41.nvidia.flashmla.compute_fp8_einsum_recipe"
    stack.enter_context(patch(recipe, return_value=(None, False)))
    stack.enter_context(
        patch("vllm.models.kimi_k3.nvidia.model.maybe_init_gemm_rs_ar", return_value=False)
    )
    return stack


def groups_of(folder: Path) -> list[tuple[str, int, int, int]]:
    flags = json.loads((folder / "flags.json").read_text())
    arguments = EngineArgs(str(folder), skip_tokenizer_init=True, enforce_eager=True, **flags)
    engine = arguments.create_engine_config()
    with set_current_vllm_config(engine):
        if not torch.distributed.is_initialized():
            init_distributed_environment(1, 0, (folder / "store").as_uri(), 0, "gloo")
        ensure_model_parallel_initialized(1, 1)
        with set_default_torch_dtype(engine.model_config.dtype), torch.device("meta"):
            initialize_model(engine)
        Platform.update_block_size_for_backend.__func__(CpuPlatform, engine)
        layers = {
            name: layer
            for name, layer in engine.compilation_config.static_forward_context.items()
            if hasattr(layer, "get_kv_cache_config")
            and not getattr(layer, "kv_sharing_target_layer_name", None)
        }
        asked = {name: layer.get_kv_cache_config(engine) for name, layer in layers.items()}
        caches = {name: cache for name, cache in asked.items() if cache}
        layouts = get_supported_kv_cache_layouts({layers[n].get_attn_backend() for n in caches})
        resolve_kv_cache_layout(engine, [[layout.name for layout in layouts]], caches.values())
        groups = get_kv_cache_groups(engine, caches)
    return [
        (
            KINDS[group.manager_cls.__name__],
            group.block_size,
            sum(spec.unpadded_page_size_bytes for spec in group.kv_cache_specs.values()),
            group.sliding_window_reach if "Window" in group.manager_cls.__name__ else 0,
        )
        for group in groups
        if group.prefix_cacheable
    ]


if __name__ == "__main__":
    with without_a_gpu():
        for each in map(Path, sys.argv[1:]):
            (each / "groups.json").write_text(json.dumps(groups_of(each)))
