"""Connection management for a device of the verbs backend, driven by the device's own thread."""

from __future__ import annotations

import logging
import random
import secrets
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from ipaddress import ip_address
from typing import Any

from emulator.cm import events
from emulator.cm.gsi import GsiQueuePair
from emulator.cm.manager import ConnectionManager
from emulator.cm.rendezvous import EPHEMERAL_PORTS, address_book, claim_any
from emulator.link.addressing import VirtualAddressing
from emulator.nic.softnic import SoftNic
from emulator.wire import cm
from emulator.wire.gid import gid_halves, gid_ip
from emulator.wire.ip_cm import HEADER_BYTES, IpCmHeader, PortSpace, service_id
from kvlane.base.system.peers import Peer, peer_at_udp
from kvlane.errors import ConfigError, VerbsError
from kvlane.limits import ROCE_V2_UDP_PORT
from kvlane.transport.verbs.enums import Mtu
from kvlane.transport.verbs.protocols import Device, QpEndpoint

_BACKLOG, _READS, _RETRIES, _ACK_TIMEOUT_CODE = 128, 16, 7, 15
_SHARED_WAIT_MS = 5.0
"""Another thread may drive the raw link's NIC, and take a frame just before this one sleeps."""
_DIAL_S = 30.0
_LOOK_EVERY_NS = 1_000_000
_log = logging.getLogger(__name__)


def _connect(qp: Any, gid: bytes, theirs: cm.Req | cm.Rep, own_psn: int, mtu: int) -> None:
    """Each end sends from the PSN that the other has named (IBTA 1.7 section 12.7.31)."""
    qp.endpoint = replace(qp.endpoint, psn=theirs.starting_psn)
    qp.connect(QpEndpoint(gid, ROCE_V2_UDP_PORT, theirs.local_qpn, own_psn, Mtu(mtu).nbytes))


class EmulatedCaller:
    """Implements ``RdmaCaller``."""

    def __init__(self, port: CmPort, request: events.ConnectRequest, peer: Peer) -> None:
        self._port, self._request = port, request
        self.peer = peer
        self.private_data = request.req.private_data[HEADER_BYTES:]
        self.reads = request.req.responder_resources
        self.on_leave: Callable[[], None] = lambda: None
        self._psn: int | None = None
        """The first PSN that this end expects, once its queue pair is connected."""

    def connect(self, qp: Any) -> None:
        """Connect the queue pair."""
        request = self._request
        psn = qp.endpoint.psn
        _connect(qp, request.gid, request.req, psn, request.req.path_mtu)
        self._psn = psn

    def accept(self, qp: Any, private_data: bytes) -> None:
        """Send the REP."""
        if self._psn is None:
            self.connect(qp)
        request = self._request
        psn = self._psn
        assert psn is not None
        reads = min(request.req.initiator_depth, _READS), min(self.reads, _READS)
        rep = cm.Rep(0, 0, qp.endpoint.qp_num, psn, *reads, _RETRIES, private_data=private_data)
        self._port.manager.accept(request.comm_id, rep, time.monotonic_ns())
        self._port.flush()

    def reject(self, private_data: bytes) -> None:
        """Send a REJ, unless the peer has given up."""
        with suppress(VerbsError):
            self._port.manager.reject(self._request.comm_id, private_data, time.monotonic_ns())

    def close(self) -> None:
        """Send a DREQ if the connection is open."""
        self._port.abandon(self._request.comm_id)


