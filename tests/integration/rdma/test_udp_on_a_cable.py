"""The udp link on a cable that carries single packets: small socket buffers, and real headers."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

from emulator.backend import open_device
from emulator.link import udp
from emulator.link.socket_buffer import enlarge_buffers
from kvlane.transport.verbs.enums import WcStatus, WrOpcode
from tests.support.networks.network_namespaces import Host, cable
from tests.support.rdma.pcie_ends import End
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow
_USUAL_RMEM_MAX = 212_992


@pytest.fixture(scope="module")
def hosts() -> Iterator[tuple[Host, Host]]:
    with cable() as both:
        for host in both:
            host.ip("link", "set", host.INTERFACE, "gso_max_segs", "1")
        yield both


@contextmanager
def opened(host: Host, **options: str) -> Iterator[End]:
    with host.entered():
        end = End(open_device(options))
    with closing(end):
        yield end


def transfer(near: End, far: End, opcode: WrOpcode, nbytes: int) -> None:
    """Move bytes without an ACK timer. Each end sends all that it may before the other reads."""
    here, there = (end.open_qp(ack_timeout_code=0) for end in (near, far))
    near.connect(-1, there)
    far.connect(-1, here)
    local, remote = near.alloc("memory", nbytes), far.alloc("memory", nbytes)
    (far if opcode is WrOpcode.RDMA_READ else near).fill("memory", os.urandom(nbytes))
    near.request(-1, opcode, local, remote)

    def has_arrived() -> bool:
        for end in (near, far):
            while end.device.progress():
                pass
        return near.content("memory") == far.content("memory")

    wait_until(has_arrived)
    assert near.completions(1)[0].status == WcStatus.SUCCESS


@pytest.mark.parametrize("opcode", [WrOpcode.RDMA_WRITE, WrOpcode.RDMA_READ])
def test_no_transfer_overruns_a_small_buffer(hosts, monkeypatch, opcode: WrOpcode) -> None:
    # The real limit is global, so the link asks for as little as it would be granted.
    monkeypatch.setattr(
        udp, "enlarge_buffers", lambda own, _: enlarge_buffers(own, _USUAL_RMEM_MAX)
    )
    one, two = hosts
    with opened(one, listen=f"{one.ipv4}:0") as near, opened(two, listen=f"{two.ipv4}:0") as far:
        assert "138 KiB" in near.device.small_buffer
        for nbytes in (1, 1 << 20, (2 << 20) + 1):
            transfer(near, far, opcode, nbytes)
        assert near.counters()["retransmitted_packets"] == 0


def test_a_large_buffer_takes_a_read_whole(hosts) -> None:
    one, two = hosts
    with opened(one, listen=f"{one.ipv4}:0") as near, opened(two, listen=f"{two.ipv4}:0") as far:
        assert near.device.small_buffer == ""
        transfer(near, far, WrOpcode.RDMA_READ, 2 << 20)
        assert far.counters()["rx_read_requests"] == 1


@pytest.mark.parametrize("opcode", [WrOpcode.RDMA_WRITE, WrOpcode.RDMA_READ])
def test_the_icrc_is_right_for_a_peer_that_sees_the_ip_header(hosts, opcode: WrOpcode) -> None:
    one, two = hosts
    with (
        opened(one, listen=f"{one.ipv4}:4791") as near,
        opened(two, link="raw", interface=two.INTERFACE) as far,
    ):
        transfer(near, far, opcode, 50_000)
        transfer(far, near, opcode, 50_000)
        assert [end.counters()["rx_icrc_encapsulated"] for end in (near, far)] == [0, 0]
