"""The check of the weights covers the experts of all data-parallel ranks, wherever these sit.

The layers, EPLB's maps, the schedulers and the store are vLLM's own. The ranks step in one thread,
since vLLM's CPU build cannot exchange tokens between them.
"""

from __future__ import annotations

import pickle
import random
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
from vllm.config import ModelConfig, set_current_vllm_config
from vllm.distributed import parallel_state
from vllm.distributed.eplb.eplb_state import compute_logical_maps
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor.layers.fused_moe import config as moe_config
from vllm.model_executor.layers.fused_moe.layer import FusedMoEFactory
from vllm.v1.engine.core import EngineCore

from host_driver.integrations.vllm.protocol.messages import StepMetadata
from host_driver.integrations.vllm.protocol.plan import BlockRun, StepPlan, Turn
from kvlane.errors import ConfigError
from tests.engines.vllm import planned_caches, simulated_steps
from tests.engines.vllm.engines import BLOCK_TOKENS
from tests.engines.vllm.real_config import config_of
from tests.engines.vllm.simulated_steps import ConnectedEngine, TieredEngine, answer_to
from tests.engines.vllm.test_shards import new_config, new_worker
from tests.support.engines.vllm_requests import FakeLink
from tests.support.waiting import wait_until

BLOCKS, EXPERTS, RANKS = 4, 4, 2
PROMPT = random.Random(0).choices(range(1, 100), k=BLOCKS * BLOCK_TOKENS + 3)
WITH_COPIES, WITHOUT_EPLB = (0, 1, 2, 3, 0, 1), (0, 1, 2, 3)
"""The expert in each slot at the start."""
MOVES = [(3, 2, 2, 1, 0, 3), (1, 1, 1, 0, 2, 3), (2, 0, 3, 3, 1, 0)]


class Executor:
    """The worker of one rank, whose model has a norm and a layer of experts."""

    def __init__(self, config, rank: int, ranks: int, slots) -> None:
        self._group = SimpleNamespace(rank_in_group=rank, world_size=ranks)
        self.model = torch.nn.Module()
        self.model.register_buffer("norm", torch.tensor(0))
        sizes = {"hidden_size": 32, "intermediate_size": 32, "tp_size": 1, "pcp_size": 1}
        balanced = {"enable_eplb": slots == WITH_COPIES, "num_redundant_experts": len(slots) - 4}
        config.parallel_config.enable_expert_parallel = True
        config.compilation_config.static_forward_context.clear()
        with (
            set_current_vllm_config(config),
            patch.object(moe_config, "get_dp_group", lambda: self._group),
        ):
            self.layer = FusedMoEFactory(EXPERTS, 1, dp_size=ranks, **sizes, **balanced)
        self.model.experts = self.layer.requires_grad_(False)
        self._worker = SimpleNamespace(get_model=lambda: self.model)

    def collective_rpc(self, method, *_, **__):
        with patch.object(parallel_state, "get_ep_group", lambda: self._group):
            return [pickle.loads(pickle.dumps(method(self._worker)))]

    def execute_dummy_batch(self) -> None:
        pass


