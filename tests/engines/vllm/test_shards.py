"""Ranks with equal KV store one copy in turns, and every rank loads its own bytes."""

from __future__ import annotations

import random
from contextlib import ExitStack
from itertools import product
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.engine.arg_utils import EngineArgs

from host_driver.integrations.vllm import connector
from host_driver.integrations.vllm.connector import KvlaneConnector, StepMetadata
from host_driver.integrations.vllm.protocol.plan import BlockRun, StepPlan
from tests.engines import make_model
from tests.engines.vllm import planned_caches
from tests.engines.vllm.engines import Engine, connector_options
from tests.engines.vllm.without_engine import in_engine
from tests.support.agent.secured_agent import SecuredAgent
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import cluster_of, files_in
from tests.support.waiting import wait_until

BLOCK_IDS = [1, 2, 3, 4]
MIXED_SHARDS = "latent and recurrent", 4, 1, 1
"""One group has a shard for each rank, and the other one for all."""
SIZES = "--set=store.block_bytes=128KiB", "--set=store.capacity_bytes=8MiB"
PATIENT = {"deadline_ms": 90_000}


def new_config(model, target, name, ranks, prefill_ranks, context_ranks, **settings):
    salt = f"{name} {ranks} {prefill_ranks} {context_ranks}"
    options = connector_options(target, salt=salt, staging_bytes=1 << 20, **settings)
    with patch("vllm.triton_utils.HAS_TRITON", True):
        config = EngineArgs(model=str(model), **options).create_engine_config()
    config.parallel_config.tensor_parallel_size = ranks
    config.parallel_config.prefill_context_parallel_size = prefill_ranks
    config.parallel_config.decode_context_parallel_size = context_ranks
    return config


def new_worker(stack, config, planned, **places):
    worker = KvlaneConnector(config, KVConnectorRole.WORKER, planned.config)
    stack.callback(worker.shutdown)
    getters = {
        f"get_{k}_group": lambda n=n: SimpleNamespace(rank_in_group=n) for k, n in places.items()
    }
    with patch.multiple(connector, _kernel_of=lambda *_: "any", **getters):
        in_engine(worker.register_kv_caches, planned.tensors)
    return worker


def blocks_of(planned, group):
    layers = planned.config.kv_cache_groups[group].layer_names
    return [planned.tensors[name][1:5].view(torch.uint8) for name in layers]


def save(worker, plan):
    """Return the number of blocks that a worker stores."""
    worker.bind_connector_metadata(StepMetadata(plan))
    worker.wait_for_save()
    wait_until(lambda: getattr(worker.build_connector_worker_meta(), "tickets", None))
    return worker.get_kv_connector_stats().data.get("saved_blocks", 0)


def load(worker, run):
    worker.bind_connector_metadata(StepMetadata(StepPlan(loads=[run])))
    worker.start_load_kv(None)
    wait_until(lambda: worker.get_transfer_results(set()).finished_recving)


