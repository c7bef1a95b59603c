"""A new queue pair follows its port's GID table and MTU, which change with the interface."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from ipaddress import IPv6Address
from types import SimpleNamespace
from typing import Any

import pytest

from emulator.devices.config import FabricConfig
from emulator.pyverbs.loader import installed
from kvlane.errors import VerbsError
from kvlane.transport.hardware.abi import GidType, PortState
from kvlane.transport.hardware.backend import open_device
from kvlane.transport.verbs.enums import Mtu
from kvlane.transport.verbs.protocols import QpOptions
from tests.support.rdma.fake_rdma import FakeContext

V1, V2 = GidType.IB_OR_ROCE_V1, GidType.ROCE_V2
OWN, OTHER, LINK_LOCAL = "::ffff:192.0.2.7", "::ffff:192.0.2.8", "fe80::1"


class RowChosen(Exception):  # noqa: N818
    """Ends a connect at its route: the emulated port has none of the addresses here."""


class Host:
    """An emulated device that shows the port and the table of ``port``."""

    def __init__(self, undo: ExitStack) -> None:
        self._undo = undo
        self.port = FakeContext(gids={1: (LINK_LOCAL, V2), 2: (OWN, V1), 3: (OWN, V2)})

    def open(self, **options: object) -> None:
        self._device = self._undo.enter_context(closing(open_device(options)))

    def queue_pair(self) -> Any:
        return self._device.create_qp(self._device.create_cq(8), QpOptions(4, 4))


def row_of(pair: Any) -> int:
    with pytest.raises(RowChosen) as chosen:
        pair.connect(pair.endpoint)
    return chosen.value.args[0]


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    def route(*, sgid_index: int, **_: object) -> None:
        raise RowChosen(sgid_index)

    with installed(FabricConfig()), ExitStack() as undo:
        made = Host(undo)
        for name in ("query_port", "query_gid", "query_gid_type"):
            monkeypatch.setattr(f"emulator.pyverbs.device.Context.{name}", getattr(made.port, name))
        monkeypatch.setattr("pyverbs.addr", SimpleNamespace(GID=str, GlobalRoute=route))
        yield made


@pytest.mark.parametrize("gid_index", ["auto", 3])
def test_a_moved_address_is_found_in_its_new_row(host: Host, gid_index: object) -> None:
    host.open(gid_index=gid_index)
    earlier = host.queue_pair()
    host.port.gids.update({3: (OTHER, V2), 4: (OWN, V1), 5: (OWN, V2)})
    later = host.queue_pair()
    assert later.endpoint.gid == IPv6Address(OWN).packed
    assert (row_of(earlier), row_of(later)) == (5, 5)


def test_an_address_in_two_rows_keeps_its_own(host: Host) -> None:
    host.port.gids[5] = (OWN, V2)  # as on two VLANs
    host.open(gid_index=5)
    assert row_of(host.queue_pair()) == 5


@pytest.mark.parametrize(("gid_index", "left"), [("auto", {}), (3, {3: (OTHER, V2)})])
def test_a_lost_address_is_named_until_it_is_back(host: Host, gid_index: object, left: Any) -> None:
    host.open(gid_index=gid_index)
    host.port.gids = {1: (LINK_LOCAL, V2), **left}
    with pytest.raises(VerbsError, match=r"has lost its address 192\.0\.2\.7; give it back"):
        host.queue_pair()
    host.port.gids[6] = (OWN, V2)
    assert row_of(host.queue_pair()) == 6


def test_an_automatic_address_gives_way_to_its_successor(host: Host) -> None:
    host.open()
    host.port.gids = {1: (LINK_LOCAL, V2), 4: (OTHER, V2)}
    pair = host.queue_pair()
    assert (pair.endpoint.gid, row_of(pair)) == (IPv6Address(OTHER).packed, 4)


def test_the_mtu_and_the_state_are_those_of_now(host: Host) -> None:
    host.open()
    host.port.port.active_mtu = Mtu.MTU_512
    assert host.queue_pair().endpoint.mtu_bytes == 512
    host.port.port.state = PortState.DOWN
    with pytest.raises(VerbsError, match="is DOWN, not ACTIVE"):
        host.queue_pair()
