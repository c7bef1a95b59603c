"""Communications (connections and service lookups), and the bounded registry that holds them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from emulator.cm.states import TIMER_OF, CmState, Send, Timer
from emulator.wire import cm
from kvlane.base.seams import Rng
from kvlane.errors import CapacityError

NEVER = 1 << 62
"""The deadline when no timer runs, ns."""

_ANSWERED = {
    CmState.REQ_RECEIVED: cm.AnsweredMessage.REQ,
    CmState.MRA_REQ_SENT: cm.AnsweredMessage.REQ,
    CmState.REP_RECEIVED: cm.AnsweredMessage.REP,
    CmState.MRA_REP_SENT: cm.AnsweredMessage.REP,
}

_REASONS = {
    Send.REJ_TIMEOUT: cm.RejectReason.TIMEOUT,
    Send.REJ_STALE: cm.RejectReason.STALE_CONNECTION,
    Send.REJ_CONSUMER: cm.RejectReason.CONSUMER_REJECT,
}

KEPT = frozenset({Send.GIVEN, Send.DREQ, Send.REJ_TIMEOUT, Send.REJ_CONSUMER, Send.SIDR_REJECTED})
"""Messages that are saved for retransmission; all others are sent once."""
_COMM_ID_BITS = 32

RequestKey = tuple[type[cm.CmMessage], bytes, int]
"""Kind of a request, GID of its sender, the sender's id in it."""


@dataclass(slots=True)
class Communication:
    """The state of one connection or service lookup."""

    comm_id: int
    gid: bytes
    """The peer's GID."""
    state: CmState
    transaction_id: int
    max_retries: int
    retry_ns: int
    """The longest interval between retransmissions."""
    linger_ns: int
    """How long late messages are still answered; spans several of the peer's retries."""
    service_timeout_code: int
    """The service timeout that this side's MRAs announce."""
    local_ca_guid: int = 0
    remote_comm_id: int = 0
    remote_qpn: int = 0
    service_id: int = 0
    listener: int | None = None
    """Id of the listener that got the request; ``None`` on the active side, or if detached."""
    request_key: RequestKey | None = None
    """Identifies duplicates of the peer's request; ``None`` on the active side."""
    options: int = 0
    """This side's enhanced connection establishment options, sent with a REQ or REP."""
    kept: cm.CmMessage | None = None
    deadline: int = NEVER
    wait_ns: int = 0
    """The present interval between retransmissions."""
    retries_left: int = 0
    abandoned: bool = False
    """True once the consumer has closed its handle; no more events are reported."""

    @property
    def answered(self) -> cm.AnsweredMessage:
        """The message that an MRA or REJ refers to in the current state."""
        return _ANSWERED.get(self.state, cm.AnsweredMessage.OTHER)

    def written(self, send: Send) -> cm.CmMessage | None:
        """Return the message for a rule's ``send``; ``None`` for ``NOTHING`` and ``GIVEN``."""
        ids = (self.comm_id, self.remote_comm_id)
        if send == Send.AGAIN:
            return self.kept
        if send == Send.MRA:
            return cm.Mra(*ids, self.answered, self.service_timeout_code)
        if send == Send.DREQ:
            return cm.Dreq(*ids, self.remote_qpn)
        if send == Send.DREP:
            return cm.Drep(*ids)
        if send == Send.SIDR_REJECTED:
            return self.service_refusal(b"")
        if send in _REASONS:
            return self.rejection(_REASONS[send], b"")
        return None

    def rejection(self, reason: int, private_data: bytes) -> cm.Rej:
        """Build a REJ. A timeout REJ carries the CA GUID, since the peer's id may be unknown."""
        info = self.local_ca_guid.to_bytes(8, "big") if reason == cm.RejectReason.TIMEOUT else b""
        ids = (self.comm_id, self.remote_comm_id)
        return cm.Rej(*ids, self.answered, reason, len(info), info, private_data)

    def service_refusal(self, private_data: bytes) -> cm.SidrRep:
        """Build a SIDR_REP that rejects the request."""
        status = cm.SidrStatus.REJECTED_BY_PROVIDER
        return cm.SidrRep(self.remote_comm_id, self.service_id, status, private_data=private_data)


class Registry:
    """A manager's communications, by id and by the peer's request."""

    def __init__(self, rng: Rng, capacity: int) -> None:
        self._capacity = capacity
        self._by_id: dict[int, Communication] = {}
        self._by_request: dict[RequestKey, int] = {}
        # Start at a random id, so that late messages for an earlier process match nothing.
        self._next_id = rng.getrandbits(_COMM_ID_BITS)

    def __len__(self) -> int:
        return len(self._by_id)

    def __iter__(self) -> Iterator[Communication]:
        return iter(list(self._by_id.values()))

    def get(self, comm_id: int | None) -> Communication | None:
        """The communication of an id."""
        return None if comm_id is None else self._by_id.get(comm_id)

    def of_request(self, key: RequestKey) -> Communication | None:
        """Return the communication that a peer's request created, if any."""
        return self.get(self._by_request.get(key))

    def new_id(self) -> int:
        """Return an unused id; never 0, which means "no id"."""
        while True:
            self._next_id = (self._next_id + 1) % (1 << _COMM_ID_BITS)
            if self._next_id and self._next_id not in self._by_id:
                return self._next_id

    def has_room(self) -> bool:
        """Return whether ``add`` would succeed, possibly by replacing a lingering communication."""
        return len(self._by_id) < self._capacity or self._oldest_lingering() is not None

    def add(self, new: Communication) -> None:
        """Add a communication; raise ``CapacityError`` if too many are active."""
        if len(self._by_id) >= self._capacity:
            over = self._oldest_lingering()
            if over is None:
                raise CapacityError(f"the limit of {self._capacity} communications is reached")
            self.remove(over)
        self._by_id[new.comm_id] = new
        if new.request_key is not None:
            self._by_request[new.request_key] = new.comm_id

    def remove(self, one: Communication) -> None:
        """Remove a communication."""
        del self._by_id[one.comm_id]
        if one.request_key is not None:
            del self._by_request[one.request_key]

    def _oldest_lingering(self) -> Communication | None:
        lingering = [one for one in self if TIMER_OF[one.state] == Timer.LINGER]
        return min(lingering, key=lambda one: one.deadline, default=None)
