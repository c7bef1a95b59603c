"""Connection management on the wire: IBTA 1.7 section 12.6 and annex A11, tshark as witness."""

from __future__ import annotations

import struct
from dataclasses import fields, replace
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from emulator.wire import cm
from emulator.wire.bth import Bth
from emulator.wire.cm import (
    CmMessage,
    Drep,
    Dreq,
    Mra,
    PathRecord,
    Rej,
    RejectReason,
    Rep,
    Req,
    Rtu,
    SidrRep,
    SidrReq,
    emit_cm,
    parse_cm,
    timeout_ns,
)
from emulator.wire.deth import Deth
from emulator.wire.errors import WireError
from emulator.wire.ip_cm import IpCmHeader, PortSpace, service_id
from emulator.wire.layout import Bits, Nested, Octets, Range, Scattered
from emulator.wire.mad import GSI_QKEY, GSI_QPN, MadHeader
from emulator.wire.opcode import Opcode
from emulator.wire.packet import RocePacket
from tests.support.networks.tshark import needs_tshark, packet_fields

KINDS = sorted(cm.MESSAGES.values(), key=lambda kind: kind.ATTRIBUTE)

LOCAL = bytes.fromhex("00000000000000000000ffffc0000201")
REMOTE = bytes.fromhex("00000000000000000000ffffc0000202")
PATH = PathRecord(
    local_gid=LOCAL,
    remote_gid=REMOTE,
    local_lid=0xFFFF,
    remote_lid=0xFFFE,
    flow_label=0xABCDE,
    packet_rate=0x2A,
    traffic_class=0x60,
    hop_limit=64,
    sl=5,
    subnet_local=1,
    local_ack_timeout=19,
)
PATH_WIRE = "fffffffe" + LOCAL.hex() + REMOTE.hex() + "abcde02a" + "6040" + "58" + "98"

GOLDEN: list[tuple[CmMessage, str]] = [
    (
        Req(
            local_comm_id=0x11223344,
            service_id=0x01061D2F,
            local_qpn=0x000456,
            starting_psn=0x789ABC,
            primary=PATH,
            local_ca_guid=0x0123456789ABCDEF,
            vendor_id=0x0015B3,
            responder_resources=4,
            initiator_depth=3,
            remote_response_timeout=20,
            local_response_timeout=21,
            transport=cm.TransportService.UC,
            flow_control=1,
            retry_count=7,
            rnr_retry_count=6,
            path_mtu=5,
            max_cm_retries=15,
            srq=1,
            private_data=b"hello",
        ),
        "11223344"
        "000015b3"
        "0000000001061d2f"
        "0123456789abcdef"
        "00000000"
        "00000000"
        "000456"
        "04"
        "00000003"
        "000000"
        "a3"
        "789abc"
        "af"
        "ffff"
        "56"
        "f8" + PATH_WIRE + "00" * 44 + "68656c6c6f",
    ),
    (Mra(1, 2, cm.AnsweredMessage.REP, 24), "000000010000000240c0"),
    (
        Rej(1, 2, cm.AnsweredMessage.OTHER, RejectReason.TIMEOUT, 8, b"\x01\x02", b"no"),
        "0000000100000002801000040102" + "00" * 70 + "6e6f",
    ),
    (
        Rep(
            1,
            2,
            local_qpn=0x000457,
            starting_psn=0x123456,
            responder_resources=9,
            initiator_depth=8,
            rnr_retry_count=7,
            local_ca_guid=0xFEDCBA9876543210,
            vendor_id=0xA1B2C3,
            target_ack_delay=15,
            failover_accepted=2,
            flow_control=1,
            srq=1,
            private_data=b"yes",
        ),
        "000000010000000200000000000457a1000000b2123456c309087df0fedcba9876543210796573",
    ),
    (Rtu(1, 2, b"go"), "0000000100000002676f"),
    (Dreq(1, 2, 0x000457), "000000010000000200045700"),
    (Drep(1, 2, b"ok"), "00000001000000026f6b"),
    (
        SidrReq(0x55, 0x01111D2F, private_data=b"q"),
        "00000055ffff00000000000001111d2f71",
    ),
    (
        SidrRep(0x55, 0x01111D2F, 0, qpn=0x000888, qkey=0x01234567, private_data=b"a"),
        "0000005500000000000888000000000001111d2f01234567" + "00" * 72 + "61",
    ),
]


