"""A queue pair of a TCP device, from its creation to the close of its socket."""

from __future__ import annotations

import fcntl
import secrets
import socket
import struct
import termios
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import numpy as np

from kvlane.errors import QueueFullError, VerbsError
from kvlane.kernels.native.calls import Exported
from kvlane.limits import MAX_TCP_READS, ROCE_V2_UDP_PORT
from kvlane.transport.tcp import _verb_kernels as kernels
from kvlane.transport.tcp import greeting, libssl
from kvlane.transport.tcp.core import DeviceCore
from kvlane.transport.tcp.records import BATCH_PARTS, HEADER, PART, QUEUE_PAIR, RANGE, Phase
from kvlane.transport.verbs.calls import PostResult
from kvlane.transport.verbs.enums import Mtu, QpState
from kvlane.transport.verbs.protocols import QpEndpoint, QpOptions, require_same_protection
from kvlane.transport.verbs.records import RECV_WR, SEND_WR, WC, RecordArray
from kvlane.transport.verbs.transports import TCP_GID_PREFIX

_TCP_NOTSENT_LOWAT, _TCP_RTO_MIN_US = 25, 45
"""Linux's numbers, since Python may lack the names. The second option came with Linux 6.15."""
_LEAST_RTO_US = 50_000
"""A lost retransmission stalls a flow for so long instead of 200 ms. A delayed ACK takes 40 ms."""
_KEY_HALF_BYTES = 16
_ACK_TIMEOUT_UNIT_NS = 4096
_PATIENCE = 16
"""TCP backs off after losses, so a peer gets this many times as long as RDMA's retries take."""
_UNACKNOWLEDGED_MS = 20_000
"""Linux ends a connection whose path has been dead for so long."""
_SENDS_COMMANDS = 1
_SERVES_COMMANDS = 2
"""The bits of an endpoint's ``psn``. Release 0.3.0 sends 0, and ignores them."""
_UNSENT_BYTES = 1 << 20
"""The most that an agent leaves to Linux ahead of the link. A response waits behind it."""
_LAST_DATA_RECV = struct.Struct("52xI")
"""The milliseconds since data last came, in ``struct tcp_info``."""
_NO_LINGER = struct.pack("ii", 1, 0)
"""A close discards unsent bytes, so that a transfer which was given up cannot arrive later."""


def _queues(options: QpOptions) -> Mapping[str, Any]:
    return {
        "sends": np.zeros(options.max_send_wr, SEND_WR),
        "receives": np.zeros(options.max_recv_wr, RECV_WR),
        "arrivals": np.zeros(options.max_recv_wr, WC),
        "reads": np.zeros(MAX_TCP_READS, RANGE),
        "headers": np.zeros(BATCH_PARTS, HEADER),
        "parts": np.zeros(BATCH_PARTS, PART),
        "part_keys": np.zeros(BATCH_PARTS, np.int64),
        "header": np.zeros(1, HEADER),
        "next_header": np.zeros(1, HEADER),
    }


def _is_host_and_agent(host: QpEndpoint, agent: QpEndpoint) -> bool:
    return bool(host.psn & _SENDS_COMMANDS and agent.psn & _SERVES_COMMANDS)


