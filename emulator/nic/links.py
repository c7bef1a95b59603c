"""The kinds of link, the checks of their settings, and the opening of a link."""

from __future__ import annotations

from typing import NamedTuple

from emulator.link.addressing import Addressing
from emulator.link.batching import AUTO
from emulator.link.mtu import IPV6_HEADER_BYTES, interface_mtu_bytes, largest_mtu
from emulator.link.raw import RawLink
from emulator.link.switched import SwitchedLink
from emulator.link.udp import UdpLink
from emulator.wire.frames import Link
from emulator.wire.gid import gid_ip
from kvlane.errors import ConfigError
from kvlane.transport.verbs.enums import Mtu

UDP = "udp"
RAW = "raw"
PCIE = "pcie"
LINKS = (UDP, RAW)
"""The links that carry packets."""
LINK_DOC = (
    "The NIC's link: 'udp' uses an ordinary socket, without privilege, to reach other emulated "
    "NICs; 'raw' sends real RoCEv2 over an Ethernet interface, to any RoCEv2 NIC, and needs "
    "CAP_NET_RAW."
)
INTERFACE_DOC = (
    "Interface of the raw link, such as eth0; its addresses are the GIDs. One NIC per interface."
)
AUTO_MTU = 0
"""The ``mtu_bytes`` value that selects the largest MTU that fits the interface."""
MTU_DOC = (
    "Largest path MTU: 256, 512, 1024, 2048 or 4096; 0 takes the largest that fits the "
    "interface, or the interface of the listen address."
)
MTU_RULE = "Leave it 0, unless some link between the hosts has a smaller MTU than both ends."


class LinkPlace(NamedTuple):
    """A link's settings. ``interface`` is for raw; ``endpoint`` and ``batching`` are for udp."""

    link: str
    interface: str
    endpoint: tuple[str, int]
    mtu_bytes: int
    batching: str = AUTO
    switch: str = ""


def require_switch(link: str, switch: str) -> None:
    """Raise ``ConfigError`` if a link other than udp has a switch."""
    if switch and link != UDP:
        raise ConfigError(f"switch: only the udp link attaches to one; write link: {UDP}")


def require_line_rate(congestion_bps: int, dcqcn: str) -> None:
    """Raise ``ConfigError`` if parameters of DCQCN would have no effect."""
    if dcqcn and not congestion_bps:
        raise ConfigError("dcqcn: congestion control is off; set congestion_bps too")


def require_batching(link: str, batching: str) -> None:
    """Raise ``ConfigError`` if batching is set for a link other than udp."""
    if link != UDP and batching != AUTO:
        raise ConfigError(f"batching: only the udp link has it; write link: {UDP}, or remove it")


def require_interface(link: str, interface: str) -> None:
    """Raise ``ConfigError`` if the raw link has no interface, or another link has one."""
    if link == RAW and not interface:
        raise ConfigError("interface: the raw link needs one; name it, such as interface: eth0")
    if link != RAW and interface:
        raise ConfigError(f"interface: only the raw link has one; write link: {RAW}, or remove it")


def require_mtu(mtu_bytes: int) -> None:
    """Raise ``ConfigError`` unless the value is one of the five path MTUs or ``AUTO_MTU``."""
    if mtu_bytes == AUTO_MTU:
        return
    try:
        Mtu.from_bytes_size(mtu_bytes)
    except ValueError as error:
        raise ConfigError(f"mtu_bytes: {error}, or 0 to fit the interface") from None


def open_link(place: LinkPlace, addressing: Addressing | None = None) -> tuple[Link, Mtu, str]:
    """Open a link or raise ``ConfigError``; return the link, its MTU and a printable address."""
    if place.link == RAW:
        raw, mtu = _open_raw_link(place.interface, place.mtu_bytes)
        return raw, mtu, f"interface {place.interface}, {gid_ip(raw.gid)}"
    host, port = place.endpoint
    udp = UdpLink(host, port, addressing=addressing, batching=place.batching)
    where = f"UDP {host}:{udp.udp_port}" if addressing is None else f"GID {gid_ip(udp.gid)}"
    try:
        nbytes = place.mtu_bytes
        mtu = Mtu.from_bytes_size(nbytes) if nbytes else largest_mtu(interface_mtu_bytes(host))
    except ConfigError:
        udp.close()
        raise
    if place.switch:
        return SwitchedLink(udp, place.switch), mtu, f"{where} at the switch {place.switch}"
    return udp, mtu, where


def _open_raw_link(interface: str, mtu_bytes: int) -> tuple[RawLink, Mtu]:
    """Open a raw link and choose its RoCE MTU; 0 selects the largest that fits."""
    link = RawLink(interface)
    try:
        largest = largest_mtu(link.interface.mtu_bytes, IPV6_HEADER_BYTES)
        if mtu_bytes > largest.nbytes:
            raise ConfigError(
                f"mtu_bytes: {interface} has an MTU of {link.interface.mtu_bytes}, which holds "
                f"RoCE packets of {largest.nbytes} at most; write mtu_bytes: {largest.nbytes}, "
                f"or ip link set {interface} mtu {mtu_bytes + IPV6_HEADER_BYTES}"
            )
    except ConfigError:
        link.close()
        raise
    return link, Mtu.from_bytes_size(mtu_bytes) if mtu_bytes else largest
