"""Translation between frame addresses and sockets. A socket is ``IPv4 address << 16 | port``."""

from __future__ import annotations

from emulator.link._ethernet_kernels import is_ipv4_gid
from emulator.wire.frames import IPV4_MAPPED_LOW
from kvlane.kernels.jit import kernel
from kvlane.limits import ROCE_V2_UDP_PORT

MAPPED = 0
VIRTUAL = 1
NO_SOCKET = -1

_FLOW_PORTS = 0xC000
"""First of the UDP source ports that RoCEv2 senders use for flows (IBTA 1.7 annex A17)."""
_FLOW_PORTS_MASK = 0x3FFF
_VIRTUAL_HIGH = int.from_bytes(b"\xfdkvlan\x00\x00", "big", signed=True)
"""A unique local IPv6 prefix (RFC 4193) with subnet 0."""
_IPV4_MASK = 0xFFFFFFFF
_PORT_MASK = 0xFFFF
_PORT_SIGN = 0x8000


@kernel
def endpoint_of(rule: int, number: int) -> tuple[int, int, int, int]:
    """Return a socket's NIC address: both GID halves, the receive port and the source port."""
    address, port = number >> 16, number & _PORT_MASK
    if rule == MAPPED:
        return 0, IPV4_MAPPED_LOW | address, port, port
    # GID halves are signed, and the port fills the top 16 bits.
    signed_port = port - 2 * (port & _PORT_SIGN)
    low = signed_port << 48 | address
    return _VIRTUAL_HIGH, low, ROCE_V2_UDP_PORT, _FLOW_PORTS | port & _FLOW_PORTS_MASK


@kernel
def socket_of(rule: int, gid_hi: int, gid_lo: int, port: int) -> int:
    """Return a frame's destination socket, or ``NO_SOCKET`` if the address maps to none."""
    if rule == MAPPED:
        if not is_ipv4_gid(gid_hi, gid_lo) or port <= 0 or port > _PORT_MASK:
            return NO_SOCKET
        return int((gid_lo & _IPV4_MASK) << 16 | port)
    named_port, middle = gid_lo >> 48 & _PORT_MASK, gid_lo >> 32 & _PORT_MASK
    if gid_hi != _VIRTUAL_HIGH or named_port == 0 or middle != 0 or port != ROCE_V2_UDP_PORT:
        return NO_SOCKET
    return int((gid_lo & _IPV4_MASK) << 16 | named_port)
