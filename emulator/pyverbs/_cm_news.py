"""Events, event channels and parameters of connection management."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from emulator.cm.endpoint import News, Pending
from emulator.cm.terms import MAX_RESOURCES
from emulator.devices.event_queue import EventQueue
from emulator.pyverbs._cm_addresses import AddrInfo
from emulator.pyverbs._structure import PlainObject, read_only, text_lines, u8, u32
from emulator.pyverbs.addr import AHAttr
from emulator.pyverbs.base import PyverbsCM, next_event
from emulator.pyverbs.librdmacm_enums import rdma_cm_event_type
from emulator.pyverbs.pyverbs_error import PyverbsUserError


class CMEventChannel(PyverbsCM):
    """A queue of CM events; a program can wait on ``fd``."""

    _kind: ClassVar[str] = "event_channel"

    def __init__(self) -> None:
        self.events: EventQueue[Pending] | None = EventQueue()

    @property
    def fd(self) -> int:
        """Readable while events wait."""
        return self.require_open().fd

    def require_open(self) -> EventQueue[Pending]:
        """Return the queue, or raise if the channel is closed."""
        if self.events is None:
            raise PyverbsUserError("the event channel is closed")
        return self.events

    def close(self) -> None:
        """Close the descriptor; later events are discarded."""
        events, self.events = self.events, None
        if events is not None:
            events.close()


class CMEvent(PlainObject):
    """The next event of a channel. The constructor waits for it."""

    event_type: rdma_cm_event_type = read_only("news.event_type", "The kind of event.")
    status: int = read_only("news.status", "0, a negative errno, or the peer's reject reason.")
    private_data: bytes = read_only(
        "news.private_data", "The peer's private data, with its padding."
    )

    def __init__(self, channel: CMEventChannel) -> None:
        endpoint, event = next_event(channel.require_open(), "Failed to create CMEvent")
        self._news: News | None = endpoint.news(event)

    @property
    def news(self) -> News:
        """The event's content; raises after the acknowledgement."""
        if self._news is None:
            raise PyverbsUserError("the event has been acknowledged")
        return self._news

    def event_str(self) -> str:
        """The name of the event; empty when it has been acknowledged."""
        return "" if self._news is None else str(self._news.event_type.name)

    def ack_cm_event(self) -> None:
        """Acknowledge the event."""
        self._news = None

    def close(self) -> None:
        """Acknowledge the event."""
        self.ack_cm_event()


_MOST_RETRIES = 7


class ConnParam(PlainObject):
    """Connection parameters. A datagram service uses only the private data."""

    responder_resources: int = u8()
    initiator_depth: int = u8()
    flow_control: int = u8()
    retry_count: int = u8()
    rnr_retry_count: int = u8()
    srq: int = u8()
    qp_num: int = u32()
    private_data: bytes = read_only("_private_data", "The data that is sent with the message.")

    def __init__(
        self,
        resources: int = 1,
        depth: int = 1,
        flow_control: int = 0,
        retry: int = 5,
        rnr_retry: int = 5,
        srq: int = 0,
        qp_num: int = 0,
        data_len: int = 0,
    ) -> None:
        """``data_len`` is the room for private data, which ``set_private_data`` fills.

        The protocol has 56 bytes for connecting and 196 for accepting, with datagrams 180
        and 136.
        """
        self.responder_resources = resources
        self.initiator_depth = depth
        self.flow_control = flow_control
        self.retry_count = retry
        self.rnr_retry_count = rnr_retry
        self.srq = srq
        self.qp_num = qp_num
        self._room = data_len
        self._private_data = b""

    @classmethod
    def largest(cls) -> ConnParam:
        """Return the parameters that apply when a program passes none."""
        return cls(MAX_RESOURCES, MAX_RESOURCES, retry=_MOST_RETRIES, rnr_retry=_MOST_RETRIES)

    @property
    def qpn(self) -> int:
        """Number of a queue pair that was not created by the ID."""
        return self.qp_num

    @qpn.setter
    def qpn(self, val: int) -> None:
        self.qp_num = val

    def set_private_data(self, data: bytes) -> None:
        """Keep the first ``data_len`` bytes of ``data``; empty data changes nothing."""
        kept = bytes(data[: self._room])
        if kept:
            self._private_data = kept

    def __str__(self) -> str:
        return "Connection parameters:\n" + text_lines(
            ("responder resources", self.responder_resources),
            ("initiator depth", self.initiator_depth),
            ("flow control", self.flow_control),
            ("retry count", self.retry_count),
            ("rnr retry count", self.rnr_retry_count),
            ("srq", self.srq),
            ("qp number", self.qp_num),
        )


class UDParam(PlainObject):
    """The peer's datagram queue pair, taken from the ESTABLISHED event."""

    def __init__(self, cm_event: CMEvent) -> None:
        peer = cm_event.news.peer
        self.qp_num = 0 if peer is None else peer.qpn
        self.qkey = 0 if peer is None else peer.qkey
        self.ah_attr = AHAttr() if peer is None else AHAttr.of_address_handle(peer.path)


@dataclass(eq=False, repr=False)
class JoinMCAttrEx(PlainObject):
    """Attributes for joining a multicast group."""

    addr: AddrInfo
    comp_mask: int = u32(0)
    join_flags: int = u32(0)