def _names(value: Any) -> str:
    return type(value).__name__ if not isinstance(value, str) else "wire"


@pytest.mark.parametrize(("value", "wire"), GOLDEN, ids=_names)
def test_construct(value: CmMessage, wire: str) -> None:
    assert value.emit().hex() == wire.ljust(2 * cm.CONTENT_BYTES, "0")


@pytest.mark.parametrize(("value", "wire"), GOLDEN, ids=_names)
def test_deconstruct(value: CmMessage, wire: str) -> None:
    assert type(value).parse(bytes.fromhex(wire.ljust(2 * cm.CONTENT_BYTES, "0"))) == value


def test_every_message_has_a_vector() -> None:
    assert {type(value) for value, _ in GOLDEN} == set(KINDS)


def _values(place: Range) -> st.SearchStrategy[Any]:
    if isinstance(place, Bits):
        return st.integers(0, (1 << place.width) - 1)
    if isinstance(place, Scattered):
        return st.integers(0, (1 << sum(part.width for part in place.parts)) - 1)
    if isinstance(place, Octets):
        return st.binary(max_size=place.nbytes)
    assert isinstance(place, Nested)
    return _structures(place.kind)


def _structures(kind: Any) -> st.SearchStrategy[Any]:
    return st.builds(kind, **{name: _values(place) for name, place in kind.LAYOUT.items()})


@given(st.one_of(*map(_structures, KINDS)), st.integers(0, 2**64 - 1), st.integers(0, 2**32 - 1))
def test_what_is_emitted_parses_to_the_same(
    value: CmMessage, transaction: int, modifier: int
) -> None:
    mad = emit_cm(value, transaction, modifier)
    header, parsed = parse_cm(mad)
    assert parsed == value
    assert (header.transaction_id, header.attribute_modifier) == (transaction, modifier)
    assert emit_cm(parsed, transaction, modifier) == mad


@pytest.mark.parametrize("kind", [*KINDS, PathRecord], ids=lambda kind: kind.__name__)
def test_layout_and_fields_are_the_same_names_and_nothing_overlaps(kind: Any) -> None:
    assert {field.name for field in fields(kind)} == set(kind.LAYOUT)
    taken = 0
    for name, place in kind.LAYOUT.items():
        ones = bytearray(kind.NBYTES)
        place.put(ones, _ones(place))
        mask = int.from_bytes(ones, "big")
        assert not taken & mask, name
        taken |= mask


def _ones(place: Range) -> Any:
    """The value with every bit set that the field has."""
    if isinstance(place, Octets):
        return b"\xff" * place.nbytes
    if isinstance(place, Nested):
        inner = place.kind
        return inner(**{name: _ones(part) for name, part in inner.LAYOUT.items()})
    assert isinstance(place, Bits | Scattered)
    parts = place.parts if isinstance(place, Scattered) else (place,)
    return (1 << sum(part.width for part in parts)) - 1


def _room(kind: Any) -> int:
    place = kind.LAYOUT["private_data"]
    assert isinstance(place, Octets)
    return place.nbytes


def test_private_data_has_its_room_and_no_more() -> None:
    rooms = {kind.__name__: _room(kind) for kind in KINDS}
    assert rooms == {
        "Req": 92,
        "Mra": 222,
        "Rej": 148,
        "Rep": 196,
        "Rtu": 224,
        "Dreq": 220,
        "Drep": 224,
        "SidrReq": 216,
        "SidrRep": 136,
    }
    with pytest.raises(WireError, match="private_data has room for 224 bytes, not 225"):
        Rtu(1, 2, bytes(225))


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"management_class": 0x03}, "class 0x03"),
        ({"class_version": 1}, "version 1"),
        ({"method": 0x81}, "method 0x81"),
        ({"attribute_id": 0x19}, "attribute 0x0019"),
    ],
)
def test_other_mads_are_refused(change: dict[str, int], reason: str) -> None:
    mad = emit_cm(Rtu(1, 2), 3)
    header = replace(MadHeader.parse(mad), **change)
    with pytest.raises(WireError, match=reason):
        parse_cm(header.emit() + mad[MadHeader.NBYTES :])


@given(st.binary(min_size=256, max_size=256))
def test_nothing_but_wire_errors_comes_out_of_noise(noise: bytes) -> None:
    try:
        parse_cm(noise)
    except WireError:
        return


