"""vLLM's own scheduler with connector or tier, before workers whose blocks say what they hold.

A cell of the cache holds a sum of all tokens up to its own, if all cells before it were right when
it was computed, and else nothing right. So whatever the scheduler does with blocks that did not
come shows: in what is stored, and in the text.
"""

from __future__ import annotations

import json
import random
from collections.abc import Sequence
from dataclasses import fields
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import OffloadingWorkerMetadata
from vllm.engine.arg_utils import EngineArgs
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.engine.core import EngineCore
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request, RequestStatus
from vllm.v1.structured_output import StructuredOutputManager

from host_driver.integrations.vllm.connector import EndedSaves, RankMetadata
from host_driver.integrations.vllm.protocol.plan import WeightsReport
from kvlane.keys import adopted_key
from kvlane.namespace import Namespace
from tests.engines.manual import printed
from tests.engines.vllm.cache_groups import cache_of
from tests.engines.vllm.engines import BLOCK_TOKENS, connector_options
from tests.support.engines.vllm_requests import FakeLink

WRONG = -1
ANSWER_TOKENS = 5
MOST_STEPS = 1000
STEP_S = 0.1
_ROOT = bytes(32)
_REACH = {"SlidingWindow": 63, "Mamba": 1}
_VOCABULARY = 200


def sums_of(tokens: Sequence[int], weights: int = 0) -> list[int]:
    """Return the expected cache value for each token."""
    sums, total = [], 7 + weights
    for token in tokens:
        total = (total * 31 + token + 1) % (1 << 61)
        sums.append(total)
    return sums


def next_token(total: int) -> int:
    """Return the simulated model's next token."""
    return 1 + total % (_VOCABULARY - 1)


def answer_to(prompt: Sequence[int], weights: int = 0) -> list[int]:
    """Return the simulated model's answer."""
    tokens = list(prompt)
    for _ in range(ANSWER_TOKENS):
        tokens.append(next_token(sums_of(tokens, weights)[-1]))
    return tokens[len(prompt) :]


class OneWorker:
    """An executor and its worker, whose model has one weight."""

    def __init__(self) -> None:
        self.model = torch.nn.Module()
        self.model.register_buffer("weight", torch.tensor(0))
        self._worker = SimpleNamespace(get_model=lambda: self.model)

    def collective_rpc(self, method, *_: object) -> list[Any]:
        return [method(self._worker)]

    def add_lora(self, _: object) -> bool:
        return True


