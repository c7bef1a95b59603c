"""Port spaces and addresses as programs give them."""

from __future__ import annotations

import errno
import socket
from ipaddress import ip_address

from emulator.cm.addresses import SocketAddress
from emulator.pyverbs._structure import PlainObject
from emulator.pyverbs.librdmacm_enums import RAI_PASSIVE, rdma_port_space
from emulator.pyverbs.pyverbs_error import PyverbsRDMAError
from emulator.wire.ip_cm import PortSpace

_SPACES = {rdma_port_space.RDMA_PS_TCP: PortSpace.TCP, rdma_port_space.RDMA_PS_UDP: PortSpace.UDP}


def port_space(number: int) -> PortSpace:
    """Convert a port space number. The InfiniBand and IPoIB spaces do not exist on RoCE."""
    try:
        return _SPACES[rdma_port_space(number)]
    except (KeyError, ValueError):
        raise PyverbsRDMAError(
            f"Failed to create CM ID of port space 0x{number:x}", errno.EPROTONOSUPPORT
        ) from None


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
