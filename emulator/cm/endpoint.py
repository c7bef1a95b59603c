"""The state behind a CM ID: one end of a connection, or a listener.

A thread of the device queues connection management events. The program's thread handles each event
when it fetches it; only then does the queue pair change state and the peer get a reply.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address
from typing import ClassVar

from emulator.cm import events
from emulator.cm.addresses import SocketAddress, device_of
from emulator.cm.events import CmEvent, rdma_cm_event_type
from emulator.cm.rendezvous import Claim, claim_any
from emulator.cm.service import CmService, service_of
from emulator.cm.terms import (
    UDP_QKEY,
    Offer,
    Terms,
    connected_attributes,
    datagram_attributes,
    initial_attributes,
    path_mtu_fault,
    path_record,
    path_to,
    resources,
)
from emulator.devices.errors import errors_as
from emulator.devices.event_queue import EventQueue
from emulator.devices.fabric import RdmaDevice
from emulator.devices.port import Port
from emulator.roce.attributes import AddressHandle, QpAttributes
from emulator.wire.cm import RejectReason, Rep, Req, SidrStatus
from emulator.wire.ip_cm import IpAddress, IpCmHeader, PortSpace, service_id
from kvlane.errors import VerbsError
from kvlane.transport.verbs.enums import QpState

_E = rdma_cm_event_type
ESTABLISH_FAILED = "Failed to Complete an active connection request"
_PSN_BITS = 24
_PORT_BITS = 16
_DEFAULT_BACKLOG = 1024


class CmError(Exception):
    """A call on an ID fails. The arguments are a message and an errno."""


@dataclass(frozen=True, slots=True)
class DatagramPeer:
    """The queue pair of a datagram service."""

    qpn: int
    qkey: int
    path: AddressHandle


@dataclass(frozen=True, slots=True)
class News:
    """An event as programs see it."""

    event_type: rdma_cm_event_type
    endpoint: Endpoint
    """The endpoint of the event; for a connection request, the new endpoint."""
    private_data: bytes = b""
    status: int = 0
    """0, a negative errno, or the peer's reason."""
    peer: DatagramPeer | None = None


type Pending = "tuple[Endpoint, CmEvent | News]"
"""A queued event with its endpoint."""


