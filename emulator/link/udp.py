"""The udp link: RoCEv2 over an ordinary UDP socket, without privileges.

The socket hides the IP header, which the ICRC covers. Both ends therefore assume Linux's values for
an unconnected socket: identification 0 and "don't fragment". The type of service is real, so
switches can set ECN marks. Segments count the identification up, so a peer that may check the real
header gets none. Such a peer, an HCA or the raw link, needs port 4791 at both ends.

System calls dominate the cost, so frames are batched; see ``emulator.link.batching``.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
from functools import partial
from ipaddress import AddressValueError, IPv4Address
from typing import Any

from emulator.link._socket_kernels import MESSAGE
from emulator.link._udp_kernels import (
    GROUP,
    MAX_MESSAGES,
    MAX_PAYLOAD_BYTES,
    PART,
    UDP_PORT,
    UdpPort,
)
from emulator.link._udp_receive_kernels import RECEIVE, receive_burst
from emulator.link._udp_send_kernels import SEND, send_burst
from emulator.link.addressing import Address, Addressing, MappedAddressing, address_of
from emulator.link.batching import AUTO, choose_batching
from emulator.link.calls import CompiledLink, LinkCalls
from emulator.link.socket_buffer import DEFAULT_BUFFER_BYTES, TRUESIZE_FACTOR, enlarge_buffers
from emulator.wire.frames import Burst
from emulator.wire.gid import gid_of_halves
from kvlane.errors import ConfigError
from kvlane.kernels.native import records
from kvlane.kernels.native.calls import Callbacks
from kvlane.limits import ROCE_V2_UDP_PORT
from kvlane.transport.verbs.records import new_records

__all__ = ["MAX_PAYLOAD_BYTES", "UdpLink"]

# From linux/in.h; the socket module lacks them.
_IP_MTU_DISCOVER = 10
_IP_PMTUDISC_DO = 2

_log = logging.getLogger(__name__)


class UdpLink(CompiledLink):
    """A ``Link`` on one unconnected IPv4 UDP socket."""

    def __init__(
        self,
        host: str,
        port: int = 0,
        *,
        addressing: Addressing | None = None,
        buffer_bytes: int = DEFAULT_BUFFER_BYTES,
        batching: str = AUTO,
    ) -> None:
        """Bind the socket; port 0 picks a free one, and ``MappedAddressing`` is the default. Raise
        ``ConfigError`` for a bad address, or for a ``batching`` that Linux lacks."""
        _check_address(host, port)
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        try:
            self._socket.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_DO)
            granted = enlarge_buffers(self._socket, buffer_bytes)
            self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_RECVTOS, 1)
            _bind(self._socket, host, port)
            chosen = choose_batching(self._socket, batching)
        except BaseException:
            self._socket.close()
            raise
        address: Address = self._socket.getsockname()
        rule = addressing or MappedAddressing()
        hi, lo, self.udp_port, self.source_port = rule.endpoint(address)
        self.gid = gid_of_halves(hi, lo)
        self.gids = (self.gid,)
        self.receive_window_bytes = granted // TRUESIZE_FACTOR
        self._ports = new_records(UDP_PORT, 1)
        self._port = self._ports[0]
        self._port_addr: records.Address[UdpPort] = records.Address(self._ports.ctypes.data)
        self._port.fd = self._socket.fileno()
        self._port.rule = rule.rule
        self._port.gid_hi, self._port.gid_lo, self._port.udp_port = hi, lo, self.udp_port
        self._port.segmentation, self._port.coalescing = chosen[:2]
        if batching == AUTO and address[1] == ROCE_V2_UDP_PORT:
            self._port.unsegmented_port = ROCE_V2_UDP_PORT
        self._group = new_records(GROUP, 1)
        self._port.group = self._group.ctypes.data
        self._add_messages()
        self._callbacks = Callbacks()
        self._port.tell_of_length = self._callbacks.add(partial(_tell_of_length, self._port))
        self._port.tell_of_refusal = self._callbacks.add(partial(_tell_of_refusal, self._port))
        level = logging.DEBUG if chosen.is_best else logging.INFO
        _log.log(level, "udp link %s:%d %s", *address, chosen)
        # Taking the addresses compiles now; a peer could time out if the first frame did it.
        self.calls = LinkCalls(self._port_addr, SEND.address, RECEIVE.address, next_release=0)

    def _add_messages(self) -> None:
        """Allocate the message tables for both directions."""
        self._messages = new_records(MESSAGE, 2 * MAX_MESSAGES)
        self._parts = new_records(PART, 2 * MAX_MESSAGES)
        self._port.outward = self._messages.ctypes.data
        self._port.outward_parts = self._parts.ctypes.data
        self._port.inward = self._port.outward + MAX_MESSAGES * MESSAGE.itemsize
        self._port.inward_parts = self._port.outward_parts + MAX_MESSAGES * PART.itemsize

    @property
    def segmentation(self) -> bool:
        """Whether the link still sends with UDP_SEGMENT."""
        return bool(self._port.segmentation)

    @property
    def coalescing(self) -> bool:
        """Whether the link receives with UDP_GRO."""
        return bool(self._port.coalescing)

    @property
    def lost_sending(self) -> int:
        """Frames that Linux refused for good: no route, too long or forbidden."""
        return int(self._port.lost_sending)

    @property
    def lost_receiving(self) -> int:
        """Received frames that did not fit the burst."""
        return int(self._port.lost_receiving)

    def next_release(self, now: int) -> int | None:  # noqa: ARG002
        """Nothing is held back here."""
        return None

    def fileno(self) -> int:
        """The socket; -1 after ``close``."""
        return self._socket.fileno()

    def counters(self) -> dict[str, int]:
        """Frames lost on this side of the network."""
        return {"link_lost_sending": self.lost_sending, "link_lost_receiving": self.lost_receiving}

    def close(self) -> None:
        """Close the socket."""
        self._port.fd = -1
        self._socket.close()

    def send(self, burst: Burst) -> int:
        """Send frames in order until the socket is full. Other errors lose the frame."""
        return int(send_burst(self._port_addr, burst.address))

    def receive(self, burst: Burst, now: int) -> int:  # noqa: ARG002 (holds nothing back)
        """Receive until the socket is empty or the burst is nearly full."""
        return int(receive_burst(self._port_addr, burst.address))


def _tell_of_length(port: Any, *_: int) -> int:
    """Log the first frame that exceeds the MTU. Kernels call this."""
    _log.warning(
        "packets with %d bytes of UDP payload are too long for the path to %s and are "
        "lost; give this NIC a smaller mtu_bytes (0 fits it to the interface)",
        port.too_long_bytes,
        address_of(int(port.too_long_for))[0],
    )
    return 0


def _tell_of_refusal(port: Any, code: int, peer: int, *_: int) -> int:
    """Log the first fallback from segments to messages. Kernels call this."""
    host, udp_port = address_of(peer)
    _log.warning(
        "Linux refuses UDP_SEGMENT on the path to %s:%d (%s): %s goes by sendmmsg",
        host,
        udp_port,
        os.strerror(code),
        "traffic to this peer" if port.segmentation else "everything",
    )
    return 0


def _check_address(host: str, port: int) -> None:
    try:
        address = IPv4Address(host)
    except AddressValueError:
        raise ConfigError(
            f"udp link: {host!r} is not an IPv4 address; write one such as 127.0.0.1"
        ) from None
    if address.is_unspecified:
        raise ConfigError(
            f"udp link: {host} stands for every address, but peers need one GID; write the "
            f"address that they reach this host by"
        )
    if not 0 <= port <= 0xFFFF:
        raise ConfigError(f"udp link: port {port} is not in 0..65535; 0 takes a free one")


def _bind(udp: socket.socket, host: str, port: int) -> None:
    try:
        udp.bind((host, port))
    except OSError as error:
        hints = {
            errno.EADDRINUSE: "another process has it; stop that one, or choose another port",
            errno.EADDRNOTAVAIL: "no interface of this host has that address",
            errno.EACCES: "ports below 1024 need a privilege; choose a higher one",
        }
        hint = hints.get(error.errno or 0, error.strerror or str(error))
        raise ConfigError(f"udp link: cannot listen on {host}:{port}: {hint}") from error
