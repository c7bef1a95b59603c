"""A large call takes several lanes on each transport, and sessions share the room for flows."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import numpy as np
import pytest

import host_driver
from dpu_agent.config import StoreConfig
from emulator.devices.config import FabricConfig
from emulator.pyverbs.loader import installed
from host_driver import DriverConfig, KeyStatus
from kvlane.limits import DEEP_FLOWS, DEFAULT_QUEUE_DEPTH
from tests.support.agent_process import AgentProcess
from tests.support.blocks import random_keys
from tests.support.rdma.pyverbs_agent import serving
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

LANES = 4
AGENT = "--set=device.transports=[tcp,shm,udp]", f"--set=data.workers={LANES}", "--capacity=64MiB"
BLOCKS = np.random.default_rng(0).integers(0, 1 << 63, (8, 1 << 17)).view(np.uint8)
RDMA = DriverConfig(verbs="pyverbs", device_options={"device": "kvlane2"}, threads=LANES)
_seeds = iter(range(1 << 30))


@pytest.fixture(scope="module")
def agent():
    with AgentProcess(*AGENT) as started:
        yield started


def connect(agent, transport, threads=LANES, **more):
    config = DriverConfig(transports=transport, threads=threads, control_timeout_ms=60_000, **more)
    return host_driver.connect_sync(agent.control, config=config)


def queue_of(dpu):
    return dpu._switch.session.poller._queue


def further_flows(dpu):
    return int(queue_of(dpu)._queue.flow_count) - 1


def move_blocks(dpu, memory=None):
    keys, rows = random_keys(len(BLOCKS), seed=next(_seeds)), np.empty_like(BLOCKS)
    rows = rows if memory is None else memory.reshape(BLOCKS.shape)
    rows[:] = BLOCKS
    assert (dpu.store(keys, rows).statuses == KeyStatus.OK).all()
    rows[:] = 0
    assert dpu.retrieve(keys, rows).ok.all()
    assert np.array_equal(rows, BLOCKS)
    dpu.delete(keys)


def spread(dpu, flows=LANES):
    wait_until(lambda: move_blocks(dpu) or further_flows(dpu) >= flows)


@pytest.mark.parametrize("pipeline", ["", "lz4"])
@pytest.mark.parametrize("transport", ["tcp", "shm"])
def test_memory_from_before_and_after_the_flows_moves_over_them(agent, transport, pipeline):
    with connect(agent, transport, pipeline=pipeline, verify_checksums=True) as dpu:
        move_blocks(dpu, early := dpu.alloc(BLOCKS.nbytes))
        spread(dpu)
        dpu.register(own := np.zeros(BLOCKS.nbytes, np.uint8))
        for memory in (early, own, dpu.alloc(BLOCKS.nbytes)):
            move_blocks(dpu, memory)
            dpu.free(memory)
        move_blocks(dpu, own)
        assert further_flows(dpu) == LANES
        wait_until(lambda: dpu.stats().sessions == 1)


@pytest.mark.parametrize(("transport", "threads"), [("tcp", 1), ("shm", 1), ("udp", LANES)])
def test_one_thread_and_the_emulated_nic_keep_one_flow(agent, transport, threads):
    with connect(agent, transport, threads) as dpu:
        move_blocks(dpu)
        assert not queue_of(dpu).flows._has_asked


def test_hits_from_ssd_come_over_all_flows(tmp_path):
    tier = f"--set=nvme.directories=[{tmp_path}]", "--set=nvme.capacity_bytes=512MiB"
    with AgentProcess(*AGENT, *tier) as agent, connect(agent, "tcp") as dpu:
        spread(dpu)
        chains = [random_keys(len(BLOCKS), seed=next(_seeds)) for _ in range(12)]
        for keys in chains:
            assert dpu.store(keys, BLOCKS, persistent=True).ok.all()
        for keys in chains:
            assert dpu.retrieve(keys, into := np.zeros_like(BLOCKS)).ok.all()
            assert np.array_equal(into, BLOCKS)


@contextmanager
def two_rdma_ports():
    """Yield an agent with two lanes on each port, and its address."""
    store = StoreConfig(capacity_bytes=64 << 20)
    with installed(FabricConfig(devices=3)), serving("kvlane0,kvlane1", store, 4) as served:
        yield served


def stores_by_lane(agent):
    return np.array([lane.server.executed.get("STORE", 0) for lane in agent.lanes.each])


def test_an_rdma_session_takes_the_lanes_of_its_port_and_hears_of_a_flows_end():
    with (
        two_rdma_ports() as (agent, address),
        host_driver.connect_sync(address, config=RDMA) as dpu,
    ):
        spread(dpu, 2)
        before = stores_by_lane(agent)
        move_blocks(dpu, dpu.alloc(BLOCKS.nbytes))
        used = [
            lane
            for lane, count in zip(agent.lanes.each, stores_by_lane(agent) - before, strict=True)
            if count
        ]
        assert len(used) == 2
        assert len({lane.device.port_name for lane in used}) == 1
        agent._loop.call_soon_threadsafe(agent._flows.take_back, max(agent._flows._flows))
        wait_until(lambda: further_flows(dpu) == 1)  # without a command that could fail
        spread(dpu, 2)


@pytest.mark.parametrize("transport", ["tcp", "shm"])
def test_further_flows_give_way_to_new_sessions_and_idle_ones_to_busy_ones(transport):
    threads = 15
    lanes = f"--set=data.workers={threads}", f"--set=device.transports=[{transport}]"
    with AgentProcess(*AGENT, *lanes) as agent, ExitStack() as undo:
        idle = []
        while len(idle) * (threads + 1) < DEEP_FLOWS:
            idle.append(undo.enter_context(connect(agent, transport, threads)))
            spread(idle[-1], threads)
        late = undo.enter_context(connect(agent, transport, threads))
        assert queue_of(late)._queue.depth == DEFAULT_QUEUE_DEPTH
        spread(late, threads)
        wait_until(lambda: sum(further_flows(dpu) + 1 for dpu in (*idle, late)) == DEEP_FLOWS)
        for dpu in idle:
            move_blocks(dpu)


def test_busy_sessions_get_equal_numbers_of_flows(monkeypatch):
    monkeypatch.setattr("dpu_agent.core.session_flows.DEEP_FLOWS", 4)
    monkeypatch.setattr("dpu_agent.data.server.IDLE_NS", 1 << 60)
    with two_rdma_ports() as (_, address), host_driver.connect_sync(address, config=RDMA) as first:
        spread(first, 2)
        with host_driver.connect_sync(address, config=replace(RDMA, threads=2)) as second:
            spread(second, 1)
            wait_until(lambda: further_flows(first) == 1 and not queue_of(second).flows._changing)
            assert further_flows(second) == 1


@pytest.mark.parametrize("transport", ["tcp", "shm"])
def test_eight_busy_ranks_lose_no_block_while_their_flows_give_way(transport):
    threads, is_over = 15, threading.Event()
    lanes = f"--set=data.workers={threads}", f"--set=device.transports=[{transport}]"

    def work(dpu):
        memory = dpu.alloc(BLOCKS.nbytes)
        while not is_over.is_set():
            move_blocks(dpu, memory)

    with AgentProcess(*AGENT, *lanes, "--capacity=128MiB") as agent, ExitStack() as undo:
        ranks, works, pool = [], [], ThreadPoolExecutor(8)
        try:
            for _ in range(8):
                ranks.append(undo.enter_context(connect(agent, transport, threads)))
                works.append(pool.submit(work, ranks[-1]))
                wait_until(lambda: works[-1].done() or further_flows(ranks[-1]) >= 8)
        finally:
            is_over.set()
            pool.shutdown()
        for each in works:
            each.result()
