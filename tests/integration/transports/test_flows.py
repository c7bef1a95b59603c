"""A session spreads large calls over several flows, and outlives the loss of each."""

import asyncio
import os
import re
import threading
import time
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from itertools import cycle, repeat

import numpy as np
import pytest

import host_driver
from host_driver import DriverConfig, KeyStatus, Namespace
from host_driver.command_queue import flows
from host_driver.control import ControlClient
from kvlane.errors import PermissionDeniedError, ProtocolError, TransferError
from kvlane.limits import MAX_DIALS, MAX_FLOWS
from tests.support.agent.secured_agent import SecuredAgent
from tests.support.agent_process import AgentProcess
from tests.support.networks.flow_relay import FlowRelay
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

MIB = 1 << 20
TCP = "--set=device.transports=[tcp,shm]"
STORE = "--set=store.capacity_bytes=256MiB", "--set=store.block_bytes=3MiB"
LANES = "--set=data.workers=4"
CONFIG = DriverConfig(transports="tcp", spin_us=0, control_timeout_ms=30_000, threads=4)
ALONE = replace(CONFIG, threads=1)
EVEN = [0, 0.25, 0.25, 0.25, 0.25]
FLOWS = len(EVEN)
FIRST = [1, 0, 0, 0, 0]
BLOCKS = np.random.default_rng(0).integers(0, 1 << 63, (16, MIB // 4)).view(np.uint8)
_keys = np.random.default_rng(1)


@pytest.fixture(scope="module")
def agent():
    with AgentProcess(TCP, *STORE, LANES) as started:
        yield started


@pytest.fixture(scope="module")
def other_agent():
    with AgentProcess(TCP) as started:
        yield started


def new_keys(count=16):
    return _keys.integers(0, 256, (count, 32), np.uint8)


def threads_named(name):
    return [each for each in threading.enumerate() if each.name.startswith(name)]


def sessions_of(agent):
    with closing(ControlClient(agent.control)) as client:
        return client.stats().sessions


def require_stored(dpu, keys, into=None):
    into = np.zeros_like(BLOCKS) if into is None else into
    assert dpu.retrieve(keys, into).ok.all()
    assert np.array_equal(into, BLOCKS)


def store_anew(dpu):
    keys = new_keys()
    assert (dpu.store(keys, BLOCKS).statuses == KeyStatus.OK).all()
    return keys


def spread(relay, dpu):
    """Make large calls until all flows are in use."""
    wait_until(lambda: relay.shares(partial(store_anew, dpu)) == EVEN)


@contextmanager
def relayed(agent, config=CONFIG, name="default"):
    with closing(FlowRelay(agent.control)) as relay:
        named = Namespace(name=name)
        with host_driver.connect_sync(relay.control, namespace=named, config=config) as dpu:
            yield relay, dpu


@pytest.fixture
def session(agent):
    with relayed(agent) as (relay, dpu):
        spread(relay, dpu)
        yield relay, dpu


def test_small_calls_open_no_flow(agent):
    with relayed(agent) as (relay, dpu):
        for _ in range(20):
            assert dpu.store(keys := new_keys(16), small := BLOCKS[:, :60_000].copy()).ok.all()
            assert dpu.retrieve(keys, small).ok.all()
        assert len(relay.flows) == 1


def test_flows_share_a_call_and_count_as_one_session(agent, session):
    relay, dpu = session
    keys, registered = store_anew(dpu), dpu.alloc(BLOCKS.nbytes).reshape(BLOCKS.shape)
    assert relay.shares(partial(require_stored, dpu, keys)) == EVEN
    assert relay.shares(partial(require_stored, dpu, keys, registered)) == EVEN
    assert relay.shares(partial(dpu.exist, keys)) == FIRST
    dpu.free(registered)
    wait_until(lambda: sessions_of(agent) == 1)
    dpu.close()
    assert not threads_named("kvlane-transfer")
    wait_until(lambda: not relay.open_flows and sessions_of(agent) == 0)


@pytest.mark.parametrize("processors", [1, 2, 4])
def test_a_slow_link_has_further_flows_tried_and_left_if_they_gain_nothing(
    agent, processors, monkeypatch
):
    monkeypatch.setattr("host_driver.config.usable_processors", lambda: processors)
    with relayed(agent, replace(CONFIG, threads=0)) as (relay, dpu):
        keys, into = new_keys(4), np.zeros_like(BLOCKS[:4])
        assert dpu.store(keys, BLOCKS[:4]).ok.all()

        def load_slowly(delay_s=0.02):
            relay.passes.clear()
            begun = [dpu.begin_retrieve(keys[at : at + 1], into[at : at + 1]) for at in range(4)]
            time.sleep(delay_s)  # the link's delay
            relay.passes.set()
            assert all(each.result().ok.all() for each in begun)

        wait_until(lambda: relay.shares(load_slowly) == EVEN)
        assert np.array_equal(into, BLOCKS[:4])
        assert len(threads_named("kvlane-transfer")) == {1: 0, 2: 1, 4: 4}[processors]
        wait_until(lambda: relay.shares(partial(load_slowly, 0.2)) == FIRST)


def test_the_first_of_two_equal_keys_is_stored(session):
    relay, dpu = session
    keys = new_keys()
    keys[-1] = keys[0]
    assert relay.shares(partial(dpu.store, keys, BLOCKS)) == FIRST
    assert dpu.get(keys[0].tobytes()) == BLOCKS[0].tobytes()


@pytest.mark.parametrize("tells_agent", [True, False])
@pytest.mark.parametrize("lost", [(1,), (2,), (1, 3, 4)])
@pytest.mark.parametrize("call", ["store", "retrieve"])
def test_a_lost_flow_loses_no_block(session, call, lost, tells_agent):
    relay, dpu = session
    keys = store_anew(dpu)
    for number in lost:
        flow = relay.flows[number]
        flow.tells_agent, flow.cut_at = tells_agent, flow.nbytes + 3 * MIB
    require_stored(dpu, store_anew(dpu) if call == "store" else keys)
    assert not any(relay.flows[number].is_open for number in lost)
    assert dpu.store(small := new_keys(1), [b"small"]).ok.all()
    assert dpu.get(small[0].tobytes()) == b"small"


def test_a_short_store_outlives_the_flow_that_has_its_bytes(session):
    relay, dpu = session
    first, block = relay.flows[0], BLOCKS[0, :100_000].tobytes()
    first.cut_at = first.nbytes + len(block) // 2
    assert dpu.store(keys := new_keys(1), [block]).ok.all()
    assert dpu.get(keys[0].tobytes()) == block
    assert not first.is_open


def test_lost_idle_flows_are_opened_again_with_the_sessions_memory(session):
    relay, dpu = session
    registered = dpu.alloc(BLOCKS.nbytes).reshape(BLOCKS.shape)
    require_stored(dpu, store_anew(dpu), registered)
    for flow in relay.flows[:2]:
        flow.cut()
    spread(relay, dpu)
    registered[:] = 0
    require_stored(dpu, store_anew(dpu), registered)


def test_a_pipeline_outlives_the_first_flow(agent):
    with relayed(agent, replace(CONFIG, pipeline="lz4"), "packed") as (relay, dpu):
        spread(relay, dpu)
        relay.flows[0].cut_at = relay.flows[0].nbytes + 1
        assert dpu.match(new_keys(1)) == 0
        require_stored(dpu, store_anew(dpu))
        assert not relay.flows[0].is_open


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_leaves_the_flows_to_its_parent(session):
    relay, dpu = session
    if not (child := os.fork()):
        try:
            dpu.close()
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert relay.shares(partial(store_anew, dpu)) == EVEN


def test_a_silent_flow_is_given_up(session, monkeypatch):
    relay, dpu = session
    relay.refusals = 0
    monkeypatch.setattr(flows, "SILENT_MS", 1)
    wait_until(lambda: len(relay.open_flows) == 1)
    require_stored(dpu, store_anew(dpu))


def test_the_loss_of_all_flows_fails_the_call(session):
    relay, dpu = session
    for flow in relay.flows:
        flow.cut_at = flow.nbytes + MIB
    with pytest.raises(TransferError, match=r"TCP connection|last connection") as failure:
        dpu.store(new_keys(), BLOCKS)
    assert not re.search("queue pair|_ERR|NIC", str(failure.value))


@pytest.mark.parametrize("is_busy", [True, False])
def test_the_error_of_a_lost_connection_names_it_with_cause_and_remedy(agent, is_busy):
    with relayed(agent) as (relay, dpu):
        (flow,) = relay.flows
        flow.tells_agent, flow.cut_at = False, flow.nbytes + 1
        if not is_busy:
            flow.cut()
        told = f"^the TCP connection to the agent at {relay.control} was closed.*; check.* anew$"
        with pytest.raises(TransferError, match=told):
            dpu.exist(new_keys())


def test_the_agent_names_a_tcp_connection_that_it_has_lost(agent):
    with relayed(agent, ALONE) as (relay, dpu):
        (flow,) = relay.flows
        flow.tells_host, flow.cut_at = False, flow.nbytes + MIB
        with pytest.raises(TransferError, match=r"TCP connection to the host was closed.*; check"):
            dpu.store(new_keys(), BLOCKS)


def test_further_flows_find_their_agent_behind_a_balancer(agent, other_agent):
    with relayed(agent) as (relay, dpu):
        relay.targets = cycle([other_agent.control, other_agent.control, agent.control])
        spread(relay, dpu)
        relay.flows[1].cut_at = relay.flows[1].nbytes + MIB
        require_stored(dpu, store_anew(dpu))
        spread(relay, dpu)
        assert relay.strays >= 2 * FLOWS
        assert sessions_of(other_agent) == 0


def test_a_session_goes_on_while_a_balancer_hides_its_agent_and_its_end_stops_the_search(
    agent, other_agent
):
    before = set(threading.enumerate())
    may_pass = threading.Semaphore(10)
    with closing(FlowRelay(agent.control)) as relay:
        try:
            with host_driver.connect_sync(relay.control, config=CONFIG) as dpu:
                relay.targets = (
                    may_pass.acquire() and each for each in repeat(other_agent.control)
                )
                wait_until(lambda: require_stored(dpu, store_anew(dpu)) or relay.strays == 10)
                dials = [t for t in set(threading.enumerate()) - before if t.name == "kvlane-flow"]
        finally:
            may_pass.release(FLOWS * MAX_DIALS)
        assert dials
        for thread in dials:
            thread.join()
        assert relay.strays < 10 + FLOWS


def test_a_draining_agent_serves_the_open_flows_and_grants_no_other():
    """A balancer sends no new connection to a draining agent, so each dial would be in vain."""
    with (
        AgentProcess(TCP, *STORE) as agent,
        relayed(agent) as (relay, dpu),
        closing(ControlClient(agent.control)) as client,
    ):
        spread(relay, dpu)
        assert client.drain() == 1
        wait_until(lambda: dpu.draining)
        assert relay.shares(partial(store_anew, dpu)) == EVEN
        relay.flows[1].cut_at = relay.flows[1].nbytes + MIB
        require_stored(dpu, store_anew(dpu))
        session = dpu._switch.session
        with closing(session._path.new_queue_pair()) as unused:
            assert client.replace_flow(session._opened.name, 1, unused.endpoint) is None
        client.cancel_drain()
        spread(relay, dpu)


def test_a_stopping_agent_finishes_a_call_on_all_flows():
    with AgentProcess(TCP, *STORE) as agent, relayed(agent) as (relay, dpu):
        spread(relay, dpu)
        keys, into = store_anew(dpu), np.zeros_like(BLOCKS)
        for flow in relay.flows[1:]:
            flow.holds_at = flow.nbytes + MIB
        begun = dpu.begin_retrieve(keys, into)
        wait_until(lambda: all(flow.nbytes >= flow.holds_at for flow in relay.flows[1:]))
        agent.process.terminate()
        wait_until(lambda: dpu.draining)
        relay.resumes.set()
        assert begun.result().ok.all()
        assert np.array_equal(into, BLOCKS)
        assert agent.process.wait() == 0


def test_a_flow_that_cannot_be_opened_does_no_harm(agent):
    with relayed(agent) as (relay, dpu):
        relay.refusals = 0
        wait_until(lambda: require_stored(dpu, store_anew(dpu)) or relay.refusals)
        relay.refusals = None
        spread(relay, dpu)


async def test_a_cancelled_call_touches_no_buffer_after_a_loss(agent):
    with closing(FlowRelay(agent.control)) as relay:
        async with await host_driver.connect(relay.control, config=CONFIG) as dpu:
            keys = new_keys()
            assert (await dpu.store(keys, BLOCKS)).ok.all()
            into = np.zeros_like(BLOCKS)
            while len(relay.flows) < FLOWS or relay.flows[-1].nbytes < MIB:
                assert (await dpu.retrieve(keys, into)).ok.all()
            assert np.array_equal(into, BLOCKS)
            relay.passes.clear()
            call = asyncio.create_task(dpu.retrieve(keys, into))
            poller = dpu._switch.session.poller
            await asyncio.to_thread(wait_until, lambda: poller._queue.in_flight >= FLOWS - 1)
            call.cancel()
            await asyncio.wait([call])
            into[:] = 0
            relay.flows[1].cut()
            relay.passes.set()
            await asyncio.to_thread(wait_until, lambda: not poller.is_busy)
            assert not into.any()
            assert (await dpu.exist(keys)).all()


def test_new_sessions_take_the_room_of_further_flows():
    limit = f"--set=sessions.max_sessions={FLOWS}"
    with AgentProcess(TCP, *STORE, limit) as agent, relayed(agent) as (relay, dpu):
        spread(relay, dpu)
        with relayed(agent), relayed(agent), relayed(agent), relayed(agent):
            require_stored(dpu, store_anew(dpu))
            wait_until(lambda: len(relay.open_flows) == 1)
            assert sessions_of(agent) == FLOWS


def test_new_sessions_leave_a_session_the_flow_that_has_become_its_oldest():
    limit = f"--set=sessions.max_sessions={FLOWS}"
    with AgentProcess(TCP, *STORE, limit) as agent, relayed(agent) as (relay, dpu):
        spread(relay, dpu)
        relay.flows[0].cut_at = relay.flows[0].nbytes + 1
        assert dpu.match(new_keys(1)) == 0
        keys = store_anew(dpu)
        with relayed(agent), relayed(agent), relayed(agent), relayed(agent):
            require_stored(dpu, keys)
            wait_until(lambda: len(relay.open_flows) == 1)
            assert sessions_of(agent) == FLOWS


def test_flows_have_their_sessions_tls_and_permissions(tmp_path):
    with SecuredAgent(tmp_path, "--set=device.transports=[tcp]", *STORE) as agent:
        config = DriverConfig(transports="tcp", tls_directory=tmp_path / "ann")
        with relayed(agent, config, "ann") as (relay, dpu):
            spread(relay, dpu)
            relay.flows[1].cut_at = relay.flows[1].nbytes + MIB
            require_stored(dpu, keys := store_anew(dpu))
            spread(relay, dpu)
            agent.change_policy(agent.policy.read_text().replace("read, write, delete", "read"))
            with pytest.raises(PermissionDeniedError):
                dpu.store(refused := new_keys(), BLOCKS)
            assert not dpu.exist(refused).any()
            with agent.connect("bob") as other:
                assert not other.exist(keys).any()


def test_a_tenant_with_a_quota_of_commands_keeps_one_flow():
    with (
        AgentProcess(TCP, *STORE, "--set=tenants.limited={in_flight: 1}") as agent,
        relayed(agent, name="limited") as (relay, dpu),
    ):
        for _ in range(4):
            require_stored(dpu, store_anew(dpu))
        assert len(relay.flows) == 1


def test_an_impossible_flow_is_refused(agent):
    with relayed(agent) as (_, dpu), closing(ControlClient(agent.control)) as client:
        with pytest.raises(ProtocolError, match="flow"):
            client.replace_flow(dpu._switch.session._opened.name, MAX_FLOWS, None)
        assert dpu.match(new_keys(1)) == 0


def test_the_flows_of_a_lanes_sessions_leave_it_room_for_its_share_of_sessions():
    settings = "--set=data.workers=2", "--set=sessions.max_sessions=8"
    with AgentProcess(TCP, *STORE, *settings) as agent, ExitStack() as undo:
        spread(*undo.enter_context(relayed(agent)))
        for _ in range(7):
            undo.enter_context(host_driver.connect_sync(agent.control, config=CONFIG))
        assert sessions_of(agent) == 8