class CmPort:
    """A device with queue pair 1. On the udp link it has a GID as those of `kvlane run` do."""

    fd = -1

    def __init__(
        self, device: Device, nic: SoftNic, pd: int, mtu_bytes: int, host: str, *, is_raw: bool
    ) -> None:
        """Take over a device, given with its NIC, protection domain and MTU."""
        self.device, self._mtu_bytes, self._host = device, mtu_bytes, ip_address(host)
        self.port, self._resources = 0, ExitStack()
        self._resources.callback(device.close)
        self._gsi, self._gid = GsiQueuePair(nic, pd), nic.link.gid
        self._is_raw = is_raw
        self._book = address_book(gids_are_addresses=self._is_raw)
        self.manager = ConnectionManager(random.Random(secrets.randbits(64)))
        self._due_at = self._look_at = 0
        self._callers: deque[EmulatedCaller] = deque()
        self._watchers: dict[int, Callable[[events.CmEvent], None]] = {}

    def listen(self, port: int) -> None:
        """Listen at a port, or at any for 0; close the device and raise ``ConfigError`` if not."""
        place = self._book, PortSpace.TCP, self._host
        try:
            if self._is_raw and not (self._host.is_unspecified or self._host == gid_ip(self._gid)):
                raise VerbsError(f"the NIC has the address {gid_ip(self._gid)}")
            if port:
                claim = self._book.claim(*place[1:], port, self._gid)
            else:
                port, claim = claim_any(*place, self._gid, secrets.randbelow(len(EPHEMERAL_PORTS)))
        except (VerbsError, ConfigError) as error:
            self.close()
            raise ConfigError(
                f"cannot listen at {self._host} port {port} ({error}); choose another address"
            ) from error
        self._resources.callback(claim.release)
        self.manager.listen(service_id(PortSpace.TCP, port), _BACKLOG)
        self.port = port

    def dial(self, qp: Any, port: int, data: bytes, on_leave: Callable[[], None]) -> int:
        """Connect a new queue pair to a listener, or raise ``VerbsError``; return the id."""
        if (gid := self._book.resolve(PortSpace.TCP, self._host, port)) is None:
            raise VerbsError(f"nothing listens at {self._host} port {port}; check the address")
        own, mtu = qp.endpoint, int(Mtu.from_bytes_size(qp.endpoint.mtu_bytes))
        source = gid_ip(self._gid) if self._is_raw else self._host
        path = cm.PathRecord(self._gid, gid, hop_limit=64, local_ack_timeout=_ACK_TIMEOUT_CODE)
        req = cm.Req(0, service_id(PortSpace.TCP, port), own.qp_num, own.psn, path, path_mtu=mtu)
        req = replace(req, responder_resources=_READS, retry_count=_RETRIES)
        header = IpCmHeader(source, self._host, EPHEMERAL_PORTS[0]).emit()
        req = replace(req, rnr_retry_count=_RETRIES, private_data=header + data)
        comm_id, answers = self.manager.connect(req, time.monotonic_ns()), list[events.CmEvent]()
        self._watchers[comm_id], give_up_s = answers.append, time.monotonic() + _DIAL_S
        self.flush()
        while not answers and time.monotonic() < give_up_s:
            if not self.device.progress():
                self.wait(_SHARED_WAIT_MS, -1)
            self.next_caller()
        if not answers or not isinstance(answer := answers[0], events.ConnectResponse):
            self.abandon(comm_id)
            raise VerbsError(f"{self._host} port {port} takes no connection; see its log")
        _connect(qp, gid, answer.rep, own.psn, mtu)
        self.manager.establish(comm_id, time.monotonic_ns())
        self._watchers[comm_id] = lambda _: on_leave()
        self.flush()
        return comm_id

    def next_caller(self) -> EmulatedCaller | None:
        """Handle MADs and timers, and return a new request if there is one."""
        if (now := time.monotonic_ns()) >= self._look_at:
            self._look_at = now + _LOOK_EVERY_NS
            self._take_mads(now)
        return self._callers.popleft() if self._callers else None

    def _take_mads(self, now: int) -> bool:
        if not (arrived := self._gsi.receive()) and now < self._due_at:
            return False
        for gid, mad in arrived:
            self.manager.receive(gid, mad, now)
        self.manager.advance(now)
        for event in self.manager.take_events():
            if isinstance(event, events.ConnectRequest):
                self._greet(event, now)
            elif not isinstance(event, events.Established):
                self._watchers.pop(event.comm_id, lambda _: None)(event)
        self.flush()
        return True

    def _greet(self, request: events.ConnectRequest, now: int) -> None:
        if (
            request.req.path_mtu not in list(Mtu)
            or Mtu(request.req.path_mtu).nbytes > self._mtu_bytes
        ):
            _log.warning("%s proposes a larger MTU than this NIC's", gid_ip(request.gid))
            self.manager.reject(request.comm_id, b"", now, cm.RejectReason.INVALID_PATH_MTU)
            return
        self._callers.append(caller := EmulatedCaller(self, request, self._peer_of(request.gid)))
        self._watchers[request.comm_id] = lambda _: caller.on_leave()

    def _peer_of(self, gid: bytes) -> Peer:
        """On the udp link a GID names a socket, whose user Linux knows if it is local."""
        bound = (
            None
            if self._is_raw
            else VirtualAddressing().socket_address(*gid_halves(gid), ROCE_V2_UDP_PORT)
        )
        return peer_at_udp(*bound) if bound else Peer(gid_ip(gid))

    def flush(self) -> None:
        """Send the manager's MADs."""
        self._gsi.send(self.manager.take_mads())
        self._due_at = self.manager.next_deadline()

    def abandon(self, comm_id: int) -> None:
        """End a communication in any state."""
        self._watchers.pop(comm_id, None)
        self.manager.abandon(comm_id, time.monotonic_ns())
        self.flush()

    def wait(self, timeout_ms: float, wake_fd: int) -> None:
        """Sleep until there may be work."""
        if not (self._take_mads(now := time.monotonic_ns()) or self._callers):
            timeout_ms = min(timeout_ms, (self._due_at - now) / 1e6)
            self.device.wait(
                min(timeout_ms, _SHARED_WAIT_MS) if self._is_raw else timeout_ms, wake_fd
            )

    def close(self) -> None:
        """Stop listening, and close the device."""
        self._resources.close()
