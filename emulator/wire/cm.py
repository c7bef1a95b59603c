"""Messages of connection management (IBTA 1.7 section 12.6, tables 106 to 120).

Each is the content of a MAD of class 7. ``local`` means the sender and ``remote`` the receiver. A
REQ carries an alternate path, but LAP and APR are unsupported: RoCE has no path migration.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated, ClassVar

from emulator.wire.errors import WireError
from emulator.wire.layout import Bits, Nested, Octets, Scattered, Structure
from emulator.wire.mad import METHOD_SEND, MadHeader, ManagementClass, parse_mad

CLASS_VERSION = 2
CONTENT_BYTES = 232

REQ_PRIVATE_BYTES = 92
REJ_PRIVATE_BYTES = 148
REP_PRIVATE_BYTES = 196
SIDR_REQ_PRIVATE_BYTES = 216
SIDR_REP_PRIVATE_BYTES = 136

_TIMEOUT_UNIT_NS = 4096


def timeout_ns(code: int) -> int:
    """The time that a 5-bit timeout stands for: 4.096 us x 2^code."""
    return _TIMEOUT_UNIT_NS << code


class AttributeId(IntEnum):
    """Which message a MAD carries (IBTA 1.7 table 104)."""

    REQ = 0x10
    MRA = 0x11
    REJ = 0x12
    REP = 0x13
    RTU = 0x14
    DREQ = 0x15
    DREP = 0x16
    SIDR_REQ = 0x17
    SIDR_REP = 0x18


class TransportService(IntEnum):
    """Transport that a REQ asks for (IBTA 1.7 section 12.7.6)."""

    RC = 0
    UC = 1
    XRC = 3


class AnsweredMessage(IntEnum):
    """Which message a MRA or a REJ is about (IBTA 1.7 sections 12.7.40 and 12.7.41)."""

    REQ = 0
    REP = 1
    OTHER = 2


class RejectReason(IntEnum):
    """Why a connection is refused (IBTA 1.7 table 109)."""

    NO_QP = 1
    NO_EEC = 2
    NO_RESOURCES = 3
    TIMEOUT = 4
    UNSUPPORTED_REQUEST = 5
    INVALID_COMM_ID = 6
    INVALID_COMM_INSTANCE = 7
    INVALID_SERVICE_ID = 8
    INVALID_TRANSPORT_TYPE = 9
    STALE_CONNECTION = 10
    NO_RDC = 11
    PRIMARY_GID_REJECTED = 12
    PRIMARY_LID_REJECTED = 13
    INVALID_PRIMARY_SL = 14
    INVALID_PRIMARY_TRAFFIC_CLASS = 15
    INVALID_PRIMARY_HOP_LIMIT = 16
    INVALID_PRIMARY_PACKET_RATE = 17
    ALTERNATE_GID_REJECTED = 18
    ALTERNATE_LID_REJECTED = 19
    INVALID_ALTERNATE_SL = 20
    INVALID_ALTERNATE_TRAFFIC_CLASS = 21
    INVALID_ALTERNATE_HOP_LIMIT = 22
    INVALID_ALTERNATE_PACKET_RATE = 23
    CM_REDIRECTION = 24
    PORT_REDIRECTION = 25
    INVALID_PATH_MTU = 26
    INSUFFICIENT_RESPONDER_RESOURCES = 27
    CONSUMER_REJECT = 28
    RNR_RETRY_COUNT_REJECTED = 29
    DUPLICATE_COMM_ID = 30
    UNSUPPORTED_CLASS_VERSION = 31
    INVALID_PRIMARY_FLOW_LABEL = 32
    INVALID_ALTERNATE_FLOW_LABEL = 33


class SidrStatus(IntEnum):
    """The result of a service id resolution (IBTA 1.7 section 12.11.2.1)."""

    VALID = 0
    SERVICE_ID_NOT_SUPPORTED = 1
    REJECTED_BY_PROVIDER = 2
    NO_QP = 3
    REDIRECT = 4
    VERSION_NOT_SUPPORTED = 5


@dataclass(frozen=True, slots=True)
class _Addressed(Structure):
    """A message that starts with the communication ids of both sides."""

    NBYTES: ClassVar[int] = CONTENT_BYTES

    local_comm_id: Annotated[int, Bits(0, 32)]
    remote_comm_id: Annotated[int, Bits(4, 32)]


@dataclass(frozen=True, slots=True)
class PathRecord(Structure):
    """A path as a REQ describes it; on RoCE the GIDs matter, and LIDs are the permissive one."""

    NBYTES: ClassVar[int] = 44

    local_gid: Annotated[bytes, Octets(4, 16)] = b""
    remote_gid: Annotated[bytes, Octets(20, 16)] = b""
    local_lid: Annotated[int, Bits(0, 16)] = 0
    remote_lid: Annotated[int, Bits(2, 16)] = 0
    flow_label: Annotated[int, Bits(36, 20)] = 0
    packet_rate: Annotated[int, Bits(39, 6, 2)] = 0
    traffic_class: Annotated[int, Bits(40, 8)] = 0
    hop_limit: Annotated[int, Bits(41, 8)] = 0
    sl: Annotated[int, Bits(42, 4)] = 0
    subnet_local: Annotated[int, Bits(42, 1, 4)] = 0
    local_ack_timeout: Annotated[int, Bits(43, 5)] = 0
    """Timeout code for the sender's transport acknowledgements."""


