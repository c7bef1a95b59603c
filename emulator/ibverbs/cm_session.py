"""``CmSession``: answers the librdmacm of one process."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from emulator.cm.endpoint import CmError, News, Pending
from emulator.cm.events import rdma_cm_event_type
from emulator.cm.terms import MAX_ACK_TIMEOUT_CODE
from emulator.devices.event_queue import EventQueue
from emulator.devices.fabric import RdmaDevice
from emulator.findings.waits import waiting_call
from emulator.ibverbs import cm_words, qp_words
from emulator.ibverbs.cm_endpoint import ProgramEndpoint
from emulator.ibverbs.port import ProgramPort
from emulator.ibverbs.requests import ORIGIN, Reply
from emulator.wire.errors import WireError
from emulator.wire.ip_cm import IpAddress, PortSpace
from kvlane.errors import ConfigError, VerbsError

_E = rdma_cm_event_type
_OPTION_TOS, _OPTION_REUSEADDR, _OPTION_AFONLY, _OPTION_ACK_TIMEOUT = range(4)
_NOT_OURS = "is destroyed or belongs to the parent process; create a new one"


class _ServedDevice(RdmaDevice):
    """A device whose port the server has opened."""

    def __init__(self, port: ProgramPort) -> None:
        super().__init__(port.device.index, port.config, port.device.watch)
        self._port = port
        self._ips = port.addresses.ips

    def addresses(self) -> tuple[IpAddress, ...]:
        """Return the addresses that the device has taken from the machine."""
        return self._ips


class CmSession:
    """The event channels and IDs of a process, by their addresses in that process."""

    def __init__(self, ports: Sequence[ProgramPort]) -> None:
        self._devices = [_ServedDevice(port) for port in ports]
        self._channels: dict[int, EventQueue[Pending]] = {}
        self._ids: dict[int, ProgramEndpoint] = {}

    def interrupt(self) -> None:
        """Do nothing, since no request waits for more than a second."""

    def close(self) -> None:
        """Close all IDs; their peers are disconnected or rejected."""
        for channel in list(self._channels):
            self.on_destroy_channel(channel)
        self._ids.clear()

    def _queue(self, channel: int) -> EventQueue[Pending]:
        if channel not in self._channels:
            raise OSError(errno.EBADF, f"the event channel {_NOT_OURS}")
        return self._channels[channel]

    @contextmanager
    def _id(self, handle: int) -> Iterator[ProgramEndpoint]:
        """Yield an ID's endpoint, and give its errors an errno."""
        if handle not in self._ids or self._ids[handle].is_closed:
            raise OSError(errno.EBADF, f"the ID {_NOT_OURS}")
        try:
            yield self._ids[handle]
        except CmError as error:
            failed, code = error.args
            reason = error.__cause__ or f"{failed}. Errno: {code}, {os.strerror(code)}"
            raise OSError(code, str(reason)) from error
        except (WireError, ConfigError) as error:
            raise OSError(errno.EINVAL, str(error)) from error

    def _enlist(self, handle: int, endpoint: ProgramEndpoint) -> None:
        endpoint.handle = handle
        self._ids[handle] = endpoint

    # Channels

    def on_create_channel(self, channel: int) -> Reply:
        """Return the descriptor that is readable while events wait."""
        self._channels[channel] = EventQueue()
        return Reply(fds=[os.dup(self._channels[channel].fd)])

    def on_destroy_channel(self, channel: int) -> None:
        """Close a channel, and the IDs that still use it."""
        if (queue := self._channels.pop(channel, None)) is not None:
            for endpoint in self._ids.values():
                if endpoint.events is queue:
                    endpoint.close()
            queue.close()

    def on_get_cm_event(self, channel: int, spare_handle: int) -> Reply:
        """Return the oldest event, without waiting. A request's new ID gets ``spare_handle``."""
        if (pending := self._queue(channel).take()) is None:
            raise BlockingIOError
        owner, event = pending
        news = owner.news(event)
        assert isinstance(owner, ProgramEndpoint)
        assert isinstance(news.endpoint, ProgramEndpoint)
        if news.endpoint is not owner:
            self._enlist(spare_handle, news.endpoint)
            news.endpoint.traffic_class = owner.traffic_class
        route, peer = cm_words.route_words(news.endpoint), cm_words.peer_words(event, news)
        return Reply([owner.handle, news.event_type, news.status, *route, *peer])

    def on_explain_silence(self, channel: int) -> None:
        """Add a note on a wait for an event, unless one can still come."""
        queue = self._channels.get(channel)
        if any(each.events is queue and each.expects_events for each in self._ids.values()):
            return
        why = (
            "no ID of its channel listens, connects or is connected; listen or connect first, "
            "and disconnect only once; an idle event thread looks so too"
            if queue is not None
            else "its channel is destroyed; end the thread first"
        )
        line = f"a call waits for an event of librdmacm, but {why}"
        self._devices[0].watch.findings.add(waiting_call(line, ORIGIN.get()))

    # IDs

    def on_create_id(self, handle: int, channel: int, space: int) -> None:
        """Create an ID."""
        if space not in list(PortSpace):
            reason = f"port space {space:#x} is not emulated; use RDMA_PS_TCP or RDMA_PS_UDP"
            raise OSError(errno.EPROTONOSUPPORT, reason)
        self._enlist(handle, ProgramEndpoint(PortSpace(space), self._queue(channel), self._devices))

    def on_migrate_id(self, handle: int, channel: int, _space: int) -> None:
        """Move an ID to another channel."""
        with self._id(handle) as endpoint:
            endpoint.move_to(self._queue(channel))

    def on_destroy_id(self, handle: int) -> None:
        """Close an ID in any state."""
        if handle not in self._ids:
            raise OSError(errno.EBADF, f"the ID {_NOT_OURS}")
        self._ids.pop(handle).close()

    def on_set_option(self, handle: int, name: int, value: int) -> None:
        """Set an option of an ID."""
        with self._id(handle) as endpoint:
            if name == _OPTION_TOS:
                endpoint.traffic_class = value
            elif name == _OPTION_REUSEADDR:
                endpoint.reuses_address = bool(value)
            elif name == _OPTION_AFONLY:
                endpoint.is_ipv6_only = bool(value)
            elif name == _OPTION_ACK_TIMEOUT:
                if value > MAX_ACK_TIMEOUT_CODE:
                    raise VerbsError(f"the ACK timeout is {value}; use 0 to {MAX_ACK_TIMEOUT_CODE}")
                endpoint.ack_timeout_code = value

    def on_init_qp_attr(self, handle: int, state: int) -> Reply:
        """Return the mask and the attributes that move a queue pair to a state."""
        with self._id(handle) as endpoint:
            attr, mask = endpoint.attributes(state)
            return Reply([mask, *qp_words.words_of(attr)])

    # Addresses

    def on_bind_addr(self, handle: int, *words: int) -> Reply:
        """Bind an ID, and return its route."""
        local, _ = cm_words.ends_of(words)
        if local is None:
            raise VerbsError("the address is missing; pass one of AF_INET or AF_INET6")
        with self._id(handle) as endpoint:
            endpoint.reserve(local)
            return Reply(cm_words.route_words(endpoint))

    def on_resolve_addr(self, handle: int, *words: int) -> Reply:
        """Choose the device that reaches a peer, and return the route."""
        local, remote = cm_words.ends_of(words)
        if remote is None:
            raise VerbsError("the destination is missing; pass one of AF_INET or AF_INET6")
        with self._id(handle) as endpoint:
            endpoint.aim_at(local, remote)
            return Reply(cm_words.route_words(endpoint))

    def on_report_addr(self, handle: int) -> None:
        """Queue the result of ``on_resolve_addr``."""
        with self._id(handle) as endpoint:
            news = News(_E.RDMA_CM_EVENT_ADDR_RESOLVED, endpoint)
            if endpoint.remote is None:
                news = News(_E.RDMA_CM_EVENT_ADDR_ERROR, endpoint, status=-errno.ENODEV)
            endpoint.events.put((endpoint, news))

    def on_resolve_route(self, handle: int) -> None:
        """Report the route as resolved; RoCE needs no lookup."""
        with self._id(handle) as endpoint:
            if endpoint.remote is None:
                raise VerbsError("the ID has no peer; call rdma_resolve_addr first")
            endpoint.events.put((endpoint, News(_E.RDMA_CM_EVENT_ROUTE_RESOLVED, endpoint)))

    # Connections

    def on_listen(self, handle: int, backlog: int) -> None:
        """Listen for requests."""
        with self._id(handle) as endpoint:
            endpoint.listen(max(backlog, 0))

    def on_connect(self, handle: int, *words: int) -> None:
        """Send a request."""
        with self._id(handle) as endpoint:
            endpoint.await_listener()
            endpoint.connect(cm_words.parameters_of(words))

    def on_accept(self, handle: int, *words: int) -> None:
        """Accept a request."""
        with self._id(handle) as endpoint:
            endpoint.accept(cm_words.parameters_of(words))

    def on_reject(self, handle: int, *words: int) -> None:
        """Reject a request or a response."""
        with self._id(handle) as endpoint:
            endpoint.reject(cm_words.parameters_of(words).private_data)

    def on_establish(self, handle: int) -> None:
        """Tell the peer that the queue pair is ready."""
        with self._id(handle) as endpoint:
            endpoint.establish()

    def on_disconnect(self, handle: int) -> None:
        """End a connection."""
        with self._id(handle) as endpoint:
            endpoint.disconnect()
