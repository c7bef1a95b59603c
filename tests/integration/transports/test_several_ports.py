"""One agent serves several RDMA ports, and its hosts outlast the failure of one."""

from __future__ import annotations

import asyncio
import errno
import logging
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace

import numpy as np
import pytest

import host_driver
from dpu_agent.config import StoreConfig
from emulator.devices.config import FabricConfig
from emulator.pyverbs.device import Context
from emulator.pyverbs.loader import installed
from emulator.pyverbs.pyverbs_error import PyverbsRDMAError
from emulator.pyverbs.qp import QP
from emulator.roce.engine import AsyncEvent
from host_driver import DriverConfig, FallbackConfig
from host_driver.control import ControlClient
from kvlane.errors import CapacityError, KvlaneError, VerbsError
from kvlane.transport.hardware.abi import PortState
from kvlane.transport.hardware.device import HardwareDevice
from kvlane.transport.verbs.enums import EventType
from tests.support.driver.driver_calls import chain, payload
from tests.support.rdma.pyverbs_agent import serving
from tests.support.waiting import PATIENCE_S, wait_until

FIRST, SECOND = "kvlane0", "kvlane1"
HOST = DriverConfig(verbs="pyverbs", device_options={"device": "kvlane2"}, staging_bytes=4 << 20)


class Card:
    """An agent with four lanes on two ports, whose states the test sets."""

    def __init__(self, undo, monkeypatch):
        self._undo, self.down = undo, set()
        query = Context.query_port

        def query_port(context, number):
            found = query(context, number)
            return replace(found, state=PortState.DOWN) if context.name in self.down else found

        monkeypatch.setattr(Context, "query_port", query_port)

    def start(self):
        store = StoreConfig(capacity_bytes=16 << 20)
        self.agent, self.address = self._undo.enter_context(serving(f"{FIRST},{SECOND}", store, 4))
        self.operator = self._undo.enter_context(closing(ControlClient(self.address)))
        return self

    def connect(self):
        dpu = self._undo.enter_context(host_driver.connect_sync(self.address, config=HOST))
        assert dpu.match(chain(dpu, 1)) in (0, 1)
        return dpu

    def sessions(self):
        lanes = list(self.agent._session_lanes.of.values())
        return Counter(lane.device.options.device for lane in lanes)

    def conditions(self):
        return self.operator.stats().conditions

    def raise_event(self, lane, event):
        context = self.agent.lanes.each[lane].device.port.opened.chosen.context
        context.async_events.put(AsyncEvent(event, 0))


@pytest.fixture
def card(monkeypatch):
    with installed(FabricConfig(devices=3)), ExitStack() as undo:
        yield Card(undo, monkeypatch)


def test_sessions_spread_over_the_ports_and_share_the_blocks(card, monkeypatch):
    monkeypatch.setattr(HardwareDevice, "counters", lambda _: {"rx_frames": 10})
    hosts = [card.start().connect(), *(card.connect() for _ in range(3))]
    assert card.sessions() == {FIRST: 2, SECOND: 2}
    keys, blocks = chain(hosts[0], 4), payload(4)
    assert hosts[0].store(keys, blocks).ok.all()
    assert hosts[1].retrieve(keys, into := np.zeros_like(blocks)).ok.all()
    assert np.array_equal(into, blocks)
    assert card.operator.stats().device_counters["rx_frames"] == 20  # each port counts once
    assert [name.split()[0] for name in card.agent.device_name.split("; ")] == [FIRST, SECOND]


@pytest.mark.slow
def test_a_host_that_keeps_writing_goes_on_through_the_other_port(card):
    fallback = FallbackConfig(heartbeat_ms=50, missed_beats=600, good_beats=1)
    connect = host_driver.connect_sync_with_fallback
    with connect(card.start().address, config=HOST, fallback=fallback) as dpu:
        keys, blocks, written = chain(dpu, 512), payload(512, 256), []

        def has_moved():
            row = len(written) % len(keys)
            assert dpu.store(keys[row : row + 1], blocks[row : row + 1]).ok.all()
            written.append(row)
            return card.sessions() == {SECOND: 1} and dpu._switch.session is not None

        assert not has_moved()
        card.down.add(FIRST)
        wait_until(has_moved)
        rows = sorted(set(written))
        wait_until(lambda: dpu.exist(keys[: len(rows)]).all())
    into = np.zeros_like(blocks[rows])
    assert card.connect().retrieve(keys[: len(rows)], into).ok.all()
    assert np.array_equal(into, blocks[rows])
    wait_until(lambda: f"{FIRST} port 1 is DOWN" in card.conditions().get("nic_port_down", ""))
    card.down.clear()
    wait_until(lambda: "nic_port_down" not in card.conditions())
    card.connect()
    assert card.sessions()[FIRST] == 1