@dataclass(frozen=True, slots=True)
class Req(Structure):
    """Request for communication (table 106)."""

    ATTRIBUTE: ClassVar[AttributeId] = AttributeId.REQ
    NBYTES: ClassVar[int] = CONTENT_BYTES

    local_comm_id: Annotated[int, Bits(0, 32)]
    service_id: Annotated[int, Bits(8, 64)]
    local_qpn: Annotated[int, Bits(32, 24)]
    starting_psn: Annotated[int, Bits(44, 24)]
    primary: Annotated[PathRecord, Nested(52, PathRecord)]
    local_ca_guid: Annotated[int, Bits(16, 64)] = 0
    vendor_id: Annotated[int, Bits(5, 24)] = 0
    """Vendor for enhanced connection establishment; the options are in the attribute modifier."""
    responder_resources: Annotated[int, Bits(35, 8)] = 0
    initiator_depth: Annotated[int, Bits(39, 8)] = 0
    remote_response_timeout: Annotated[int, Bits(43, 5)] = 0
    """Code of the time in which the sender expects an answer."""
    local_response_timeout: Annotated[int, Bits(47, 5)] = 0
    """Code of the time in which the sender will answer."""
    transport: Annotated[int, Bits(43, 2, 5)] = TransportService.RC
    flow_control: Annotated[int, Bits(43, 1, 7)] = 0
    retry_count: Annotated[int, Bits(47, 3, 5)] = 0
    rnr_retry_count: Annotated[int, Bits(50, 3, 5)] = 0
    path_mtu: Annotated[int, Bits(50, 4)] = 0
    """Encoded as ``ibv_mtu``."""
    max_cm_retries: Annotated[int, Bits(51, 4)] = 0
    srq: Annotated[int, Bits(51, 1, 4)] = 0
    pkey: Annotated[int, Bits(48, 16)] = 0xFFFF
    local_qkey: Annotated[int, Bits(28, 32)] = 0
    local_eecn: Annotated[int, Bits(36, 24)] = 0
    remote_eecn: Annotated[int, Bits(40, 24)] = 0
    rdc_exists: Annotated[int, Bits(50, 1, 4)] = 0
    extended_transport: Annotated[int, Bits(51, 3, 5)] = 0
    alternate: Annotated[PathRecord, Nested(96, PathRecord)] = PathRecord()
    private_data: Annotated[bytes, Octets(140, REQ_PRIVATE_BYTES)] = b""


@dataclass(frozen=True, slots=True)
class Mra(_Addressed):
    """Message receipt acknowledgment: the answer takes longer (table 107)."""

    ATTRIBUTE: ClassVar[AttributeId] = AttributeId.MRA

    answered: Annotated[int, Bits(8, 2)]
    service_timeout: Annotated[int, Bits(9, 5)]
    private_data: Annotated[bytes, Octets(10, 222)] = b""


@dataclass(frozen=True, slots=True)
class Rej(_Addressed):
    """Rejection (table 108)."""

    ATTRIBUTE: ClassVar[AttributeId] = AttributeId.REJ

    answered: Annotated[int, Bits(8, 2)]
    reason: Annotated[int, Bits(10, 16)]
    """Most often a ``RejectReason``."""
    info_length: Annotated[int, Bits(9, 7)] = 0
    info: Annotated[bytes, Octets(12, 72)] = b""
    private_data: Annotated[bytes, Octets(84, REJ_PRIVATE_BYTES)] = b""


