"""The IP and UDP headers of a frame descriptor (RFC 791, 8200, 768).

A UDP socket hides these headers, but raw links, captures and the ICRC need their bytes.
The descriptor has no time to live, so 64 is sent.
"""

from __future__ import annotations

import struct
from typing import Any

import numpy as np

from emulator.wire.errors import WireError
from emulator.wire.gid import gid_of_halves, is_ipv4
from emulator.wire.icrc import IPV4_HEADER_BYTES

UDP_HEADER_BYTES = 8
PROTOCOL_UDP = 17
HOP_LIMIT = 64
MAX_IP_LENGTH = 0xFFFF

_IPV4_VERSION_AND_LENGTH = 0x45


def emit_headers(frame: Any, payload_bytes: int) -> bytes:
    """IP and UDP headers for a UDP payload of that length, ICRC included.

    The UDP checksum is 0, "none", over IPv4 and over IPv6, as soft-RoCE sends it
    (``prepare_udp_hdr`` of Linux' rxe_net.c): the ICRC covers more (RFC 6935 allows it).
    """
    ipv4 = is_ipv4(int(frame["dst_hi"]), int(frame["dst_lo"]))
    udp_length = UDP_HEADER_BYTES + payload_bytes
    if udp_length + (IPV4_HEADER_BYTES if ipv4 else 0) > MAX_IP_LENGTH:
        raise WireError(f"{payload_bytes} bytes do not fit one IP packet")
    udp = struct.pack(">4H", frame["src_port"], frame["dst_port"], udp_length, 0)
    source = gid_of_halves(frame["src_hi"], frame["src_lo"])
    destination = gid_of_halves(frame["dst_hi"], frame["dst_lo"])
    if not ipv4:
        first = 6 << 28 | int(frame["tos"]) << 20 | int(frame["flow_label"])
        head = struct.pack(">IHBB", first, udp_length, PROTOCOL_UDP, HOP_LIMIT)
        return head + source + destination + udp
    total = IPV4_HEADER_BYTES + udp_length
    head = struct.pack(">BBH", _IPV4_VERSION_AND_LENGTH, frame["tos"], total)
    head += struct.pack(">HHBB", frame["ip_id"], frame["ip_frag"], HOP_LIMIT, PROTOCOL_UDP)
    addresses = source[-4:] + destination[-4:]
    return head + struct.pack(">H", internet_checksum(head + addresses)) + addresses + udp


def emit_packet(frame: Any, payload: bytes) -> bytes:
    """The whole IP packet around a UDP payload (BTH to ICRC)."""
    return emit_headers(frame, len(payload)) + payload


def internet_checksum(data: bytes) -> int:
    """The ones' complement checksum of RFC 1071."""
    words = np.frombuffer(data + b"\0" * (len(data) & 1), ">u2")
    total = int(words.sum(dtype=np.uint64))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return total ^ 0xFFFF
