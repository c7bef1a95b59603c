"""The Unix datagram sockets over which shm devices exchange messages and file descriptors.

Each device has a control socket and a bell, named after its GID. A sender is identified by its
socket's name and by credentials from Linux. Unread messages are charged to the sending socket, so a
full one is bypassed with a temporary socket. Receivers accept those only from a trusted user.
"""

from __future__ import annotations

import array
import errno
import logging
import os
import secrets
import socket
import struct
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import Protocol

from kvlane.base.system.descriptors import pidfd_open
from kvlane.errors import CapacityError, VerbsError
from kvlane.transport.shm import messages
from kvlane.transport.shm.layout import MAX_WAITING_MESSAGES, PEER_CAPACITY
from kvlane.transport.shm.socket_places import AbstractNamespace, SocketDirectory, new_socket
from kvlane.transport.verbs.transports import SHM_GID_PREFIX

FIRST_DELAY_NS = 1_000_000
MAX_DELAY_NS = 100_000_000
NOT_DUE = 0

_log = logging.getLogger(__name__)
_CREDENTIALS = struct.Struct("iii")
_MAX_FDS = 3
_SO_PASSPIDFD, _SCM_PIDFD = 76, 4  # since Linux 6.5; socket has no names for them
_ANCILLARY_BYTES = (
    socket.CMSG_SPACE(_CREDENTIALS.size) + socket.CMSG_SPACE(4) + socket.CMSG_SPACE(4 * _MAX_FDS)
)
_SEND_BUFFER_BYTES = 4 << 20
"""Linux caps this size; the usual cap holds about 500 datagrams."""
_FULL = (errno.EAGAIN, errno.ENOBUFS, errno.ENOMEM, errno.ETOOMANYREFS)
"""Errors worth a retry: a full queue, no memory, or over ``ulimit -n`` descriptors in flight."""


class File(Protocol):
    """A file that a message carries."""

    @property
    def fd(self) -> int:
        """The descriptor; negative once the file is closed."""


@dataclass(frozen=True, slots=True)
class _Descriptor:
    fd: int


@dataclass(frozen=True, slots=True)
class Parcel:
    """A datagram and its files. Closing one of the files cancels the message."""

    data: bytes
    files: Sequence[File] = ()


@dataclass(slots=True)
class _Queue:
    """Messages that wait for one receiver, and when it is tried again."""

    due_ns: int
    delay_ns: int = FIRST_DELAY_NS
    parcels: deque[Parcel] = field(default_factory=deque)


class Backlogs:
    """A bounded retry queue for each full receiver, so that a stalled one delays no other."""

    def __init__(self, try_send: Callable[[bytes, Parcel], bool]) -> None:
        """``try_send`` returns False for a full socket and raises ``VerbsError`` for none."""
        self._try_send = try_send
        self._queues: dict[bytes, _Queue] = {}

    @property
    def due_ns(self) -> int:
        """When to ``flush`` next; ``NOT_DUE`` when nothing waits."""
        return min((queue.due_ns for queue in self._queues.values()), default=NOT_DUE)

    def __contains__(self, gid: bytes) -> bool:
        return gid in self._queues

    def waiting(self, gid: bytes) -> int:
        """How many messages wait for a device."""
        return len(self._queues[gid].parcels) if gid in self._queues else 0

    def append(self, gid: bytes, parcel: Parcel, now_ns: int) -> None:
        """Keep a message for later; ``CapacityError`` when too many wait."""
        queue = self._queues.get(gid)
        if queue is None:
            if len(self._queues) >= PEER_CAPACITY:
                raise CapacityError(
                    f"{PEER_CAPACITY} devices do not read their messages; end their processes"
                )
            queue = self._queues[gid] = _Queue(now_ns + FIRST_DELAY_NS)
        if len(queue.parcels) >= MAX_WAITING_MESSAGES:
            raise CapacityError(
                f"the shm device with GID {gid.hex()} does not read its messages, and "
                f"{MAX_WAITING_MESSAGES} wait for it: its process is stopped, or does not drive it"
            )
        queue.parcels.append(parcel)

    def flush(self, now_ns: int) -> list[bytes]:
        """Retry the queues that are due; return the GIDs of devices that are gone."""
        gone = []
        for gid, queue in list(self._queues.items()):
            if queue.due_ns > now_ns:
                continue
            try:
                self._flush_one(gid, queue, now_ns)
            except VerbsError:
                self.drop(gid)
                gone.append(gid)
        return gone

    def _flush_one(self, gid: bytes, queue: _Queue, now_ns: int) -> None:
        before = len(queue.parcels)
        while queue.parcels:
            parcel = queue.parcels[0]
            cancelled = any(file.fd < 0 for file in parcel.files)
            if not cancelled and not self._try_send(gid, parcel):
                doubled_ns = min(2 * queue.delay_ns, MAX_DELAY_NS)
                queue.delay_ns = FIRST_DELAY_NS if len(queue.parcels) < before else doubled_ns
                queue.due_ns = now_ns + queue.delay_ns
                return
            queue.parcels.popleft()
        del self._queues[gid]

    def drop(self, gid: bytes) -> None:
        """Discard the messages for one device."""
        self._queues.pop(gid, None)

    def clear(self) -> None:
        """Discard all messages."""
        self._queues.clear()