@dataclass(frozen=True, slots=True)
class Rep(_Addressed):
    """Reply to a request for communication (table 110)."""

    ATTRIBUTE: ClassVar[AttributeId] = AttributeId.REP

    local_qpn: Annotated[int, Bits(12, 24)]
    starting_psn: Annotated[int, Bits(20, 24)]
    responder_resources: Annotated[int, Bits(24, 8)] = 0
    initiator_depth: Annotated[int, Bits(25, 8)] = 0
    rnr_retry_count: Annotated[int, Bits(27, 3)] = 0
    local_ca_guid: Annotated[int, Bits(28, 64)] = 0
    vendor_id: Annotated[int, Scattered((Bits(15, 8), Bits(19, 8), Bits(23, 8)))] = 0
    local_qkey: Annotated[int, Bits(8, 32)] = 0
    local_eecn: Annotated[int, Bits(16, 24)] = 0
    target_ack_delay: Annotated[int, Bits(26, 5)] = 0
    failover_accepted: Annotated[int, Bits(26, 2, 5)] = 0
    flow_control: Annotated[int, Bits(26, 1, 7)] = 0
    srq: Annotated[int, Bits(27, 1, 3)] = 0
    private_data: Annotated[bytes, Octets(36, REP_PRIVATE_BYTES)] = b""


@dataclass(frozen=True, slots=True)
class Rtu(_Addressed):
    """Ready to use (table 111)."""

    ATTRIBUTE: ClassVar[AttributeId] = AttributeId.RTU

    private_data: Annotated[bytes, Octets(8, 224)] = b""


@dataclass(frozen=True, slots=True)
class Dreq(_Addressed):
    """Request for the end of communication (table 112)."""

    ATTRIBUTE: ClassVar[AttributeId] = AttributeId.DREQ

    remote_qpn: Annotated[int, Bits(8, 24)]
    """The receiver's QP number, as an additional check of the connection."""
    private_data: Annotated[bytes, Octets(12, 220)] = b""


@dataclass(frozen=True, slots=True)
class Drep(_Addressed):
    """Reply to a request for the end of communication (table 113)."""

    ATTRIBUTE: ClassVar[AttributeId] = AttributeId.DREP

    private_data: Annotated[bytes, Octets(8, 224)] = b""


@dataclass(frozen=True, slots=True)
class SidrReq(Structure):
    """Request for the queue pair of a datagram service (table 119)."""

    ATTRIBUTE: ClassVar[AttributeId] = AttributeId.SIDR_REQ
    NBYTES: ClassVar[int] = CONTENT_BYTES

    request_id: Annotated[int, Bits(0, 32)]
    service_id: Annotated[int, Bits(8, 64)]
    pkey: Annotated[int, Bits(4, 16)] = 0xFFFF
    private_data: Annotated[bytes, Octets(16, SIDR_REQ_PRIVATE_BYTES)] = b""


@dataclass(frozen=True, slots=True)
class SidrRep(Structure):
    """Reply to a SIDR_REQ (table 120)."""

    ATTRIBUTE: ClassVar[AttributeId] = AttributeId.SIDR_REP
    NBYTES: ClassVar[int] = CONTENT_BYTES

    request_id: Annotated[int, Bits(0, 32)]
    service_id: Annotated[int, Bits(12, 64)]
    status: Annotated[int, Bits(4, 8)]
    qpn: Annotated[int, Bits(8, 24)] = 0
    qkey: Annotated[int, Bits(20, 32)] = 0
    info_length: Annotated[int, Bits(5, 8)] = 0
    info: Annotated[bytes, Octets(24, 72)] = b""
    private_data: Annotated[bytes, Octets(96, SIDR_REP_PRIVATE_BYTES)] = b""


type CmMessage = Req | Mra | Rej | Rep | Rtu | Dreq | Drep | SidrReq | SidrRep

MESSAGES: Mapping[AttributeId, type[CmMessage]] = {
    kind.ATTRIBUTE: kind for kind in (Req, Mra, Rej, Rep, Rtu, Dreq, Drep, SidrReq, SidrRep)
}


def emit_cm(message: CmMessage, transaction_id: int, attribute_modifier: int = 0) -> bytes:
    """The MAD that carries a message, 256 bytes."""
    header = MadHeader(
        management_class=ManagementClass.COMMUNICATION,
        class_version=CLASS_VERSION,
        attribute_id=message.ATTRIBUTE,
        transaction_id=transaction_id,
        attribute_modifier=attribute_modifier,
    )
    return header.emit_with(message.emit())


def parse_cm(data: bytes) -> tuple[MadHeader, CmMessage]:
    """Return a MAD's header and message; raise ``WireError`` unless it is a CM message."""
    header, content = parse_mad(data)
    if header.management_class != ManagementClass.COMMUNICATION:
        raise WireError(f"MAD class {header.management_class:#04x} is not supported")
    if header.class_version != CLASS_VERSION:
        raise WireError(f"class version {header.class_version} is not supported, only 2 is")
    if header.method != METHOD_SEND:
        raise WireError(f"method {header.method:#04x} is not a connection management method")
    try:
        kind = MESSAGES[AttributeId(header.attribute_id)]
    except ValueError:
        raise WireError(f"attribute {header.attribute_id:#06x} is not supported") from None
    return header, kind.parse(content)
