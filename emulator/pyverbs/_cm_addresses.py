"""IP addresses for connection management, and the devices that own them."""

from __future__ import annotations

import errno
import socket
from collections.abc import Sequence
from ipaddress import ip_address
from typing import NamedTuple

from emulator.pyverbs import fabric
from emulator.pyverbs._structure import PlainObject
from emulator.pyverbs.librdmacm_enums import RAI_PASSIVE, rdma_port_space
from emulator.pyverbs.pyverbs_error import PyverbsRDMAError
from emulator.wire.ip_cm import IpAddress, PortSpace

_SPACES = {rdma_port_space.RDMA_PS_TCP: PortSpace.TCP, rdma_port_space.RDMA_PS_UDP: PortSpace.UDP}


class SocketAddress(NamedTuple):
    """An IP address and a port number of a port space."""

    ip: IpAddress
    port: int


def port_space(number: int) -> PortSpace:
    """Convert a port space number. The InfiniBand and IPoIB spaces do not exist on RoCE."""
    try:
        return _SPACES[rdma_port_space(number)]
    except (KeyError, ValueError):
        raise PyverbsRDMAError(
            f"Failed to create CM ID of port space 0x{number:x}", errno.EPROTONOSUPPORT
        ) from None


def addresses_of(device: fabric.RdmaDevice) -> tuple[IpAddress, ...]:
    """Return a device's IP addresses. On the raw link, this opens the device to read them."""
    return device.addresses()


def device_of(
    ip: IpAddress | None, devices: Sequence[fabric.RdmaDevice] = ()
) -> fabric.RdmaDevice | None:
    """Return the first device with this address; None and the wildcard match any device.

    Without ``devices``, those of this process are searched.
    """
    for device in devices or fabric.devices():
        if ip is None or ip.is_unspecified or device.has_address(ip):
            return device
    return None


def source_towards(ip: IpAddress, devices: Sequence[fabric.RdmaDevice] = ()) -> IpAddress | None:
    """Return the local address from which to reach ``ip``, or None if no device has one."""
    device = device_of(ip, devices) or device_of(None, devices)
    if device is None:
        return None
    if ip in addresses_of(device):
        return ip
    same_kind = [own for own in addresses_of(device) if own.version == ip.version]
    alike = [own for own in same_kind if own.is_link_local == ip.is_link_local]
    return next(iter([*alike, *same_kind]), None)


class AddrInfo(PlainObject):
    """Source and destination of an ID, looked up by name or number."""

    def __init__(
        self,
        src: str | bytes | None = None,
        dst: str | bytes | None = None,
        src_service: str | bytes | None = None,
        dst_service: str | bytes | None = None,
        port_space: int = 0,
        flags: int = 0,
    ) -> None:
        """With ``RAI_PASSIVE``, the source is the listening address and ``dst`` is ignored."""
        self.port_space = port_space or rdma_port_space.RDMA_PS_TCP
        self.flags = flags
        self.src: SocketAddress | None = None
        self.dst: SocketAddress | None = None
        if flags & RAI_PASSIVE or src is not None or src_service is not None:
            self.src = _look_up(src, src_service, passive=True)
        if not flags & RAI_PASSIVE and (dst is not None or dst_service is not None):
            self.dst = _look_up(dst, dst_service, passive=False)

    @property
    def is_passive(self) -> bool:
        """Whether the address is for a listener."""
        return bool(self.flags & RAI_PASSIVE)


def _look_up(
    node: str | bytes | None, service: str | bytes | None, *, passive: bool
) -> SocketAddress:
    flags = socket.AI_PASSIVE if passive else 0
    try:
        found = socket.getaddrinfo(
            node, 0 if service is None else service, type=socket.SOCK_STREAM, flags=flags
        )
    except (OSError, UnicodeError) as error:
        raise PyverbsRDMAError("Failed to get Address Info", errno.EADDRNOTAVAIL) from error
    # Prefer IPv4, which the sockets of emulated devices use.
    family, *_, address = min(found, key=lambda entry: entry[0] != socket.AF_INET)
    ip = str(address[0]).partition("%")[0]
    assert family in (socket.AF_INET, socket.AF_INET6)
    return SocketAddress(ip_address(ip), int(address[1]))
