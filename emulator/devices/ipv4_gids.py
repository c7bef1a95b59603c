"""A second, IPv4 name for the virtual GID of a device on the loopback interface.

Many programs insist on a GID ``::ffff:a.b.c.d``. The socket 127.0.0.H:P gets the loopback address
127.(128 + H).(P / 256).(P % 256), so every device of the machine knows its owner. Packets carry the
virtual GID, and no socket has that address.
"""

from __future__ import annotations

from ipaddress import IPv4Address

from emulator.link.addressing import VirtualAddressing
from emulator.wire.gid import gid_halves, gid_ip, gid_of_halves, ipv4_gid
from kvlane.limits import ROCE_V2_UDP_PORT

_LOOPBACK = int(IPv4Address("127.0.0.0"))
_FIRST = int(IPv4Address("127.128.0.0"))
_HOSTS, _PORTS = 128, 1 << 16
_VIRTUAL = VirtualAddressing()


def ipv4_gid_of(virtual: bytes) -> bytes | None:
    """Return the IPv4 GID that stands for a virtual GID, if there is one."""
    socket = _VIRTUAL.socket_address(*gid_halves(virtual), ROCE_V2_UDP_PORT)
    if socket is None or (host := int(IPv4Address(socket[0])) - _LOOPBACK) not in range(_HOSTS):
        return None
    return ipv4_gid(IPv4Address(_FIRST + host * _PORTS + socket[1]))


def virtual_gid_of(gid: bytes) -> bytes:
    """Return the virtual GID for which ``gid`` stands, or else ``gid``."""
    address = gid_ip(gid)
    host, port = divmod(int(address) - _FIRST, _PORTS)
    if address.version != 4 or host not in range(_HOSTS):
        return gid
    return gid_of_halves(*_VIRTUAL.endpoint((str(IPv4Address(_LOOPBACK + host)), port))[:2])
