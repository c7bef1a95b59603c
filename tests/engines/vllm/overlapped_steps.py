"""vLLM's engine core with asynchronous scheduling, around both halves of the connector."""

from __future__ import annotations

import random
from collections import Counter, defaultdict

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorTransferResults
from vllm.engine.arg_utils import EngineArgs
from vllm.sampling_params import SamplingParams
from vllm.v1.engine.core import EngineCore
from vllm.v1.request import Request

from host_driver.integrations.key_batches import keys_by_root
from kvlane_tools.bench.paced.arguments import stand_in_arguments
from kvlane_tools.bench.paced.stamps import StampedText
from kvlane_tools.bench.paced.stand_in import (
    StandInExecutor,
    StandInWorker,
    attention_layer,
    cells_of,
)
from tests.support.waiting import wait_until


class CheckingWorker(StandInWorker):
    """Checks in every step all stamps that a token reads. Its last layer may have a window."""

    def __init__(self, **arguments):
        super().__init__(**arguments)
        self.seen, self._windows = Counter(), dict.fromkeys(self._specs, 0)
        if window := self.vllm_config.additional_config["window"]:
            name = max(self._specs)
            self._specs[name] = attention_layer("SlidingWindow", sliding_window=window)
            self._windows[name] = window

    def _end_transfers(self, plan):
        output = super()._end_transfers(plan)
        self.seen["preemptions"] += len(plan.preempted_req_ids or ())
        self.seen.update(output.kv_connector_stats.data if output.kv_connector_stats else {})
        return output

    def _compute(self, request, span):
        (start, end), text = span, request.text

        def cells(layer, span):
            return cells_of(request.tables[self._groups[layer]], span)

        is_right = all(
            (self._layers[layer][cells(layer, read)] == self._stamps(text, read)[:, None]).all()
            for layer, window in self._windows.items()
            for read in [(max(start - window + 1, 0) if window else 0, start)]
        )
        for layer, rows in self._layers.items():
            rows[cells(layer, span)] = self._stamps(text, span)[:, None] if is_right else 0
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
        options |= stand_in_arguments(model, 2 * blocks if window else blocks, CheckingWorker)
        options |= {
            "max_model_len": 512,
            "max_num_seqs": 8,
            "additional_config": {"window": window},
        }
        config = EngineArgs(**options).create_engine_config()
        self.core = EngineCore(config, StandInExecutor, False)
        assert self.core.batch_queue is not None, "the steps do not overlap"
        self.worker = self.core.model_executor.driver_worker.worker
        self.texts, self.answers = {}, defaultdict(list)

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
