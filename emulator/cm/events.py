"""The events that a connection manager reports to its consumer."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntFlag

from emulator.wire.cm import Rep, Req, SidrRep, SidrReq


@dataclass(frozen=True, slots=True)
class ConnectRequest:
    """A listener has received a REQ from the port ``gid``: accept or reject it."""

    comm_id: int
    listener: int
    gid: bytes
    req: Req
    options: int
    """Enhanced connection establishment options, as defined by vendor ``req.vendor_id``."""


@dataclass(frozen=True, slots=True)
class ConnectResponse:
    """A REP has arrived: move the queue pair to RTS, then establish, or reject."""

    comm_id: int
    rep: Rep
    options: int


@dataclass(frozen=True, slots=True)
class Established:
    """The RTU has arrived."""

    comm_id: int
    private_data: bytes


@dataclass(frozen=True, slots=True)
class Rejected:
    """The peer has sent a REJ."""

    comm_id: int
    reason: int
    private_data: bytes


@dataclass(frozen=True, slots=True)
class Unreachable:
    """The peer has not answered, and all retries are used up."""

    comm_id: int


@dataclass(frozen=True, slots=True)
class Disconnected:
    """One of the two sides has ended the connection."""

    comm_id: int


@dataclass(frozen=True, slots=True)
class TimewaitExit:
    """The queue pair may be used again: no packet of the connection can still arrive."""

    comm_id: int


@dataclass(frozen=True, slots=True)
class ServiceRequest:
    """A SIDR_REQ has arrived for a datagram service: answer with a queue pair, or refuse."""

    comm_id: int
    listener: int
    gid: bytes
    req: SidrReq


@dataclass(frozen=True, slots=True)
class ServiceResponse:
    """The SIDR_REP has arrived; its status tells whether it names a queue pair."""

    comm_id: int
    rep: SidrRep


type CmEvent = (
    ConnectRequest
    | ConnectResponse
    | Established
    | Rejected
    | Unreachable
    | Disconnected
    | TimewaitExit
    | ServiceRequest
    | ServiceResponse
)


class rdma_cm_event_type(IntFlag):  # noqa: N801 -- the name in librdmacm
    """The kinds of event that programs see."""

    RDMA_CM_EVENT_ADDR_RESOLVED = 0
    RDMA_CM_EVENT_ADDR_ERROR = 1
    RDMA_CM_EVENT_ROUTE_RESOLVED = 2
    RDMA_CM_EVENT_ROUTE_ERROR = 3
    RDMA_CM_EVENT_CONNECT_REQUEST = 4
    RDMA_CM_EVENT_CONNECT_RESPONSE = 5
    RDMA_CM_EVENT_CONNECT_ERROR = 6
    RDMA_CM_EVENT_UNREACHABLE = 7
    RDMA_CM_EVENT_REJECTED = 8
    RDMA_CM_EVENT_ESTABLISHED = 9
    RDMA_CM_EVENT_DISCONNECTED = 10
    RDMA_CM_EVENT_DEVICE_REMOVAL = 11
    RDMA_CM_EVENT_MULTICAST_JOIN = 12
    RDMA_CM_EVENT_MULTICAST_ERROR = 13
    RDMA_CM_EVENT_ADDR_CHANGE = 14
    RDMA_CM_EVENT_TIMEWAIT_EXIT = 15
