"""The raw link's sockets: a filtered packet socket, and UDP sockets that hold port 4791."""

from __future__ import annotations

import ctypes
import errno
import os
import socket
import struct
from collections.abc import Sequence
from typing import Any

import numpy as np

from emulator.link._raw_kernels import HEADER_ROOM_BYTES, VECTORS_PER_MESSAGE
from emulator.link._socket_kernels import MESSAGE, VECTOR
from emulator.link.netlink import Interface, IpAddress
from emulator.link.socket_buffer import TRUESIZE_FACTOR, enlarge_buffers
from kvlane.errors import ConfigError
from kvlane.limits import ROCE_V2_UDP_PORT
from kvlane.transport.verbs.records import new_records

# Opcodes from linux/bpf_common.h: absolute loads, comparisons with a constant, return.
_LOAD_WORD = 0x20
_LOAD_HALF = 0x28
_LOAD_BYTE = 0x30
_EQUAL = 0x15
_ANY_BIT = 0x45
_RETURN = 0x06

_PACKET_TYPE = 0xFFFFF000 + 4
"""Pseudo-offset of the packet type: SKF_AD_OFF + SKF_AD_PKTTYPE in linux/filter.h."""
_TO_THIS_HOST = 0
"""PACKET_HOST: unicast to this host, which excludes the frames that it sends."""
_SO_ATTACH_FILTER = 26
"""From asm-generic/socket.h; the socket module lacks it."""
_WHOLE_PACKET = 0x40000
_INSTRUCTION = struct.Struct("@HBBI")
_PROGRAM = struct.Struct("@HxxxxxxP")


Instruction = tuple[int, int, int, int]
"""Classic BPF: opcode, instructions to skip if true, instructions to skip if false, operand."""
ROCE_ONLY = (
    (_LOAD_WORD, 0, 0, _PACKET_TYPE),
    (_EQUAL, 0, 17, _TO_THIS_HOST),
    (_LOAD_HALF, 0, 0, 12),  # EtherType
    (_EQUAL, 1, 0, 0x0800),
    (_EQUAL, 9, 14, 0x86DD),
    (_LOAD_BYTE, 0, 0, 14),  # IPv4 without options
    (_EQUAL, 0, 12, 0x45),
    (_LOAD_BYTE, 0, 0, 23),  # protocol
    (_EQUAL, 0, 10, socket.IPPROTO_UDP),
    (_LOAD_HALF, 0, 0, 20),  # not a fragment
    (_ANY_BIT, 8, 0, 0x3FFF),
    (_LOAD_HALF, 0, 0, 36),  # destination port
    (_EQUAL, 0, 6, ROCE_V2_UDP_PORT),
    (_RETURN, 0, 0, _WHOLE_PACKET),
    (_LOAD_BYTE, 0, 0, 20),  # IPv6: next header
    (_EQUAL, 0, 3, socket.IPPROTO_UDP),
    (_LOAD_HALF, 0, 0, 56),  # destination port
    (_EQUAL, 0, 1, ROCE_V2_UDP_PORT),
    (_RETURN, 0, 0, _WHOLE_PACKET),
    (_RETURN, 0, 0, 0),  # every failed check jumps here
)
NOTHING = ((_RETURN, 0, 0, 0),)

_EVERY_PROTOCOL = 0x0003
"""ETH_P_ALL of linux/if_ether.h; the filter takes IPv4 and IPv6."""
_libc = ctypes.CDLL(None, use_errno=True)
_libc.sendmmsg.argtypes = (ctypes.c_int, ctypes.c_void_p, ctypes.c_uint, ctypes.c_int)
_libc.recvmmsg.argtypes = (*_libc.sendmmsg.argtypes, ctypes.c_void_p)


def attach_filter(any_socket: socket.socket, program: Sequence[Instruction]) -> None:
    """Let a socket receive only what the program accepts."""
    code = b"".join(_INSTRUCTION.pack(*instruction) for instruction in program)
    buffer = ctypes.create_string_buffer(code, len(code))
    option = _PROGRAM.pack(len(program), ctypes.addressof(buffer))
    any_socket.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, option)