@pytest.mark.slow
def test_sessions_stay_while_no_port_is_better(card):
    dpu = card.start().connect()
    card.down |= {FIRST, SECOND}
    wait_until(lambda: SECOND in card.conditions().get("nic_port_down", ""))
    with pytest.raises(KvlaneError, match="is DOWN, not ACTIVE; bring"):
        card.connect()
    assert dpu.match(chain(dpu, 1)) == 0


@pytest.mark.slow
def test_a_port_that_is_down_at_the_start_serves_when_it_is_up(card):
    card.down.add(FIRST)
    card.start().connect()
    card.connect()
    assert card.sessions() == {SECOND: 2}
    wait_until(lambda: "nic_port_down" in card.conditions())
    card.down.clear()
    wait_until(lambda: not card.conditions())
    card.agent.nic_ports._avoided.clear()
    card.connect()
    assert card.sessions() == {FIRST: 1, SECOND: 2}


def test_an_agent_without_a_usable_port_does_not_start(card):
    card.down |= {FIRST, SECOND}
    with pytest.raises(VerbsError, match=f"none of {FIRST}, {SECOND} can be used.*ip link set"):
        card.start()


def test_a_port_that_cannot_reach_the_host_leaves_it_to_the_other(card, monkeypatch):
    card.start()
    connect, tried = QP.to_rtr, []

    def to_rtr(qp, attributes):
        tried.append(name := qp.port.device.name)
        if name == FIRST:
            raise PyverbsRDMAError("Failed to modify QP state to RTR", errno.ETIMEDOUT)
        connect(qp, attributes)

    monkeypatch.setattr(QP, "to_rtr", to_rtr)
    card.connect()
    card.connect()
    assert (card.sessions(), tried.count(FIRST)) == ({SECOND: 2}, 1)
    assert sum(lane.sessions for lane in card.agent.lanes.each) == 2


def test_a_host_whose_commands_never_came_gets_the_other_port_next(card):
    host_driver.connect_sync(card.start().address, config=HOST).close()
    card.connect()
    assert card.sessions() == {SECOND: 1}


@pytest.mark.slow
@pytest.mark.parametrize("event", [EventType.CQ_ERR, EventType.DEVICE_FATAL])
def test_a_failed_port_ends_its_sessions_and_is_opened_again(card, event):
    lost, kept = card.start().connect(), card.connect()
    keys, blocks = chain(lost, 4), payload(4)
    assert lost.store(keys, blocks).ok.all()
    card.down.add(FIRST)
    card.raise_event(0, event)
    wait_until(lambda: FIRST in card.conditions().get("nic_failed", ""))
    wait_until(lambda: lost._switch.session.why_ended())
    with pytest.raises(KvlaneError, match=f"{FIRST} port 1 .*; connect again"):
        lost.match(keys)
    assert kept.match(keys) == 4
    card.connect()
    assert card.sessions() == {SECOND: 2}
    card.raise_event(1, event)
    card.down.add(SECOND)
    wait_until(lambda: SECOND in card.conditions().get("nic_failed", ""))
    with pytest.raises(CapacityError, match="NIC has failed"):
        card.connect()
    card.down.discard(FIRST)
    wait_until(lambda: "is open again" in card.conditions().get("nic_error", ""))
    assert card.connect().retrieve(keys, into := np.zeros_like(blocks)).ok.all()
    assert np.array_equal(into, blocks)
    assert card.sessions() == {FIRST: 1}


def test_lanes_serve_and_connect_while_a_host_is_looked_for(card, monkeypatch):
    sound = [card.start().connect(), *(card.connect() for _ in range(3))]
    has_begun, may_end, connect = threading.Event(), threading.Event(), QP.to_rtr

    def to_rtr(qp, attributes):
        if qp.port.device.name in (FIRST, SECOND) and not has_begun.is_set():
            has_begun.set()
            assert may_end.wait(PATIENCE_S)
        connect(qp, attributes)

    monkeypatch.setattr(QP, "to_rtr", to_rtr)
    with ThreadPoolExecutor() as pool:
        slow = pool.submit(card.connect)
        assert has_begun.wait(PATIENCE_S)
        for dpu in sound:
            assert dpu.match(chain(dpu, 1)) == 0
            dpu.close()
        card.connect()
        assert card.operator.stats().sessions == 2
        may_end.set()
        slow.result()


