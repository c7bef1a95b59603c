"""A listener of librdmacm for the queue pairs of a ``HardwareDevice``.

It calls the library directly, because the events of pyverbs do not say which ID they concern.
"""

from __future__ import annotations

import ctypes
import os
import socket
import struct
from collections.abc import Callable
from contextlib import ExitStack
from ctypes import POINTER, byref, c_char_p, c_int, c_uint8, c_uint32, c_void_p
from ipaddress import ip_address
from typing import Any

from kvlane.base.system.peers import Peer, plain_address
from kvlane.errors import ConfigError, VerbsError
from kvlane.limits import ROCE_V2_UDP_PORT
from kvlane.transport.hardware.device import HardwareDevice
from kvlane.transport.hardware.port import OpenPort
from kvlane.transport.hardware.queue_pair import HardwareQp
from kvlane.transport.verbs.enums import Mtu, QpState
from kvlane.transport.verbs.protocols import QpEndpoint
from kvlane.transport.verbs.structs import IbvContext, IbvDevice, IbvQpAttr

_TCP_SPACE, _BACKLOG, _READS, _RETRIES = 0x0106, 128, 16, 7
_CONNECT_REQUEST, _ESTABLISHED = 4, 9
_DESTINATION_AT = 160
"""The offset of ``route.addr.dst_addr``, behind four pointers and a ``sockaddr_storage``."""


class ForeignAddressError(ConfigError):
    """The listener's address belongs to another RDMA device, which ``owner`` names."""

    owner = ""


class _Terms(ctypes.Structure):
    """``struct rdma_conn_param``."""

    _fields_ = (
        ("private_data", c_void_p),
        ("private_data_len", c_uint8),
        ("responder_resources", c_uint8),
        ("initiator_depth", c_uint8),
        ("flow_control", c_uint8),
        ("retry_count", c_uint8),
        ("rnr_retry_count", c_uint8),
        ("srq", c_uint8),
        ("qp_num", c_uint32),
    )


class _Event(ctypes.Structure):
    """The start of ``struct rdma_cm_event``."""

    _fields_ = (
        ("id", c_void_p),
        ("listen_id", c_void_p),
        ("event", c_int),
        ("status", c_int),
        ("terms", _Terms),
    )


def _require(result: int, doing: str) -> None:
    if result:
        raise VerbsError(f"{doing} has failed: {os.strerror(ctypes.get_errno())}")


def _socket_address(host: str, port: int) -> bytes:
    address = ip_address(host)
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    flow = bytes(4 if address.version == 6 else 0)
    return (struct.pack("=H", family) + port.to_bytes(2, "big") + flow + address.packed).ljust(
        28, b"\0"
    )


def _peer_of(cm_id: int) -> Peer:
    """Read the peer's ``sockaddr`` from an ``rdma_cm_id``; no NIC tells a user."""
    address = ctypes.string_at(cm_id + _DESTINATION_AT, 24)
    is_ipv6 = struct.unpack_from("=H", address)[0] == socket.AF_INET6
    return Peer(plain_address(address[8:] if is_ipv6 else address[4:8]))


class HardwareCaller:
    """Implements ``RdmaCaller``."""

    def __init__(self, library: Any, event: _Event, forget: Callable[[int], object]) -> None:
        self._library, self._id, self._forget = library, c_void_p(event.id), forget
        self.peer = _peer_of(event.id)
        terms = event.terms
        self.private_data = ctypes.string_at(terms.private_data or 0, terms.private_data_len)
        # librdmacm has swapped both counts, so that they fit the call that accepts.
        self.reads, self._answered_reads = int(terms.initiator_depth), terms.responder_resources
        self.on_leave: Callable[[], None] = lambda: None
        self._is_connected = False

    def _attributes(self, state: QpState) -> IbvQpAttr:
        attributes, mask = IbvQpAttr(qp_state=state), c_int()
        result = self._library.rdma_init_qp_attr(self._id, byref(attributes), byref(mask))
        _require(result, "connecting")
        return attributes

    def connect(self, qp: HardwareQp) -> None:
        """Connect the queue pair by the negotiated attributes."""
        path = self._attributes(QpState.RTR)
        route, mtu_bytes = path.ah_attr.grh, Mtu(path.path_mtu).nbytes
        qp.answer_from(route.sgid_index, self._attributes(QpState.RTS).sq_psn)
        # Within an InfiniBand subnet the path has no GID, and this end's stands for the subnet.
        gid = bytes(route.dgid) if path.ah_attr.is_global else qp.endpoint.gid
        lid = path.ah_attr.dlid if qp.endpoint.lid else 0
        peer = gid, ROCE_V2_UDP_PORT, path.dest_qp_num, path.rq_psn, mtu_bytes
        qp.connect(QpEndpoint(*peer, lid=lid))
        self._is_connected = True

    def accept(self, qp: HardwareQp, private_data: bytes) -> None:
        """Answer the peer."""
        if not self._is_connected:
            self.connect(qp)
        reads = min(self._answered_reads, self.reads, _READS), min(self.reads, _READS)
        data = ctypes.cast(c_char_p(private_data), c_void_p), len(private_data)
        terms = _Terms(*data, *reads, 1, 0, _RETRIES, 0, qp.endpoint.qp_num)
        _require(self._library.rdma_accept(self._id, byref(terms)), "accepting a connection")

    def reject(self, private_data: bytes) -> None:
        """Refuse the request, unless the peer has given up."""
        self._library.rdma_reject(self._id, private_data, c_uint8(len(private_data)))

    def close(self) -> None:
        """Destroy the ID, which disconnects."""
        self._forget(self._id.value or 0)
        self._library.rdma_destroy_id(self._id)