class Ranks:
    """The connectors of an engine without a model. Each shard's blocks are filled with its mark."""

    def __init__(self, stack, model, target, name, ranks, prefill_ranks, context_ranks, **settings):
        config = new_config(model, target, name, ranks, prefill_ranks, context_ranks, **settings)
        self.name = name
        self.workers = {}
        self.handshakes = {}
        for pcp, tp in product(range(prefill_ranks), range(ranks)):
            dcp = (pcp if prefill_ranks > 1 else tp) % context_ranks
            planned = stack.enter_context(planned_caches.allocated(name, "BLHNC"))
            worker = new_worker(stack, config, planned, pp=0, tp=tp, pcp=pcp, dcp=dcp)
            self.workers[worker] = planned, tp, dcp
            if metadata := worker.get_handshake_metadata():
                self.handshakes[0, tp + pcp * ranks * (context_ranks > 1)] = metadata
        self.scheduler = in_engine(
            KvlaneConnector, config, KVConnectorRole.SCHEDULER, planned.config
        )
        stack.callback(self.scheduler.shutdown)
        pool = SimpleNamespace(enable_kv_cache_events=False, get_num_free_blocks=lambda: 0)
        self.scheduler.bind_kv_cache_manager(SimpleNamespace(block_pool=pool, enable_caching=True))
        self.scheduler.set_xfer_handshake_metadata_pp_aware(self.handshakes)
        assert self.scheduler._scheduler.held.workers == len(self.workers)
        self.runs = [
            BlockRun(
                "a",
                [bytes([at, number]) * 16 for number in BLOCK_IDS],
                BLOCK_IDS,
                at,
                at,
                [number * group.block_tokens for number in BLOCK_IDS],
            )
            for at, group in enumerate(self.scheduler._groups.each)
        ]

    def marks(self, run):
        is_latent = self.name != "dense" and self.scheduler._groups.each[run.group].kind != "state"
        return {
            worker: 1 + dcp + (0 if is_latent else 8 * tp)
            for worker, (_, tp, dcp) in self.workers.items()
        }

    def check_saves(self):
        for run in self.runs:
            marks = self.marks(run)
            saved = []
            for worker, (planned, _, _) in self.workers.items():
                for layer in blocks_of(planned, run.group):
                    layer.fill_(marks[worker])
                saved.append(save(worker, StepPlan(saves=[run], turns=self.scheduler._turns)))
            assert sum(saved) == len(run.names) * len(set(marks.values()))
            assert max(saved) == -(-sum(saved) // len(self.handshakes))

    def finds_all(self):
        parts = self.scheduler._scheduler._parts
        return all(parts[run.group].stored_prefix(run.names) == len(run.names) for run in self.runs)

    def check_loads(self):
        for run in self.runs:
            assert self.scheduler._scheduler._parts[run.group].exist(run.names).all()
            for worker, mark in self.marks(run).items():
                layers = blocks_of(self.workers[worker][0], run.group)
                for layer in layers:
                    layer.zero_()
                load(worker, run)
                assert all((layer == mark).all() for layer in layers)


@pytest.mark.parametrize(
    ("name", "ranks", "prefill_ranks", "context_ranks"),
    [
        ("DeepSeek-V4", 8, 1, 1),
        ("latent and recurrent", 4, 1, 1),
        ("dense", 2, 1, 1),
        ("latent", 4, 1, 2),
        ("latent and recurrent", 4, 1, 4),
        ("dense", 2, 2, 1),
        ("dense", 2, 2, 2),
    ],
)
def test_each_shard_is_stored_once_and_reaches_its_ranks(
    model, agent, name, ranks, prefill_ranks, context_ranks
):
    with ExitStack() as stack:
        engine = Ranks(stack, model, agent.control, name, ranks, prefill_ranks, context_ranks)
        engine.check_saves()
        assert engine.finds_all()
        engine.check_loads()


@pytest.mark.slow
@pytest.mark.parametrize("shape", [MIXED_SHARDS, ("latent", 4, 1, 2), ("dense", 2, 1, 1)])
def test_a_tenants_shards_reach_their_ranks_under_a_policy_with_tls(model, tmp_path, shape):
    with SecuredAgent(tmp_path, *SIZES) as agent, ExitStack() as stack:
        settings = {"tenant": "ann", "tls_directory": str(tmp_path / "ann"), **PATIENT}
        engine = Ranks(stack, model, agent.control, *shape, **settings)
        engine.check_saves()
        assert engine.finds_all()
        engine.check_loads()


@pytest.mark.slow
def test_shards_reach_an_engine_at_another_member(model):
    with cluster_of(2, *SIZES) as cluster, ExitStack() as stack:
        first, second = (
            Ranks(stack, model, agent.control, *MIXED_SHARDS, **PATIENT) for agent in cluster.agents
        )
        first.check_saves()
        wait_until(second.finds_all)
        second.check_loads()


@pytest.mark.slow
def test_shards_come_from_the_ssd_after_a_restart(model, tmp_path):
    options = *SIZES, *files_in(tmp_path)
    with AgentProcess(*options) as agent:
        with ExitStack() as stack:
            Ranks(stack, model, agent.control, *MIXED_SHARDS, **PATIENT).check_saves()
        assert agent.end()[0] == 0
    with AgentProcess(*options) as agent, ExitStack() as stack:
        engine = Ranks(stack, model, agent.control, *MIXED_SHARDS, **PATIENT)
        wait_until(engine.finds_all)
        engine.check_loads()


@pytest.mark.slow
def test_two_real_ranks_with_one_kv_head_store_it_once(agent, tmp_path):
    config = make_model.make_model(257).config
    config.num_key_value_heads = 1
    make_model.LlamaForCausalLM(config).save_pretrained(folder := tmp_path / "model")
    make_model.make_tokenizer().save_pretrained(folder)
    prompt = random.Random(1).choices(range(256), k=321)
    options = connector_options(agent.control)
    with Engine(folder, tmp_path / "log", tensor_parallel_size=2, **options) as engine:
        computed = engine.ask("generate", prompts=[prompt], max_tokens=16)
        engine.empty_cache()
        loaded = engine.ask("generate", prompts=[prompt], max_tokens=16)
        figures = engine.ask("figures")
    assert (loaded["cached"], loaded["tokens"]) == ([320], computed["tokens"])
    assert (figures["kvlane_saved_blocks"], figures["kvlane_loaded_blocks"]) == (10, 20)