class PacketSocket:
    """Sends and receives whole Ethernet frames by ``sendmmsg`` and ``recvmmsg``."""

    def __init__(self, interface: str, buffer_bytes: int) -> None:
        """Open the socket; raise ``ConfigError`` without CAP_NET_RAW."""
        if struct.calcsize("P") != 8:
            raise ConfigError("raw link: it needs a 64-bit machine; use the udp link")
        try:
            # Protocol 0 receives nothing, so no frame arrives before the filter is attached.
            self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
        except PermissionError:
            raise ConfigError(
                "raw link: packet sockets need the privilege CAP_NET_RAW; run as root, or in a "
                "unit with AmbientCapabilities=CAP_NET_RAW, or use the udp link"
            ) from None
        try:
            granted = enlarge_buffers(self._socket, buffer_bytes)
            attach_filter(self._socket, ROCE_ONLY)
            self._socket.bind((interface, _EVERY_PROTOCOL))
        except BaseException:
            self._socket.close()
            raise
        self.window_bytes = granted // TRUESIZE_FACTOR
        """Bytes of frames that are sure to fit the receive buffer."""

    def fileno(self) -> int:
        """The descriptor; -1 after ``close``."""
        return self._socket.fileno()

    def close(self) -> None:
        """Close."""
        self._socket.close()

    def send(self, messages: int, count: int) -> tuple[int, int]:
        """Send the messages at an address; return the count sent, and the errno or 0."""
        sent: int = _libc.sendmmsg(self.fileno(), messages, count, socket.MSG_DONTWAIT)
        return (sent, 0) if sent >= 0 else (0, ctypes.get_errno())

    def receive(self, messages: int, count: int) -> int:
        """Receive into the messages at an address; return the count, which is 0 on errors."""
        received: int = _libc.recvmmsg(self.fileno(), messages, count, socket.MSG_DONTWAIT, None)
        return max(0, received)


class FrameOutbox:
    """Buffers for ``sendmmsg``, entered in the ``PORT`` record: messages, vectors and headers."""

    def __init__(self, frames: int, port: Any) -> None:
        self.frames = frames
        self.messages = new_records(MESSAGE, frames)
        self.fates = np.zeros(frames, np.int64)
        self.wire = np.zeros(frames, np.int64)
        self._headers = np.zeros(frames * HEADER_ROOM_BYTES, np.uint8)
        self._vectors = _vectors(self.messages, VECTORS_PER_MESSAGE)
        port.messages, port.vectors = self.messages.ctypes.data, self._vectors.ctypes.data
        port.headers = self._headers.ctypes.data
        port.fates, port.wire = self.fates.ctypes.data, self.wire.ctypes.data


class Inbox:
    """Messages and vectors for ``recvmmsg``, entered in the ``PORT`` record."""

    def __init__(self, entries: int, port: Any) -> None:
        self.entries = entries
        self.messages = new_records(MESSAGE, entries)
        self._vectors = _vectors(self.messages, 1)
        port.inbox = self.messages.ctypes.data


def _vectors(messages: Any, per_message: int) -> Any:
    """Allocate vectors, and point each message at its own."""
    vectors = new_records(VECTOR, len(messages) * per_message)
    step = per_message * VECTOR.itemsize
    messages.vectors[:] = vectors.ctypes.data + step * np.arange(len(messages))
    messages.vector_count[:] = per_message
    return vectors


def error_text(code: int) -> str:
    """Explain the errno of a frame that could not be sent."""
    if code == errno.EMSGSIZE:
        return "it is longer than the interface's MTU"
    return os.strerror(code)


class PortClaim:
    """UDP sockets that hold port 4791 on every address of an interface and receive nothing.

    They stop Linux from answering "port unreachable", and keep other NICs off these addresses.
    """

    def __init__(self, interface: Interface) -> None:
        """Bind the sockets; raise ``ConfigError`` if the port is in use."""
        self._sockets: list[socket.socket] = []
        self.by_version: dict[int, socket.socket] = {}
        """One socket per IP version, for the datagrams that trigger ARP and NDP."""
        try:
            for address in interface.addresses:
                claimed = self._claim(interface, address)
                self.by_version.setdefault(address.version, claimed)
        except BaseException:
            self.close()
            raise

    def _claim(self, interface: Interface, address: IpAddress) -> socket.socket:
        is_ipv4 = address.version == 4
        claimed = socket.socket(socket.AF_INET if is_ipv4 else socket.AF_INET6, socket.SOCK_DGRAM)
        self._sockets.append(claimed)
        claimed.setblocking(False)
        attach_filter(claimed, NOTHING)
        scope = () if is_ipv4 else (0, interface.index if address.is_link_local else 0)
        try:
            claimed.setsockopt(
                socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.name.encode() + b"\0"
            )
            claimed.bind((str(address), ROCE_V2_UDP_PORT, *scope))
        except OSError as error:
            raise ConfigError(_refusal(interface, address, error)) from error
        return claimed

    def close(self) -> None:
        """Release the port."""
        for claimed in self._sockets:
            claimed.close()


def _refusal(interface: Interface, address: IpAddress, error: OSError) -> str:
    about = f"raw link: cannot hold UDP port {ROCE_V2_UDP_PORT} of {address} on {interface.name}"
    if error.errno == errno.EADDRINUSE:
        return f"{about}: another NIC, emulated or soft-RoCE, has it; use one of them only"
    return f"{about}: {error.strerror}"