class SimulatedEngine:
    """A scheduler and the cells of its blocks. A state is the sum of its last token."""

    def __init__(self, model: Path, rng: random.Random, kinds, blocks: int, options) -> None:
        self._rng, self._kinds = rng, kinds
        arguments = EngineArgs(
            model=str(model),
            block_size=BLOCK_TOKENS,
            max_model_len=512,
            max_num_seqs=4,
            max_num_batched_tokens=rng.choice([64, 160, 2048]),
            long_prefill_token_threshold=rng.choice([0, 48]),
            async_scheduling=False,
            **options,
        )
        # Since 0.35 vLLM refuses a processor without Triton, which only its kernels need.
        with patch("vllm.triton_utils.HAS_TRITON", True):
            config = arguments.create_engine_config()
        config.cache_config.num_gpu_blocks = blocks
        if "Mamba" in kinds and hasattr(config.cache_config, "mamba_cache_mode"):
            config.cache_config.mamba_cache_mode = "align"
        caches = cache_of(*kinds, blocks=blocks, block_tokens=BLOCK_TOKENS)
        # None keeps every state; vLLM 0.36 takes no other interval for them.
        interval = rng.choice([0, None if "Mamba" in kinds else 2 * BLOCK_TOKENS])
        caches.prefix_cache_retention_interval = interval if len(kinds) > 1 else 0
        init_none_hash(sha256)
        self._hasher = get_request_block_hasher(BLOCK_TOKENS, sha256)
        # kvlane finds the engine's core in this frame.
        self.core = core = EngineCore.__new__(EngineCore)
        core.model_executor, core.batch_queue = OneWorker(), None
        core.step_fn = lambda: (self.step(), False)
        self.scheduler = core.scheduler = Scheduler(
            config, caches, StructuredOutputManager(config), block_size=BLOCK_TOKENS
        )
        self._cells: dict[int, list[int]] = {}
        self.requests: dict[str, Request] = {}
        self.loaded_blocks = 0
        self._may_mix_weights = False
        self.clock_s = 0.0
        self.last_output: Any = None
        self.answered_params: dict[str, Any] = {}

    @property
    def weights(self) -> int:
        return int(self.core.model_executor.model.weight)

    @weights.setter
    def weights(self, weights: int) -> None:
        self.core.model_executor.model.weight.fill_(weights)

    @property
    def cached_blocks(self) -> list[Any]:
        """The blocks that vLLM's prefix cache can give to a request."""
        pool = self.scheduler.kv_cache_manager.block_pool
        return [each for each in pool.blocks if each.block_hash]

    def sleep(self, weights: int) -> None:
        """Sleep as vLLM's engine does, and wake up with these weights."""
        self.scheduler.set_pause_state(PauseState.PAUSED_ALL)
        assert self.core.reset_prefix_cache(reset_running_requests=True, reset_connector=True)
        self.weights = weights
        self.scheduler.set_pause_state(PauseState.UNPAUSED)

    def pause(self, weights: int) -> None:
        """Get these weights in a pause that keeps the requests and vLLM's own cache."""
        self.scheduler.set_pause_state(PauseState.PAUSED_ALL)
        self._may_mix_weights |= weights != self.weights
        self.weights = weights
        self.scheduler.set_pause_state(PauseState.UNPAUSED)

    def call_workers(self, weights: int) -> None:
        """Get these weights from a call to the workers, between two steps."""
        self._may_mix_weights |= weights != self.weights
        self.core.collective_rpc(lambda worker: worker.get_model().weight.fill_(weights))

    def add(self, name: str, prompt: list[int], tokens: int = ANSWER_TOKENS, **params) -> None:
        sampling = SamplingParams(temperature=0, max_tokens=tokens, ignore_eos=True)
        sampling.extra_args = {"kv_transfer_params": params} if params else None
        self.requests[name] = Request(name, prompt, sampling, None, block_hasher=self._hasher)
        self.scheduler.add_request(self.requests[name])

    def step(self, loss: float = 0, aborted: str | None = None) -> None:
        """One step; each block that is due is lost with a probability, and a request is aborted
        before the scheduler hears of the outcome."""
        output = self.scheduler.schedule()
        self.last_output = output
        outcome = self._load(output.kv_connector_metadata, loss)
        self._compute(output.num_scheduled_tokens)
        tokens = [self._sample(name) for name in output.num_scheduled_tokens]
        self._save(output.kv_connector_metadata, outcome)
        if aborted:
            self.scheduler.finish_requests(aborted, RequestStatus.FINISHED_ABORTED)
        outputs = self.scheduler.update_from_output(
            output, _model_output(list(output.num_scheduled_tokens), tokens, outcome)
        )
        for each in (each for client in outputs.values() for each in client.outputs):
            self.answered_params[each.request_id] = each.kv_transfer_params
        self.clock_s += STEP_S

    def run(self) -> None:
        """Step until all requests and saves have ended."""
        for _ in range(MOST_STEPS):
            if not self.scheduler.has_requests():
                return
            self.step()
        raise AssertionError("requests wait for ever")

    def _cell(self, name: str, group: int, position: int) -> tuple[list[int], int]:
        block = self.scheduler.kv_cache_manager.get_block_ids(name)[group][position // BLOCK_TOKENS]
        cells = (
            self._cells.setdefault(block, [WRONG] * BLOCK_TOKENS)
            if block
            else [WRONG] * BLOCK_TOKENS
        )
        return cells, -1 if self._kinds[group] == "Mamba" else position % BLOCK_TOKENS

    def _is_right(self, name: str, end: int) -> bool:
        """Whether all cells that a token reads are those of the request's text."""
        sums = sums_of(self.requests[name].all_token_ids[:end], self.weights)
        for group, kind in enumerate(self._kinds):
            for position in range(max(end - _REACH.get(kind, end), 0), end):
                cells, at = self._cell(name, group, position)
                if cells[at] != sums[position]:
                    return False
        return True

    def _compute(self, scheduled: dict[str, int]) -> None:
        """Layer by layer all tokens are computed together; a cell needs those before it."""
        right: dict[str, bool] = {}
        work = []
        for name, count in scheduled.items():
            end = self.requests[name].num_computed_tokens
            work += [(position, name) for position in range(end - count, end)]
        sums = {n: sums_of(self.requests[n].all_token_ids, self.weights) for n in scheduled}
        for position, name in sorted(work):
            if name not in right:
                right[name] = self._is_right(name, position)
            for group in range(len(self._kinds)):
                cells, at = self._cell(name, group, position)
                cells[at] = sums[name][position] if right[name] else WRONG

    def _sample(self, name: str) -> list[int]:
        request = self.requests[name]
        if request.num_computed_tokens < request.num_tokens:
            return []
        if not self._is_right(name, request.num_tokens):
            return [0]
        return [next_token(sums_of(request.all_token_ids, self.weights)[-1])]


class ConnectedEngine(SimulatedEngine):
    """With kvlane's connector, whose loads and saves take some steps."""

    def __init__(
        self, model, rng, kinds, blocks, *, by_layer=False, link=None, folder_name=b""
    ) -> None:
        options = connector_options("nowhere:1", by_layer=by_layer)
        super().__init__(model, rng, kinds, blocks, options)
        self.link, self._loads, self._saves = link or FakeLink(), [], []
        connector = self.scheduler.connector
        connector._connect = lambda _namespace, _layout: self.link
        rank = RankMetadata(Namespace(), [_ROOT], [1] * len(kinds), folder_name=folder_name)
        self.unreported_names = []
        connector.set_xfer_handshake_metadata_pp_aware({(0, 0): rank})
        connector._scheduler.lookups.clock_s = lambda: self.clock_s
        self._groups = connector._groups

    def remember(self, text: list[int], share: float = 0.7) -> None:
        """Have the agent hold the blocks of a text, and a share of its windows and states."""
        request = Request("", text, SamplingParams(), None, block_hasher=self._hasher)
        blocks = range(len(request.block_hashes))
        for group, kind in enumerate(self._kinds):
            names = self._groups.names(request.block_hashes, b"", group, blocks)
            for name, cells in zip(names, self._blocks_of(request).values(), strict=True):
                if kind == "FullAttention" or self._rng.random() < share:
                    self.link.stored[adopted_key(_ROOT, name)] = cells

    @property
    def is_moving_blocks(self) -> bool:
        """Whether a load or a save keeps vLLM from a reset."""
        waiting = set(self.scheduler.requests.values()) - set(self.scheduler.running)
        is_loading = any(
            each.num_computed_tokens or each.status == RequestStatus.WAITING_FOR_REMOTE_KVS
            for each in waiting
        )
        return is_loading or bool(self._loads) or self.scheduler.connector.has_pending_push_work()

    def _blocks_of(self, request: Request) -> dict[bytes, list[int]]:
        """The right cells of each whole block of a request, by vLLM's hash."""
        sums, hashes = sums_of(request.all_token_ids, self.weights), request.block_hashes
        return {each: sums[n * BLOCK_TOKENS :][:BLOCK_TOKENS] for n, each in enumerate(hashes)}

    def _load(self, metadata, loss: float) -> KVConnectorOutput:
        self._loads += metadata.plan.loads
        if not self.scheduler.connector._settings.by_layer and self._rng.random() < 0.5:
            return KVConnectorOutput()
        runs, self._loads = self._loads, []
        missing, failed, waits = set(), set(), set()
        for run in runs:
            for name, block_id in zip(run.names, run.block_ids, strict=True):
                assert block_id, "the null block is shared"
                found = self.link.stored.get(adopted_key(_ROOT, name))
                if found is None or self._rng.random() < loss:
                    missing.add(block_id)
                    failed.add(run.request_id)
                self._cells[block_id] = (
                    [WRONG] * BLOCK_TOKENS if block_id in missing else list(found)
                )
                self.loaded_blocks += 1
            if not self.scheduler.connector._settings.by_layer:
                waits.add(run.request_id)
        if self._groups.is_plain:
            return KVConnectorOutput(finished_recving=waits, invalid_block_ids=missing)
        return KVConnectorOutput(finished_recving=waits, failed_recving=failed)

    def _save(self, metadata, outcome: KVConnectorOutput) -> None:
        """Keep blocks; ``AssertionError`` for one that is not what its name says."""
        told = outcome.kv_connector_worker_meta = EndedSaves([], [], self.unreported_names)
        self.unreported_names = []
        if metadata.plan.reset:
            checksum = b"%d" % self.weights if self.weights else b""
            told.weights.append(WeightsReport(metadata.plan.reset, (0, 0), checksum))
        self._saves += metadata.plan.saves
        if self._rng.random() < 0.7:
            return
        runs, self._saves = self._saves, []
        for run in runs:
            right = self._blocks_of(self.requests[run.request_id])
            used = slice(-1 if self._kinds[run.group] == "Mamba" else 0, None)
            for name, block_id in zip(run.names, run.block_ids, strict=True):
                is_right = self._cells[block_id][used] == right[name[:32]][used]
                assert is_right or self._may_mix_weights, (run, block_id)
                self.link.stored.setdefault(adopted_key(_ROOT, name), list(self._cells[block_id]))
        told.tickets += [run.ticket for run in runs]


class TieredEngine(SimulatedEngine):
    """With vLLM's offloading, and a real agent as its secondary tier, set up as in the manual."""

    def __init__(self, model, rng, kinds, target, **settings) -> None:
        (command,) = printed("docs/reference/engines.md", "KvlaneTier")
        transfer = json.loads(command[-1])
        transfer["kv_connector_extra_config"]["cpu_bytes_to_use"] = 1 << 20
        transfer["kv_connector_extra_config"]["secondary_tiers"][0].update(settings, target=target)
        super().__init__(model, rng, kinds, 120, {"kv_transfer_config": transfer})
        (self.tier,) = self.scheduler.connector.connector_scheduler.manager.secondary_tiers

    def _rows(self):
        """Each cell is four 16-bit digits, since the tier stores only finite numbers."""
        return np.asarray(self.tier._primary_kv_view).view(np.float32)[:, : 4 * BLOCK_TOKENS]

    def _load(self, metadata, loss: float) -> KVConnectorOutput:
        for job in metadata.load_jobs.values():
            for row, block_id in zip(job.src_spec.block_ids, job.dst_spec.block_ids, strict=True):
                self._cells[block_id] = self._rows()[row].astype(np.int16).view(np.int64).tolist()
                self.loaded_blocks += 1
        return KVConnectorOutput(finished_recving={j.req_id for j in metadata.load_jobs.values()})

    def _save(self, metadata, outcome: KVConnectorOutput) -> None:
        for job in metadata.store_jobs.values():
            for block_id, row in zip(job.src_spec.block_ids, job.dst_spec.block_ids, strict=True):
                self._rows()[row] = np.array(self._cells[block_id], np.int64).view(np.int16)
        ended = dict.fromkeys([*metadata.load_jobs, *metadata.store_jobs], 1)
        outcome.kv_connector_worker_meta = OffloadingWorkerMetadata(ended)


def _model_output(
    names: list[str], tokens: list[list[int]], outcome: KVConnectorOutput
) -> ModelRunnerOutput:
    told: dict[str, Any] = {"sampled_token_ids": tokens, "kv_connector_output": outcome}
    if "req_id_to_index" in (entry.name for entry in fields(ModelRunnerOutput)):
        # Until 0.33 the runner says where each request stands.
        told["req_id_to_index"] = {name: index for index, name in enumerate(names)}
    return ModelRunnerOutput(req_ids=names, **told)