def test_a_session_that_is_closed_while_it_connects_leaves_nothing(card, monkeypatch):
    card.start()
    connect = QP.to_rtr

    def to_rtr(qp, attributes):
        if qp.port.device.name in (FIRST, SECOND):
            closing = card.agent.close_sessions("a test")
            asyncio.run_coroutine_threadsafe(closing, card.agent._loop).result(PATIENCE_S)
        connect(qp, attributes)

    monkeypatch.setattr(QP, "to_rtr", to_rtr)
    with pytest.raises(VerbsError, match="closed while it connected"):
        card.connect()
    assert not any(lane.server._cq.queue_pairs or lane.sessions for lane in card.agent.lanes.each)


def test_no_lane_connects_registers_or_reads_counters(card, monkeypatch):
    threads = set()

    def noting(kind, name):
        plain = getattr(kind, name)

        def noted(*arguments, **named):
            threads.add((name, threading.current_thread().name))
            return plain(*arguments, **named)

        monkeypatch.setattr(kind, name, noted)

    card.start()
    for name in "register", "create_qp", "counters":
        noting(HardwareDevice, name)
    noting(QP, "to_rtr")
    config = replace(HOST, pipeline="zstd")
    with host_driver.connect_sync(card.address, config=config) as dpu:
        assert dpu.store(chain(dpu, 4), payload(4)).ok.all()
    card.operator.stats()
    card.agent.reports.figures()
    assert len(dict(threads)) == 4
    assert "kvlane-data" not in {thread for _, thread in threads}


@pytest.mark.slow
@pytest.mark.parametrize("event", [EventType.PORT_ERR, EventType.QP_FATAL])
def test_a_passing_error_is_a_condition_and_ends_no_session(card, event):
    dpu = card.start().connect()
    card.raise_event(0, event)
    wait_until(lambda: f"{FIRST} port 1 has" in card.conditions().get("nic_error", ""))
    assert dpu.match(chain(dpu, 1)) == 0


@pytest.mark.slow
@pytest.mark.parametrize("link_layer", ["ethernet", "infiniband"])
def test_a_host_goes_on_to_its_port_on_the_agents_network_and_remembers_it(link_layer, caplog):
    fabric = FabricConfig(devices=3, networks="storage,compute,storage", link_layer=link_layer)
    config = replace(HOST, device_options={"device": "absent,kvlane1,kvlane2"})
    caplog.set_level(logging.DEBUG, "host_driver")
    store = StoreConfig(capacity_bytes=16 << 20)
    with installed(fabric), serving(FIRST, store) as (_, address):
        for _ in range(2):
            with host_driver.connect_sync(address, config=config) as dpu:
                assert dpu.store(chain(dpu, 4), payload(4)).ok.all()
    assert caplog.text.count("does not reach the agent") == 1
    assert "there is no 'absent'" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(("pkey_index", "works"), [(1, True), (2, False)])
def test_infiniband_ends_need_the_same_partition(pkey_index, works, monkeypatch):
    paths, connect = [], QP.to_rtr

    def to_rtr(qp, attributes):
        paths.append((attributes.ah_attr.sl, attributes.ah_attr.is_global))
        connect(qp, attributes)

    monkeypatch.setattr(QP, "to_rtr", to_rtr)
    options = {"device": SECOND, "pkey_index": pkey_index, "service_level": 3}
    store = StoreConfig(capacity_bytes=16 << 20)
    with installed(FabricConfig(devices=2, link_layer="infiniband")), ExitStack() as undo:
        _, address = undo.enter_context(serving(FIRST, store, pkey_index=1))
        if not works:
            undo.enter_context(pytest.raises(KvlaneError, match=r"at LID .* their partition"))
        with host_driver.connect_sync(address, config=replace(HOST, device_options=options)) as dpu:
            assert dpu.store(chain(dpu, 4), payload(4)).ok.all()
    assert (3, 0) in paths
