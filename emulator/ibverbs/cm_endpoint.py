"""The state behind an ID of librdmacm. The C library owns the queue pair and moves it."""

from __future__ import annotations

import errno
import itertools
import logging
import secrets
import time
from contextlib import nullcontext, suppress
from dataclasses import replace

from emulator.cm import events
from emulator.cm.addresses import SocketAddress, device_of, source_towards
from emulator.cm.endpoint import Endpoint, News, Pending
from emulator.cm.rendezvous import EPHEMERAL_PORTS, Claim
from emulator.cm.states import CmState
from emulator.devices.event_queue import EventQueue
from emulator.roce.attributes import QpAttributes
from emulator.wire.errors import WireError
from emulator.wire.ip_cm import IpCmHeader
from kvlane.errors import VerbsError

_log = logging.getLogger(__name__)
_LISTENER_GRACE_S, _LISTENER_POLL_S = 1.0, 0.005
_ENDED = CmState.REJ_SENT, CmState.SIDR_REP_SENT, CmState.CLOSED
_source_ports = itertools.count(secrets.randbelow(len(EPHEMERAL_PORTS)))
"""A client's port only names it to its peer, so the port needs no claim."""


class ProgramEndpoint(Endpoint):
    """An endpoint with all that only C programs see: both addresses, options, and migration."""

    handle = 0
    """The address of the ID in the program."""
    traffic_class = 0
    reuses_address = False
    is_closed = False
    _ipv6_claim: Claim | None = None

    @property
    def expects_events(self) -> bool:
        """Whether a peer can cause an event."""
        if self._comm_id is None:
            return self._listener is not None
        with self.service.manager() as manager:
            return manager.state(self._comm_id) not in _ENDED

    def reserve(self, local: SocketAddress) -> None:
        """Bind, and keep others from the port. Port 0 becomes a free port."""
        if self.local is not None:
            raise VerbsError("the ID has an address already; create another ID")
        if device_of(local.ip, self.devices) is None:
            usable = self.devices[0].addresses()[0]
            raise OSError(errno.ENODEV, f"no device has the address {local.ip}; use {usable}")
        self.bind(local, "")
        if self.reuses_address and local.port:
            return
        try:
            self._claim_address(local, gid=b"")
        except VerbsError as error:
            self.local = self._service = None
            raise OSError(errno.EADDRINUSE, f"{error}; choose another port") from error

    def aim_at(self, local: SocketAddress | None, remote: SocketAddress) -> None:
        """Choose the source for a peer. ``remote`` stays None if no device reaches the peer."""
        if self.remote is not None or self._listener is not None:
            raise VerbsError("the ID listens or has a peer already; create another ID")
        if self.local is None and local is not None and local.port:
            self.reserve(local)
        ip, port = self.local or local or (None, 0)
        if ip is None or ip.is_unspecified:
            ip = source_towards(remote.ip, self.devices)
        if ip is None or ip.version != remote.ip.version or not device_of(ip, self.devices):
            _log.warning(
                "resolve_addr is refused: no device reaches %s from %s; use the address %s",
                remote.ip,
                ip or "any address",
                self.devices[0].addresses()[0] if self.devices else "of a device",
            )
            return
        port = port or EPHEMERAL_PORTS[next(_source_ports) % len(EPHEMERAL_PORTS)]
        self.bind(SocketAddress(ip, port), "")
        self.remote = remote._replace(ip=ip) if remote.ip.is_unspecified else remote

    def peer_gid(self) -> bytes:
        """Return the peer's GID, which is empty while it is unknown."""
        if self._terms is not None:
            return self._terms.gid
        if self.remote is None:
            return b""
        return self.service.addresses.resolve(self.space, *self.remote) or b""

    def await_listener(self) -> None:
        """Wait briefly until the peer listens.

        Linux starts a listener in microseconds, and programs such as perftest rely on that.
        """
        end_s = time.monotonic() + _LISTENER_GRACE_S
        while self.remote is not None and not self.peer_gid() and time.monotonic() < end_s:
            time.sleep(_LISTENER_POLL_S)

    def attributes(self, state: int) -> tuple[QpAttributes, int]:
        """Return the attributes and mask that move a queue pair to ``state``."""
        attr, mask = super().attributes(state)
        if any(attr.ah.dgid):
            attr.ah = replace(attr.ah, traffic_class=self.traffic_class)
        return attr, mask

    def move_to(self, queue: EventQueue[Pending]) -> None:
        """Send waiting and later events to another channel."""
        with self.service.manager() if self.is_bound else nullcontext():
            family = {self, *self._children.values()}
            moved: list[Pending] = []

            def collect(pending: Pending) -> bool:
                if pending[0] in family:
                    moved.append(pending)
                return pending[0] in family

            self.events.discard(collect)
            for pending in moved:
                queue.put(pending)
            for member in family:
                member.events = queue

    def close(self) -> None:
        """Abandon the connection or stop listening, and discard the waiting events."""
        if not self.is_closed:
            self.is_closed = True
            super().close()
            self.events.discard(lambda pending: pending[0] is self)

    def _claim_address(self, local: SocketAddress, gid: bytes) -> None:
        """Claim both sides of ``::``."""
        first, *others = self._served_ips(local.ip)
        super()._claim_address(local._replace(ip=first), gid)
        assert self.local is not None
        self.local = self.local._replace(ip=local.ip)
        try:
            if others:
                self._ipv6_claim = self.service.addresses.claim(self.space, *self.local, gid)
        except VerbsError:
            self._release()
            raise

    def _release(self) -> None:
        super()._release()
        if self._ipv6_claim is not None:
            self._ipv6_claim.release()
            self._ipv6_claim = None

    def _requested(self, event: events.ConnectRequest | events.ServiceRequest) -> News:
        assert self.local is not None
        with self.service.manager() as manager:
            manager.detach(event.comm_id)
        device = self.devices[self.port.device.index]
        self.local = self.local._replace(ip=device.addresses()[0])
        with suppress(WireError):
            header = IpCmHeader.parse(event.req.private_data)
            self.remote = SocketAddress(header.source, header.source_port)
            if not header.destination.is_unspecified:
                self.local = self.local._replace(ip=header.destination)
        return super()._requested(event)
