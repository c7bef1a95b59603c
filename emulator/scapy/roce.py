"""RoCEv2 headers as layers, with the fields and the order of ``emulator.wire``."""

from __future__ import annotations

import dataclasses
from typing import Any, ClassVar

from scapy.fields import BitField, Field, XBitField, XLEIntField
from scapy.layers.inet import IP, UDP
from scapy.layers.inet6 import IPv6
from scapy.packet import Packet, Raw, bind_top_down

from emulator.scapy.capsules import bytes_field, enum_field, layer_of_message
from emulator.wire import aeth, atomic_eth, bth, deth, feth, imm, mad, reth
from emulator.wire.icrc import icrc
from emulator.wire.ip import UDP_HEADER_BYTES
from emulator.wire.opcode import TRAITS, Opcode
from emulator.wire.packet import ICRC_BYTES, emit_icrc, pad_count
from kvlane.limits import ROCE_V2_UDP_PORT

_HEXADECIMAL = {"virtual_address", "rkey", "q_key", "syndrome", "immediate", "attribute_id"}
_PAD_SHIFT = 4


def _fields_of(header: Any) -> list[Any]:
    """Return the fields of a ``Structure``, with ``reserved_BIT`` for each gap."""
    defaults = {
        f.name: int(f.default) for f in dataclasses.fields(header) if isinstance(f.default, int)
    }
    places = sorted((8 * at.byte + at.bit, at.width, name) for name, at in header.LAYOUT.items())
    fields, end = [], 0
    for start, width, name in places:
        if start > end:
            fields.append(BitField(f"reserved_{end}", 0, start - end))
        kind = XBitField if name in _HEXADECIMAL else BitField
        fields.append(kind(name, defaults.get(name, 0), width))
        end = start + width
    return fields


class _TransportLayer(Packet):
    """A header whose successor depends on the BTH's opcode."""

    def guess_payload_class(self, payload: bytes) -> type[Packet]:
        base: Packet | None = self
        depth = 0
        while base is not None and not isinstance(base, BTH):
            base, depth = base.underlayer, depth + 1
        if base is None or base.opcode not in TRAITS:
            return Raw
        if following := TRAITS[base.opcode].extensions[depth:]:
            return LAYERS[following[0]] if len(payload) >= following[0].NBYTES else Raw
        if base.opcode == Opcode.CNP:
            return CNP
        if base.dest_qp == mad.GSI_QPN and len(payload) == mad.MAD_BYTES:
            return MAD
        return layer_of_message(payload) if base.opcode == Opcode.RC_SEND_ONLY else Raw


class _CutField(Field[Any, Any]):
    """The bytes that a capture lacks by UDP's length. Such a packet has no ICRC."""

    def getfield(self, pkt: Packet, s: bytes) -> tuple[bytes, int]:
        udp = pkt.underlayer
        told_bytes = (udp.len or 0) if isinstance(udp, UDP) else 0
        return s, max(told_bytes - UDP_HEADER_BYTES - bth.Bth.NBYTES - len(s), 0)

    def addfield(self, _pkt: Packet, s: bytes, _val: int | None) -> bytes:
        return s


class _IcrcField(XLEIntField):
    """The last bytes of the packet; ``BTH.post_build`` appends them."""

    def getfield(self, pkt: Packet, s: bytes) -> tuple[bytes, Any]:
        if pkt.cut_bytes:
            return s, None
        return s[:-ICRC_BYTES], self.struct.unpack(s[-ICRC_BYTES:])[0]

    def addfield(self, _pkt: Packet, s: bytes, _val: int | None) -> bytes:
        return s


class _PadField(Field[Any, Any]):
    """The bytes before the ICRC; ``None`` stands for ``pad_count`` zeros."""

    def getfield(self, pkt: Packet, s: bytes) -> tuple[bytes, bytes | None]:
        if pkt.cut_bytes:  # it also takes what is left of the ICRC
            end = max(0, len(s) + pkt.cut_bytes - ICRC_BYTES - pkt.pad_count)
            return s[:end], s[end:]
        end = max(0, len(s) - pkt.pad_count)
        return s[:end], None if s[end:] == bytes(pkt.pad_count) else s[end:]

    def addfield(self, _pkt: Packet, s: bytes, _val: bytes | None) -> bytes:
        return s


