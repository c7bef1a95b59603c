"""Trace events. They are immutable, and their times come from the tracer's clock."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import Any

from kvlane.transport.verbs.enums import QpState


class Direction(StrEnum):
    """The direction of a packet, seen from the NIC."""

    SENT = "sent"
    RECEIVED = "received"


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """Base class of all events of a NIC."""

    at_ns: int

    def as_record(self) -> dict[str, Any]:
        """Return the fields as a dict for JSON, with the class name under ``event``."""
        plain = {
            name: value.name if isinstance(value, QpState) else value
            for name, value in asdict(self).items()
        }
        return {"event": type(self).__name__, **plain}


@dataclass(frozen=True, slots=True, kw_only=True)
class Packet(Event):
    """A packet on the link. If ``fault`` reports a parse error, the other fields are unreliable."""

    direction: Direction
    opcode: str
    """Name of the ``Opcode``, or its number in hexadecimal."""
    dst_qpn: int
    src_qpn: int | None
    """Only datagrams name their sender."""
    psn: int
    length: int
    """Bytes of payload, without pad."""
    flags: tuple[str, ...] = ()
    """The BTH flags that are set: ``solicited``, ``ack_request``, ``fecn``, ``becn``."""
    syndrome: int | None = None
    """The AETH syndrome, if the packet has an AETH."""
    answer: str = ""
    """The syndrome in words: ``ACK``, ``RNR_NAK``, ``NAK PSN_SEQUENCE_ERROR`` ..."""
    msn: int | None = None
    fault: str = ""
    """Empty for a packet that can be read and whose ICRC is right."""


@dataclass(frozen=True, slots=True, kw_only=True)
class QpEvent(Event):
    """Base class of the events of one queue pair."""

    qpn: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StateChange(QpEvent):
    """The queue pair has changed its state."""

    before: QpState
    after: QpState
    cause: str
    """The trigger, such as ``modify``, ``post``, ``TIMEOUT``, or a received opcode or NAK code."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Retransmission(QpEvent):
    """A request packet was sent again."""

    psn: int
    opcode: str
    cause: str
    """The reason for the retransmission: a NAK code, ``RNR``, ``TIMEOUT`` ..."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NakSent(QpEvent):
    """The responder has refused a request or reported a gap."""

    psn: int
    code: str
    """Name of the ``NakCode``."""
    reason: str
    """A description of the fault."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NakReceived(QpEvent):
    """The requester has acted on a NAK."""

    psn: int
    code: str
    """Name of the ``NakCode``, or ``IMPLIED`` when a response shows that an earlier is lost."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RnrNakSent(QpEvent):
    """No receive was posted, so the responder has asked the peer to retry."""

    psn: int
    wait_ns: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RnrNakReceived(QpEvent):
    """The peer has no receive posted."""

    psn: int
    wait_ns: int
    retries_left: int
    """Remaining RNR retries; 7 means unlimited and never decreases."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AckTimeout(QpEvent):
    """No acknowledgement came in time."""

    psn: int
    """The oldest unacknowledged PSN."""
    retries_left: int


@dataclass(frozen=True, slots=True, kw_only=True)
class DuplicateRequest(QpEvent):
    """A request that had been executed before."""

    psn: int
    opcode: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Dropped(Event):
    """A received packet was dropped, or a UC message was abandoned because of it."""

    counter: str
    """Name of the counter for this kind of drop."""
    qpn: int | None
    """The destination QP number, if the BTH can be parsed."""
    psn: int | None
