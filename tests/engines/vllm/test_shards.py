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
from host_driver.integrations.vllm.plan import BlockRun, StepPlan
from tests.engines import make_model
from tests.engines.vllm import planned_caches
from tests.engines.vllm.engines import Engine, connector_options
from tests.support.waiting import wait_until

BLOCK_IDS = [1, 2, 3, 4]


def new_config(model, target, name, ranks, prefill_ranks, context_ranks):
    salt = f"{name} {ranks} {prefill_ranks} {context_ranks}"
    options = connector_options(target, salt=salt, staging_bytes=1 << 20)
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
        worker.register_kv_caches(planned.tensors)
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
    config = new_config(model, agent.control, name, ranks, prefill_ranks, context_ranks)
    with ExitStack() as stack:
        workers = {}
        handshakes = {}
        for pcp, tp in product(range(prefill_ranks), range(ranks)):
            dcp = (pcp if prefill_ranks > 1 else tp) % context_ranks
            planned = stack.enter_context(planned_caches.allocated(name, "BLHNC"))
            worker = new_worker(stack, config, planned, pp=0, tp=tp, pcp=pcp, dcp=dcp)
            workers[worker] = planned, tp, dcp
            if metadata := worker.get_handshake_metadata():
                handshakes[0, tp + pcp * ranks * (context_ranks > 1)] = metadata
        scheduler = KvlaneConnector(config, KVConnectorRole.SCHEDULER, planned.config)
        stack.callback(scheduler.shutdown)
        pool = SimpleNamespace(enable_kv_cache_events=False)
        scheduler._kv_cache_manager = SimpleNamespace(block_pool=pool, enable_caching=True)
        scheduler.set_xfer_handshake_metadata_pp_aware(handshakes)
        assert scheduler._scheduler.held.workers == len(workers)

        for at, group in enumerate(scheduler._groups.each):
            names = [bytes([at, number]) * 16 for number in BLOCK_IDS]
            run = BlockRun(
                "a", names, BLOCK_IDS, at, at, [n * group.block_tokens for n in BLOCK_IDS]
            )
            is_latent = name != "dense" and group.kind != "state"
            marks = {
                w: 1 + dcp + (0 if is_latent else 8 * tp) for w, (_, tp, dcp) in workers.items()
            }
            saved = []
            for worker, (planned, _, _) in workers.items():
                for layer in blocks_of(planned, at):
                    layer.fill_(marks[worker])
                saved.append(save(worker, StepPlan(saves=[run], turns=scheduler._turns)))
            assert sum(saved) == len(names) * len(set(marks.values()))
            assert max(saved) == -(-sum(saved) // len(handshakes))
            assert scheduler._scheduler._parts[at].exist(names).all()
            for worker, (planned, _, _) in workers.items():
                for layer in blocks_of(planned, at):
                    layer.zero_()
                load(worker, run)
                assert all((layer == marks[worker]).all() for layer in blocks_of(planned, at))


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
