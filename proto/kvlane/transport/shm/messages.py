"""Messages between devices of one host, and the names of their sockets."""

from __future__ import annotations

import os
import secrets
import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from kvlane.transport.verbs.transports import SHM_GID_PREFIX

NAME_PREFIX = b"kvlane-pcie-"
_BELL = b"-bell"
_SENDER = b"-also-"
_SENDER_DIGITS = 16
_MESSAGE = struct.Struct("<8sqqqq")
_MAGIC = b"kvlane\0\3"
MESSAGE_BYTES = _MESSAGE.size


class MessageKind(IntEnum):
    """Kinds of control message, with the meaning of their three numbers."""

    CONNECT = 1
    """Sender's queue pair, receiver's queue pair, board address. Files: channel and board,
    and in a directory also the sender's pidfd."""
    MAP = 2
    """ID of an allocation. File: its memory."""
    UNMAP = 3
    """ID of a freed allocation."""
    REFUSE = 4
    """The two queue pair numbers of the refused CONNECT, and the ``Refusal``."""


class Refusal(IntEnum):
    """Reasons for refusing a CONNECT."""

    NO_SUCH_QP = 1
    TAKEN = 2
    TOO_MANY_OFFERS = 3
    NO_DESCRIPTORS = 4
    NO_CAPACITY = 5
    BAD_MEMORY = 6
    UNSEEN = 7
    GIVEN_UP = 8
    OTHER_USER = 9


REFUSAL_TEXTS = {
    Refusal.NO_SUCH_QP: "the queue pair is closed",
    Refusal.TAKEN: "the queue pair is connected with another one",
    Refusal.TOO_MANY_OFFERS: "too many peers are waiting for a queue pair that is not connected"
    " yet; connect its own end",
    Refusal.NO_DESCRIPTORS: "descriptors were lost on the way, since the receiving process has "
    "none left; raise its limit (ulimit -n)",
    Refusal.NO_CAPACITY: "a limit of the receiving device or process is reached; its log has the "
    "details",
    Refusal.BAD_MEMORY: "the memory that was sent is not that of an shm device of this version",
    Refusal.UNSEEN: "the sending process is in a PID namespace that the receiving one cannot see, "
    "and Linux is older than 6.5; share the PID namespace",
    Refusal.GIVEN_UP: "earlier queue pairs of the two devices were given up; close them first",
    Refusal.OTHER_USER: "the two processes run as different users; run both as one user, or give "
    "both a directory that they can write (the NIC option directory)",
}


def refusal_text(number: int) -> str:
    """The meaning of a peer's refusal, which may be one of another version."""
    known = number in REFUSAL_TEXTS
    return REFUSAL_TEXTS[Refusal(number)] if known else f"reason {number}, which is not known here"


@dataclass(frozen=True, slots=True)
class Message:
    """A message of one device to another."""

    kind: MessageKind
    first: int
    second: int = 0
    third: int = 0

    def encode(self) -> bytes:
        """The datagram."""
        return _MESSAGE.pack(_MAGIC, self.kind, self.first, self.second, self.third)

    @classmethod
    def decode(cls, data: bytes) -> Message | None:
        """The message in a datagram; ``None`` when it holds none of this version."""
        if len(data) != _MESSAGE.size:
            return None
        magic, kind, *numbers = _MESSAGE.unpack(data)
        if magic != _MAGIC or kind not in list(MessageKind):
            return None
        return cls(MessageKind(kind), *numbers)


def socket_name(gid: bytes) -> bytes:
    """Return the name of a device's control socket."""
    return NAME_PREFIX + gid.hex().encode()


def bell_name(gid: bytes) -> bytes:
    """Name of a device's bell."""
    return socket_name(gid) + _BELL


def new_sender_name(gid: bytes) -> bytes:
    """Return an unpredictable name for a device's temporary sending socket."""
    return socket_name(gid) + _SENDER + secrets.token_hex(_SENDER_DIGITS // 2).encode()


def is_local(gid: bytes) -> bool:
    """Whether a GID belongs to an shm device."""
    return len(gid) == 16 and gid.startswith(SHM_GID_PREFIX)


class SenderName(NamedTuple):
    """A sender, by the name that its socket is bound to."""

    gid: bytes
    is_main: bool
    """Whether this is the device's abstract control socket. Any process can bind the temporary
    names, or a file of the same name elsewhere."""


def read_sender_name(address: str | bytes | None) -> SenderName | None:
    """Parse a sender's socket name; return ``None`` if it names no shm device."""
    # Python gives a path as text, and an abstract name as bytes that begin with NUL.
    is_path = isinstance(address, str)
    name = os.fsencode(address or b"")
    name = os.path.basename(name) if is_path else name[1:]
    if not name.startswith(NAME_PREFIX):
        return None
    device, also, digits = name.partition(_SENDER)
    if also and len(digits) != _SENDER_DIGITS:
        return None
    try:
        gid = bytes.fromhex(device[len(NAME_PREFIX) :].decode())
    except ValueError:
        return None
    # Another spelling of the same number is another socket's name.
    if not is_local(gid) or device != socket_name(gid):
        return None
    return SenderName(gid, is_main=not also and not is_path)