class HardwareListener:
    """Implements ``Listener``; the address must be one of the device's. It listens again whenever
    the device's port has been opened again."""

    failure = ""

    def __init__(self, device: HardwareDevice, host: str, port: int) -> None:
        """Listen, or close the device and raise ``ConfigError``."""
        self.device, self._callers = device, dict[int, HardwareCaller]()
        self._host = host
        self.port = port
        self._id = c_void_p()
        with ExitStack() as undo:
            undo.callback(device.close)
            try:
                self._open_channel(undo)
                undo.callback(self.suspend)
                device.port.add_user(self)
                undo.callback(device.port.remove_user, self)
            except (OSError, VerbsError) as error:
                raise ConfigError(
                    f"cannot listen at {host} port {port} ({error}); install librdmacm, load the "
                    f"module rdma_ucm, and name an address of the RDMA device with a free port"
                ) from error
            self._resources = undo.pop_all()

    def _open_channel(self, undo: ExitStack) -> None:
        library = self._library = ctypes.CDLL("librdmacm.so.1", use_errno=True)
        library.rdma_create_event_channel.restype = POINTER(c_int)
        library.rdma_get_src_port.restype = ctypes.c_uint16
        channel = self._channel = library.rdma_create_event_channel()
        _require(not channel, "opening the connection manager")
        undo.callback(library.rdma_destroy_event_channel, channel)
        self.fd = int(channel[0])
        os.set_blocking(self.fd, False)

    def resume(self, _opened: OpenPort) -> None:
        """Listen with a new ID, because one that is bound to a card ends with its reset."""
        library, own = self._library, self._id
        created = library.rdma_create_id(self._channel, byref(own), None, _TCP_SPACE)
        _require(created, "creating an ID")
        _require(library.rdma_bind_addr(own, _socket_address(self._host, self.port)), "binding")
        self._require_own(own, self._host)
        _require(library.rdma_listen(own, _BACKLOG), "listening")
        self.port = socket.ntohs(library.rdma_get_src_port(own))

    def suspend(self) -> None:
        """Stop listening."""
        own, self._id = self._id, c_void_p()
        if own:
            self._library.rdma_destroy_id(own)

    def _require_own(self, bound: c_void_p, host: str) -> None:
        """Raise ``ForeignAddressError`` if the ID is bound to another device."""
        # An rdma_cm_id begins with its device's context, or with null for a wildcard.
        if not (context := ctypes.cast(bound, POINTER(c_void_p))[0]):
            return
        owner = IbvDevice.from_address(IbvContext.from_address(context).device).name.decode()
        if owner != self.device.options.device:
            error = ForeignAddressError(
                f"{host} is an address of {owner}; name that device in device.options.device, or "
                f"listen at an address of {self.device.options.device}"
            )
            error.owner = owner
            raise error

    def next_caller(self) -> HardwareCaller | None:
        """Handle events until one is a new request."""
        found = POINTER(_Event)()
        while self._library.rdma_get_cm_event(self._channel, byref(found)) == 0:
            kind, concerned = found[0].event, found[0].id
            if kind == _CONNECT_REQUEST:
                self._callers[concerned] = HardwareCaller(
                    self._library, found[0], self._callers.pop
                )
            self._library.rdma_ack_cm_event(found)  # or destroying the ID would wait for ever
            if kind == _CONNECT_REQUEST:
                return self._callers[concerned]
            if kind != _ESTABLISHED and concerned in self._callers:
                self._callers[concerned].on_leave()
        return None

    def wait(self, timeout_ms: float, wake_fd: int) -> None:
        """Sleep as the device does."""
        self.device.wait(timeout_ms, wake_fd)

    def close(self) -> None:
        """Stop listening, and close the device."""
        self._resources.close()
