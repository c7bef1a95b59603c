"""An shm device's peers: their processes, their memory, and the channels shared with them."""

from __future__ import annotations

import ctypes
import errno
import logging
import os
import select
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from kvlane.base.system.descriptors import pidfd_open
from kvlane.errors import CapacityError, ProtocolError
from kvlane.kernels.native._sleep_kernels import load_word, store_word
from kvlane.transport.shared_memory import NO_DESCRIPTORS, Mapping, SharedFile, map_of_peer
from kvlane.transport.shm import layout
from kvlane.transport.shm.state import State
from kvlane.transport.verbs.enums import WcStatus
from kvlane.transport.verbs.protocols import QpEndpoint, QpOptions
from kvlane.transport.verbs.records import new_records

_libc = ctypes.CDLL(None, use_errno=True)

_log = logging.getLogger(__name__)
_AF_UNIX = np.uint16(1).tobytes()  # the first field of a sockaddr_un

Reach = Callable[[int, int], int]
"""The type of ``why_not_reached``."""


class _IoVector(ctypes.Structure):
    _fields_ = (("base", ctypes.c_uint64), ("length", ctypes.c_uint64))


def why_not_reached(pid: int, board_address: int) -> int:
    """Try to read a process's board; return 0 or the errno. PID 0 is in a hidden namespace.

    Access needs ptrace permission, which another user, an undumpable process,
    ``kernel.yama.ptrace_scope``, a seccomp filter or a container can deny.
    """
    if pid <= 0:
        return errno.ESRCH
    word = ctypes.c_int64(0)
    here = _IoVector(ctypes.addressof(word), 8)
    there = _IoVector(board_address & ((1 << 64) - 1), 8)
    count = _libc.process_vm_readv(pid, ctypes.byref(here), 1, ctypes.byref(there), 1, 0)
    if count < 0:
        return ctypes.get_errno()
    return 0 if word.value == layout.BOARD_MAGIC else errno.EFAULT


def advice(pid: int, error: int) -> str:
    """Return the warning for a process whose memory cannot be reached."""
    cause = f"process {pid} cannot be reached ({os.strerror(error)})"
    remedy = "permit process_vm_readv: grant CAP_SYS_PTRACE, or set kernel.yama.ptrace_scope=0"
    if pid <= 0:
        cause = "a process in another PID namespace cannot be reached"
        remedy = "let both share a PID namespace"
    return (
        f"memory of {cause}: memory not from device.alloc is copied twice, the second time by "
        f"that process. Allocate with device.alloc, or {remedy}"
    )


@dataclass(frozen=True, slots=True)
class Introduction:
    """A peer's process, as its first message describes it."""

    gid: bytes
    pid: int
    """0: in a PID namespace that this process does not see."""
    board_address: int
    """The board's address in the peer's process, used to probe access to its memory."""
    pidfd: int = -1
    """The peer's pidfd, if Linux provided one. The message's receiver closes it."""
    bell_address: bytes = b""


class PeerDevice:
    """A device that queue pairs of this one are connected with, or are about to be."""

    def __init__(self, introduction: Introduction, index: int, board: Mapping) -> None:
        self.gid = introduction.gid
        self.pid = introduction.pid
        self.index = index
        self.users = 0
        """Reference count: attached queue pairs, offers and awaited copies."""
        self.given_up = False
        self.board = board
        # Prefer the message's pidfd: it is immune to PID reuse and crosses PID namespaces.
        came = introduction.pidfd
        self.pidfd = os.dup(came) if came >= 0 else pidfd_open(self.pid)
        self.maps = new_records(layout.MAP, layout.MAP_CAPACITY)
        self._mappings: dict[int, Mapping] = {}
        self.bell_address = np.frombuffer(_AF_UNIX + introduction.bell_address, np.uint8)

    def map(self, map_id: int, fd: int) -> None:
        """Map one of the peer's allocations. On failure, copies use system calls instead."""
        if not 0 <= map_id < layout.MAP_CAPACITY:
            return
        self.unmap(map_id)
        try:
            mapping = map_of_peer(fd)
        except ProtocolError as error:
            _log.warning("process %d: %s", self.pid, error)
            return
        self._mappings[map_id] = mapping
        self.maps["length"][map_id] = mapping.nbytes
        self.maps["address"][map_id] = mapping.address

    def unmap(self, map_id: int) -> None:
        """Unmap one of the peer's allocations."""
        mapping = self._mappings.pop(map_id, None)
        if mapping is not None:
            self.maps["address"][map_id] = 0
            mapping.close()

    def is_dead(self) -> bool:
        """Whether the peer's process has ended."""
        poller = select.poll()
        poller.register(self.pidfd, select.POLLIN)
        return bool(poller.poll(0))

    def close(self) -> None:
        """Unmap the peer's memory and board, and close its pidfd."""
        for map_id in list(self._mappings):
            self.unmap(map_id)
        self.board.close()
        os.close(self.pidfd)