class TcpQp:
    """Both ends ``connect``, and then one of them calls ``dial``. Requests wait until then."""

    def __init__(
        self,
        core: DeviceCore,
        siblings: dict[bytes, TcpQp],
        cq: int,
        options: QpOptions,
        traffic_class: int,
    ) -> None:
        """The caller holds the device. ``siblings`` has its open queue pairs by their GIDs."""
        self._core = core
        self._siblings = siblings
        self._traffic_class = traffic_class
        self._remote_gid = b""
        self._stream: socket.socket | None = None
        self._tls: libssl.TlsConnection | None = None
        if options.protected:
            for name, address in libssl.function_addresses().items():
                core.record[name] = address
        self.handle = core.new_handle(core.free_row(core.qps, "queue pairs"))
        # TCP has no use for a port and an MTU, but the control plane requires them.
        self.endpoint = QpEndpoint(
            gid=TCP_GID_PREFIX + secrets.token_bytes(8),
            udp_port=ROCE_V2_UDP_PORT,
            qp_num=self.handle,
            psn=_SENDS_COMMANDS * options.sends_commands
            | _SERVES_COMMANDS * options.serves_commands,
            mtu_bytes=Mtu.MTU_4096.nbytes,
            psp=secrets.token_bytes(_KEY_HALF_BYTES) if options.protected else b"",
        )
        records = np.zeros(1, QUEUE_PAIR)
        self.record, self.address = records[0], int(records.ctypes.data)
        self._arrays = _queues(options)
        self._fill_record(cq, options)
        siblings[self.endpoint.gid] = self
        core.set_qp(self.handle, self.address)

    def _fill_record(self, cq: int, options: QpOptions) -> None:
        record = self.record
        for name, array in self._arrays.items():
            record[name] = array.ctypes.data
        record["handle"] = self.handle
        record["cq"] = cq
        record["state"] = QpState.INIT
        record["send_depth"] = options.max_send_wr
        record["receive_depth"] = options.max_recv_wr
        record["framed_at"] = time.monotonic_ns()
        if options.ack_timeout_code:
            timeout_ns = _ACK_TIMEOUT_UNIT_NS << options.ack_timeout_code
            record["patience_ns"] = _PATIENCE * timeout_ns * (options.retry_count + 1)

    @property
    def state(self) -> QpState:
        """The state now."""
        return QpState(int(self.record["state"]))

    def connect(self, remote: QpEndpoint) -> None:
        """Move from INIT to RTS. Two queue pairs of one device need no ``dial``."""
        own = self.endpoint
        with self._core.lock:
            if self.state is not QpState.INIT:
                raise VerbsError("the queue pair is closed, or connected already")
            if not remote.gid.startswith(TCP_GID_PREFIX):
                raise VerbsError("the peer's queue pair is not on TCP; use tcp at both ends")
            require_same_protection(own, remote)
            if own.psp:
                self._start_tls(remote)
            self._remote_gid = remote.gid
            self.record["pushes"] = _is_host_and_agent(own, remote)
            self.record["completes_when_sent"] = _is_host_and_agent(remote, own)
            self.record["state"] = QpState.RTS
            greeting.awaited[greeting.greeting_of(remote.gid, own.gid)] = self.attach
            sibling = self._siblings.get(remote.gid)
            if sibling is not None and sibling._remote_gid == own.gid:
                near, far = socket.socketpair()
                self.attach(near)
                sibling.attach(far)

    def _start_tls(self, remote: QpEndpoint) -> None:
        if len(remote.psp) != _KEY_HALF_BYTES:
            raise VerbsError(f"the peer's key has {len(remote.psp)} bytes; send {_KEY_HALF_BYTES}")
        client, server = sorted((self.endpoint, remote), key=lambda end: end.gid)
        self._tls = libssl.TlsConnection(client.psp + server.psp, is_client=server is remote)
        self.record["tls"] = self._tls.address
        self.record["ciphertext"] = self._tls.ciphertext

    def dial(self, address: str, timeout_ms: float) -> None:
        """Open the connection to the peer's ``host:port``, or raise ``VerbsError``. This blocks."""
        own = greeting.greeting_of(self.endpoint.gid, self._remote_gid)
        self.attach(greeting.dial(address, own, timeout_ms, lambda: self.state is QpState.RTS))

    def attach(self, stream: socket.socket) -> None:
        """Take over a connected socket. It is closed if the queue pair needs none any more."""
        with self._core.lock:
            self._stop_awaiting()
            if self.state is not QpState.RTS or self._stream is not None:
                stream.close()
                return
            self._stream = stream
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
            with suppress(OSError):  # local sockets lack these options, and older Linux the last
                stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _UNACKNOWLEDGED_MS)
                stream.setsockopt(socket.IPPROTO_IP, socket.IP_TOS, self._traffic_class)
                if stream.family == socket.AF_INET6:
                    stream.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_TCLASS, self._traffic_class)
                if self.record["completes_when_sent"]:
                    stream.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, _UNSENT_BYTES)
                stream.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MIN_US, _LEAST_RTO_US)
            self.record["fd"] = stream.fileno()
            self.record["is_writable"] = 1
            self.record["phase"] = Phase.HANDSHAKE if self._tls else Phase.OPEN
            self._core.wake_waiters()

    def spare_acks(self) -> None:
        """Let SENDs complete when they are sent, for a peer in this process."""
        self.record["completes_when_sent"] = 1

    def is_lost(self, silent_ms: int) -> bool:
        """Whether the stream has ended, or has brought nothing for ``silent_ms`` (0 = any time)."""
        has_ended = self.state is not QpState.RTS or self.record["phase"] == Phase.ENDED
        return bool(has_ended or self.is_silent(silent_ms))

    def is_silent(self, silent_ms: int) -> bool:
        """Whether the stream has brought nothing for ``silent_ms``; never for 0."""
        if not silent_ms or self._stream is None:
            return False
        facts = self._stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA_RECV.size)
        return bool(_LAST_DATA_RECV.unpack(facts)[0] > silent_ms)

    def post_recv(self, requests: RecordArray) -> None:
        """Post receives."""
        self._post(kernels.POST_RECV, requests)

    def post_send(self, requests: RecordArray) -> None:
        """Post sends; their first frames leave before this returns."""
        self._post(kernels.POST_SEND, requests)

    def _post(self, verb: Exported, requests: RecordArray) -> None:
        requests = np.ascontiguousarray(requests)
        result = self._core.run(verb, self.handle, requests.ctypes.data, len(requests))
        if result == PostResult.QUEUE_FULL:
            raise QueueFullError(f"the queue has no room for {len(requests)} requests")

    def shift_payload(self, distances: Mapping[int, int]) -> None:
        """Follow memory that has moved: ``distances`` has the bytes for each key."""
        self.record["target"] += distances.get(int(self.record["target_key"]), 0)
        keys = self._arrays["part_keys"].tolist()
        self._arrays["parts"]["address"] += [distances.get(key, 0) for key in keys]

    def is_sending(self) -> bool:
        """Whether ``close`` would discard bytes that the peer's machine has not acknowledged."""
        with self._core.lock:
            is_open = self.state is QpState.RTS and self.record["phase"] == Phase.OPEN
            if self._stream is None or not is_open:
                return False
            queued = fcntl.ioctl(self._stream, termios.TIOCOUTQ, bytes(4))
            return bool(self.record["part_count"]) or any(queued)

    def rouse_peer(self) -> None:
        """Do nothing: a segment for that would cost more time than it saves."""

    def close(self) -> None:
        """Destroy the queue pair. Only this process copies, so no byte lands afterwards."""
        with self._core.lock:
            if self.state is QpState.RESET:
                return
            self._core.set_qp(self.handle, 0)
            self._core.buffers.reclaim(self.handle)
            self.record["state"] = QpState.RESET
            del self._siblings[self.endpoint.gid]
            self._stop_awaiting()
            if self._stream is not None:
                self._stream.close()
            if self._tls is not None:
                self._tls.close()

    def leave_to_parent(self) -> None:
        """Close a forked child's copy. A thread of the parent may have been inside OpenSSL."""
        self._tls = None
        self.close()

    def _stop_awaiting(self) -> None:
        greeting.awaited.pop(greeting.greeting_of(self._remote_gid, self.endpoint.gid), None)
