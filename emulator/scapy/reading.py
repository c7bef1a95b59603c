"""Reads packets and captures into our layers.

Scapy has one layer for each UDP port, and ``scapy.contrib.roce`` claims port 4791 too. So only
``bind`` changes how Scapy itself dissects.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from typing import Any

import scapy.layers.vxlan  # noqa: F401 - it binds its ports
from scapy.layers.inet import IP, UDP
from scapy.layers.inet6 import IPv6
from scapy.packet import Packet, Padding, Raw
from scapy.plist import PacketList
from scapy.utils import rdpcap

from emulator.scapy.capsules import layer_of_message
from emulator.scapy.roce import BTH
from emulator.wire.bth import PSN_BITS, Bth
from emulator.wire.ip import UDP_HEADER_BYTES
from emulator.wire.opcode import Opcode
from emulator.wire.packet import MIN_PACKET_BYTES
from kvlane.limits import ROCE_V2_UDP_PORT


def bind(port: int = ROCE_V2_UDP_PORT) -> None:
    """Have all of Scapy, such as ``sniff``, use our layers for a UDP destination port."""
    UDP.payload_guess = [({"dport": port}, BTH), *UDP.payload_guess]


def unbind() -> None:
    """Undo every ``bind``."""
    UDP.payload_guess = [guess for guess in UDP.payload_guess if guess[1] is not BTH]


def dissect(data: bytes, port: int = ROCE_V2_UDP_PORT) -> Packet:
    """Read an IPv4 or IPv6 packet, as RoCEv2 if it goes to that UDP port."""
    return _with_our_layers(IPv6(data) if data and data[0] >> 4 == 6 else IP(data), port)


def read_capture(path: str | os.PathLike[str], port: int = ROCE_V2_UDP_PORT) -> PacketList:
    """Read a pcap or pcapng file, ours or another tool's."""
    return PacketList([_with_our_layers(each, port) for each in rdpcap(os.fspath(path))])


def _with_our_layers(packet: Packet, port: int) -> Packet:
    if (udp := packet.getlayer(UDP, dport=port)) is not None:
        data, trailer = udp.original[UDP_HEADER_BYTES : udp.len], udp.getlayer(Padding)
        if len(data) >= Bth.NBYTES and udp.len >= UDP_HEADER_BYTES + MIN_PACKET_BYTES:
            udp.remove_payload()
            udp.add_payload(BTH(data, _underlayer=udp))
            if trailer is not None:
                udp.add_payload(trailer)
    return packet


def capsules_of(packets: Iterable[Packet]) -> Iterator[Packet]:
    """Yield the capsules, also those that span packets. A retransmitted one comes again."""
    begun: dict[tuple[object, int], bytes] = {}
    for packet in packets:
        if (base := packet.getlayer(BTH)) is None or base.cut_bytes:
            continue
        udp: Any = base.underlayer
        ip = udp and udp.underlayer
        flow = ip and (ip.src, ip.dst, udp.sport), base.dest_qp
        if base.opcode in (Opcode.RC_SEND_FIRST, Opcode.RC_SEND_ONLY):
            begun[flow, base.psn] = b""
        elif base.opcode not in (Opcode.RC_SEND_MIDDLE, Opcode.RC_SEND_LAST):
            continue
        if (data := begun.pop((flow, base.psn), None)) is None:
            continue
        data += base.payload.do_build()
        if base.opcode in (Opcode.RC_SEND_FIRST, Opcode.RC_SEND_MIDDLE):
            begun[flow, (base.psn + 1) % (1 << PSN_BITS)] = data
        elif (layer := layer_of_message(data)) is not Raw:
            yield layer(data)
