"""Listeners share a service if their addresses differ."""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from emulator.cm.events import ConnectRequest, Rejected, ServiceRequest
from emulator.wire.ip_cm import IpCmHeader
from kvlane.errors import VerbsError
from tests.support.roce.cm_pair import SERVICE, CmPair, request


def listening(*addresses: str) -> tuple[CmPair, list[int]]:
    pair = CmPair()
    pair.b.manager.unlisten(pair.listener, pair.now)
    return pair, [pair.b.manager.listen(SERVICE, 8, [ip_address(one)]) for one in addresses]


def ask(pair: CmPair, address: str) -> None:
    header = IpCmHeader(ip_address(address), ip_address(address)).emit()
    pair.a.manager.connect(request(pair.a.gid, pair.b.gid, private_data=header), pair.now)
    pair.a.manager.resolve_service(pair.b.gid, SERVICE, header, pair.now)
    pair.settle()


@pytest.mark.parametrize(("address", "index"), [("192.0.2.1", 0), ("192.0.2.2", 1), ("fd00::1", 2)])
def test_a_request_goes_to_the_listener_of_its_address(address: str, index: int) -> None:
    pair, listeners = listening("192.0.2.1", "192.0.2.2", "::")
    ask(pair, address)
    for kind in ConnectRequest, ServiceRequest:
        assert [event.listener for event in pair.b.told(kind)] == [listeners[index]]


def test_a_request_of_the_other_family_is_rejected() -> None:
    pair, _ = listening("::")
    ask(pair, "192.0.2.1")
    assert pair.a.told(Rejected)


@pytest.mark.parametrize("addresses", [("0.0.0.0", "192.0.2.1"), ("fd00::1", "::"), ("::", "::")])
def test_addresses_that_overlap_are_refused(addresses: tuple[str, str]) -> None:
    with pytest.raises(VerbsError, match="already has a listener"):
        listening(*addresses)