class Peers:
    """The peers of a device, by GID."""

    def __init__(self, reach: Reach) -> None:
        self.table = new_records(layout.PEER, layout.PEER_CAPACITY)
        self._reach = reach
        self._by_gid: dict[bytes, PeerDevice] = {}
        self._free = list(range(layout.PEER_CAPACITY - 1, -1, -1))

    def find(self, gid: bytes) -> PeerDevice | None:
        """The peer of that GID, if it has introduced itself."""
        return self._by_gid.get(gid)

    def meet(self, introduction: Introduction, board_fd: int) -> tuple[PeerDevice, bool]:
        """Return the peer and whether it is new; raise ``ProtocolError`` for a bad board or GID."""
        peer = self._by_gid.get(introduction.gid)
        if peer is not None:
            if peer.pid != introduction.pid:
                raise ProtocolError(f"process {introduction.pid} uses the GID of {peer.pid}")
            return peer, False
        if not self._free:
            raise CapacityError(f"{layout.PEER_CAPACITY} devices are connected; close some")
        board = map_of_peer(board_fd, layout.BOARD_BYTES, writable=False)
        try:
            peer = PeerDevice(introduction, self._free[-1], board)
        except OSError as error:
            board.close()
            if error.errno in NO_DESCRIPTORS:
                raise CapacityError(f"no descriptor is left for a peer: {error}") from error
            raise ProtocolError(f"process {introduction.pid} is gone: {error}") from error
        self._by_gid[peer.gid] = peer
        self._free.pop()
        self._enter(peer, self._reach(introduction.pid, introduction.board_address))
        self.table.is_revocable[peer.index] = introduction.board_address == layout.HIDDEN_BOARD
        return peer, True

    def _enter(self, peer: PeerDevice, why_not_reached: int) -> None:
        entry = self.table[peer.index]
        entry.board = peer.board.address
        entry.pid = peer.pid
        entry.maps = peer.maps.ctypes.data
        entry.pidfd = peer.pidfd
        entry.why_not_reached = why_not_reached
        entry.is_bounced = 0
        entry.bell_address = peer.bell_address.ctypes.data
        entry.bell_address_bytes = len(peer.bell_address)
        entry.rung_for = 0

    def forget(self, peer: PeerDevice) -> None:
        """Close a peer that no queue pair uses any more."""
        del self._by_gid[peer.gid]
        self.table.board[peer.index] = 0
        self._free.append(peer.index)
        peer.close()

    def remark(self) -> None:
        """Log once per peer why its memory is bounced."""
        for peer in self._by_gid.values():
            entry = self.table[peer.index]
            if entry.is_bounced == 1:
                entry.is_bounced = 2
                _log.warning("%s", advice(peer.pid, int(entry.why_not_reached)))

    def by_pidfd(self, pidfd: int) -> PeerDevice | None:
        """Return the peer with this pidfd, if any."""
        return next((peer for peer in self._by_gid.values() if peer.pidfd == pidfd), None)

    def close(self) -> None:
        """Close all peers."""
        for peer in list(self._by_gid.values()):
            self.forget(peer)


class QpLink:
    """The part of a queue pair that ``Connections`` manages: its channels and its peer."""

    def __init__(self, state: State, cq: int, options: QpOptions) -> None:
        self.cq_handle = cq
        self.channel = SharedFile("kvlane-channel", layout.CHANNEL_BYTES)
        self.outbound: Mapping | None = None
        """The channel into the peer's queue pair."""
        self.peer: PeerDevice | None = None
        try:
            self.handle = state.add_qp(cq, options, self.channel.mapping.address)
        except BaseException:
            self.channel.close()
            raise
        self.remote: QpEndpoint | None = None
        self.awaits_peer = False
        """Whether ``connect`` was called and the peer's CONNECT has not arrived yet."""
        self.other_users_gid = b""
        """The last device whose CONNECT was refused because of its user."""
        self.is_open = True

    def awaits(self, gid: bytes, number: int) -> bool:
        """Whether this queue pair waits for the given peer's CONNECT."""
        return self.awaits_peer and self._is_remote(gid, number)

    def may_take(self, gid: bytes, number: int) -> bool:
        """Whether this queue pair can accept the given peer's CONNECT."""
        return self.remote is None or self.awaits(gid, number)

    def is_attached_to(self, gid: bytes, number: int) -> bool:
        """Whether that queue pair is at the other end."""
        return self.outbound is not None and self._is_remote(gid, number)

    def _is_remote(self, gid: bytes, number: int) -> bool:
        remote = self.remote
        return remote is not None and (remote.gid, remote.qp_num) == (gid, number)

    def has_early_copy(self) -> bool:
        """Whether a peer is copying although its CONNECT has not been read yet."""
        if self.peer is not None or not self.channel.mapping.nbytes:
            return False
        return bool(load_word(self.channel.mapping.address + layout.CHANNEL_ACTIVE) & 1)

    def tell_closed(self) -> None:
        """Write a verdict into the channel, so that the peer starts no new request."""
        address = self.channel.mapping.address + layout.CHANNEL_VERDICT
        if load_word(address) == int(WcStatus.SUCCESS):
            store_word(address, int(WcStatus.RETRY_EXC_ERR))

    def abandon(self) -> None:
        """Close a forked child's copy without notifying the peer."""
        self.is_open = False
        self.channel.close()
        if self.outbound is not None:
            self.outbound.close()


class Copy:
    """A snapshot of a peer's running copy on one queue pair."""

    def __init__(self, channel: SharedFile, peer: PeerDevice) -> None:
        self._channel = channel
        self.peer = peer
        self._word = self._load()

    def _load(self) -> int:
        return load_word(self._channel.mapping.address + layout.CHANNEL_ACTIVE)

    def has_ended(self) -> bool:
        """Return True once the copy has ended, or its process has."""
        if not self._word & 1 or self.peer.is_dead():
            return True
        if not self._channel.mapping.nbytes:  # closed by a thread that waited for the same copy
            return not self.peer.given_up
        return self._load() != self._word
