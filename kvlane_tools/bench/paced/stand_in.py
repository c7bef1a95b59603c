"""A vLLM worker and executor that stand in for a model on a GPU. This module needs vLLM.

The worker writes a stamp of the text so far into each token's KV, and checks the stamps of every
block that it did not write itself. A wrong or missing block therefore gives a wrong answer.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.v1.executor.abstract import Executor
from vllm.v1.kv_cache_interface import FullAttentionSpec
from vllm.v1.kv_cache_layout import KVCacheLayout
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.worker.utils import allocate_kv_cache
from vllm.v1.worker.worker_base import WorkerBase

from kvlane_tools.bench.paced.pace import BLOCK_TOKENS, TOKEN_BYTES, Pace, Span

VOCABULARY, LAYERS = 30_000, 2
HEAD_SIZE = TOKEN_BYTES // (4 * LAYERS)
_LAYOUT = "LBHNC"
_FINITE = np.uint64(0x3BFF_3BFF_3BFF_3BFF)
"""The mask that makes a word four finite half floats."""
_WRONG_TOKEN = 0


def scrambled(numbers: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return a hash of each number: the finalizer of SplitMix64."""
    for shift, factor in (30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB):
        numbers = (numbers ^ numbers >> np.uint64(shift)) * np.uint64(factor)
    numbers ^= numbers >> np.uint64(31)
    return numbers


class StampedText:
    """A prompt with its right answer, and a stamp for each token."""

    def __init__(self, prompt: Sequence[int], answer_tokens: int) -> None:
        self.tokens = list(prompt)
        # Overlapped steps may compute a token beyond the answer.
        for _ in range(answer_tokens + 1):
            self.tokens.append(1 + (31 * self.tokens[-1] + len(self.tokens)) % (VOCABULARY - 1))
        self.answer = self.tokens[len(prompt) : -1]
        places = np.arange(len(self.tokens), dtype=np.uint64) << np.uint64(32)
        self.stamps = np.cumsum(scrambled(np.array(self.tokens, np.uint64) + places)) & _FINITE


@dataclass(slots=True)
class _Running:
    table: list[int] = field(default_factory=list)
    end: int = 0
    """The end of the last step. A step that begins elsewhere builds on foreign blocks."""
    is_right: bool = True


