"""The largest RoCE MTU that fits an interface. RoCEv2 packets are never fragmented."""

from __future__ import annotations

import errno
import socket

from kvlane.errors import ConfigError
from kvlane.transport.verbs.enums import Mtu

HEADER_BYTES = 20 + 8 + 12 + 16 + 4 + 4
"""Maximum overhead of a packet: IPv4, UDP, BTH, RETH, immediate data and ICRC (IBTA 1.7 sections
9.2 to 9.3 and annex A17)."""
IPV6_HEADER_BYTES = HEADER_BYTES + 20

# From linux/in.h; the socket module lacks it.
_IP_MTU = 14
_LOOPBACK_BYTES = 65535
_ALL_HOSTS = ("224.0.0.1", 9)


def largest_mtu(interface_bytes: int, header_bytes: int = HEADER_BYTES) -> Mtu:
    """Return the largest RoCE MTU within an interface MTU, or raise ``ConfigError``."""
    fitting = [mtu for mtu in Mtu if mtu.nbytes + header_bytes <= interface_bytes]
    if not fitting:
        raise ConfigError(
            f"an interface MTU of {interface_bytes} is too small for RoCE; raise it to at least "
            f"{min(Mtu).nbytes + header_bytes}"
        )
    return max(fitting)


def interface_mtu_bytes(host: str) -> int:
    """Return the MTU of the interface with IPv4 address ``host``, or raise ``ConfigError``.

    This asks Linux for the MTU of a multicast route through that interface. Nothing is sent.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(host))
            probe.connect(_ALL_HOSTS)
            return probe.getsockopt(socket.IPPROTO_IP, _IP_MTU)
        except OSError as error:
            if error.errno == errno.ENOPROTOOPT and host.startswith("127."):
                return _LOOPBACK_BYTES  # qemu-user lacks these options
            raise ConfigError(
                f"mtu_bytes: the MTU of the interface with {host} cannot be found "
                f"({error.strerror}); write the path MTU, such as 1024"
            ) from error