class BTH(_TransportLayer):
    """The base transport header. Pad and ICRC are computed unless they are given."""

    fields_desc: ClassVar[list[Any]] = [
        enum_field("opcode", Opcode.RC_SEND_ONLY),
        BitField("solicited", 0, 1),
        BitField("migreq", 1, 1),
        BitField("pad_count", None, 2),
        BitField("version", 0, 4),
        XBitField("pkey", bth.DEFAULT_PKEY, 16),
        BitField("fecn", 0, 1),
        BitField("becn", 0, 1),
        BitField("reserved_34", 0, 6),
        BitField("dest_qp", 0, bth.QPN_BITS),
        BitField("ack_request", 0, 1),
        BitField("reserved_65", 0, 7),
        BitField("psn", 0, bth.PSN_BITS),
        _CutField("cut_bytes", 0),
        _IcrcField("icrc", None),
        _PadField("pad", None),
    ]

    def post_dissect(self, s: bytes) -> bytes:
        """Drop Scapy's copy of the header, which assumes that no field follows the payload."""
        self.raw_packet_cache = None
        return s

    def post_build(self, pkt: bytes, pay: bytes) -> bytes:
        """Append pad and ICRC. The ICRC is 0 if there are no IP and UDP layers below."""
        if self.cut_bytes:
            return pkt + pay + bytes(self.pad or b"")
        header, count = bytearray(pkt), self.pad_count
        if count is None:
            count = pad_count(len(pay))
            header[bth.FLAGS.start] |= count << _PAD_SHIFT
        body = bytes(header) + pay + (bytes(count) if self.pad is None else bytes(self.pad))
        return body + emit_icrc((self._icrc_of(body) or 0) if self.icrc is None else self.icrc)

    def has_valid_icrc(self) -> bool | None:
        """Return whether the ICRC fits the packet and its IP and UDP layers; None if it is cut."""
        if self.cut_bytes:
            return None
        data = self.do_build()
        return self._icrc_of(data[:-ICRC_BYTES]) == int.from_bytes(data[-ICRC_BYTES:], "little")

    def _icrc_of(self, body: bytes) -> int | None:
        udp = self.underlayer
        if not isinstance(udp, UDP) or not isinstance(udp.underlayer, (IP, IPv6)):
            return None
        ip: Any = udp.underlayer.copy()
        ip.remove_payload()
        room = bytes(len(body) + ICRC_BYTES)
        whole = ip / UDP(sport=udp.sport, dport=udp.dport, len=udp.len, chksum=0) / room
        return icrc(bytes(whole)[: -len(room)], body)

    def mysummary(self) -> str:
        """Name opcode, queue pair and PSN."""
        return self.sprintf("BTH %opcode% qp=%dest_qp% psn=%psn%")


class RETH(_TransportLayer):
    """A range of remote memory."""

    fields_desc = _fields_of(reth.Reth)


class AETH(_TransportLayer):
    """The result of a request."""

    fields_desc = _fields_of(aeth.Aeth)


class DETH(_TransportLayer):
    """The Q_Key and the sender of a datagram."""

    fields_desc = _fields_of(deth.Deth)


class FETH(_TransportLayer):
    """The placement type and selectivity of a FLUSH."""

    fields_desc = _fields_of(feth.Feth)


class IMMDT(_TransportLayer):
    """Immediate data."""

    fields_desc = _fields_of(imm.ImmDt)


class IETH(_TransportLayer):
    """The R_Key to invalidate."""

    fields_desc = _fields_of(imm.Ieth)


class AtomicETH(_TransportLayer):
    """Target and operands of an atomic operation."""

    fields_desc = _fields_of(atomic_eth.AtomicEth)


class AtomicAckETH(_TransportLayer):
    """The target's value before an atomic operation."""

    fields_desc = _fields_of(atomic_eth.AtomicAckEth)


class MAD(Packet):
    """The header of a management datagram."""

    fields_desc = _fields_of(mad.MadHeader)


class CNP(Packet):
    """The body of a congestion notification."""

    fields_desc: ClassVar[list[Any]] = [bytes_field("reserved", 16)]


LAYERS: dict[type, type[Packet]] = {
    reth.Reth: RETH,
    aeth.Aeth: AETH,
    deth.Deth: DETH,
    feth.Feth: FETH,
    imm.ImmDt: IMMDT,
    imm.Ieth: IETH,
    atomic_eth.AtomicEth: AtomicETH,
    atomic_eth.AtomicAckEth: AtomicAckETH,
}
"""The layer for each extension header."""

bind_top_down(UDP, BTH, sport=0xC000, dport=ROCE_V2_UDP_PORT)
bind_top_down(BTH, CNP, opcode=int(Opcode.CNP), becn=1)