class Server:
    """Ranks that share a model. A token's KV follows from the norm and from all experts."""

    def __init__(self, model, kind, arguments, slots, ranks=RANKS) -> None:
        self.store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True)
        self.slots, self._is_balanced = slots, slots == WITH_COPIES
        self.executors = [Executor(config_of(model), rank, ranks, slots) for rank in range(ranks)]
        self._fill(dict(enumerate(range(EXPERTS))))
        self.ranks = []
        kind = type("Rank", (kind,), {"weights": property(lambda _: self.weights)})
        for rank, executor in enumerate(self.executors):
            with self._as_rank(rank, executor):
                engine = kind(model, random.Random(0), ["FullAttention"], **arguments)
                engine.core.dp_store = self.store
            self.ranks.append(engine)
        self.loaded_blocks = 0

    @contextmanager
    def _as_rank(self, rank, executor):
        def configure(arguments, plain=EngineArgs.create_engine_config):
            config = plain(arguments)
            parallel = config.parallel_config
            parallel.data_parallel_size, parallel.data_parallel_rank = len(self.executors), rank
            parallel.enable_eplb = self._is_balanced
            stack.setattr(ModelConfig, "is_moe", True)
            return config

        with pytest.MonkeyPatch.context() as stack:
            stack.setattr(EngineArgs, "create_engine_config", configure)
            stack.setattr(simulated_steps, "OneWorker", lambda: executor)
            stack.setattr(EngineCore, "dp_store", self.store, raising=False)
            yield

    def _rows(self):
        """Return each slot's part of each tensor."""
        layers = [each.layer.get_expert_weights() for each in self.executors]
        return [parts for tensors in layers for parts in zip(*tensors, strict=True)]

    def _fill(self, values) -> None:
        for expert, parts in zip(self.slots, self._rows(), strict=True):
            for part in parts:
                part.fill_(values[expert])
        if self._is_balanced:
            maps = compute_logical_maps(torch.tensor([self.slots]), EXPERTS)
            for executor in self.executors:
                executor.layer.set_eplb_state(0, torch.zeros(1, len(self.slots)), *maps)

    def _values(self):
        pairs = zip(self.slots, self._rows(), strict=True)
        return {(expert, int(parts[-1][-1])) for expert, parts in pairs}

    @property
    def weights(self) -> int:
        experts = sum(value * 100**expert for expert, value in self._values())
        return experts + int(self.executors[0].model.norm) * 100**EXPERTS

    def move(self, slots) -> None:
        """Rearrange the experts as EPLB does: in place, and without a call to the core."""
        values, self.slots = dict(self._values()), slots
        self._fill(values)

    def update(self, rank: int, step: int = 10, *, norm: int = 0) -> None:
        def write(worker) -> None:
            for tensor in self.executors[rank].layer.get_expert_weights():
                tensor.add_(step)
            worker.get_model().norm += norm

        self.ranks[rank].core.collective_rpc(write)

    def update_all(self, step: int = 10) -> None:
        for rank, engine in enumerate(self.ranks):
            self.update(rank, step, norm=step)
            reset(engine)

    def step(self) -> None:
        """One turn of vLLM's loop: a rank without tokens runs a dummy batch."""
        for engine in self.ranks:
            if has_requests := engine.scheduler.has_requests():
                engine.step()
            if not (has_requests and engine.last_output.total_num_scheduled_tokens):
                engine.core.execute_dummy_batch()

    def loaded(self, rank: int, prompt=PROMPT) -> int:
        """Answer a prompt rightly, and return the number of loaded blocks."""
        engine = self.ranks[rank]
        before, name = engine.loaded_blocks, str(len(engine.requests))
        engine.add(name, prompt)
        wait_until(lambda: self.step() or not engine.scheduler.has_requests())
        assert list(engine.requests[name].output_token_ids) == answer_to(prompt, self.weights)
        return engine.loaded_blocks - before


def reset(engine) -> None:
    """Empty vLLM's own caches in a pause, which keeps the agent's blocks."""
    engine.scheduler.set_pause_state(simulated_steps.PauseState.PAUSED_ALL)
    assert engine.core.reset_prefix_cache(reset_connector=True)
    engine.scheduler.set_pause_state(simulated_steps.PauseState.UNPAUSED)


@pytest.fixture(params=["connector", "tier"])
def new_server(request, model, tmp_path):
    servers = []
    if request.param == "tier":
        target = request.getfixturevalue("agent").control
        kind, arguments = TieredEngine, {"target": target, "salt": tmp_path.name}
        arguments["deadline_ms"] = 60_000
    else:
        kind, arguments = ConnectedEngine, {"blocks": 64, "link": FakeLink()}

    def create(slots=WITH_COPIES, ranks=RANKS):
        servers.append(Server(model, kind, arguments, slots, ranks))
        return servers[-1]

    yield create
    for engine in (engine for server in servers for engine in server.ranks):
        engine.scheduler.connector.shutdown()


both_placements = pytest.mark.parametrize("slots", [WITHOUT_EPLB, WITH_COPIES], ids=str)
only_connector = pytest.mark.parametrize("new_server", ["connector"], indirect=True)


def stored(server) -> None:
    """Have the first rank compute the prompt, and end its saves."""
    assert server.loaded(0) == 0
    reset(server.ranks[0])


@both_placements
def test_an_update_of_another_ranks_experts_loads_no_old_block(new_server, slots):
    server = new_server(slots)
    stored(server)
    assert server.loaded(0) == BLOCKS
    reset(server.ranks[0])
    server.update(1)
    assert server.loaded(0) == 0


