"""``ConnectionManager``: all communications of a port, sans-IO.

It takes MADs, calls and the time, and gives MADs to send and events. It reads no clock and
draws randomness only from the generator it is given. Calls are not thread-safe.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from emulator.cm.communication import KEPT, NEVER, Communication, Registry
from emulator.cm.events import (
    CmEvent,
    ConnectRequest,
    ConnectResponse,
    Disconnected,
    Established,
    Rejected,
    ServiceRequest,
    ServiceResponse,
    TimewaitExit,
    Unreachable,
)
from emulator.cm.states import CALLS, RULES, TIMER_OF, CmInput, CmState, Send, Tell, Timer
from emulator.wire import cm
from emulator.wire.errors import WireError
from emulator.wire.ip_cm import IpAddress, IpCmHeader
from kvlane.base.seams import Rng
from kvlane.errors import VerbsError

_LINGER_INTERVALS = 4
"""A finished communication is kept for this many of the peer's retry intervals."""
_MAX_TIMEOUT_CODE = 24
"""Upper limit for a timeout that a peer announces: 69 s."""
_TRANSACTION_SHIFT = 32
_WAITING_FOR_CONSUMER = frozenset(
    {CmState.REQ_RECEIVED, CmState.MRA_REQ_SENT, CmState.SIDR_REQ_RECEIVED}
)


@dataclass(frozen=True, slots=True)
class CmOptions:
    """Timeouts and sizes of a connection manager. Codes stand for 4.096 us x 2^code."""

    response_timeout_code: int = 20
    """Time to wait for the peer's answer; 20 is 4.3 s, as on Linux."""
    max_retries: int = 15
    """Retransmissions before the peer counts as unreachable, at most 15."""
    service_timeout_code: int = 20
    """The consumer's response time that an MRA announces; 20 is 4.3 s. The peer waits that long per
    retry, over a minute in all, but also needs that long to notice a lost RTU or REJ."""
    max_communications: int = 4096
    first_timeout_code: int = 16
    """A lost message is repeated sooner than Linux would: after 268 ms, and then after twice as
    long each time. These retries do not count until they are the response timeout apart."""


@dataclass(frozen=True, slots=True)
class OutgoingMad:
    """A MAD for queue pair 1 of a port."""

    gid: bytes
    data: bytes


@dataclass(frozen=True, slots=True)
class _Listener:
    service_id: int
    backlog: int
    addresses: Sequence[IpAddress]

    def serves_any(self, service_id: int, addresses: Sequence[IpAddress]) -> bool:
        """No address stands for all, and a wildcard for all of its IP version."""
        if service_id != self.service_id or not (addresses and self.addresses):
            return service_id == self.service_id
        return any(
            ours.version == other.version
            and (ours == other or ours.is_unspecified or other.is_unspecified)
            for ours in self.addresses
            for other in addresses
        )


