"""kvlane as a child of vLLM's ``MultiConnector``, before and after another connector."""

from __future__ import annotations

import json
import os
import random
from functools import partial
from unittest.mock import patch

import pytest
from prometheus_client import Counter, Gauge, Histogram
from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import (
    MultiKVConnectorWorkerMetadata,
)
from vllm.distributed.kv_transfer.kv_connector.v1.nixl.connector import NixlConnector
from vllm.distributed.kv_transfer.kv_connector.v1.nixl.metadata import NixlHandshakePayload
from vllm.v1.outputs import KVConnectorOutput

from host_driver.integrations.vllm.protocol.messages import EndedSaves
from host_driver.integrations.vllm.scheduler import side as scheduler
from host_driver.integrations.vllm.scheduler.request_params import SAVED_TOKENS
from kvlane.errors import ConfigError
from tests.engines.manual import printed
from tests.engines.vllm.beside_siblings import MultiEngine, kvlane, multi, sibling
from tests.engines.vllm.engines import BLOCK_TOKENS
from tests.engines.vllm.simulated_steps import answer_to
from tests.support.engines.vllm_requests import AtOnce
from tests.support.ports import held_address

SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 6))]
STORED_TOKENS = 4 * BLOCK_TOKENS
PROMPT = random.Random(0).choices(range(1, 100), k=STORED_TOKENS + 3)


@pytest.fixture(autouse=True)
def lookups_at_once(monkeypatch):
    monkeypatch.setattr(scheduler, "ThreadPoolExecutor", AtOnce)


@pytest.fixture(params=[1, -1], ids=["second", "first"])
def order(request):
    return slice(None, None, request.param)


@pytest.fixture
def beside(model, order):
    """Makes an engine with kvlane and one sibling."""
    return lambda other, *more: MultiEngine(model, multi(*[other, kvlane()][order]), *more)


@pytest.mark.parametrize(
    ("kinds", "is_async"),
    [
        ("FullAttention", False),
        ("FullAttention", True),
        ("Mamba FullAttention SlidingWindow", True),
    ],
)
@pytest.mark.parametrize("seed", SEEDS)
def test_failed_loads_of_either_connector_spoil_no_answer_or_block(beside, seed, kinds, is_async):
    rng = random.Random(seed)
    blocks = rng.choice([18, 60]) * len(kinds.split())
    engine = beside(sibling(is_async=is_async), rng, kinds.split(), blocks)
    aborted = set()
    for _ in range(8):
        text = rng.choices(range(1, 100), k=9 * BLOCK_TOKENS)
        engine.remember(text[: rng.choice([1, rng.randrange(1, len(text))])])
        for _ in range(4):
            prompt = text[: rng.randrange(1, len(text))]
            promised = rng.randrange(len(prompt)) // BLOCK_TOKENS * BLOCK_TOKENS
            name = str(len(engine.requests))
            engine.add(name, prompt, sibling_tokens=promised)
            for _ in range(rng.choice([0, 0, 1, 12])):
                victim = name if rng.random() < 0.05 else None
                aborted.add(victim)
                engine.step(loss=rng.choice([0, 0.4]), aborted=victim)
    engine.run()
    assert engine.scheduler.reset_prefix_cache(), "blocks are still held"
    for name in engine.requests.keys() - aborted:
        request = engine.requests[name]
        assert list(request.output_token_ids) == answer_to(request.prompt_token_ids), name


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("name", ["Sibling", "OneGroupSibling"])
def test_a_siblings_load_is_saved_and_handed_over(beside, name, is_async):
    engine = beside(sibling(name, is_async=is_async))
    engine.add("a", PROMPT, 1, sibling_tokens=STORED_TOKENS, do_remote_decode=True)
    engine.run()
    assert len(engine.link.stored) == 4
    assert engine.answered_params["a"] == {SAVED_TOKENS: STORED_TOKENS}


def test_an_abort_during_a_siblings_failing_load_leaves_no_blocks(beside):
    engine = beside(sibling(is_async=False))
    engine.add("a", PROMPT, sibling_tokens=STORED_TOKENS)
    engine.step(loss=1, aborted="a")
    engine.add("b", PROMPT)
    engine.run()
    assert list(engine.requests["b"].output_token_ids) == answer_to(PROMPT)


