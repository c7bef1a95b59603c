"""The invariant CRC from a frame descriptor (IBTA 1.7 section 7.8 and annex A17).

The plain twin is ``emulator.wire.icrc.icrc`` over ``emulator.wire.ip.emit_headers``.
"""

from __future__ import annotations

import zlib
from typing import Any

import numpy as np

from emulator.wire.frames import Frame
from emulator.wire.icrc import IPV4_HEADER_BYTES, PSEUDO_LRH
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native._crc_shift_kernels import moved_on
from kvlane.kernels.native.rawmem import crc32, record_accessor
from kvlane.kernels.native.records import Address

ENTRIES = 64
"""Size of the cache of header terms (see ``frame_icrc``); a power of two."""
_HEADER_WORDS = 10
UNKNOWN = -1

_BTH_BYTES = 12
_ICRC_BYTES = 4
_PAD_UNIT = 4
"""A payload is padded to a multiple of this, and the ICRC covers the pad."""
_UDP_BYTES = 8

# Records are unaligned on purpose: a frame may begin anywhere in its arena.
_BTH = np.dtype([("head", "<i4"), ("tail", "<i8")])
_IPV4 = np.dtype(
    [
        ("version_to_fragment", "<i8"),
        ("ttl_to_source", "<i8"),
        ("destination_to_ports", "<i8"),
        ("udp_length_and_checksum", "<i4"),
        ("bth_head", "<i4"),
        ("bth_tail", "<i8"),
    ]
)
_IPV6 = np.dtype(
    [
        ("version_to_hop_limit", "<i8"),
        ("source_hi", "<i8"),
        ("source_lo", "<i8"),
        ("destination_hi", "<i8"),
        ("destination_lo", "<i8"),
        ("ports_to_checksum", "<i8"),
        ("bth_head", "<i4"),
        ("bth_tail", "<i8"),
    ]
)

_ENTRY = np.dtype(
    [
        ("length", "i8"),  # 0 = unused entry
        ("src_hi", "i8"),
        ("src_lo", "i8"),
        ("dst_hi", "i8"),
        ("dst_lo", "i8"),
        ("ports", "i8"),
        ("ip_words", "i8"),
        ("congestion", "i8"),  # the BTH's byte 4
        ("known", "i8"),  # 1 when header_term is valid
        ("header_term", "i8"),
    ]
)
ICRC_WORK = np.dtype(
    [
        ("headers", "i8", (_HEADER_WORDS,)),
        ("plain", "i8"),  # unmasked CRC-32 of the last frame from its BTH on, or UNKNOWN
        ("entries", _ENTRY, (ENTRIES,)),
    ]
)
"""Working memory of ``frame_icrc``; zero it once and reuse it for all frames."""

_IPV4_BYTES = _IPV4.itemsize
_IPV6_BYTES = _IPV6.itemsize

_bth_at = record_accessor(_BTH)
_ipv4_at = record_accessor(_IPV4)
_ipv6_at = record_accessor(_IPV6)
_entry_at = record_accessor(_ENTRY)
_work_at = record_accessor(ICRC_WORK)

_ENTRIES_AT = (_HEADER_WORDS + 1) * 8

_SEED = zlib.crc32(PSEUDO_LRH)
_CONGESTION_MASK = 0xFF
"""The BTH's byte 4 is the lowest of ``tail``."""


def _pattern(unsigned: int) -> int:
    """A 64-bit pattern as the signed number with the same bits."""
    return unsigned - (1 << 64) if unsigned >> 63 else unsigned


# Version, type of service (variant); time to live (variant), UDP, checksum (variant).
_IPV4_WORD_0 = 0x45FF_0000_0000_0000
_IPV4_WORD_1 = _pattern(0xFF11_FFFF_0000_0000)
# Version, traffic class and flow label (variant), UDP, hop limit (variant).
_IPV6_WORD_0 = 0x6FFF_FFFF_0000_11FF
_CHECKSUM = 0xFFFF
_CHECKSUM_HIGH = -0x10000
"""The checksum's ones as the upper half of a little-endian, signed 32-bit word."""


@kernel
def _network_order(value: int) -> Any:
    """Swap the bytes of a 64-bit word."""
    v = as_int(value)
    return (
        ((v & 0xFF) << 56)
        | ((v & 0xFF00) << 40)
        | ((v & 0xFF0000) << 24)
        | ((v & 0xFF000000) << 8)
        | ((v >> 8) & 0xFF000000)
        | ((v >> 24) & 0xFF0000)
        | ((v >> 40) & 0xFF00)
        | ((v >> 56) & 0xFF)
    )


@kernel
def _put_ipv4(frame: Frame, bth: Any, udp_length: int, headers: Address[bytes]) -> int:
    out = _ipv4_at(headers, 0)
    total = as_int(udp_length + IPV4_HEADER_BYTES)
    out.version_to_fragment = _network_order(
        _IPV4_WORD_0 | total << 32 | frame.ip_id << 16 | frame.ip_frag
    )
    out.ttl_to_source = _network_order(_IPV4_WORD_1 | (frame.src_lo & 0xFFFFFFFF))
    out.destination_to_ports = _network_order(
        frame.dst_lo << 32 | frame.src_port << 16 | frame.dst_port
    )
    swapped_length = (udp_length & 0xFF) << 8 | udp_length >> 8
    out.udp_length_and_checksum = _CHECKSUM_HIGH | swapped_length
    out.bth_head = bth.head
    out.bth_tail = bth.tail | _CONGESTION_MASK
    return _IPV4_BYTES


