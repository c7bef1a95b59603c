"""vLLM's engine core with asynchronous scheduling, around both halves of the connector."""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import numpy as np
from vllm import distributed
from vllm.config import set_current_vllm_config
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorTransferResults
from vllm.engine.arg_utils import EngineArgs
from vllm.sampling_params import SamplingParams
from vllm.v1.engine.core import EngineCore
from vllm.v1.kv_cache_interface import SlidingWindowSpec
from vllm.v1.request import Request

from host_driver.integrations.key_batches import keys_by_root
from kvlane_tools.bench.paced.pace import BLOCK_TOKENS, Pace
from kvlane_tools.bench.paced.stand_in import StampedText, StandInExecutor, StandInWorker
from tests.support.waiting import wait_until


class CheckingWorker(StandInWorker):
    """Checks in every step all stamps that a token reads. Its last layer may have a window."""

    def __init__(self, config, blocks, window):
        super().__init__(config, blocks, Pace())
        self.seen, self._tables = Counter(), {}
        self._windows = dict.fromkeys(self._specs, 0)
        if window:
            name, full = self._specs.popitem()
            fields = "block_size", "num_kv_heads", "head_size", "dtype"
            form = {field: getattr(full, field) for field in fields}
            self._specs[name] = SlidingWindowSpec(**form, sliding_window=window)
            self._windows[name] = window

    def initialize_from_config(self, caches):
        super().initialize_from_config(caches)
        groups = enumerate(caches[0].kv_cache_groups)
        self._groups = {name: at for at, group in groups for name in group.layer_names}

    def _end_transfers(self, plan):
        output = super()._end_transfers(plan)
        self.seen.update(output.kv_connector_stats.data if output.kv_connector_stats else {})
        return output

    def _spans(self, plan):
        self.seen["preemptions"] += len(plan.preempted_req_ids or ())
        starts, old = {}, plan.scheduled_cached_reqs
        for new in plan.scheduled_new_reqs:
            self._tables[new.req_id] = [list(each) for each in new.block_ids]
            starts[new.req_id] = new.num_computed_tokens
        for name, blocks, start in zip(
            old.req_ids, old.new_block_ids, old.num_computed_tokens, strict=True
        ):
            if name in old.resumed_req_ids:
                self._tables[name] = [[] for _ in blocks]
            for table, more in zip(self._tables[name], blocks or (), strict=False):
                table += more
            starts[name] = start
        return {n: (starts[n], starts[n] + count) for n, count in plan.num_scheduled_tokens.items()}

    def _compute(self, name, span):
        (start, end), text = span, self.texts[name]

        def cells(layer, first, stop):
            blocks, offsets = np.divmod(np.arange(first, stop), BLOCK_TOKENS)
            return np.array(self._tables[name][self._groups[layer]], int)[blocks], offsets

        layers = dict(zip(self._specs, self._layers, strict=True))
        is_right = all(
            (layers[layer][cells(layer, first, start)] == text.stamps[first:start, None]).all()
            for layer, window in self._windows.items()
            for first in [max(start - window + 1, 0) if window else 0]
        )
        for layer, rows in layers.items():
            rows[cells(layer, start, end)] = text.stamps[start:end, None] if is_right else 0
        return text.tokens[end] if is_right else 0

    def disturb(self, rng: random.Random) -> None:
        """Evict a block before a third of the loads, and delay half of the reports."""
        connector, is_late = self.connector, False
        start, results = connector.start_load_kv, connector.get_transfer_results
        missing = connector.get_block_ids_with_load_errors
        ended_saves = connector.build_connector_worker_meta

        def start_load_kv(context):
            for run in connector._get_connector_metadata().plan.loads:
                if run.names and rng.random() < 0.3:
                    keys = keys_by_root(
                        connector._rank.roots_in(run.group), [rng.choice(run.names)]
                    )
                    connector._worker._link.call(lambda dpu, keys=keys: dpu.delete(keys[0]), None)
            start(context)

        def get_transfer_results(finished):
            nonlocal is_late
            is_late = rng.random() < 0.5
            return KVConnectorTransferResults() if is_late else results(finished)

        connector.start_load_kv, connector.get_transfer_results = (
            start_load_kv,
            get_transfer_results,
        )
        connector.get_block_ids_with_load_errors = lambda: set() if is_late else missing()
        connector.build_connector_worker_meta = lambda: (
            ended_saves() if rng.random() < 0.5 else None
        )


class OverlappedEngine:
    """``answers`` has each request's tokens so far, and ``texts`` the right ones."""

    def __init__(self, model, blocks, window, **options):
        arguments = EngineArgs(model=str(model), dtype="float16", enforce_eager=True, **options)
        arguments = replace(arguments, block_size=BLOCK_TOKENS, max_model_len=512, max_num_seqs=8)
        with patch("vllm.triton_utils.HAS_TRITON", True):
            config = arguments.create_engine_config()
        config.scheduler_config.async_scheduling = True  # vLLM turns it off on a CPU
        self.worker = CheckingWorker(config, blocks, window)
        with set_current_vllm_config(config):
            if not distributed.model_parallel_is_initialized():
                store = f"file://{model.parent}/ranks"
                distributed.init_distributed_environment(1, 0, store, 0, "gloo")
                distributed.ensure_model_parallel_initialized(1, 1)
            executor = partial(StandInExecutor, worker=self.worker)
            self.core = EngineCore(config, executor, log_stats=False)
        assert self.core.batch_queue is not None, "the steps do not overlap"
        self.core.model_executor.join(self.core.scheduler)
        self.texts, self.answers = self.worker.texts, defaultdict(list)

    def add(self, prompt, tokens, priority=0, **params):
        name, hasher = str(len(self.texts)), self.core.request_block_hasher
        self.texts[name] = StampedText(prompt, tokens)
        sampling = SamplingParams(temperature=0, max_tokens=tokens, ignore_eos=True)
        sampling.extra_args = {"kv_transfer_params": params} if params else None
        request = Request(name, prompt, sampling, None, block_hasher=hasher, priority=priority)
        self.core.add_request(request)

    def step(self):
        """Run a step, and return whether it has computed anything."""
        outputs, has_run = self.core.step_fn()
        for output in (each for client in (outputs or {}).values() for each in client.outputs):
            self.answers[output.request_id] += output.new_token_ids
        return has_run

    def run(self):
        """Step until all requests and saves have ended."""

        def is_idle():
            while self.step():
                pass
            return not (self.core.scheduler.has_requests() or self.core.batch_queue)

        wait_until(is_idle, 120)

    def close(self):
        self.core.shutdown()