class StandInWorker(WorkerBase):  # type: ignore[misc]
    """Calls the worker's half of a connector as vLLM's model runner does."""

    def __init__(self, config: Any, blocks: int, pace: Pace) -> None:
        self._config, self._blocks, self._pace = config, blocks, pace
        spec = FullAttentionSpec(
            block_size=BLOCK_TOKENS, num_kv_heads=1, head_size=HEAD_SIZE, dtype=torch.float16
        )
        self._specs = {f"model.layers.{number}.attn": spec for number in range(LAYERS)}
        self._model = torch.nn.Linear(1, 1)
        self._layers: list[NDArray[np.uint64]] = []
        self._running: dict[str, _Running] = {}
        self.connector: Any = None
        self.texts: dict[str, StampedText] = {}
        """The text of each request, by its name. The engine adds it before the request."""
        self.computed_tokens = 0

    def get_model(self) -> Any:
        """Return a model with weights, which a connector may read."""
        return self._model

    def get_kv_cache_spec(self) -> dict[str, Any]:
        """Describe the layers."""
        return self._specs

    def get_supported_kv_cache_layouts(self) -> list[str]:
        """Name the only layout."""
        return [_LAYOUT]

    def determine_available_memory(self) -> int:
        """Return the bytes of the cache."""
        return self._blocks * BLOCK_TOKENS * TOKEN_BYTES

    def initialize_from_config(self, caches: Sequence[Any]) -> None:
        """Allocate the cache, and register it with the connector."""
        (cache,) = caches
        tensors = allocate_kv_cache(cache, torch.device("cpu"), KVCacheLayout[_LAYOUT])
        self._layers = [tensors[name].numpy()[:, 0].view(np.uint64) for name in self._specs]
        backend = SimpleNamespace(get_name=lambda: "STAND_IN")
        layer = SimpleNamespace(get_attn_backend=lambda: backend)
        context = self._config.compilation_config.static_forward_context
        context.update(dict.fromkeys(self._specs, layer))
        if self._config.kv_transfer_config:
            role = KVConnectorRole.WORKER
            self.connector = KVConnectorFactory.create_connector(self._config, role, cache)
            self.connector.register_kv_caches(tensors)

    def get_kv_connector_handshake_metadata(self) -> dict[tuple[int, int], Any] | None:
        """Return the handshake of the only rank."""
        handshake = self.connector and self.connector.get_handshake_metadata()
        return {(0, 0): handshake} if handshake else None

    def step(self, plan: Any, sampled: set[str]) -> Any:
        """Run a step. The requests in ``sampled`` get a token."""
        connector = self.connector
        if connector:
            connector.handle_preemptions(plan.kv_connector_metadata)
            connector.bind_connector_metadata(plan.kv_connector_metadata)
            if plan.has_sync_kv_loads:
                connector.start_load_kv(None)
        tokens = self._forward(plan)
        return ModelRunnerOutput(
            req_ids=[*tokens],
            req_id_to_index={name: place for place, name in enumerate(tokens)},
            sampled_token_ids=[[token] * (name in sampled) for name, token in tokens.items()],
            kv_connector_output=self._end_transfers(plan) if connector else None,
        )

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

    def _forward(self, plan: Any) -> dict[str, int]:
        began_s, spans = time.monotonic(), self._spans(plan)
        # A request may read blocks that another one writes in the same step.
        in_order = sorted(spans, key=spans.__getitem__)
        tokens = {name: self._compute(name, spans[name]) for name in in_order}
        if (left_s := began_s + self._pace.step_s([*spans.values()]) - time.monotonic()) > 0:
            time.sleep(left_s)
        return tokens

    def _spans(self, plan: Any) -> dict[str, Span]:
        """Update the block tables, and return what each request computes."""
        for name in plan.finished_req_ids:
            self._running.pop(name, None)
            self.texts.pop(name, None)
        starts, old = {}, plan.scheduled_cached_reqs
        for new in plan.scheduled_new_reqs:
            self._running[new.req_id] = _Running([*new.block_ids[0]])
            starts[new.req_id] = new.num_computed_tokens
        for name, blocks, start in zip(
            old.req_ids, old.new_block_ids, old.num_computed_tokens, strict=True
        ):
            if name in old.resumed_req_ids:
                self._running[name] = _Running()
            self._running[name].table += blocks[0] if blocks else ()
            starts[name] = start
        counts = plan.num_scheduled_tokens
        return {name: (starts[name], starts[name] + count) for name, count in counts.items()}

    def _compute(self, name: str, span: Span) -> int:
        (start, end), text, request = span, self.texts[name], self._running[name]
        if request.end != start:
            blocks, offsets = _cells(request.table, (0, start))
            request.is_right = all(
                np.array_equal(layer[blocks, offsets, word], text.stamps[:start])
                for layer in self._layers
                for word in (0, -1)
            )
        self.write(request.table, span, text)
        request.end = end
        self.computed_tokens += end - start
        return text.tokens[end] if request.is_right else _WRONG_TOKEN

    def write(self, table: Sequence[int], span: Span, text: StampedText) -> None:
        """Fill the KV of a span with its stamps."""
        cells = _cells(table, span)
        for layer in self._layers:
            layer[cells] = text.stamps[slice(*span), None]


def _cells(table: Sequence[int], span: Span) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
    blocks, offsets = np.divmod(np.arange(*span), BLOCK_TOKENS)
    return np.array(table, np.intp)[blocks], offsets


class StandInExecutor(Executor):  # type: ignore[misc]
    """Runs the steps in order in a thread of their own, as a device does."""

    def __init__(self, config: Any, worker: StandInWorker) -> None:
        self._worker, self._device = worker, ThreadPoolExecutor(1)
        self._requests: dict[str, Any] = {}
        super().__init__(config)

    def _init_executor(self) -> None:
        """Start nothing, because the worker is in this process."""

    def join(self, scheduler: Any) -> None:
        """Take the scheduler, which vLLM makes after the executor."""
        self._requests = scheduler.requests

    def collective_rpc(
        self, method: Any, _timeout: Any = None, args: Any = (), kwargs: Any = None, **_: Any
    ) -> list[Any]:
        """Call the worker. A method that the stand-in lacks has no result."""
        if callable(method):
            return [method(self._worker, *args, **kwargs or {})]
        return [getattr(self._worker, method)(*args)] if method in vars(StandInWorker) else []

    def execute_model(self, plan: Any, **_: Any) -> Future[Any]:
        """Queue a step."""
        names = plan.num_scheduled_tokens
        sampled = {name for name in names if not self._requests[name].is_prefill_chunk}
        self._last_step = self._device.submit(self._worker.step, plan, sampled)
        return self._last_step

    def sample_tokens(self, _grammar: Any, **_: Any) -> Future[Any]:
        """Return the last step, which samples too."""
        return self._last_step

    def check_health(self) -> None:
        """Do nothing, because a failed step raises its error."""

    def shutdown(self) -> None:
        """End the thread and the connector."""
        self._device.shutdown()
        if self._worker.connector:
            self._worker.connector.shutdown()
