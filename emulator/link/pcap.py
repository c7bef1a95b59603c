"""A link wrapper that captures packets for Wireshark, as pcapng (draft-ietf-opsawg-pcapng)."""

from __future__ import annotations

import re
import struct
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import IntEnum
from ipaddress import IPv6Address
from itertools import islice
from pathlib import Path

from emulator.trace.record_file import FileTarget, RecordFile
from emulator.wire.errors import WireError
from emulator.wire.frames import Burst, Datagram, Link, LinkWrapper, datagrams_of
from emulator.wire.icrc import icrc
from emulator.wire.ip import emit_headers, emit_packet
from emulator.wire.packet import ICRC_BYTES, MIN_PACKET_BYTES, emit_icrc
from kvlane.base.seams import Clock
from kvlane.limits import ROCE_V2_UDP_PORT

LINKTYPE_RAW = 101
"""Packets begin with an IPv4 or IPv6 header."""
LINKTYPE_ETHERNET = 1

_SECTION_HEADER = 0x0A0D0D0A
_INTERFACE_DESCRIPTION = 1
_ENHANCED_PACKET = 6
_BYTE_ORDER_MAGIC = 0x1A2B3C4D
_UNKNOWN_LENGTH = -1

_OPTION_END = 0
_OPTION_COMMENT = 1
_SHB_APPLICATION = 4
_IDB_NAME = 2
_IDB_TIME_RESOLUTION = 9
_EPB_FLAGS = 2
_NANOSECONDS = b"\x09"
"""Timestamps count 10**-9 s."""

_APPLICATION = "kvlane emulator"


class PacketDirection(IntEnum):
    """Bits 1 and 0 of a packet's flags."""

    INBOUND = 1
    OUTBOUND = 2


def section_header(application: str) -> bytes:
    """The start of a file."""
    body = struct.pack("<IHHq", _BYTE_ORDER_MAGIC, 1, 0, _UNKNOWN_LENGTH)
    return _block(_SECTION_HEADER, body, [(_SHB_APPLICATION, application.encode())])


def interface_description(name: str, link_type: int = LINKTYPE_RAW) -> bytes:
    """Return the block for the file's only interface, with no limit on packet length."""
    body = struct.pack("<HHI", link_type, 0, 0)
    options = [(_IDB_NAME, name.encode()), (_IDB_TIME_RESOLUTION, _NANOSECONDS)]
    return _block(_INTERFACE_DESCRIPTION, body, options)


def enhanced_packet(
    packet: bytes, at_ns: int, direction: PacketDirection, comment: str = ""
) -> bytes:
    """One packet, from the header on that the interface's link type names."""
    head = struct.pack(
        "<IIIII", 0, at_ns >> 32 & 0xFFFFFFFF, at_ns & 0xFFFFFFFF, len(packet), len(packet)
    )
    options = [(_EPB_FLAGS, struct.pack("<I", direction))]
    if comment:
        options.append((_OPTION_COMMENT, comment.encode()))
    return _block(_ENHANCED_PACKET, head + _padded(packet), options)


def _block(kind: int, body: bytes, options: list[tuple[int, bytes]]) -> bytes:
    """A block around a body that is a multiple of 4 bytes long."""
    for code, value in options:
        body += struct.pack("<HH", code, len(value)) + _padded(value)
    body += struct.pack("<HH", _OPTION_END, 0)
    total = struct.pack("<I", len(body) + 12)
    return struct.pack("<I", kind) + total + body + total


def _padded(data: bytes) -> bytes:
    return data + bytes(-len(data) & 3)


def shown_packet(datagram: Datagram) -> tuple[bytes, str]:
    """Return the IP packet to capture for a frame, and a comment.

    Wireshark recognises RoCEv2 only by port 4791, so the capture shows that port and the comment
    has the real one. The ICRC is adjusted to match; a wrong ICRC stays wrong.
    """
    payload, frame = datagram
    port = int(frame["dst_port"])
    if port == ROCE_V2_UDP_PORT:
        return emit_packet(frame, payload), ""
    shown = frame.copy()
    shown["dst_port"] = ROCE_V2_UDP_PORT
    if len(payload) >= MIN_PACKET_BYTES:
        body, sent = payload[:-ICRC_BYTES], payload[-ICRC_BYTES:]
        real, pretended = (icrc(emit_headers(each, len(payload)), body) for each in (frame, shown))
        change = real ^ pretended
        payload = body + emit_icrc(int.from_bytes(sent, "little") ^ change)
    return emit_packet(shown, payload), f"sent to UDP port {port}"


def bounded_target(path: Path, packets: int) -> str:
    """Return the value of a ``pcap`` option that captures only the first ``packets``."""
    return f"{path}?packets={packets}"


class PcapLink(LinkWrapper):
    """A wrapper that captures frames as pcapng, with timestamps from ``clock``. A write error ends
    the capture, but the link keeps working. So does the limit of a ``bounded_target``."""

    def __init__(self, link: Link, target: FileTarget, clock: Clock) -> None:
        super().__init__(link)
        self._clock = clock
        self.packets_left = sys.maxsize
        self.on_full: Callable[[], None] = lambda: None
        """Called once at the limit, inside ``send`` or ``receive``."""
        if isinstance(target, str) and (bound := re.search(r"\?packets=(\d{1,18})\Z", target)):
            target, self.packets_left = target[: bound.start()], int(bound[1])
        self._file = RecordFile(target)
        address = IPv6Address(link.gid)
        name = f"{address.ipv4_mapped or address} port {link.udp_port}"
        self._file.append(section_header(_APPLICATION) + interface_description(name))

    def move_onto(self, link: Link) -> None:
        """Go on capturing above another link on the same socket."""
        self._link = link

    def end_capture(self) -> None:
        """Close the file, and leave the link open."""
        self.packets_left = 0
        self._file.close()

    def send(self, burst: Burst) -> int:
        """Send the burst, and capture the accepted frames."""
        accepted = self._link.send(burst)
        sent = islice(datagrams_of(burst), accepted)
        self._write(sent, PacketDirection.OUTBOUND, self._clock())
        return accepted

    def receive(self, burst: Burst, now: int) -> int:
        """Receive a burst and capture it."""
        count = self._link.receive(burst, now)
        self._write(datagrams_of(burst), PacketDirection.INBOUND, now)
        return count

    def _write(self, datagrams: Iterable[Datagram], direction: PacketDirection, at_ns: int) -> None:
        blocks = []
        for datagram in islice(datagrams, self.packets_left):
            with suppress(WireError):  # the frame is too long for an IP packet
                packet, comment = shown_packet(datagram)
                blocks.append(enhanced_packet(packet, at_ns, direction, comment))
        if blocks:
            self._file.append(b"".join(blocks))
            self.packets_left -= len(blocks)
            if not self.packets_left:
                self.on_full()

    def close(self) -> None:
        """Close the link below and the file."""
        super().close()
        self._file.close()
