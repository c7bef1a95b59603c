"""A vLLM worker and executor that stand in for a model on a GPU. This module needs vLLM.

The worker writes a stamp into each token's KV, and checks the stamps of every block that it did not
write itself. A block that is wrong, missing or of other weights therefore gives a wrong answer.
No kernel of vLLM runs, so the build for GPUs serves too, with ``VLLM_TARGET_DEVICE=cpu``.
"""

from __future__ import annotations

import math
import time
import zlib
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, fields
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from numpy.typing import NDArray
from vllm import distributed
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.platforms.cpu import CpuPlatform
from vllm.v1 import kv_cache_interface
from vllm.v1.core import single_type_kv_cache_manager
from vllm.v1.executor.uniproc_executor import UniProcExecutor
from vllm.v1.kv_cache_layout import KVCacheLayout
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.worker.utils import allocate_kv_cache
from vllm.v1.worker.worker_base import CompilationTimes, WorkerBase

from kvlane_tools.bench.paced.pace import BLOCK_TOKENS, TOKEN_BYTES, Pace, Span
from kvlane_tools.bench.paced.stamps import StampedText

LAYERS = 2
HEAD_SIZE = TOKEN_BYTES // (4 * LAYERS)
_LAYOUT = "LBHNC"
_WRONG_TOKEN = 0
_NEEDS_PLACES = any(each.name == "req_id_to_index" for each in fields(ModelRunnerOutput))


def attention_layer(kind: str = "FullAttention", **policy: int) -> Any:
    """Describe a layer's cache. From vLLM 0.35 on, its manager tells the kind."""
    form = {"block_size": BLOCK_TOKENS, "num_kv_heads": 1, "head_size": HEAD_SIZE}
    if spec := getattr(kv_cache_interface, f"{kind}Spec", None):
        return spec(**form, dtype=torch.float16, **policy)
    manager = getattr(single_type_kv_cache_manager, f"{kind}Manager")
    spec = kv_cache_interface.AttentionSpec(**form, dtype=torch.float16)
    return manager.layer_config(spec, **policy)


@dataclass(slots=True)
class _Running:
    text: StampedText
    tables: list[list[int]]
    """The blocks in each group."""
    end: int = 0
    """The end of the last step. A step that begins elsewhere builds on foreign blocks."""
    is_right: bool = True


