"""Linux's routing tables decide which ports and addresses a host tries, and in which order."""

from __future__ import annotations

from ipaddress import IPv6Address, ip_address

import pytest

from kvlane.transport.hardware.abi import GidType, LinkLayer, PortState
from kvlane.transport.hardware.options import HardwareOptions
from kvlane.transport.hardware.selection import choose_port, ranked_ports, toward
from kvlane.transport.verbs.endpoint import PortAddress
from kvlane.transport.verbs.routes import Reach, reach
from tests.support.networks.network_namespaces import cable
from tests.support.rdma.fake_rdma import FakeContext, FakePort, fake_binding


def gid(text):
    return IPv6Address(text if ip_address(text).version == 6 else f"::ffff:{text}")


def at(text, lid=0):
    return PortAddress(gid(text).packed, lid)


def card(name, *addresses, **port):
    rows = {index: (str(gid(each)), GidType.ROCE_V2) for index, each in enumerate(addresses)}
    return FakeContext(name, FakePort(**port), rows)


@pytest.fixture(scope="module")
def machine():
    """The cable is the storage network. Two rails share a subnet, and one has its own table."""
    with cable() as (host, _):
        host.ip("link", "add", "rail0", "type", "veth", "peer", "name", "rail1")
        for number in 0, 1:
            host.ip("address", "add", f"10.1.0.{number + 1}/24", "dev", f"rail{number}")
            host.ip("link", "set", f"rail{number}", "up")
        host.ip("link", "set", "lo", "up")
        host.ip("route", "add", "10.99.0.0/16", "via", "10.77.0.2")
        host.ip("route", "add", "default", "via", "10.1.0.9", "dev", "rail1", "table", "7")
        host.ip("rule", "add", "from", "10.1.0.2", "to", "10.64.0.0/10", "table", "7")
        yield host


@pytest.fixture
def server(machine):
    with machine.entered():
        yield


@pytest.mark.parametrize(
    ("own", "peer", "expected"),
    [
        ("10.77.0.1", "10.77.0.2", Reach.ROUTE),
        ("10.77.0.1", "10.99.3.4", Reach.ROUTE),
        ("10.77.0.1", "10.1.0.77", Reach.NO_ROUTE),
        ("10.1.0.1", "10.1.0.77", Reach.ROUTE),
        ("10.1.0.2", "10.1.0.77", Reach.ROUTE),
        ("10.1.0.1", "10.77.0.2", Reach.NO_ROUTE),
        ("10.1.0.2", "10.77.0.2", Reach.DEFAULT_ROUTE),
        ("10.1.0.1", "10.77.0.1", Reach.UNKNOWN),
        ("10.1.0.2", "10.77.0.1", Reach.UNKNOWN),
        ("127.129.0.1", "127.129.0.2", Reach.ROUTE),
        ("10.5.5.5", "10.77.0.2", Reach.UNKNOWN),
        ("fd77::1", "fd77::2", Reach.ROUTE),
        ("fd77::1", "fd78::2", Reach.NO_ROUTE),
        ("fe80::77:1", "fe80::77:2", Reach.UNKNOWN),
        ("fe80::77:1", "fd77::2", Reach.NO_ROUTE),
        ("fd77::1", "10.77.0.2", Reach.IMPOSSIBLE),
    ],
)
def test_the_reach_of_an_address_follows_the_routes_of_its_interface(server, own, peer, expected):
    assert reach(at(own), at(peer)) is expected


def test_infiniband_reaches_only_infiniband():
    assert reach(at("fe80::1", 1), at("fe80::2", 2)) is Reach.UNKNOWN
    assert reach(at("fe80::1", 1), at("fec0::2", 2)) is Reach.NO_ROUTE
    assert reach(at("fe80::1", 1), at("fe80::2")) is Reach.IMPOSSIBLE


@pytest.mark.parametrize(
    ("agent", "expected"),
    [
        ([at("10.77.0.2")], [("storage", 1), ("rail1", 1)]),
        ([at("10.1.0.77")], [("rail0", 1), ("rail1", 1)]),
        ([at("fd77::2")], [("storage", 2)]),
        ([at("fe80::9", 9)], [("fabric", 0)]),
        ([at("192.0.2.1")], [("rail0", 1)]),
        ([], [("rail0", 1), ("rail1", 1), ("storage", 1), ("fabric", 0), ("storage", 2)]),
    ],
)
def test_a_host_ranks_its_ports_by_route_and_then_by_distance(server, agent, expected):
    binding = fake_binding(
        card("fabric", "fe80::5", link_layer=LinkLayer.INFINIBAND, lid=5),
        card("unplugged", "10.77.0.1", state=PortState.DOWN),
        card("rail0", "fe80::1", "10.1.0.1"),
        card("rail1", "fe80::2", "10.1.0.2"),
        card("storage", "fe80::3", "10.77.0.1", "fd77::1"),
    )
    ranked = ranked_ports(binding, HardwareOptions(), agent)
    assert [(each.device, each.gid_index) for each in ranked] == expected


def test_an_agent_chooses_its_gid_for_each_peer(server):
    only = card("mlx5_0", "fe80::3")
    binding = fake_binding(only)
    port = choose_port(binding, HardwareOptions())
    only.gids = card("", "fe80::3", "10.1.0.1", "10.77.0.1", "fd77::1").gids  # they come late
    peers = "fe80::9", "10.1.0.77", "10.77.0.2", "fd77::2"
    assert [toward(binding, port, at(each).gid).gid.index for each in peers] == [0, 1, 2, 3]
    fixed = choose_port(binding, HardwareOptions(gid_index=1))
    assert toward(binding, fixed, at("10.77.0.2").gid).gid.index == 1