@dataclass(frozen=True, slots=True)
class Received:
    """A received message, its sender, and its descriptors, which stay open until ``close``."""

    message: messages.Message
    gid: bytes
    pid: int
    """0: a process in a PID namespace that this one does not see."""
    fds: tuple[int, ...] = ()
    pidfd: int = -1
    """The sender's pidfd; negative if Linux provided none."""
    is_trusted: bool = True
    """Whether the sender runs as this user, or can write the directory."""
    has_lost_fds: bool = False

    def close(self) -> None:
        """Close the descriptors."""
        _close_all((*self.fds, self.pidfd))


class ControlSocket:
    """The sockets of a device, under a new GID."""

    def __init__(self, directory: str = "") -> None:
        self.gid = SHM_GID_PREFIX + secrets.token_bytes(16 - len(SHM_GID_PREFIX))
        self._place = SocketDirectory(directory) if directory else AbstractNamespace()
        self._pidfd = -1
        with ExitStack() as opened:
            opened.callback(self._place.close)
            self._socket = opened.enter_context(new_socket())
            self._bell = opened.enter_context(new_socket())
            self._place.bind(self._socket, messages.socket_name(self.gid))
            self._place.bind(self._bell, messages.bell_name(self.gid))
            if directory:
                # Before Linux 6.5, a peer in another PID namespace has no other way to get it.
                self._pidfd = pidfd_open(os.getpid())
                opened.callback(os.close, self._pidfd)
            self._opened = opened.pop_all()
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        with suppress(OSError):
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_PASSPIDFD, 1)
        for own in (self._socket, self._bell):
            own.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
        self.backlogs = Backlogs(self._try)
        self.dropped = 0
        """Count of invalid datagrams."""

    def fileno(self) -> int:
        """Return the control socket's descriptor."""
        return self._socket.fileno()

    @property
    def bell_fd(self) -> int:
        """The bell's descriptor, which both receives and sends wake-ups."""
        return self._bell.fileno()

    def bell_address(self, gid: bytes) -> bytes:
        """Return the address of a peer's bell."""
        return self._place.address(messages.bell_name(gid))

    def vouches_for(self, gid: bytes) -> bool:
        """Whether a device is trusted before any message from it."""
        return self._place.vouches_for(gid)

    def send(self, gid: bytes, message: messages.Message, files: Sequence[File] = ()) -> None:
        """Send a message, or queue it in order. Closing a file cancels its queued message.

        Raise ``VerbsError`` if the device does not exist, or ``CapacityError`` if its queue is
        full.
        """
        if message.kind is messages.MessageKind.CONNECT and self._pidfd >= 0:
            files = (*files, _Descriptor(self._pidfd))
        parcel = Parcel(message.encode(), files)
        if gid in self.backlogs or not self._try(gid, parcel):
            self.backlogs.append(gid, parcel, time.monotonic_ns())

    def try_once(self, gid: bytes, message: messages.Message) -> None:
        """Send a message if possible, and never queue it."""
        with suppress(VerbsError):
            self._try(gid, Parcel(message.encode()))

    def _try(self, gid: bytes, parcel: Parcel) -> bool:
        if self._sent(self._socket, gid, parcel):
            return True
        try:
            with new_socket() as further:
                further.bind(AbstractNamespace().address(messages.new_sender_name(self.gid)))
                return self._sent(further, gid, parcel)
        except OSError:
            return False  # no descriptor is left for it

    def _sent(self, sender: socket.socket, gid: bytes, parcel: Parcel) -> bool:
        """Send a datagram; return False if there is no room, or raise if there is no receiver."""
        fds = array.array("i", [file.fd for file in parcel.files])
        ancillary = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, fds)] if fds else []
        address = self._place.address(messages.socket_name(gid))
        try:
            sender.sendmsg([parcel.data], ancillary, socket.MSG_NOSIGNAL, address)
        except OSError as error:
            if error.errno in _FULL:
                return False
            raise VerbsError(
                f"no shm device with GID {gid.hex()} on this host ({error.strerror}): both ends "
                f"need shm, {self._place.requirement}"
            ) from error
        return True

    def receive(self, most: int) -> Iterator[Received]:
        """Yield up to ``most`` messages. The caller must close each one."""
        for _ in range(most):
            try:
                data, ancillary, flags, address = self._socket.recvmsg(
                    messages.MESSAGE_BYTES + 1, _ANCILLARY_BYTES, socket.MSG_CMSG_CLOEXEC
                )
            except BlockingIOError:
                return
            pid, uid, pidfd, fds = _parse(ancillary)
            if len(fds) == _MAX_FDS:
                _close_all((pidfd,))
                pidfd = fds[-1]
                fds = fds[:-1]
            message, sender = messages.Message.decode(data), messages.read_sender_name(address)
            trusted = sender is not None and self._place.trusts(sender.gid, uid)
            is_named = sender is not None and sender.is_main and self._place.has_unique_names
            is_known = trusted or is_named
            if message is None or sender is None or not is_known or flags & socket.MSG_TRUNC:
                _close_all((*fds, pidfd))
                self._note_dropped(pid)
                continue
            lost = bool(flags & socket.MSG_CTRUNC)
            yield Received(message, sender.gid, pid, fds, pidfd, trusted, lost)

    def _note_dropped(self, pid: int) -> None:
        self.dropped += 1
        if self.dropped == 1:
            _log.warning(
                "process %d sent a datagram that is not an shm message of this version, or not "
                "from a trusted device; further ones are only counted (messages_dropped)",
                pid,
            )

    def close(self) -> None:
        """Close both sockets and discard queued messages."""
        self.backlogs.clear()
        self._opened.close()


def _parse(ancillary: list[tuple[int, int, bytes]]) -> tuple[int, int, int, tuple[int, ...]]:
    """Return the PID, user ID, pidfd and descriptors in a message's ancillary data."""
    pid, uid, pidfd, fds = -1, -1, -1, array.array("i")
    for level, kind, data in ancillary:
        if level != socket.SOL_SOCKET:
            continue
        if kind == socket.SCM_CREDENTIALS:
            pid, uid, _ = _CREDENTIALS.unpack(data[: _CREDENTIALS.size])
        elif kind == _SCM_PIDFD:
            pidfd = struct.unpack("i", data[:4])[0]  # negative: an errno
        elif kind == socket.SCM_RIGHTS:
            fds.frombytes(data[: len(data) // 4 * 4])
    return pid, uid, pidfd, tuple(fds)


def _close_all(fds: Sequence[int]) -> None:
    for fd in fds:
        if fd >= 0:
            os.close(fd)