class StandInWorker(WorkerBase):  # type: ignore[misc]
    """Calls the worker's half of a connector as vLLM's GPU worker and model runner do.

    Its model has one ``weight``, which is 0 at the start.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._specs = {f"model.layers.{n}.attn": attention_layer() for n in range(LAYERS)}
        self._model = torch.nn.Module()
        self._layers: dict[str, NDArray[np.uint64]] = {}
        self._groups: dict[str, int] = {}
        self._running: dict[str, _Running] = {}
        self._pace = Pace()
        self._offloaded: torch.Tensor | None = None
        self._output: Any = None
        self.connector: Any = None
        self.computed_tokens = 0

    def set_pace(self, pace: Pace) -> None:
        """Let each step last as long as a model's."""
        self._pace = pace

    # The start.

    def init_device(self) -> None:
        """Join the ranks. Engines in one process share the groups."""
        parallel, address = self.parallel_config, self.distributed_init_method
        if not distributed.model_parallel_is_initialized():
            ranks = parallel.world_size
            distributed.init_distributed_environment(ranks, self.rank, address, self.rank, "gloo")
            distributed.ensure_model_parallel_initialized(parallel.tensor_parallel_size, 1)

    def load_model(self, **_: Any) -> None:
        """Set the weight of the start."""
        self._model.weight = torch.nn.Parameter(torch.zeros(1), requires_grad=False)

    def get_model(self) -> Any:
        """Return the model, which a connector may read and a trainer may change."""
        return self._model

    def get_supported_tasks(self) -> tuple[str, ...]:
        """Name the only task."""
        return ("generate",)

    def get_kv_cache_layer_configs(self) -> dict[str, Any]:
        """Describe the layers."""
        return self._specs

    get_kv_cache_spec = get_kv_cache_layer_configs  # its name in vLLM 0.32

    def get_supported_kv_cache_layouts(self) -> list[str]:
        """Name the only layout."""
        return [_LAYOUT]

    def determine_available_memory(self) -> int:
        """Return the bytes of ``num_gpu_blocks_override`` blocks."""
        return int(self.cache_config.num_gpu_blocks_override) * BLOCK_TOKENS * TOKEN_BYTES

    def initialize_from_config(self, cache: Any) -> None:
        """Allocate the cache, and register it with the connector."""
        self.cache_config.num_gpu_blocks = cache.num_blocks
        tensors = allocate_kv_cache(cache, torch.device("cpu"), KVCacheLayout[_LAYOUT])
        self._layers = {name: tensors[name].numpy()[:, 0].view(np.uint64) for name in self._specs}
        groups = enumerate(cache.kv_cache_groups)
        self._groups = {name: at for at, group in groups for name in group.layer_names}
        backend = SimpleNamespace(get_name=lambda: "STAND_IN")
        layer = SimpleNamespace(get_attn_backend=lambda: backend)
        self.compilation_config.static_forward_context.update(dict.fromkeys(self._specs, layer))
        if self.kv_transfer_config:
            role = KVConnectorRole.WORKER
            self.connector = KVConnectorFactory.create_connector(self.vllm_config, role, cache)
            self.connector.register_kv_caches(tensors)

    def compile_or_warm_up_model(self) -> Any:
        """Compile nothing."""
        return CompilationTimes(0, 0)

    def notify_kv_cache_ready(self) -> None:
        """Tell the connector that the cache has its final size."""
        self._tell_connector("on_kv_cache_ready")

    def get_kv_connector_handshake_metadata(self) -> dict[tuple[int, int], Any] | None:
        """Return this rank's handshake."""
        handshake = self.connector and self.connector.get_handshake_metadata()
        return {(0, self.rank): handshake} if handshake else None

    # Sleep and shutdown. Released memory keeps its addresses, as on a GPU, and loses its bytes.

    def reset_encoder_cache(self) -> None:
        """Do nothing, because the model has no encoder."""

    def sleep(self, level: int = 1) -> None:
        """Release the cache and the weights. Level 1 keeps a copy of the weights."""
        self.discard(("kv_cache",))
        self._offloaded = self._model.weight.clone() if level == 1 else None
        self._model.weight.fill_(math.nan)

    def discard(self, tags: Sequence[str]) -> None:
        """Release the cache."""
        if "kv_cache" in tags:
            self._tell_connector("unregister_kv_caches")
            for layer in self._layers.values():
                layer.fill(0)

    def wake_up(self, tags: Sequence[str] | None = None) -> None:
        """Take back the weights, the cache, or by default both."""
        if (tags is None or "weights" in tags) and self._offloaded is not None:
            self._model.weight.copy_(self._offloaded)
            self._offloaded = None
        if tags is None or "kv_cache" in tags:
            self._tell_connector("restore_kv_caches")

    def shutdown(self) -> None:
        """End the connector."""
        self._tell_connector("shutdown")

    def _tell_connector(self, hook: str) -> None:
        """Call a hook, if there is a connector and this release of vLLM has the hook."""
        if call := getattr(self.connector, hook, None):
            call()

    # The steps.

    def execute_model(self, plan: Any) -> Any:
        """Run a step. If it computes tokens, ``sample_tokens`` has its output."""
        connector = self.connector
        if connector:
            connector.handle_preemptions(plan.kv_connector_metadata)
            connector.bind_connector_metadata(plan.kv_connector_metadata)
            if plan.has_sync_kv_loads:
                connector.start_load_kv(None)
        tokens = self._forward(plan)
        places = (
            {"req_id_to_index": {n: at for at, n in enumerate(tokens)}} if _NEEDS_PLACES else {}
        )
        self._output = ModelRunnerOutput(
            req_ids=[*tokens],
            sampled_token_ids=[*tokens.values()],
            kv_connector_output=self._end_transfers(plan) if connector else None,
            **places,
        )
        return None if tokens else self._output

    def sample_tokens(self, _grammar: Any) -> Any:
        """Return the output of the last step."""
        return self._output

    def _end_transfers(self, plan: Any) -> Any:
        connector = self.connector
        if not plan.has_sync_kv_loads:
            connector.start_load_kv(None)
        connector.wait_for_save()
        ended = connector.get_transfer_results(plan.finished_req_ids)
        output = KVConnectorOutput(
            finished_sending=ended.finished_sending,
            finished_recving=ended.finished_recving,
            failed_recving=ended.failed_recving,
            invalid_block_ids=connector.get_block_ids_with_load_errors(),
            kv_connector_stats=connector.get_kv_connector_stats(),
            kv_connector_worker_meta=connector.build_connector_worker_meta(),
        )
        connector.clear_connector_metadata()
        return output

    def _forward(self, plan: Any) -> dict[str, list[int]]:
        """Return each request's new token, or none within its prompt."""
        began_s, tokens, spans = time.monotonic(), {}, []
        # A request may read blocks that another one writes in the same step.
        for start, name, known_tokens in sorted(self._scheduled(plan)):
            end = start + plan.num_scheduled_tokens[name]
            spans.append((start, end))
            token = self._compute(self._running[name], (start, end))
            tokens[name] = [token] if end >= known_tokens else []
            self.computed_tokens += end - start
        if (left_s := began_s + self._pace.step_s(spans) - time.monotonic()) > 0:
            time.sleep(left_s)
        return tokens

    def _scheduled(self, plan: Any) -> Iterator[tuple[int, str, int]]:
        """Update the block tables, and yield each request's start, name and length so far."""
        for name in plan.finished_req_ids:
            self._running.pop(name, None)
        for new in plan.scheduled_new_reqs:
            text = StampedText(new.prompt_token_ids, new.sampling_params.max_tokens)
            self._running[new.req_id] = _Running(text, [*map(list, new.block_ids)])
            known = new.prefill_token_ids or new.prompt_token_ids
            yield new.num_computed_tokens, new.req_id, len(known)
        old = plan.scheduled_cached_reqs
        for at, name in enumerate(old.req_ids):
            request, blocks = self._running[name], old.new_block_ids[at] or ()
            if name in getattr(old, "resumed_req_ids", ()):  # in vLLM 0.36 these are new
                request = self._running[name] = _Running(request.text, [[] for _ in blocks])
            for table, more in zip(request.tables, blocks, strict=False):
                table.extend(more)
            known_tokens = request.text.prompt_tokens + old.num_output_tokens[at]
            yield old.num_computed_tokens[at], name, known_tokens

    def _compute(self, request: _Running, span: Span) -> int:
        (start, end), text, (table,) = span, request.text, request.tables
        if request.end != start:
            (blocks, offsets), stamps = cells_of(table, (0, start)), self._stamps(text, (0, start))
            request.is_right = all(
                np.array_equal(layer[blocks, offsets, word], stamps)
                for layer in self._layers.values()
                for word in (0, -1)
            )
        self.write(table, span, text)
        request.end = end
        return text.tokens[end] if request.is_right else _WRONG_TOKEN

    def write(self, table: Sequence[int], span: Span, text: StampedText) -> None:
        """Fill the KV of a span with its stamps."""
        cells, stamps = cells_of(table, span), self._stamps(text, span)
        for layer in self._layers.values():
            layer[cells] = stamps[:, None]

    def _stamps(self, text: StampedText, span: Span) -> NDArray[np.uint64]:
        return text.stamps(span, zlib.crc32(self._model.weight.numpy().tobytes()))