@given(st.sampled_from(KINDS), st.binary(min_size=232, max_size=232))
def test_every_content_is_some_message(kind: Any, content: bytes) -> None:
    assert kind.parse(kind.parse(content).emit()) == kind.parse(content)


def test_timeouts_are_powers_of_two_of_4096_ns() -> None:
    assert timeout_ns(0) == 4096
    assert timeout_ns(20) == 4_294_967_296


# Addresses in private data


IPV4 = IpCmHeader(IPv4Address("192.0.2.1"), IPv4Address("192.0.2.2"), 0x1234)
IPV4_WIRE = bytes.fromhex("00401234" + "00" * 12 + "c0000201" + "00" * 12 + "c0000202")
IPV6 = IpCmHeader(IPv6Address("2001:db8::1"), IPv6Address("2001:db8::2"), 7471)
IPV6_WIRE = bytes.fromhex(
    "00601d2f20010db800000000000000000000000120010db8000000000000000000000002"
)


@pytest.mark.parametrize(("value", "wire"), [(IPV4, IPV4_WIRE), (IPV6, IPV6_WIRE)])
def test_ip_header(value: IpCmHeader, wire: bytes) -> None:
    assert value.emit() == wire
    assert IpCmHeader.parse(wire + b"private data of the consumer") == value


@pytest.mark.parametrize(
    ("wire", "reason"),
    [
        (IPV4_WIRE[:-1], "36 bytes"),
        (b"\x01" + IPV4_WIRE[1:], "version is 1"),
        (b"\0\x50" + IPV4_WIRE[2:], "IP version 5"),
    ],
)
def test_what_is_no_ip_header(wire: bytes, reason: str) -> None:
    with pytest.raises(WireError, match=reason):
        IpCmHeader.parse(wire)


def test_both_addresses_are_of_one_version() -> None:
    with pytest.raises(WireError, match="same IP version"):
        IpCmHeader(IPv4Address("192.0.2.1"), IPv6Address("::1"))


@given(st.sampled_from(PortSpace), st.integers(0, 0xFFFF))
def test_service_ids(space: PortSpace, port: int) -> None:
    assert divmod(service_id(space, port), 1 << 16) == (space, port)


def test_service_id_of_a_tcp_port() -> None:
    assert service_id(PortSpace.TCP, 7471) == 0x0000000001061D2F


# tshark, as an independent reader


def _capture(path: Path, mads: list[bytes]) -> None:
    """MADs as RoCEv2 packets to queue pair 1, in a pcap file of raw IPv4."""
    with path.open("wb") as out:
        out.write(struct.pack("<IHHiIII", 0xA1B2C3D4, 2, 4, 0, 0, 65535, 101))
        for index, mad in enumerate(mads):
            packet = RocePacket(
                Bth(opcode=Opcode.UD_SEND_ONLY, dest_qp=GSI_QPN, psn=index),
                (Deth(GSI_QKEY, GSI_QPN),),
                mad,
            )
            roce = packet.emit() + bytes(4)
            udp = struct.pack(">HHHH", 0xC000, 4791, 8 + len(roce), 0) + roce
            ip = struct.pack(">BBHHHBBH", 0x45, 0, 20 + len(udp), index, 0x4000, 64, 17, 0)
            frame = ip + LOCAL[12:] + REMOTE[12:] + udp
            out.write(struct.pack("<IIII", index, 0, len(frame), len(frame)) + frame)


