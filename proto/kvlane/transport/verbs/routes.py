"""Linux's routes between an address of an RDMA port and a peer's, read through rtnetlink(7).

RoCE sends through the interface that has the source address, so only routes by that one count.
"""

from __future__ import annotations

import socket
import struct
from contextlib import suppress
from enum import IntEnum
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import NamedTuple

from kvlane.transport.verbs.endpoint import PortAddress

SUBNET_PREFIX_BYTES = 8
"""The part of an InfiniBand GID that names its subnet."""
_HEADER = struct.Struct("=IHHII")
_ROUTE = struct.Struct("=BBBBBBBBI")
_ATTRIBUTE = struct.Struct("=HH")
_INTERFACE = struct.Struct("=i")
_RTM_NEWROUTE = 24
_RTM_GETROUTE = 26
_NLM_F_REQUEST = 1
_RTM_F_FIB_MATCH = 0x2000
"""Asks for the table's entry. Without it, Linux takes any address for a neighbour."""
_RTA_DST, _RTA_SRC, _RTA_OIF = 1, 2, 4
_RTN_LOCAL = 2
_ANSWER_BYTES = 1 << 16


class Reach(IntEnum):
    """The prospects of a path, the best first."""

    ROUTE = 0
    DEFAULT_ROUTE = 1
    UNKNOWN = 2
    NO_ROUTE = 3
    IMPOSSIBLE = 4
    """The ends differ in their link layer or their version of IP."""


class _Entry(NamedTuple):
    prefix_bits: int
    is_local: bool
    interface: int


_NO_ENTRY = _Entry(0, is_local=False, interface=0)


def reach(own: PortAddress, peer: PortAddress) -> Reach:
    """Judge the path between two ports, without sending a packet."""
    if bool(own.lid) != bool(peer.lid):
        return Reach.IMPOSSIBLE
    if own.lid:  # separate fabrics often have the same prefix
        is_near = own.gid[:SUBNET_PREFIX_BYTES] == peer.gid[:SUBNET_PREFIX_BYTES]
        return Reach.UNKNOWN if is_near else Reach.NO_ROUTE
    source = _ip_address(own.gid)
    target = _ip_address(peer.gid)
    if source.version != target.version:
        return Reach.IMPOSSIBLE
    if source.version == 6 and (source.is_link_local or target.is_link_local):
        return Reach.UNKNOWN if source.is_link_local == target.is_link_local else Reach.NO_ROUTE
    with suppress(OSError), socket.socket(socket.AF_NETLINK, socket.SOCK_RAW) as linux:
        return _by_routes(linux, source, target)
    return Reach.UNKNOWN


def link_mbit_per_s(peer: str) -> int | None:
    """Return the speed of the interface towards a host: 0 if unknown, None for a local one."""
    with suppress(OSError, ValueError), socket.socket(socket.AF_NETLINK, socket.SOCK_RAW) as linux:
        route = _entry(linux, ip_address(socket.getaddrinfo(peer, 0)[0][4][0]))
        if route.is_local:
            return None
        folder = Path("/sys/class/net", socket.if_indextoname(route.interface))
        return max(int((folder / "speed").read_text()), 0)
    return 0


def _ip_address(gid: bytes) -> IPv4Address | IPv6Address:
    address = IPv6Address(gid)
    return address.ipv4_mapped or address


def _by_routes(
    linux: socket.socket, source: IPv4Address | IPv6Address, target: IPv4Address | IPv6Address
) -> Reach:
    own = _entry(linux, source)
    if not own.is_local:  # the interface is in another network namespace
        return Reach.UNKNOWN
    anywhere = _entry(linux, target)
    if anywhere.is_local and anywhere.interface == own.interface:
        return Reach.ROUTE
    through = {_RTA_SRC: source.packed, _RTA_OIF: _INTERFACE.pack(own.interface)}
    found = _entry(linux, target, through)
    has_route = (
        found is not _NO_ENTRY and not found.is_local and found.interface in (0, own.interface)
    )
    if has_route and found.prefix_bits:
        return Reach.ROUTE
    if anywhere.is_local:  # the peer is on this machine, from which a default route leads away
        return Reach.UNKNOWN
    return Reach.DEFAULT_ROUTE if has_route else Reach.NO_ROUTE


def _entry(
    linux: socket.socket, target: IPv4Address | IPv6Address, terms: dict[int, bytes] | None = None
) -> _Entry:
    """Return the matching entry of the routing tables. One with several hops has interface 0."""
    family = socket.AF_INET if target.version == 4 else socket.AF_INET6
    bits = target.max_prefixlen
    body = _ROUTE.pack(family, bits, bits if terms else 0, 0, 0, 0, 0, 0, _RTM_F_FIB_MATCH)
    for kind, value in {_RTA_DST: target.packed, **(terms or {})}.items():
        body += _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind) + value
    linux.send(_HEADER.pack(_HEADER.size + len(body), _RTM_GETROUTE, _NLM_F_REQUEST, 0, 0) + body)
    answer = linux.recv(_ANSWER_BYTES)
    length, kind, *_ = _HEADER.unpack_from(answer)
    if kind != _RTM_NEWROUTE:
        return _NO_ENTRY
    _, prefix_bits, *_, route_type, _ = _ROUTE.unpack_from(answer, _HEADER.size)
    interface = 0
    at = _HEADER.size + _ROUTE.size
    while at < length:
        size, kind = _ATTRIBUTE.unpack_from(answer, at)
        if kind == _RTA_OIF:
            (interface,) = _INTERFACE.unpack_from(answer, at + _ATTRIBUTE.size)
        at += size + -size % 4
    return _Entry(prefix_bits, route_type == _RTN_LOCAL, interface)