@both_placements
def test_a_rank_without_a_call_of_its_own_hears_of_the_update(new_server, slots):
    server = new_server(slots)
    stored(server)
    server.loaded(1, PROMPT[::-1])
    server.update(0)
    assert server.loaded(1) == 0


@both_placements
def test_ranks_and_servers_share_again_after_an_equal_update(new_server, slots):
    first, second = new_server(slots), new_server(slots)
    stored(first)
    first.update_all()
    stored(first)
    assert first.loaded(1) == BLOCKS
    second.update_all(step=20)
    assert second.loaded(1) == 0
    second.update_all(step=-10)
    assert second.loaded(1) == BLOCKS


@pytest.mark.parametrize("ranks", [1, 2])
def test_moves_of_experts_cost_no_block(new_server, ranks):
    server, other = new_server(ranks=ranks), new_server(ranks=ranks)
    for step in (0, 10):
        server.update_all(step)
        stored(server)
        for slots in MOVES:
            server.move(slots)
            reset(server.ranks[-1])
            assert server.loaded(-1) == BLOCKS
    other.update_all(10)
    assert other.loaded(0) == BLOCKS


@only_connector
def test_a_move_between_the_checks_of_two_ranks_costs_no_block(new_server):
    server = new_server()
    stored(server)
    server.ranks[0].core.execute_dummy_batch()
    server.move((3, 3, 2, 1, 0, 2))  # the last expert goes to the rank that has been checked
    assert server.loaded(0) == BLOCKS


@only_connector
def test_weights_that_came_and_went_between_two_joins_count(new_server):
    server = new_server()
    before = server.ranks[0].scheduler.connector._scheduler.epoch.suffix
    for step in (10, -10):
        server.update(1, step)
        server.step()
    server.loaded(0)
    assert server.ranks[0].scheduler.connector._scheduler.epoch.suffix != before


@only_connector
def test_an_update_during_a_step_stops_its_saves_in_the_workers(new_server):
    server = new_server()
    engine = server.ranks[0]
    engine.add("a", PROMPT)
    wait_until(lambda: server.step() or engine.last_output.kv_connector_metadata.plan.saves)
    sent = pickle.loads(pickle.dumps(engine.last_output.kv_connector_metadata))
    assert sent.has_planned_weights()
    server.update(1)
    assert not sent.has_planned_weights()


@pytest.mark.parametrize("is_unchanged", [False, True])
def test_a_worker_saves_only_under_the_planned_weights(model, agent, is_unchanged):
    config = new_config(
        model, agent.control, f"planned {is_unchanged}", 1, 1, 1, deadline_ms=60_000
    )
    plan = StepPlan(
        saves=[BlockRun("a", [bytes(32)], [1], 0, 0, [0])], turns=[{(0, 0): Turn(0, 1)}]
    )
    with ExitStack() as stack:
        planned = stack.enter_context(planned_caches.allocated("dense", "LBHNC"))
        worker = new_worker(stack, config, planned, pp=0, tp=0, pcp=0, dcp=0)
        worker.bind_connector_metadata(StepMetadata(plan, lambda: is_unchanged))
        worker.wait_for_save()
        wait_until(lambda: getattr(worker.build_connector_worker_meta(), "tickets", None))
        figures = getattr(worker.get_kv_connector_stats(), "data", {})
        assert figures.get("saved_blocks", 0) == is_unchanged


@only_connector
def test_a_rank_that_never_reports_holds_no_request_for_ever(new_server, caplog):
    server = new_server()
    stored(server)
    del server.ranks[1]
    assert server.loaded(0) == 0
    assert "does not report its weights" in caplog.text


@only_connector
def test_ranks_that_get_a_new_store_keep_their_blocks(new_server):
    server = new_server()
    stored(server)
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True)
    for engine in server.ranks:
        engine.core.dp_store = store
    assert server.loaded(1) == BLOCKS


def test_ranks_without_a_common_store_are_refused(new_server, monkeypatch):
    monkeypatch.setattr(torch.distributed, "TCPStore", lambda *_, **__: None)
    with pytest.raises(ConfigError, match="a process for each rank's engine"):
        new_server()
