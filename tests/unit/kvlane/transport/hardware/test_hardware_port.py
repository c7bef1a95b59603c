"""The devices of one port share its registrations, and outlast its reset or late arrival."""

from __future__ import annotations

import errno
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace

import numpy as np
import pytest

import emulator.pyverbs
from emulator.pyverbs.cq import CQ
from emulator.pyverbs.device import Context
from emulator.pyverbs.mr import MR
from emulator.pyverbs.pyverbs_error import PyverbsRDMAError
from emulator.pyverbs.qp import QP
from kvlane.errors import ConfigError, DeviceLostError, VerbsError
from kvlane.transport.hardware.backend import open_device, open_ports
from kvlane.transport.verbs.enums import AccessFlags, WcStatus, WrOpcode
from kvlane.transport.verbs.protocols import QpOptions
from kvlane.transport.verbs.records import WC, new_records
from tests.support.rdma.verbs_backends import ALL_ACCESS, PATIENCE_S, Pair

LOCAL = AccessFlags.LOCAL_WRITE
STORE_BYTES = 4 << 20


@pytest.fixture
def cards():
    with emulator.pyverbs.devices(2) as made:
        yield made


@pytest.fixture
def lanes(cards):
    with ExitStack() as undo:

        def open_lanes(count=2, fails_over=False, **options):
            opened = open_ports(options, count, waits=True, fails_over=fails_over)
            return [undo.enter_context(closing(each)) for each in opened]

        yield open_lanes


@pytest.fixture
def registered(monkeypatch):
    """The length of each region that a card has registered."""
    lengths, plain = [], MR.__init__

    def count(region, pd, length, *others, **named):
        lengths.append(length)
        plain(region, pd, length, *others, **named)

    monkeypatch.setattr(MR, "__init__", count)
    return lengths


def random_store(device):
    memory = device.alloc(STORE_BYTES)
    memory[:] = np.random.default_rng(1).integers(256, size=STORE_BYTES)
    return memory


def carries(device, memory, lkey, offsets=(0,)):
    """Return whether WRITEs from these places of a region bring their bytes."""
    pair = Pair(device).connect()
    for offset in offsets:
        place = {"local_addr": memory.ctypes.data + offset, "lkey": lkey}
        pair.near.post_send(pair.sends(opcode=WrOpcode.RDMA_WRITE, **place))
        if pair.completions(1).status[0] != WcStatus.SUCCESS:
            return False
        assert np.array_equal(pair.far_bytes, memory[offset : offset + Pair.NBYTES])
    return True


def test_the_lanes_of_a_port_register_the_store_once(lanes, registered):
    devices = lanes(8, device="kvlane0,kvlane1")
    memory = random_store(devices[0])
    regions = [each.register(memory, LOCAL) for each in devices]
    assert registered == [STORE_BYTES] * 2
    for region in regions[:-1]:
        region.close()
    assert carries(devices[-1], memory, regions[-1].lkey)
    regions[-1].close()
    assert not carries(devices[-1], memory, regions[-1].lkey)


def test_a_region_with_remote_access_is_never_a_shared_one(lanes, registered):
    first, second = lanes()
    memory = first.alloc(4096)
    keys = {each.register(memory, ALL_ACCESS).rkey for each in (first, second)}
    assert (len(keys), len(registered)) == (2, 2)


def test_a_store_above_the_limit_of_a_region_is_registered_in_pieces(
    lanes, registered, monkeypatch
):
    most, query = 1 << 20, Context.query_device
    monkeypatch.setattr(Context, "query_device", lambda it: replace(query(it), max_mr_size=most))
    (device,) = lanes(1)
    memory = random_store(device)
    region = device.register(memory, LOCAL)
    assert max(registered) == most
    assert sum(registered) <= 1.1 * STORE_BYTES
    last = STORE_BYTES - Pair.NBYTES
    assert carries(device, memory, region.lkey, [*range(0, last, Pair.NBYTES - 1), last])
    with pytest.raises(VerbsError, match=rf"at most {most} \(max_mr_size\)"):
        device.register(memory, ALL_ACCESS)


