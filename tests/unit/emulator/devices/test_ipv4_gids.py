"""The IPv4 names of virtual GIDs, and the warnings about unreachable GIDs."""

from __future__ import annotations

from ipaddress import IPv4Address

import pytest

from emulator.devices.config import FabricConfig
from emulator.devices.ipv4_gids import ipv4_gid_of, virtual_gid_of
from emulator.ibverbs.server import DeviceServer
from emulator.link.addressing import VirtualAddressing
from emulator.roce.attributes import AddressHandle
from emulator.wire.gid import gid_ip, gid_of_halves, ipv4_gid
from tests.support.rdma.verbs_checks import require_headers


def virtual(host: str, port: int) -> bytes:
    return gid_of_halves(*VirtualAddressing().endpoint((host, port))[:2])


@pytest.mark.parametrize(
    ("host", "port", "name"),
    [("127.0.0.1", 4791, "127.129.18.183"), ("127.0.0.127", 65535, "127.255.255.255")],
)
def test_a_loopback_socket_has_an_ipv4_gid_that_leads_back(host: str, port: int, name: str) -> None:
    gid = ipv4_gid_of(virtual(host, port))
    assert str(gid_ip(gid)) == name
    assert virtual_gid_of(gid) == virtual(host, port)


@pytest.mark.parametrize("host", ["127.0.0.128", "126.255.255.255", "192.0.2.1"])
def test_other_addresses_stay_as_they_are(host: str) -> None:
    assert ipv4_gid_of(virtual(host, 4791)) is None
    for gid in virtual(host, 4791), ipv4_gid(IPv4Address(host)):
        assert virtual_gid_of(gid) == gid


def test_ipv4_addressing_on_another_port_names_the_remedy(caplog: pytest.LogCaptureFixture) -> None:
    require_headers()
    DeviceServer(FabricConfig(addressing="ipv4")).close()
    assert "--listen 127.0.0.2:4791" in caplog.text


def test_a_gid_that_no_device_can_have_is_named(caplog: pytest.LogCaptureFixture) -> None:
    require_headers()
    with DeviceServer(FabricConfig()) as server:
        (port,) = server.ports
        for gid in *port.shown_gids, ipv4_gid(IPv4Address("127.0.0.2")):
            port.on_the_wire(AddressHandle(gid))
    (message,) = (line for line in caplog.messages if "GID" in line)
    assert "GID 127.0.0.2," in message
