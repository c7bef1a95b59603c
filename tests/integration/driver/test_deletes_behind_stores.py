"""After a DELETE has answered, no earlier STORE of the host makes a key appear."""

from __future__ import annotations

import asyncio
from contextlib import closing
from functools import partial

import numpy as np
import pytest

import host_driver
from host_driver import DriverConfig, KeyStatus
from host_driver.command_queue.key_order import KeyOrder
from kvlane.errors import DeadlineError
from kvlane_tools.cluster.local import LocalAgent
from tests.support.cluster.clusters import BLOCK_BYTES, cluster_of, files_in, keys_of, shared
from tests.support.driver.driver_calls import frozen
from tests.support.forks import fork_agent
from tests.support.model.agent_model import Story
from tests.support.networks.flow_relay import FlowRelay
from tests.support.networks.late_stores import stalled_store
from tests.support.networks.slow_writer import SlowWriter
from tests.support.waiting import until, wait_until

slow = pytest.mark.slow
TRANSPORTS = "--set=device.transports=[tcp, udp, shm]"
_SEEDS = iter(range(1 << 30))


@pytest.fixture(scope="module", params=["alone", pytest.param("replicas", marks=slow)])
def agents(request, tmp_path_factory):
    """The agent that gets the STORE, and the one that gets the DELETE."""
    if request.param == "alone":
        folder = tmp_path_factory.mktemp("alone")
        options = "--listen=127.0.0.1:0", "--ready-json", "--capacity=16MiB", TRANSPORTS
        alone = LocalAgent([*options, *files_in(folder / "ssd")], fork_agent, folder / "log")
        try:
            alone.wait_ready()
            yield alone, alone
        finally:
            alone.kill()
        return
    with cluster_of(0, TRANSPORTS, shared(copies=2)) as cluster:
        for _ in range(2):
            cluster.add(*files_in(tmp_path_factory.mktemp("ssd")))
        cluster.settle()
        yield cluster.agents


def connect(target: str, transport: str = "tcp", **more):
    config = DriverConfig(transports=transport, **more)
    namespace = host_driver.Namespace(name=more.get("pipeline", "plain"))
    return host_driver.connect_sync(target, namespace=namespace, config=config)


def new_blocks(count: int):
    seed = next(_SEEDS)
    return keys_of(seed, count), np.random.default_rng(seed).integers(
        256, size=(count, BLOCK_BYTES), dtype=np.uint8
    )


def assert_gone(agents, keys, **more) -> None:
    for agent in agents:
        with connect(agent.control, **more) as dpu:
            wait_until(lambda dpu=dpu: not dpu.stats().store.writing)
            assert not dpu.exist(keys).any()


@pytest.mark.parametrize("ending", ["cancel", pytest.param("give_up", marks=slow)])
@pytest.mark.parametrize(
    ("count", "persistent", "pipeline"),
    [
        pytest.param(2, False, "", id="pushed"),
        pytest.param(2, True, "", id="persistent", marks=slow),
        pytest.param(2, False, "zstd", id="pipeline", marks=slow),
        pytest.param(40, True, "", id="read", marks=slow),
    ],
)
def test_a_store_in_the_network_stays_deleted(agents, ending, count, persistent, pipeline):
    (first, second), (keys, blocks) = agents, new_blocks(count)
    more = {"pipeline": pipeline} if pipeline else {}
    sent = first.control, partial(connect, **more), keys, blocks
    with connect(second.control, **more) as dpu:
        with stalled_store(*sent, persistent=persistent) as late:
            getattr(late, ending)()
            delete = partial(dpu.delete, keys)
            statuses = late.outlast(delete) if ending == "cancel" else delete()
        assert KeyStatus.ABORTED not in statuses
    assert_gone(agents, keys, **more)


@slow
@pytest.mark.parametrize("pipeline", ["", "zstd"])
def test_a_half_read_store_of_a_lost_session_gives_its_key_to_a_new_block(agents, pipeline):
    (first, second), (keys, blocks) = agents, new_blocks(1)
    more = {"pipeline": pipeline} if pipeline else {}
    with (
        connect(second.control, **more) as dpu,
        connect(first.control, **more) as again,
        SlowWriter(first, lambda relay: connect(relay.control, **more)) as lost,
    ):
        stored = lost.begin(partial(lost.dpu.store, keys, blocks, persistent=True), blocks[0])
        lost.dpu._switch.session.poller.fail(DeadlineError("the STORE did not end in time"))
        assert isinstance(stored.exception(), DeadlineError)
        assert dpu.delete(keys).tolist() == [KeyStatus.NOT_FOUND]
        assert again.store(keys, [b"new"], persistent=True).statuses.tolist() == [KeyStatus.OK]
    with connect(first.control, **more) as dpu:
        wait_until(lambda: not dpu.stats().store.writing)
        assert dpu.get(bytes(keys[0])) == b"new"


