"""Socket system calls for kernels, and their structs on a 64-bit machine."""

from __future__ import annotations

import errno
import socket

import numpy as np
from numba import types

from kvlane.kernels.jit import as_int, external, kernel
from kvlane.kernels.native.rawmem import accessor, array_accessor, bytes_at
from kvlane.kernels.native.records import Address, dtype_of, field


class Vector:
    """``struct iovec``."""

    base: Address[bytes]
    nbytes: int


VECTOR = dtype_of(Vector)


class Message:
    """``struct mmsghdr``, which begins with a ``struct msghdr``."""

    name: Address[bytes]
    name_bytes: int
    vectors: Address[Vector]
    vector_count: int
    control: Address[Control]
    control_bytes: int
    result_flags: int = field("i4")
    padding: int = field("i4")
    received: int = field("u4")
    more_padding: int = field("u4")


MESSAGE = dtype_of(Message)


class Control:
    """``struct cmsghdr`` with one value of at most four bytes."""

    nbytes: int
    level: int = field("i4")
    kind: int = field("i4")
    value: int = field("i4")
    padding: int = field("i4")


CONTROL = dtype_of(Control)
MESSAGE_BYTES = MESSAGE.itemsize
CONTROL_BYTES = CONTROL.itemsize
CONTROL_HEADER_BYTES = 16
NAME_BYTES = 16
"""``struct sockaddr_in``."""

TRUNCATED = int(socket.MSG_TRUNC)
LINK_IS_FULL = (errno.EAGAIN, errno.ENOBUFS, errno.ENOMEM)

_AF_INET = int(socket.AF_INET)
_PORT_AT = 2
_PORT_AND_ADDRESS_BYTES = 6

message_at = accessor(Message)
vector_at = accessor(Vector)
control_at = accessor(Control)
_ints_at = array_accessor(np.dtype(np.int32))
_shorts_at = array_accessor(np.dtype(np.uint16))

_sendmsg = external("sendmsg", types.int64(types.int32, types.int64, types.int32))
_recvmsg = external("recvmsg", types.int64(types.int32, types.int64, types.int32))
_sendmmsg = external("sendmmsg", types.int32(types.int32, types.int64, types.uint32, types.int32))
_recvmmsg = external(
    "recvmmsg", types.int32(types.int32, types.int64, types.uint32, types.int32, types.int64)
)
_errno_location = external("__errno_location", types.int64())


@kernel
def send_message(fd: int, message: Address[Message]) -> int:
    """Send a MESSAGE; return 0 or the errno."""
    if _sendmsg(int(fd), int(message), 0) >= 0:
        return 0
    return int(_ints_at(Address(_errno_location()), 1)[0])


@kernel
def receive_message(fd: int, message: Address[Message]) -> int:
    """Receive into a MESSAGE; return the datagram's full length even if TRUNCATED, or -1."""
    return int(_recvmsg(int(fd), int(message), TRUNCATED))


@kernel
def send_messages(fd: int, messages: Address[Message], count: int) -> int:
    """Send MESSAGEs until one fails; return the count sent, or -errno if the first fails."""
    sent = int(_sendmmsg(int(fd), int(messages), int(count), 0))
    if sent > 0:
        return sent
    return -int(_ints_at(Address(_errno_location()), 1)[0])


@kernel
def receive_messages(fd: int, messages: Address[Message], count: int) -> int:
    """Receive into MESSAGEs; return the count, or -1. ``received`` gets each full length."""
    return int(_recvmmsg(int(fd), int(messages), int(count), TRUNCATED, 0))


@kernel
def put_name(name: Address[bytes], number: int) -> None:
    """Write a socket (as in ``_addressing_kernels``) as ``struct sockaddr_in``."""
    _shorts_at(name, 1)[0] = _AF_INET
    data = bytes_at(name + _PORT_AT, _PORT_AND_ADDRESS_BYTES)
    data[0] = number >> 8 & 0xFF
    data[1] = number & 0xFF
    for i in range(4):
        data[2 + i] = number >> (40 - 8 * i) & 0xFF


@kernel
def take_name(name: Address[bytes]) -> int:
    """The socket that a ``struct sockaddr_in`` names."""
    data = bytes_at(name + _PORT_AT, _PORT_AND_ADDRESS_BYTES)
    number = 0
    for i in range(4):
        number = number << 8 | as_int(data[2 + i])
    return int(number << 16 | as_int(data[0]) << 8 | as_int(data[1]))


@kernel
def put_control_int(
    controls: Address[Control], index: int, level: int, kind: int, value: int
) -> None:
    """Write a control message with an ``int``."""
    control = control_at(controls, index)
    control.nbytes = CONTROL_HEADER_BYTES + 4
    control.level = level
    control.kind = kind
    control.value = value


@kernel
def put_control_short(
    controls: Address[Control], index: int, level: int, kind: int, value: int
) -> None:
    """Write a control message with an unsigned 16-bit number."""
    put_control_int(controls, index, level, kind, 0)
    control_at(controls, index).nbytes = CONTROL_HEADER_BYTES + 2
    _shorts_at(controls + index * CONTROL_BYTES + CONTROL_HEADER_BYTES, 1)[0] = value


@kernel
def control_byte(controls: Address[Control], index: int) -> int:
    """Return the value of a one-byte control message."""
    data = bytes_at(controls + index * CONTROL_BYTES + CONTROL_HEADER_BYTES, 1)
    value: int = as_int(data[0])
    return value
