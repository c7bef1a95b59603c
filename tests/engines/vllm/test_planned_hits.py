"""vLLM's scheduler and the connector on planned caches: a hit fills each block that vLLM keeps."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from vllm.engine.arg_utils import EngineArgs
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import sha256
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager

from host_driver.integrations.vllm.connector import EndedSaves, RankMetadata
from host_driver.integrations.vllm.scheduler import side as scheduler
from kvlane.keys import adopted_key
from kvlane.namespace import Namespace
from tests.engines.vllm.engines import connector_options
from tests.engines.vllm.planned_caches import HAS_MANAGERS, MODELS, plan
from tests.engines.vllm.simulated_steps import MOST_STEPS, _model_output
from tests.engines.vllm.without_engine import in_engine
from tests.support.engines.vllm_requests import AtOnce, FakeLink

ROOT = bytes(32)
PROMPT = [1 + n % 97 for n in range(1030)]
HIT_TOKENS = 1024


class Engine:
    """A scheduler before a worker whose blocks hold their own group and position."""

    def __init__(self, model, name, interval=0, context_ranks=1):
        _, cache = plan(name, "BLHNC", blocks=2000)
        cache.prefix_cache_retention_interval = interval
        self.holders = [getattr(group, "kv_cache_spec", group) for group in cache.kv_cache_groups]
        arguments = EngineArgs(
            model=str(model),
            max_model_len=2048,
            max_num_batched_tokens=300,
            async_scheduling=False,
            **connector_options("nowhere:1"),
        )
        with patch("vllm.triton_utils.HAS_TRITON", True):
            config = arguments.create_engine_config()
        config.parallel_config.decode_context_parallel_size = context_ranks
        config.cache_config.num_gpu_blocks = cache.num_blocks
        config.cache_config.block_size = self.holders[0].block_size
        if not HAS_MANAGERS:
            cache = kv_cache_utils.generate_scheduler_kv_cache_config([cache])
        block_tokens, hash_tokens = kv_cache_utils.resolve_kv_cache_block_sizes(cache, config)
        kv_cache_utils.init_none_hash(sha256)
        self._hasher = kv_cache_utils.get_request_block_hasher(hash_tokens, sha256)
        self.scheduler = in_engine(
            Scheduler,
            config,
            cache,
            StructuredOutputManager(config),
            block_size=block_tokens,
            hash_block_size=hash_tokens,
        )
        managers = self.scheduler.kv_cache_manager.coordinator.single_type_managers
        self._sizes = [manager.block_size for manager in managers]
        self.link, connector = FakeLink(), self.scheduler.connector
        connector._connect = lambda *_: self.link
        rank = RankMetadata(Namespace(), [ROOT], [1] * len(self.holders))
        connector.set_xfer_handshake_metadata_pp_aware({(0, 0): rank})
        self.loaded, self.kept = {}, {}

    def answer(self, name, prompt):
        """Run a request with vLLM's own cache empty."""
        assert self.scheduler.reset_prefix_cache()
        sampling = SamplingParams(max_tokens=2, ignore_eos=True)
        request = Request(name, prompt, sampling, None, block_hasher=self._hasher)
        self.scheduler.add_request(request)
        for _ in range(MOST_STEPS):
            if not self.scheduler.has_requests():
                return
            self._step(request)
        raise AssertionError("the request waits for ever")

    def _step(self, request):
        output = self.scheduler.schedule()
        told = output.kv_connector_metadata.plan
        for run in told.saves:
            size = self._sizes[run.group]
            for name, start in zip(run.names, run.positions, strict=True):
                self.link.stored[adopted_key(ROOT, name)] = run.group, start // size
        for run in told.loads:
            for name, block_id in zip(run.names, run.block_ids, strict=True):
                self.loaded[block_id] = self.link.stored[adopted_key(ROOT, name)]
        if told.loads:
            self.kept = self._blocks_of_hit(request)
        outcome = KVConnectorOutput(finished_recving={run.request_id for run in told.loads})
        outcome.kv_connector_worker_meta = EndedSaves([run.ticket for run in told.saves])
        names = list(output.num_scheduled_tokens)
        tokens = [[1] if request.num_computed_tokens >= request.num_tokens else [] for _ in names]
        self.scheduler.update_from_output(output, _model_output(names, tokens, outcome))

    def _blocks_of_hit(self, request):
        """The blocks that vLLM has allocated for a hit in the groups of its own prefix cache."""
        assert request.num_computed_tokens == HIT_TOKENS
        tables = self.scheduler.kv_cache_manager.get_block_ids(request.request_id)
        return {
            block_id: (group, position)
            for group, holder in enumerate(self.holders)
            for position, block_id in enumerate(tables[group][: HIT_TOKENS // self._sizes[group]])
            if block_id and holder.prefix_cacheable
        }


@pytest.fixture(autouse=True)
def lookups_at_once(monkeypatch):
    monkeypatch.setattr(scheduler, "ThreadPoolExecutor", AtOnce)


@pytest.mark.parametrize(("more_tokens", "interval"), [(0, None), (500, 0)])
@pytest.mark.parametrize(
    "name", sorted(MODELS.keys() - {"recurrent", "latent and recurrent", "fp8", "latent"})
)
def test_a_hit_loads_exactly_the_blocks_that_vllm_keeps(model, name, more_tokens, interval):
    engine = Engine(model, name, interval)
    engine.answer("first", PROMPT)
    engine.answer("second", PROMPT + [7] * more_tokens)
    assert engine.kept
    assert engine.loaded == engine.kept


@pytest.mark.parametrize("name", ["dense", "DeepSeek-V3.2"])
def test_a_block_has_the_tokens_of_all_context_parallel_ranks(model, name):
    engine = Engine(model, name, context_ranks=4)
    engine.answer("first", PROMPT)
    engine.answer("second", PROMPT)
    assert len(engine.kept) == HIT_TOKENS // engine.holders[0].block_size // 4
    assert engine.loaded == engine.kept


@pytest.mark.parametrize("name", ["windows", "DeepSeek-V4"])
def test_a_prompt_stores_only_the_blocks_that_its_hit_loads(model, name):
    engine = Engine(model, name)
    for request in ("first", "second"):
        engine.answer(request, PROMPT + [7] * 20)
    assert sorted(engine.link.stored.values()) == sorted(engine.kept.values())


def test_dense_retention_stores_only_the_blocks_before_a_possible_hit(model):
    engine = Engine(model, "DeepSeek-V4", interval=None)
    engine.answer("first", PROMPT)
    groups = enumerate(engine.scheduler.connector._groups.each)
    ends = range(0, HIT_TOKENS + 1, 256)
    needed = {(at, place) for at, group in groups for end in ends for place in group.needed(end)}
    assert set(engine.link.stored.values()) == needed