def cells_of(table: Sequence[int], span: Span) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
    """Return the block and the offset of each token."""
    blocks, offsets = np.divmod(np.arange(*span), BLOCK_TOKENS)
    return np.array(table, np.intp)[blocks], offsets


class StandInExecutor(UniProcExecutor):  # type: ignore[misc]
    """Runs the steps in order in a thread of their own, as a device does, so that they overlap."""

    def _init_executor(self) -> None:
        self._device = ThreadPoolExecutor(1, "stand-in")
        super()._init_executor()

    def collective_rpc(self, *args: Any, **kwargs: Any) -> Any:
        """Call the worker after the queued steps."""
        self._device.submit(int).result()
        return super().collective_rpc(*args, **kwargs)

    def execute_model(self, plan: Any, **_: Any) -> Future[Any]:
        """Queue a step."""
        return self._device.submit(self.driver_worker.execute_model, plan)

    def sample_tokens(self, grammar: Any, **_: Any) -> Future[Any]:
        """Queue the sampling of the last step."""
        return self._device.submit(self.driver_worker.sample_tokens, grammar)

    def shutdown(self) -> None:
        """End the thread and the worker."""
        self._device.shutdown()
        super().shutdown()


def _check_config(config: Any, check: Any = CpuPlatform.check_and_update_config) -> None:
    """Lift two rules of vLLM's CPU platform for the stand-in: it needs no Triton, and overlaps."""
    if config.parallel_config.distributed_executor_backend is StandInExecutor:
        with patch("vllm.triton_utils.HAS_TRITON", new=True):
            check(config)
        config.scheduler_config.async_scheduling = True
    else:
        check(config)


# On import, because a core in a process of its own checks again.
CpuPlatform.check_and_update_config = staticmethod(_check_config)