@slow
@pytest.mark.parametrize("transport", ["shm", "udp", "tcp"])
def test_a_store_that_a_frozen_agent_finds_after_its_deadline_stays_deleted(agents, transport):
    (first, second), (keys, blocks) = agents, new_blocks(2)
    with (
        connect(second.control, transport) as dpu,
        connect(first.control, transport, operation_timeout_ms=100) as lost,
    ):
        with frozen(first.process.pid), pytest.raises(DeadlineError):
            lost.store(keys, blocks)
        assert KeyStatus.ABORTED not in dpu.delete(keys)
    assert_gone(agents, keys)


@slow
@pytest.mark.parametrize("transport", ["shm", "udp", "tcp"])
@pytest.mark.parametrize("is_registered", [False, True])
async def test_overlapping_calls_on_a_key_take_effect_in_their_order(
    agents, transport, is_registered
):
    keys, blocks = new_blocks(40)
    config = DriverConfig(transports=transport)
    async with await host_driver.connect(agents[0].control, config=config) as dpu:
        if is_registered:  # another thread announces the region, and only then sends the STORE
            blocks = dpu.alloc(blocks.nbytes).reshape(blocks.shape)
        stored, deleted, again = await asyncio.gather(
            dpu.store(keys, blocks, persistent=True),
            dpu.delete(keys),
            dpu.store(keys[:1], [b"new"]),
        )
        assert {*stored.statuses, *deleted, *again.statuses} == {KeyStatus.OK}
        assert (await dpu.get(bytes(keys[0])), (await dpu.exist(keys)).sum()) == (b"new", 1)


@slow
async def test_a_store_waits_for_a_delete_whose_caller_has_left(agents):
    keys, config = new_blocks(1)[0], DriverConfig(transports="tcp")
    with closing(FlowRelay(agents[0].control)) as relay:
        async with await host_driver.connect(relay.control, config=config) as dpu:
            relay.passes.clear()
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(dpu.delete(keys), 0.01)
            stored = asyncio.ensure_future(dpu.store(keys, [b"new"]))
            await until(lambda: dpu._switch.session.poller._queue.order.held)
            relay.passes.set()
            assert (await stored).ok.all()
            assert await dpu.get(bytes(keys[0])) == b"new"


@slow
def test_a_delete_overtakes_no_piece_on_a_slow_flow(agents):
    keys, blocks = new_blocks(160)
    with closing(FlowRelay(agents[0].control)) as relay, connect(relay.control, threads=4) as dpu:
        read = partial(dpu.retrieve, keys[:4], np.empty((4, 1 << 20), np.uint8))
        wait_until(lambda: len(relay.carriers(read)) == 4)
        for flow in relay.flows[2:]:
            flow.holds_at = flow.nbytes + 1
        session = dpu._switch.session
        session.start(store := session.store(keys, blocks))
        wait_until(lambda: dpu.exist(keys).any())
        session.poller.cancel(store, lambda: None)
        session.start(delete := session.delete(keys))
        dpu.exist([dpu.root_key])  # a DELETE that was sent would be ahead of this
        relay.resumes.set()
        wait_until(lambda: delete.ended and store.ended)
        assert (delete.outcome() == KeyStatus.OK).all()
    assert_gone(agents, keys)


@slow
def test_a_deletion_of_an_outage_follows_the_store_that_began_it(agents):
    keys, blocks = new_blocks(2)
    config = DriverConfig(transports="tcp", operation_timeout_ms=2000)
    fallback = host_driver.FallbackConfig(heartbeat_ms=50, missed_beats=1000)
    with (
        closing(FlowRelay(agents[0].control)) as relay,
        host_driver.connect_sync_with_fallback(
            relay.control, config=config, fallback=fallback
        ) as dpu,
    ):
        relay.passes.clear()
        assert dpu.store(keys, blocks).ok.all()
        assert dpu.delete(keys).tolist() == [KeyStatus.ABORTED] * 2
        relay.passes.set()
        wait_until(lambda: dpu.health().uses_agent)
    assert_gone(agents, keys)


@slow
def test_the_model_finds_a_delete_that_waits_for_no_store(tmp_path, monkeypatch):
    monkeypatch.setattr(KeyOrder, "holds", lambda _order, _operation: False)
    with pytest.raises(AssertionError, match="is back after its deletion"):
        Story(seed=0, folder=tmp_path).play(rounds=1, chosen=("delete_behind_stores",))