def test_steps_that_overlap_a_siblings_load_neither_save_nor_share_it(beside):
    engine = beside(sibling(is_async=False))
    engine.add("a", PROMPT * 3, sibling_tokens=STORED_TOKENS)
    engine.add("b", PROMPT)
    steps = [engine.scheduler.schedule() for _ in range(8)]
    assert {name for step in steps for name in step.num_scheduled_tokens} == {"a"}
    assert not engine.kvlane.has_pending_push_work()


def test_nested_parents_pass_on_each_handshake_and_recompute(model, order):
    inner = multi(*[sibling(), kvlane(by_layer=True)][order])
    engine = MultiEngine(model, multi(*[sibling(), inner][order]))
    assert [each.handshakes for each in engine.siblings] == [{(0, 0): "the sibling's"}] * 2
    assert engine.scheduler.recompute_kv_load_failures
    engine.remember(PROMPT)
    engine.add("a", PROMPT)
    assert engine.kvlane.get_num_new_matched_tokens(engine.requests["a"], 0) == (
        STORED_TOKENS,
        True,
    )


@pytest.mark.parametrize("handshakes", [{}, {(0, 0): "the sibling's"}])
def test_a_parent_that_drops_the_handshake_is_refused(model, handshakes):
    engine = MultiEngine(model, multi(kvlane()))
    with pytest.raises(ConfigError, match="use vLLM's own MultiConnector"):
        engine.kvlane.set_xfer_handshake_metadata_pp_aware(handshakes)


def test_two_kvlane_connectors_give_one_handover(model):
    engine = MultiEngine(model, multi(kvlane(), kvlane() | {"kv_role": "kv_consumer"}))
    engine.add("a", PROMPT, 1, do_remote_decode=True)
    engine.run()
    assert engine.answered_params["a"] == {SAVED_TOKENS: STORED_TOKENS}


def test_statistics_reach_the_scheduler_and_the_front_end(beside):
    engine = beside(sibling())
    parent = engine.scheduler.connector
    news = EndedSaves([], loaded_bytes=600, load_s=2)
    of_all = tuple(news if each is engine.kvlane else None for each in parent.sub_connectors)
    told = KVConnectorOutput(kv_connector_worker_meta=MultiKVConnectorWorkerMetadata(of_all))
    parent.update_connector_output(told)
    sent = parent.get_kv_connector_stats().to_dict()
    types = {kind: partial(kind, registry=None) for kind in (Counter, Gauge, Histogram)}
    parent.build_prom_metrics(engine.scheduler.vllm_config, types, ["engine"], {0: [0]}).observe(
        sent
    )
    logged = parent.build_kv_connector_stats(sent).reduce()
    assert logged == {"KvlaneConnector": {"load_bytes_per_second": 300}}


@pytest.fixture
def with_nixl(model, order, monkeypatch):
    """The manual's recipe, with the scheduler's half of NIXL."""
    (command,) = printed("docs/reference/engines.md", "MultiConnector")
    transfer = json.loads(command[-1])
    extra = transfer["kv_connector_extra_config"]
    extra["connectors"] = extra["connectors"][order]
    handshake = NixlHandshakePayload("hash", b"agent")
    monkeypatch.setattr(NixlConnector, "get_handshake_metadata", lambda _: handshake)
    with held_address() as address, patch.dict("os.environ"):  # vLLM sets a layout for NIXL
        host, port = address.split(":")
        os.environ["VLLM_NIXL_SIDE_CHANNEL_HOST"] = host
        os.environ["VLLM_NIXL_SIDE_CHANNEL_PORT"] = port
        engine = MultiEngine(model, transfer)
        yield engine
        engine.scheduler.shutdown()


def test_nixl_fetches_a_prefilled_prompt_without_waiting_for_kvlane(with_nixl):
    engine = with_nixl
    engine.add("prefill", PROMPT, 1, do_remote_decode=True)
    for _ in range(5):
        engine.step()
    params = engine.answered_params["prefill"]
    assert params["do_remote_prefill"]
    assert params[SAVED_TOKENS] == STORED_TOKENS

    elsewhere = PROMPT[::-1]  # which this engine has not cached, and the agent only in part
    engine.remember(elsewhere[:BLOCK_TOKENS])
    engine.add("decode", elsewhere, **params)
    engine.step()
    assert engine.requests["decode"].num_computed_tokens > STORED_TOKENS
    messages = engine.last_output.kv_connector_metadata.metadata
    assert [name for each in messages for name in getattr(each, "reqs_to_recv", ())] == ["decode"]
