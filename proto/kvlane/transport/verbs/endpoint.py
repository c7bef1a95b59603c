"""A queue pair's endpoint. The control plane carries it, so this module imports no numpy."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple


class PortAddress(NamedTuple):
    """An address of an RDMA port; the fields of the message of that name."""

    gid: bytes
    lid: int = 0
    """0 on Ethernet."""


@dataclass(frozen=True, slots=True)
class QpEndpoint:
    """The queue pair parameters that each side of a connection sends to the other."""

    gid: bytes
    """16 bytes; an IPv4 address is mapped, ``::ffff:a.b.c.d``."""
    udp_port: int
    """Where the NIC receives RoCEv2 datagrams; 4791 on hardware."""
    qp_num: int
    psn: int
    """The first PSN this side will send (24 bits)."""
    mtu_bytes: int
    """The largest path MTU this side can take; the smaller of both is used."""
    psp: bytes = field(default=b"", repr=False)
    """The SPI and secret key that the peer must send with; empty unless this side is protected."""
    lid: int = 0
    """The address of an InfiniBand port in its subnet; 0 on Ethernet."""