class Endpoint:
    """Addresses, device and communication of one CM ID."""

    error: ClassVar[type[Exception]] = CmError
    """The exception class of failed calls, which takes a message and an errno."""
    is_ipv6_only = False

    def __init__(
        self,
        space: PortSpace,
        shared: EventQueue[Pending] | None = None,
        devices: Sequence[RdmaDevice] = (),
    ) -> None:
        """``shared`` is the queue of an event channel; an ID without one has its own."""
        self.space = space
        self.devices = devices
        """The devices to choose from; if empty, those of this process."""
        self.is_synchronous = shared is None
        self.events: EventQueue[Pending] = EventQueue() if shared is None else shared
        self.local: SocketAddress | None = None
        self.remote: SocketAddress | None = None
        self.ack_timeout_code: int | None = None
        self.vendor_id = self.options = 0
        """Enhanced connection establishment options to send to the peer."""
        self.over = False
        """Whether the program has fetched the DISCONNECTED event."""
        self._service: CmService | None = None
        self._terms: Terms | None = None
        self._comm_id: int | None = None
        self._listener: int | None = None
        self._claim: Claim | None = None
        self._children: dict[int, Endpoint] = {}
        """Requests that the program has not fetched yet."""

    # Device and addresses

    @property
    def service(self) -> CmService:
        """Connection management of the device."""
        if self._service is None:
            raise self.error("the ID is bound to no device yet", errno.EINVAL)
        return self._service

    @property
    def port(self) -> Port:
        """The port of the bound device."""
        return self.service.port

    @property
    def _most_reads(self) -> int:
        return self.port.config.profile.max_rd_atomic

    @property
    def is_bound(self) -> bool:
        """Whether the endpoint is bound to a device."""
        return self._service is not None

    def bind(self, local: SocketAddress, failed: str) -> None:
        """Bind to the device that owns ``local``; ``failed`` is the error message."""
        device = device_of(local.ip, self.devices)
        if device is None:
            raise self.error(failed, errno.ENODEV)
        self.local = local
        self._service = service_of(device.open())

    @property
    def is_datagram(self) -> bool:
        """Whether the endpoint uses a datagram queue pair."""
        return self.space == PortSpace.UDP

    # Passive side

    def listen(self, backlog: int) -> None:
        """Listen for connection requests on the bound address."""
        failed = "Listen Failed"
        if self.local is None or self._listener is not None:
            raise self.error(failed, errno.EINVAL)
        try:
            # The lock holds back the request of a client that sees the claim at once.
            with errors_as(self.error, failed), self.service.manager() as manager:
                self._claim_address(self.local, self.port.gids[0])
                self._listener = manager.listen(
                    self._service_id(self.local),
                    backlog or _DEFAULT_BACKLOG,
                    self._served_ips(self.local.ip),
                )
                self.service.listeners[self._listener] = self._on_request
        except self.error as error:
            self._release()
            if isinstance(error.__cause__, VerbsError):
                raise self.error(failed, errno.EADDRINUSE) from error.__cause__
            raise

    def _served_ips(self, ip: IpAddress) -> list[IpAddress]:
        """``::`` serves IPv4 too, as on Linux."""
        return [IPv4Address(0), ip] if ip == IPv6Address(0) and not self.is_ipv6_only else [ip]

    def _claim_address(self, local: SocketAddress, gid: bytes) -> None:
        """Replace the claim. With an empty ``gid``, the address is taken but leads nowhere."""
        self._release()
        book = self.service.addresses
        if local.port:
            self._claim = book.claim(self.space, local.ip, local.port, gid)
            return
        start = self.service.rng.getrandbits(_PORT_BITS)
        port, self._claim = claim_any(book, self.space, local.ip, gid, start)
        self.local = local._replace(port=port)

    def _on_request(self, event: CmEvent) -> None:
        """Queue a new request. Runs on the device's thread."""
        child = type(self)(self.space, None if self.is_synchronous else self.events, self.devices)
        child._service, child._comm_id = self._service, event.comm_id
        child.local = self.local
        child.service.consumers[event.comm_id] = child._on_event
        self._children[event.comm_id] = child
        self.events.put((self, event))

    def accept(self, asked: Offer) -> None:
        """Make the queue pair ready, and accept the request."""
        failed = "Failed to Accept Connection"
        comm_id, service = self._require_comm_id(failed), self.service
        qpn, data = asked.qpn, asked.private_data
        if self.is_datagram:
            with errors_as(self.error, failed), service.manager() as manager:
                manager.answer_service(comm_id, qpn, UDP_QKEY, data, service.now())
            return
        terms = self._require_terms(failed)
        self._require_path_mtu(comm_id, terms, failed)
        terms.responder_resources = resources(asked.responder_resources, terms.responder_resources)
        terms.initiator_depth = min(
            terms.initiator_depth, resources(asked.initiator_depth, terms.initiator_depth)
        )
        self._apply_option(terms)
        self._move_queue_pair(terms)
        rep = Rep(
            local_comm_id=0,
            remote_comm_id=0,
            local_qpn=qpn,
            starting_psn=terms.starting_psn,
            responder_resources=terms.responder_resources,
            initiator_depth=terms.initiator_depth,
            rnr_retry_count=asked.rnr_retry_count,
            flow_control=int(bool(asked.flow_control)),
            srq=int(bool(asked.srq)),
            local_ca_guid=self.port.device.guid,
            vendor_id=self.vendor_id,
            private_data=data,
        )
        with errors_as(self.error, failed), service.manager() as manager:
            manager.accept(comm_id, rep, service.now(), self.options)

    def _require_path_mtu(self, comm_id: int, terms: Terms, failed: str) -> None:
        """Reject the request if its path MTU does not fit the port (IBTA 1.7 section 12.6.7.2)."""
        fault = path_mtu_fault(terms.path_mtu, self.port.mtu)
        if not fault:
            return
        with errors_as(self.error, failed), self.service.manager() as manager:
            reason = RejectReason.INVALID_PATH_MTU
            manager.reject(comm_id, b"", self.service.now(), reason)
        raise self.error(f"{failed}: {fault}", errno.EINVAL)

    # Active side

    def connect(self, asked: Offer) -> None:
        """Send a connection request; an event reports the result."""
        failed = "Failed to Connect"
        if self.remote is None or self._comm_id is not None:
            raise self.error(failed, errno.EINVAL)
        gid = self.service.addresses.resolve(self.space, self.remote.ip, self.remote.port)
        if gid is None:
            reason = RejectReason.INVALID_SERVICE_ID
            self.events.put((self, News(_E.RDMA_CM_EVENT_REJECTED, self, status=reason)))
            return
        with errors_as(self.error, failed):
            if self.is_datagram:
                self._ask_for_service(gid, asked)
            else:
                self._request(gid, asked)

    def _ask_for_service(self, gid: bytes, asked: Offer) -> None:
        data = self._addresses() + asked.private_data
        wanted = self._service_id(self.remote)
        with self.service.manager() as manager:
            comm_id = manager.resolve_service(gid, wanted, data, self.service.now())
            self._begin(comm_id, Terms(gid, 0))

    def _request(self, gid: bytes, asked: Offer) -> None:
        terms = Terms(gid, self.service.rng.getrandbits(_PSN_BITS))
        terms.path_mtu = int(self.port.mtu)
        terms.responder_resources = resources(asked.responder_resources, self._most_reads)
        terms.initiator_depth = resources(asked.initiator_depth, self._most_reads)
        terms.retry_count = asked.retry_count
        self._apply_option(terms)
        req = Req(
            local_comm_id=0,
            service_id=self._service_id(self.remote),
            local_qpn=asked.qpn,
            starting_psn=terms.starting_psn,
            primary=path_record(self.port, gid, terms.ack_timeout_code),
            local_ca_guid=self.port.device.guid,
            vendor_id=self.vendor_id,
            responder_resources=terms.responder_resources,
            initiator_depth=terms.initiator_depth,
            flow_control=int(bool(asked.flow_control)),
            retry_count=terms.retry_count,
            rnr_retry_count=asked.rnr_retry_count,
            path_mtu=terms.path_mtu,
            srq=int(bool(asked.srq)),
            private_data=self._addresses() + asked.private_data,
        )
        with self.service.manager() as manager:
            self._begin(manager.connect(req, self.service.now(), self.options), terms)

    def _begin(self, comm_id: int, terms: Terms) -> None:
        self._comm_id, self._terms = comm_id, terms
        self.service.consumers[comm_id] = self._on_event

    def _addresses(self) -> bytes:
        assert self.local is not None
        assert self.remote is not None
        return IpCmHeader(self.local.ip, self.remote.ip, self.local.port).emit()

    def _service_id(self, address: SocketAddress | None) -> int:
        assert address is not None
        return service_id(self.space, address.port)

    def establish(self) -> None:
        """Tell the peer that the program's own queue pair is ready."""
        failed = ESTABLISH_FAILED
        comm_id = self._require_comm_id(failed)
        with errors_as(self.error, failed), self.service.manager() as manager:
            manager.establish(comm_id, self.service.now())

    # Both sides

    def reject(self, private_data: bytes) -> None:
        """Reject the request."""
        failed = "Failed to Reject Connection"
        comm_id = self._require_comm_id(failed)
        with errors_as(self.error, failed), self.service.manager() as manager:
            manager.reject(comm_id, private_data, self.service.now())

    def disconnect(self) -> None:
        """End the connection; the queue pair goes to ERR and is flushed."""
        failed = "Failed to Disconnect"
        comm_id = self._require_comm_id(failed)
        self._fail_queue_pair()
        with errors_as(self.error, failed), self.service.manager() as manager:
            manager.disconnect(comm_id, self.service.now())

    def attributes(self, state: int) -> tuple[QpAttributes, int]:
        """Return the attributes and mask that move a queue pair to ``state``."""
        failed = "Failed to get QP attributes"
        if state == QpState.INIT:
            return initial_attributes(self.space)
        if state not in (QpState.RTR, QpState.RTS):
            raise self.error(failed, errno.EINVAL)
        if self.is_datagram:
            return datagram_attributes(QpState(state))
        terms = self._require_terms(failed)
        self._apply_option(terms)
        return connected_attributes(self.port, terms, QpState(state))

    def close(self) -> None:
        """Abandon the connection in any state, or stop listening."""
        self._release()
        service = self._service
        # A child that has been forked must leave its parent's communications alone.
        if service is not None and service.port.is_open:
            with service.manager() as manager:
                if self._comm_id is not None:
                    service.consumers.pop(self._comm_id, None)
                    manager.abandon(self._comm_id, service.now())
                if self._listener is not None:
                    del service.listeners[self._listener]
                    manager.unlisten(self._listener, service.now())
        self._comm_id = self._listener = None
        unseen, self._children = self._children, {}
        for child in unseen.values():
            child.close()
        if self.is_synchronous:
            self.events.close()

    def _release(self) -> None:
        claim, self._claim = self._claim, None
        if claim is not None:
            claim.release()

    # Events

    def _on_event(self, event: CmEvent) -> None:
        """Queue an event. Runs on the device's thread."""
        self.events.put((self, event))

    def news(self, event: CmEvent | News) -> News:
        """Handle a queued event on the program's thread, and return the program's view of it."""
        if isinstance(event, News):
            return event
        if isinstance(event, events.ConnectRequest | events.ServiceRequest):
            return self._children.pop(event.comm_id)._requested(event)
        if isinstance(event, events.ConnectResponse):
            return self._answered(event)
        if isinstance(event, events.ServiceResponse):
            return self._served(event)
        if isinstance(event, events.Established):
            return News(_E.RDMA_CM_EVENT_ESTABLISHED, self)
        if isinstance(event, events.TimewaitExit):
            return News(_E.RDMA_CM_EVENT_TIMEWAIT_EXIT, self)
        return self._ended(event)

    def _requested(self, event: events.ConnectRequest | events.ServiceRequest) -> News:
        """Initialise this new endpoint from the peer's request."""
        if isinstance(event, events.ConnectRequest):
            psn = self.service.rng.getrandbits(_PSN_BITS)
            self._terms = Terms.of_request(event.gid, event.req, event.options, psn)
            self._terms.responder_resources = min(self._terms.responder_resources, self._most_reads)
            self._terms.initiator_depth = min(self._terms.initiator_depth, self._most_reads)
        data = event.req.private_data[IpCmHeader.NBYTES :]
        return News(_E.RDMA_CM_EVENT_CONNECT_REQUEST, self, data)

    def _answered(self, event: events.ConnectResponse) -> News:
        self._require_terms("Failed to Connect").take_reply(event.rep, event.options)
        return News(_E.RDMA_CM_EVENT_CONNECT_RESPONSE, self, event.rep.private_data)

    def _served(self, event: events.ServiceResponse) -> News:
        rep = event.rep
        if rep.status != SidrStatus.VALID:
            return News(_E.RDMA_CM_EVENT_UNREACHABLE, self, rep.private_data, status=rep.status)
        gid = self._require_terms("Failed to Connect").gid
        peer = DatagramPeer(rep.qpn, rep.qkey, path_to(self.port, gid))
        return News(_E.RDMA_CM_EVENT_ESTABLISHED, self, rep.private_data, peer=peer)

    def _ended(self, event: events.Rejected | events.Unreachable | events.Disconnected) -> News:
        if isinstance(event, events.Disconnected):
            self.over = True
            return News(_E.RDMA_CM_EVENT_DISCONNECTED, self)
        self._fail_queue_pair()
        if isinstance(event, events.Unreachable):
            return News(_E.RDMA_CM_EVENT_UNREACHABLE, self, status=-errno.ETIMEDOUT)
        return News(_E.RDMA_CM_EVENT_REJECTED, self, event.private_data, status=event.reason)

    # Queue pair

    def _move_queue_pair(self, terms: Terms) -> None:
        """Move the queue pair to RTS, in a subclass that owns one."""

    def _fail_queue_pair(self) -> None:
        """Move the queue pair to ERR, in a subclass that owns one."""

    def _apply_option(self, terms: Terms) -> None:
        if self.ack_timeout_code is not None:
            terms.ack_timeout_code = self.ack_timeout_code

    def _require_terms(self, failed: str) -> Terms:
        if self._terms is None:
            raise self.error(failed, errno.EINVAL)
        return self._terms

    def _require_comm_id(self, failed: str) -> int:
        if self._comm_id is None:
            raise self.error(failed, errno.EINVAL)
        return self._comm_id