SEEN: dict[str, dict[str, str]] = {
    # Flow label and packet rate of a path are left out: tshark 4.0 reads them at other bits.
    "Req": {
        "req": "local_comm_id",
        "req.serviceid": "service_id",
        "req.localcaguid": "local_ca_guid",
        "req.localqpn": "local_qpn",
        "req.responderres": "responder_resources",
        "req.initdepth": "initiator_depth",
        "req.remoteresptout": "remote_response_timeout",
        "req.transpsvctype": "transport",
        "req.e2eflowctrl": "flow_control",
        "req.startpsn": "starting_psn",
        "req.localresptout": "local_response_timeout",
        "req.retrcount": "retry_count",
        "req.pkey": "pkey",
        "req.pppmtu": "path_mtu",
        "req.rnrretrcount": "rnr_retry_count",
        "req.maxcmretr": "max_cm_retries",
        "req.srq": "srq",
        "req.ext_transport": "extended_transport",
    },
    "Rej": {
        "rej.localcommid": "local_comm_id",
        "rej.remotecommid": "remote_comm_id",
        "rej.msgrej": "answered",
        "rej.rejinfolen": "info_length",
        "rej.reason": "reason",
        "rej.ari": "info",
        "rej.private": "private_data",
    },
    "Rep": {
        "rep": "local_comm_id",
        "rep.remotecommid": "remote_comm_id",
        "rep.localqpn": "local_qpn",
        "rep.startpsn": "starting_psn",
        "rep.respres": "responder_resources",
        "rep.initdepth": "initiator_depth",
        "rep.tgtackdelay": "target_ack_delay",
        "rep.failoveracc": "failover_accepted",
        "rep.e2eflowctrl": "flow_control",
        "rep.rnrretrcount": "rnr_retry_count",
        "rep.srq": "srq",
        "rep.localcaguid": "local_ca_guid",
        "rep.private": "private_data",
    },
    "Rtu": {
        "rtu.localcommid": "local_comm_id",
        "rtu.remotecommid": "remote_comm_id",
        "rtu.private": "private_data",
    },
    "Dreq": {
        "dreq.localcommid": "local_comm_id",
        "dreq.remotecommid": "remote_comm_id",
        "req.remoteqpneecn": "remote_qpn",
        "dreq.private": "private_data",
    },
    "Drep": {
        "drsp.localcommid": "local_comm_id",
        "drsp.remotecommid": "remote_comm_id",
        "drsp.private": "private_data",
    },
}
"""Message -> tshark's field -> ours. It reads nothing inside MRA and the SIDR messages."""

SEEN_PATH = {
    "req.prim_locallid": "local_lid",
    "req.prim_remotelid": "remote_lid",
    "req.prim_tfcclass": "traffic_class",
    "req.prim_hoplim": "hop_limit",
    "req.prim_sl": "sl",
    "req.prim_subnetlocal": "subnet_local",
    "req.prim_localacktout": "local_ack_timeout",
}


def _same(seen: str, ours: Any) -> bool:
    if isinstance(ours, bytes):
        return bytes.fromhex(seen.replace(":", "")) == ours
    return int(seen, 0) == int(ours)


def _assert_seen(path: Path, value: CmMessage, of: Any, names: dict[str, str]) -> None:
    """tshark reads in a message the attributes of ``of`` under its own names."""
    _capture(path, [emit_cm(value, 0x77)])
    wanted = {f"infiniband.cm.{theirs}": ours for theirs, ours in names.items()}
    (packet,) = packet_fields(path, ("_ws.malformed", "infiniband.mad.transactionid", *wanted))
    assert packet["_ws.malformed"] == ""
    assert int(packet["infiniband.mad.transactionid"], 16) == 0x77
    for theirs, ours in wanted.items():
        assert _same(packet[theirs], getattr(of, ours)), f"{theirs}: {packet[theirs]}"


@needs_tshark
@pytest.mark.parametrize("value", [value for value, _ in GOLDEN], ids=_names)
def test_tshark_reads_the_same_values(value: CmMessage, tmp_path: Path) -> None:
    _assert_seen(tmp_path / "cm.pcap", value, value, SEEN.get(type(value).__name__, {}))


@needs_tshark
def test_tshark_reads_the_same_path(tmp_path: Path) -> None:
    path = tmp_path / "cm.pcap"
    _assert_seen(path, GOLDEN[0][0], PATH, SEEN_PATH)
    gids = tuple(f"infiniband.cm.req.prim_{end}gid_ipv4" for end in ("local", "remote"))
    assert packet_fields(path, gids) == [dict(zip(gids, ("192.0.2.1", "192.0.2.2"), strict=True))]


@needs_tshark
def test_tshark_reads_the_same_ip_addresses(tmp_path: Path) -> None:
    req = replace(GOLDEN[0][0], private_data=IPV4.emit() + b"mine")
    _capture(tmp_path / "ip.pcap", [emit_cm(req, 1)])
    names = tuple(f"infiniband.cm.req.ip_cm.{name}" for name in ("ipv", "sport", "sip4", "dip4"))
    (packet,) = packet_fields(tmp_path / "ip.pcap", names)
    assert list(packet.values()) == ["0x04", "0x1234", "192.0.2.1", "192.0.2.2"]