@pytest.mark.parametrize("fault", ["device_fatal", "device_remove"])
def test_regions_and_completion_queues_outlast_a_reset(cards, lanes, fault):
    devices = lanes(device="kvlane0")
    memory = random_store(devices[0])
    lkeys = [each.register(memory, LOCAL).lkey for each in devices]
    pairs = [Pair(each).connect() for each in devices]
    cards[0].inject(fault)
    assert "fatal error" in devices[0].health().failure
    devices[0].port.recover()
    if fault == "device_remove":
        assert "there is no 'kvlane0'" in devices[1].health().outage
        with pytest.raises(VerbsError, match="there is no 'kvlane0'"):
            devices[1].create_qp(pairs[1].cq, QpOptions())
        cards[0].inject("device_add")
        devices[0].port.recover()
    health = devices[1].health()
    assert (health.failure, health.outage) == ("", "")
    assert "is open again" in health.incident
    for device, pair, lkey in zip(devices, pairs, lkeys, strict=True):
        with pytest.raises(DeviceLostError):
            pair.cq.poll(new_records(WC, 1))
        with pytest.raises(VerbsError, match="queue pair is closed"):
            pair.near.post_send(pair.sends())
        pair.near, pair.far = (device.create_qp(pair.cq, QpOptions()) for _ in range(2))
        pair.connect().near.post_send(pair.sends(opcode=WrOpcode.RDMA_WRITE))
        assert pair.completions(1).status[0] == WcStatus.SUCCESS
        assert carries(device, memory, lkey)


def test_a_failed_poll_is_told_once_and_the_port_opens_again(lanes, monkeypatch):
    def fail(*_):
        raise PyverbsRDMAError("the device is gone", errno.EIO)

    (device,) = lanes(1)
    cq, completions = device.create_cq(4), new_records(WC, 1)
    with monkeypatch.context() as patch:
        patch.setattr(CQ, "poll", fail)
        patch.setattr(CQ, "close", fail)
        for _ in range(2):  # the fault, and then the loss of its queue pairs
            with pytest.raises(DeviceLostError):
                cq.poll(completions)
        assert cq.poll(completions) == 0
        assert "polling a completion queue failed" in device.health().failure
        patch.undo()
    device.port.recover()
    assert not device.health().failure
    memory = random_store(device)
    assert carries(device, memory, device.register(memory, LOCAL).lkey)


@pytest.mark.parametrize(
    ("away", "back"), [("device_remove", "device_add"), ("port_down", "port_up")]
)
def test_a_port_that_comes_late_gets_the_earlier_regions(cards, lanes, away, back):
    open_device({}).close()
    cards[0].inject(away)
    (device,) = lanes(1, device="kvlane0")
    memory = random_store(device)
    region, cq = device.register(memory, LOCAL), device.create_cq(4)
    device.port.recover()
    assert (bool(device.health().outage), cq.poll(new_records(WC, 1))) == (True, 0)
    cards[0].inject(back)
    device.port.recover()
    assert device.health().addresses
    assert carries(device, memory, region.lkey)


@pytest.mark.parametrize("wrong", [{"port": 2}, {"gid_index": 200}])
def test_wrong_settings_are_not_waited_for(lanes, wrong):
    with pytest.raises(ConfigError, match=f"^{next(iter(wrong))}: kvlane0"):
        lanes(device="kvlane0", **wrong)
    with pytest.raises(ConfigError, match=r"^none of kvlane0, kvlane1 can be used"):
        lanes(**wrong)


@pytest.mark.parametrize(("names", "moves"), [("kvlane0,kvlane1", True), ("", False)])
def test_devices_fail_over_only_among_named_ports(cards, lanes, names, moves):
    devices = lanes(fails_over=True, device=names)
    cards[0].inject("port_down")
    devices[0].port.recover()
    assert {each.port_name for each in devices} == {f"kvlane{int(moves)} port 1"}
    assert bool(devices[1].health().outage) != moves


@pytest.mark.parametrize(("kind", "verb"), [(QP, "to_rtr"), (QP, "__init__"), (MR, "__init__")])
def test_a_slow_verb_does_not_stop_the_data_path(lanes, monkeypatch, kind, verb):
    (device,) = lanes(1)
    sound = Pair(device).connect()
    has_begun, may_end, plain = threading.Event(), threading.Event(), getattr(kind, verb)

    def slow(*arguments, **named):
        has_begun.set()
        assert may_end.wait(PATIENCE_S)
        plain(*arguments, **named)

    monkeypatch.setattr(kind, verb, slow)
    with ThreadPoolExecutor() as pool:
        other = pool.submit(lambda: Pair(device).connect())
        assert has_begun.wait(PATIENCE_S)
        sound.near.post_send(sound.sends(opcode=WrOpcode.RDMA_WRITE))
        assert sound.completions(1).status[0] == WcStatus.SUCCESS
        sound.near.close()
        sound.near_region.close()
        may_end.set()
        other.result()