@kernel
def _put_ipv6(frame: Frame, bth: Any, udp_length: int, headers: Address[bytes]) -> int:
    out = _ipv6_at(headers, 0)
    length = as_int(udp_length)
    out.version_to_hop_limit = _network_order(_IPV6_WORD_0 | length << 16)
    out.source_hi = _network_order(frame.src_hi)
    out.source_lo = _network_order(frame.src_lo)
    out.destination_hi = _network_order(frame.dst_hi)
    out.destination_lo = _network_order(frame.dst_lo)
    out.ports_to_checksum = _network_order(
        frame.src_port << 48 | frame.dst_port << 32 | length << 16 | _CHECKSUM
    )
    out.bth_head = bth.head
    out.bth_tail = bth.tail | _CONGESTION_MASK
    return _IPV6_BYTES


@kernel
def _whole_icrc(
    frame: Frame, bth_address: Address[bytes], length: int, headers: Address[bytes]
) -> int:
    """Compute the ICRC by its definition: the masked headers, then the rest of the packet."""
    bth = _bth_at(bth_address, 0)
    udp_length = length + _ICRC_BYTES + _UDP_BYTES
    if frame.dst_hi == 0 and frame.dst_lo >> 32 == 0xFFFF:
        header_bytes = _put_ipv4(frame, bth, udp_length, headers)
    else:
        header_bytes = _put_ipv6(frame, bth, udp_length, headers)
    crc = crc32(_SEED, headers, header_bytes)
    return crc32(crc, bth_address + _BTH_BYTES, length - _BTH_BYTES)


@kernel
def _is_for(entry: Any, frame: Frame, ports: int, ip_words: int, congestion: int) -> bool:
    """Return whether a cache entry matches the frame; the caller compares the length."""
    return bool(
        entry.src_lo == frame.src_lo
        and entry.dst_lo == frame.dst_lo
        and entry.ports == ports
        and entry.congestion == congestion
        and entry.ip_words == ip_words
        and entry.src_hi == frame.src_hi
        and entry.dst_hi == frame.dst_hi
    )


@kernel
def frame_icrc(frame: Frame, bth_address: Address[bytes], length: int, work: Address[Any]) -> int:
    """Return the ICRC of a frame, 0 to 2**32 - 1; it is stored little-endian.

    ``frame`` is a ``FRAME`` record; its ``offset`` and ``length`` are not read. ``length`` counts
    from the BTH to the last pad byte (at least 12). ``work`` is the address of an ``ICRC_WORK``.
    """
    return icrc_from_sum(frame, bth_address, length, work, UNKNOWN)


@kernel
def icrc_from_sum(
    frame: Frame, bth_address: Address[bytes], length: int, work: Address[Any], plain: int
) -> int:
    """Return ``frame_icrc``, given the CRC-32 of the unmasked bytes or ``UNKNOWN``.

    A CRC is linear, so the ICRC is the CRC of the unmasked bytes XOR a header term that is equal
    for all frames of one length and flow. The term is cached from the second such frame on. That
    avoids writing headers and reading them back, which would wait for all earlier stores, above all
    the copy of the last payload.
    """
    ports = frame.src_port << 16 | frame.dst_port
    ip_words = frame.ip_id << 16 | frame.ip_frag
    congestion = _bth_at(bth_address, 0).tail & _CONGESTION_MASK
    index = (length >> 2 ^ frame.src_lo ^ frame.dst_lo ^ ports) & (ENTRIES - 1)
    entry = _entry_at(work + _ENTRIES_AT, index)
    if entry.length != length or not _is_for(entry, frame, ports, ip_words, congestion):
        entry.length = length
        entry.src_hi, entry.src_lo = frame.src_hi, frame.src_lo
        entry.dst_hi, entry.dst_lo = frame.dst_hi, frame.dst_lo
        entry.ports, entry.ip_words, entry.congestion = ports, ip_words, congestion
        entry.known = 0
        _work_at(work, 0).plain = UNKNOWN
        return _whole_icrc(frame, bth_address, length, work)
    if plain == UNKNOWN:
        plain = crc32(0, bth_address, length)
    _work_at(work, 0).plain = plain
    if entry.known == 0:
        entry.header_term = _whole_icrc(frame, bth_address, length, work) ^ plain
        entry.known = 1
    return int(plain ^ entry.header_term)


@kernel
def continued_sum(
    crc: int, bth_address: Address[bytes], header_bytes: int, length: int, work: Address[Any]
) -> int:
    """Continue CRC-32 ``crc`` over the ``length`` payload bytes of the last ``frame_icrc`` frame.
    Where possible, derive it from that frame's CRC instead of reading the payload again."""
    plain = _work_at(work, 0).plain
    if plain == UNKNOWN or length % _PAD_UNIT != 0:
        return int(crc32(crc, bth_address + header_bytes, length))
    return int(plain ^ moved_on(crc ^ crc32(0, bth_address, header_bytes), length))