class ConnectionManager:
    """The state machine for all communications and listeners of a port."""

    def __init__(self, rng: Rng, options: CmOptions = CmOptions()) -> None:
        self._options = options
        self._first_wait_ns = cm.timeout_ns(options.first_timeout_code)
        self._registry = Registry(rng, options.max_communications)
        self._listeners: dict[int, _Listener] = {}
        self._next_listener = 1
        self._next_transaction = rng.getrandbits(31) << _TRANSACTION_SHIFT
        self._mads: list[OutgoingMad] = []
        self._events: list[CmEvent] = []
        self.malformed = 0
        """Number of received MADs that were not valid CM messages."""

    # Output and state

    def take_mads(self) -> list[OutgoingMad]:
        """MADs to send, in order."""
        mads, self._mads = self._mads, []
        return mads

    def take_events(self) -> list[CmEvent]:
        """Events since the last call, oldest first."""
        events, self._events = self._events, []
        return events

    def __len__(self) -> int:
        """Count the communications, including finished ones that still linger."""
        return len(self._registry)

    def state(self, comm_id: int) -> CmState:
        """Return a communication's state; CLOSED for an unknown id."""
        found = self._registry.get(comm_id)
        return CmState.CLOSED if found is None else found.state

    def owes_messages(self) -> bool:
        """Return whether a DREQ is unanswered and may still need a retransmission."""
        return any(one.state == CmState.DREQ_SENT for one in self._registry)

    # Listening

    def listen(self, service_id: int, backlog: int, addresses: Sequence[IpAddress] = ()) -> int:
        """Listen for a service, with at most ``backlog`` pending requests; return a listener id.

        With ``addresses``, other listeners may have the same service at other addresses.
        """
        if self._listener_at(service_id, addresses) is not None:
            raise VerbsError(f"service {service_id:#x} already has a listener")
        listener = self._next_listener
        self._next_listener += 1
        self._listeners[listener] = _Listener(service_id, backlog, addresses)
        return listener

    def _listener_at(self, service_id: int, addresses: Sequence[IpAddress]) -> int | None:
        listeners = self._listeners.items()
        return next((key for key, one in listeners if one.serves_any(service_id, addresses)), None)

    def _listener_for(self, req: cm.Req | cm.SidrReq) -> int | None:
        try:
            addresses = [IpCmHeader.parse(req.private_data).destination]
        except WireError:
            addresses = []
        return self._listener_at(req.service_id, addresses)

    def unlisten(self, listener: int, now: int) -> None:
        """Remove a listener and reject its pending requests."""
        del self._listeners[listener]
        for waiting in self._waiting(listener):
            self.abandon(waiting.comm_id, now)

    def detach(self, comm_id: int) -> None:
        """Take a request out of its listener's backlog, so that it outlives the listener."""
        if found := self._registry.get(comm_id):
            found.listener = None

    def _waiting(self, listener: int) -> list[Communication]:
        return [
            one
            for one in self._registry
            if one.listener == listener and one.state in _WAITING_FOR_CONSUMER
        ]

    # Calls of the active side

    def connect(self, req: cm.Req, now: int, options: int = 0) -> int:
        """Send a REQ to ``req.primary.remote_gid``; return the new communication's id.

        Ids and timeouts of the message are filled in here. ``options`` go with its vendor id.
        """
        code = self._options.response_timeout_code
        message = replace(
            req,
            local_comm_id=self._registry.new_id(),
            remote_response_timeout=code,
            local_response_timeout=code,
            max_cm_retries=self._options.max_retries,
        )
        gid = req.primary.remote_gid
        new = self._new(message.local_comm_id, gid, CmState.REQ_SENT, self._new_transaction())
        new.local_ca_guid, new.options = req.local_ca_guid, options
        return self._begin(new, message, now)

    def establish(self, comm_id: int, now: int) -> None:
        """Send the RTU: the queue pair is in RTS."""
        found = self._require(comm_id)
        self._apply(found, CmInput.ESTABLISH, now, cm.Rtu(comm_id, found.remote_comm_id))

    def resolve_service(self, gid: bytes, service_id: int, private_data: bytes, now: int) -> int:
        """Ask a port for the queue pair of a datagram service; return an id for the answer."""
        message = cm.SidrReq(self._registry.new_id(), service_id, private_data=private_data)
        new = self._new(message.request_id, gid, CmState.SIDR_REQ_SENT, self._new_transaction())
        return self._begin(new, message, now)

    def _begin(self, new: Communication, message: cm.CmMessage, now: int) -> int:
        self._registry.add(new)
        self._send(new, Send.GIVEN, message)
        self._arm(new, now, None)
        return new.comm_id

    # Calls of the passive side

    def accept(self, comm_id: int, rep: cm.Rep, now: int, options: int = 0) -> None:
        """Send a REP; its ids are filled in here."""
        found = self._require(comm_id)
        found.local_ca_guid, found.options = rep.local_ca_guid, options
        message = replace(rep, local_comm_id=comm_id, remote_comm_id=found.remote_comm_id)
        self._apply(found, CmInput.ACCEPT, now, message)

    def answer_service(
        self, comm_id: int, qpn: int, qkey: int, private_data: bytes, now: int
    ) -> None:
        """Send a SIDR_REP that names a queue pair."""
        found = self._require(comm_id)
        ids = (found.remote_comm_id, found.service_id)
        message = cm.SidrRep(
            *ids, cm.SidrStatus.VALID, qpn=qpn, qkey=qkey, private_data=private_data
        )
        self._apply(found, CmInput.ACCEPT, now, message)

    # Calls of both sides

    def reject(
        self,
        comm_id: int,
        private_data: bytes,
        now: int,
        reason: int = cm.RejectReason.CONSUMER_REJECT,
    ) -> None:
        """Reject a REQ, REP or SIDR_REQ."""
        found = self._require(comm_id)
        message: cm.CmMessage = found.rejection(reason, private_data)
        if found.state == CmState.SIDR_REQ_RECEIVED:
            message = found.service_refusal(private_data)
        self._apply(found, CmInput.REJECT, now, message)

    def disconnect(self, comm_id: int, now: int) -> None:
        """End a connection; one that has ended already, or is ending, stays as it is."""
        if found := self._registry.get(comm_id):
            self._apply(found, CmInput.DISCONNECT, now)

    def abandon(self, comm_id: int, now: int) -> None:
        """Close a communication in any state, and report no more events for it."""
        if found := self._registry.get(comm_id):
            found.abandoned = True
            self._apply(found, CmInput.ABANDON, now)

    def _require(self, comm_id: int) -> Communication:
        found = self._registry.get(comm_id)
        if found is None:
            raise VerbsError(f"communication {comm_id:#x} does not exist any more")
        return found

    # Time

    def next_deadline(self) -> int:
        """Return the latest time for the next ``advance`` in ns, or ``NEVER``."""
        return min((one.deadline for one in self._registry), default=NEVER)

    def advance(self, now: int) -> None:
        """Handle all expired timers."""
        for one in self._registry:
            if one.deadline > now:
                continue
            retries = TIMER_OF[one.state] == Timer.RETRY
            # A DREQ stays quick: an emulated peer that has exited answers nothing, unlike Linux.
            if retries and one.wait_ns < one.retry_ns and one.state != CmState.DREQ_SENT:
                one.wait_ns = min(2 * one.wait_ns, one.retry_ns)
                self._apply(one, CmInput.TIMEOUT, now)
            elif retries and one.retries_left > 0:
                one.retries_left -= 1
                self._apply(one, CmInput.TIMEOUT, now)
            else:
                self._apply(one, CmInput.EXPIRED, now)

    # Messages

    def receive(self, gid: bytes, mad: bytes, now: int) -> None:
        """Handle a MAD from the port ``gid``. No input from a peer raises an exception."""
        try:
            header, message = cm.parse_cm(mad)
        except WireError:
            self.malformed += 1
            return
        transaction, options = header.transaction_id, header.attribute_modifier
        found = self._find(gid, message)
        if found is not None:
            found.transaction_id = transaction
            _learn(found, message)
            self._apply(found, CmInput[message.ATTRIBUTE.name], now, message, options)
        elif isinstance(message, cm.Req):
            self._on_request(gid, message, transaction, options, now)
        elif isinstance(message, cm.SidrReq):
            self._on_service_request(gid, message, transaction)
        else:
            self._answer_unknown(gid, message, transaction)

    def _find(self, gid: bytes, message: cm.CmMessage) -> Communication | None:
        """Return the communication of a message, provided that its peer sent the message."""
        if isinstance(message, cm.Req):
            return self._registry.of_request((cm.Req, gid, message.local_comm_id))
        if isinstance(message, cm.SidrReq):
            return self._registry.of_request((cm.SidrReq, gid, message.request_id))
        if isinstance(message, cm.SidrRep):
            asked = self._registry.get(message.request_id)
            return asked if asked is not None and asked.gid == gid else None
        if isinstance(message, cm.Rej) and message.remote_comm_id == 0:
            # The active side gave up before it learned this side's id.
            return self._registry.of_request((cm.Req, gid, message.local_comm_id))
        found = self._registry.get(message.remote_comm_id)
        if found is None or found.gid != gid:
            return None
        # A peer that rejects without creating a communication sends id 0.
        is_peer = message.local_comm_id in (0, found.remote_comm_id)
        return found if is_peer or found.remote_comm_id == 0 else None

    def _on_request(
        self, gid: bytes, req: cm.Req, transaction: int, options: int, now: int
    ) -> None:
        listener = self._listener_for(req)
        if listener is None:
            reason = cm.RejectReason.INVALID_SERVICE_ID
        elif req.transport not in (cm.TransportService.RC, cm.TransportService.UC):
            reason = cm.RejectReason.INVALID_TRANSPORT_TYPE
        elif self._end_stale(gid, req.local_qpn, now):
            reason = cm.RejectReason.STALE_CONNECTION
        elif not self._has_room(listener):
            reason = cm.RejectReason.NO_RESOURCES
        else:
            new = self._new(self._registry.new_id(), gid, CmState.REQ_RECEIVED, transaction)
            new.remote_comm_id, new.remote_qpn = req.local_comm_id, req.local_qpn
            new.max_retries = req.max_cm_retries
            new.retry_ns = _interval_ns(req.local_response_timeout)
            new.linger_ns = _LINGER_INTERVALS * _interval_ns(req.remote_response_timeout)
            self._enlist(new, cm.Req, listener)
            self._events.append(ConnectRequest(new.comm_id, listener, gid, req, options))
            return
        # A rejected REQ leaves no state behind, so its duplicate is checked again.
        self._post(gid, transaction, cm.Rej(0, req.local_comm_id, cm.AnsweredMessage.REQ, reason))

    def _end_stale(self, gid: bytes, qpn: int, now: int) -> bool:
        """Disconnect old connections of a remote QP that sends a new REQ; True if there were any.
        The caller then rejects the REQ, and the peer may retry (IBTA 1.7 section 12.9.8.3.1)."""
        stale = [
            one
            for one in self._registry
            if (one.gid, one.remote_qpn, one.state) == (gid, qpn, CmState.ESTABLISHED)
        ]
        for one in stale:
            self._apply(one, CmInput.DISCONNECT, now)
        return bool(stale)

    def _on_service_request(self, gid: bytes, req: cm.SidrReq, transaction: int) -> None:
        listener = self._listener_for(req)
        if listener is None or not self._has_room(listener):
            known = listener is not None
            status = cm.SidrStatus.NO_QP if known else cm.SidrStatus.SERVICE_ID_NOT_SUPPORTED
            self._post(gid, transaction, cm.SidrRep(req.request_id, req.service_id, status))
            return
        new = self._new(self._registry.new_id(), gid, CmState.SIDR_REQ_RECEIVED, transaction)
        new.remote_comm_id, new.service_id = req.request_id, req.service_id
        self._enlist(new, cm.SidrReq, listener)
        self._events.append(ServiceRequest(new.comm_id, listener, gid, req))

    def _has_room(self, listener: int) -> bool:
        backlog = self._listeners[listener].backlog
        return len(self._waiting(listener)) < backlog and self._registry.has_room()

    def _enlist(self, new: Communication, kind: type[cm.CmMessage], listener: int) -> None:
        """Register a passive communication, so that duplicates of its request find it."""
        new.listener = listener
        new.request_key = (kind, new.gid, new.remote_comm_id)
        self._registry.add(new)

    def _answer_unknown(self, gid: bytes, message: cm.CmMessage, transaction: int) -> None:
        """Answer a message for an unknown communication. A REJ or DREP is never answered, so two
        managers cannot keep answering each other."""
        if isinstance(message, cm.Dreq):
            drep = cm.Drep(message.remote_comm_id, message.local_comm_id)
            self._post(gid, transaction, drep)
        elif isinstance(message, cm.Rep | cm.Rtu):
            about = (
                cm.AnsweredMessage.REP if isinstance(message, cm.Rep) else cm.AnsweredMessage.OTHER
            )
            ids = (message.remote_comm_id, message.local_comm_id)
            self._post(gid, transaction, cm.Rej(*ids, about, cm.RejectReason.INVALID_COMM_ID))

    # The state machine

    def _apply(
        self,
        one: Communication,
        what: CmInput,
        now: int,
        message: cm.CmMessage | None = None,
        options: int = 0,
    ) -> None:
        """Apply the rule for an input. ``message`` was received, or is to be sent."""
        rule = RULES[one.state].get(what)
        if rule is None:
            if what in CALLS:
                raise VerbsError(f"{what.name} is not possible in {one.state.name}")
            return
        to_send = message if rule.send == Send.GIVEN else one.written(rule.send)
        if to_send is not None:
            self._send(one, rule.send, to_send)
        moved = rule.to != one.state
        one.state = rule.to
        if moved or to_send is not None or isinstance(message, cm.Mra):
            self._arm(one, now, message)
        if not one.abandoned:
            self._tell(one, rule.tell, message, options)
        if one.state == CmState.CLOSED:
            self._registry.remove(one)

    def _send(self, one: Communication, send: Send, message: cm.CmMessage) -> None:
        if send in KEPT:
            one.kept = message
            one.retries_left = one.max_retries
            one.wait_ns = min(self._first_wait_ns, one.retry_ns)
        if send == Send.DREQ:
            one.transaction_id = self._new_transaction()
        self._post(one.gid, one.transaction_id, message, one.options)

    def _post(self, gid: bytes, transaction: int, message: cm.CmMessage, options: int = 0) -> None:
        modifier = options if isinstance(message, cm.Req | cm.Rep) else 0
        self._mads.append(OutgoingMad(gid, cm.emit_cm(message, transaction, modifier)))

    def _arm(self, one: Communication, now: int, message: cm.CmMessage | None) -> None:
        timer = TIMER_OF[one.state]
        if timer == Timer.NONE:
            one.deadline = NEVER
        elif one.state == CmState.TIMEWAIT:  # programs wait for its end
            one.deadline = now + min(one.linger_ns, _LINGER_INTERVALS * self._first_wait_ns)
        elif timer == Timer.LINGER:
            one.deadline = now + one.linger_ns
        else:
            extra = _interval_ns(message.service_timeout) if isinstance(message, cm.Mra) else 0
            one.deadline = now + one.wait_ns + extra

    def _tell(
        self, one: Communication, tell: Tell, message: cm.CmMessage | None, options: int
    ) -> None:
        plain = _PLAIN_EVENTS.get(tell)
        if plain is not None:
            self._events.append(plain(one.comm_id))
        elif tell == Tell.RESPONSE and isinstance(message, cm.Rep):
            self._events.append(ConnectResponse(one.comm_id, message, options))
        elif tell == Tell.ESTABLISHED and isinstance(message, cm.Rtu):
            self._events.append(Established(one.comm_id, message.private_data))
        elif tell == Tell.REJECTED and isinstance(message, cm.Rej):
            self._events.append(Rejected(one.comm_id, message.reason, message.private_data))
        elif tell == Tell.SERVICE_RESPONSE and isinstance(message, cm.SidrRep):
            self._events.append(ServiceResponse(one.comm_id, message))

    def _new(self, comm_id: int, gid: bytes, state: CmState, transaction: int) -> Communication:
        interval_ns = cm.timeout_ns(self._options.response_timeout_code)
        return Communication(
            comm_id=comm_id,
            gid=gid,
            state=state,
            transaction_id=transaction,
            max_retries=self._options.max_retries,
            retry_ns=interval_ns,
            linger_ns=_LINGER_INTERVALS * interval_ns,
            service_timeout_code=self._options.service_timeout_code,
        )

    def _new_transaction(self) -> int:
        self._next_transaction += 1
        return self._next_transaction


_PLAIN_EVENTS: Mapping[Tell, type[Unreachable] | type[Disconnected] | type[TimewaitExit]] = {
    Tell.UNREACHABLE: Unreachable,
    Tell.DISCONNECTED: Disconnected,
    Tell.TIMEWAIT_EXIT: TimewaitExit,
}


def _learn(found: Communication, message: cm.CmMessage) -> None:
    """Save the peer's communication id and QP number from its answer."""
    if found.remote_comm_id == 0 and isinstance(message, cm.Rep | cm.Mra):
        found.remote_comm_id = message.local_comm_id
    if found.remote_qpn == 0 and isinstance(message, cm.Rep):
        found.remote_qpn = message.local_qpn


def _interval_ns(code: int) -> int:
    """Convert a peer's timeout code to ns, capped at ``_MAX_TIMEOUT_CODE``."""
    return cm.timeout_ns(min(code, _MAX_TIMEOUT_CODE))
