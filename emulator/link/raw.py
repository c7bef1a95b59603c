"""The raw link: real RoCEv2 on an Ethernet interface, for peers such as HCAs and soft-RoCE.

A packet socket carries whole frames, so all IP and UDP header fields match the descriptors. Linux
keeps the interface's addresses, answers ARP and NDP, and finds next hops. A frame waits while its
next hop is resolved. Frames to the port itself are looped back, as in an HCA.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from contextlib import ExitStack, closing
from typing import NamedTuple

import numpy as np

from emulator.link import _raw_kernels as raw
from emulator.link._ethernet_kernels import ETHERNET_BYTES
from emulator.link._peer_kernels import learn_peer
from emulator.link._socket_kernels import LINK_IS_FULL, MESSAGE
from emulator.link.neighbours import ASK_INTERVAL_NS, Answer, Halves, Neighbours
from emulator.link.netlink import Interface, Netlink, find_interface
from emulator.link.packet_socket import FrameOutbox, Inbox, PacketSocket, PortClaim, error_text
from emulator.link.socket_buffer import DEFAULT_BUFFER_BYTES
from emulator.wire.frames import Burst, Datagram, fill
from emulator.wire.gid import gid_halves
from kvlane.base.seams import Clock
from kvlane.kernels.native.records import NULL
from kvlane.limits import ROCE_V2_UDP_PORT
from kvlane.transport.verbs.records import new_records

ENTRY_BYTES = 4352
"""Room for one received frame: the largest RoCE packet with all headers has 4217 bytes."""
MAX_LOOPED_FRAMES = 4096
MAX_WAITING_FRAMES = 1024
MAX_WAIT_NS = 1_000_000_000
"""A frame whose next hop is not found by then is lost."""
_WAITING_ARENA_BYTES = 1 << 16

_log = logging.getLogger(__name__)


class _WaitingFrame(NamedTuple):
    """A frame that waits for the MAC of its next hop."""

    until: int
    datagram: Datagram


class RawLink:
    """A ``Link`` on one Ethernet interface."""

    udp_port = ROCE_V2_UDP_PORT
    source_port = 0

    def __init__(
        self,
        interface: str,
        *,
        clock: Clock = time.monotonic_ns,
        buffer_bytes: int = DEFAULT_BUFFER_BYTES,
    ) -> None:
        """Open the link; raise ``ConfigError`` for an unusable interface or a missing privilege."""
        self._clock = clock
        with ExitStack() as opened:
            self._netlink = opened.enter_context(closing(Netlink()))
            self.interface: Interface = find_interface(interface, self._netlink)
            self._socket = opened.enter_context(closing(PacketSocket(interface, buffer_bytes)))
            claim = opened.enter_context(closing(PortClaim(self.interface)))
            self._opened = opened.pop_all()
        self.gid, self.gids = self.interface.gids[0], self.interface.gids
        self.receive_window_bytes = self._socket.window_bytes
        self._port = new_records(raw.PORT, 1)[0]
        self._port.mac = int.from_bytes(self.interface.mac, "big")
        self._gids = np.array([gid_halves(gid) for gid in self.gids], raw.GID)
        self._port.gids, self._port.gid_count = self._gids.ctypes.data, len(self._gids)
        self._neighbours = Neighbours(
            self._port, self.interface.index, self._netlink, claim.by_version
        )
        self._outbox = FrameOutbox(0, self._port)
        self._inbox = Inbox(0, self._port)
        self._aimed_at = (0, 0)
        self._looped: deque[Datagram] = deque()
        self._looped_turn = False
        self._waiting: deque[_WaitingFrame] = deque()
        self._waiting_burst = Burst(16, _WAITING_ARENA_BYTES)
        self.lost_sending = 0
        """Frames that Linux refused, or that no IP packet can carry."""
        self.lost_unresolved = 0
        """Frames whose next hop was not found."""
        self._told: set[int] = set()
        self._entry_bytes = min(
            ENTRY_BYTES, -(-(self.interface.mtu_bytes + ETHERNET_BYTES) // 64) * 64
        )
        self._compile()

    def _compile(self) -> None:
        """Compile the kernels now, because a peer could time out if the first frame did it."""
        raw.build_burst(self._port, NULL, NULL, 0, 0, 0)
        raw.aim_inbox(self._port, NULL, 0, 0)
        raw.read_burst(self._port, NULL, NULL, 0, 0, 0)
        learn_peer(self._port, *gid_halves(self.gid), 0, 0)  # 0 is no MAC: none is learnt

    def next_release(self, now: int) -> int | None:
        """Return ``now`` if loopback frames wait, or the next poll time during a MAC lookup."""
        if self._looped:
            return now
        return now + ASK_INTERVAL_NS if self._waiting else None

    def fileno(self) -> int:
        """The packet socket; -1 after ``close``."""
        return self._socket.fileno()

    def counters(self) -> dict[str, int]:
        """Frames lost on this side of the network."""
        return {
            "link_lost_sending": self.lost_sending,
            "link_lost_receiving": int(self._port.lost),
            "link_lost_unresolved": self.lost_unresolved,
        }

    def close(self) -> None:
        """Close the sockets and discard waiting frames."""
        self._looped.clear()
        self._waiting.clear()
        self._opened.close()

    def send(self, burst: Burst) -> int:
        """Send frames in order until the socket is full. Other errors lose the frame."""
        now = self._clock()
        if self._waiting:
            self._send_waiting(now)
        return self._send(burst, now)

    def _send(self, burst: Burst, now: int) -> int:
        """Send or queue frames; return the number handled."""
        if burst.count > self._outbox.frames:
            self._outbox = FrameOutbox(len(burst.frames), self._port)
        room = MAX_LOOPED_FRAMES - len(self._looped)
        count = raw.build_burst(
            self._port, burst.frames_addr, burst.arena_addr, burst.count, room, now
        )
        if self._port.doubtful_peer >= 0:
            self._neighbours.confirm(int(self._port.doubtful_peer), now)
        done = self._send_messages(int(self._port.wire_count), count)
        if self._port.wire_count < count:
            self._put_aside(burst, done, now)
        return done

    def _send_messages(self, messages: int, frames: int) -> int:
        """Send the built messages; return the number of the burst's frames handled."""
        address = self._outbox.messages.ctypes.data
        sent = 0
        while sent < messages:
            went, code = self._socket.send(address + sent * MESSAGE.itemsize, messages - sent)
            sent += went
            if code in LINK_IS_FULL:
                return int(self._outbox.wire[sent])
            if code:
                self._lose(code)
                sent += 1
        return frames

    def _put_aside(self, burst: Burst, frames: int, now: int) -> None:
        """Queue the loopback and unresolved frames among the first ``frames``."""
        fates = self._outbox.fates[:frames]
        records = burst.frames.view(np.ndarray)
        for index in np.flatnonzero(fates != raw.FATE_WIRE).tolist():
            if fates[index] == raw.FATE_LOST:
                self.lost_sending += 1
                continue
            datagram = Datagram(burst.payload(index), records[index].copy())
            if fates[index] == raw.FATE_LOOP:
                self._looped.append(datagram)
            else:
                self._wait(datagram, now)

    def _lose(self, code: int) -> None:
        """Count a frame that cannot be sent, and log each errno once."""
        self.lost_sending += 1
        if code not in self._told:
            self._told.add(code)
            name = self.interface.name
            _log.warning("a frame cannot be sent over %s and is lost: %s", name, error_text(code))

    def _wait(self, datagram: Datagram, now: int) -> None:
        answer = self._neighbours.look(_destination(datagram), now)
        if answer is Answer.NO_ROUTE or len(self._waiting) == MAX_WAITING_FRAMES:
            self.lost_unresolved += 1
            return
        self._waiting.append(_WaitingFrame(now + MAX_WAIT_NS, datagram))

    def _send_waiting(self, now: int) -> None:
        """Send the frames whose next hop is now known, and discard the expired ones."""
        while self._waiting and self._waiting[0].until <= now:
            self._waiting.popleft()
            self.lost_unresolved += 1
        wanted = {_destination(waiting.datagram) for waiting in self._waiting}
        known = {gid for gid in wanted if self._neighbours.look(gid, now) is Answer.KNOWN}
        self._neighbours.keep_searches(wanted - known)
        if not known:
            return
        ready = deque(one.datagram for one in self._waiting if _destination(one.datagram) in known)
        self._waiting = deque(
            one for one in self._waiting if _destination(one.datagram) not in known
        )
        while ready:
            self._waiting_burst.clear()
            self.lost_sending += fill(self._waiting_burst, ready)
            # A full socket loses the rest, as a full queue of an interface does.
            sent = self._send(self._waiting_burst, now)
            self.lost_sending += self._waiting_burst.count - sent

    def receive(self, burst: Burst, now: int) -> int:
        """Receive a burst, alternating between the socket and the loopback queue."""
        if self._waiting:
            self._send_waiting(self._clock())
        self._looped_turn = not self._looped_turn
        if not (self._looped and self._looped_turn):
            self._read(burst, now)
        if not burst.count and self._looped:
            self._port.lost += fill(burst, self._looped)
        return burst.count

    def _read(self, burst: Burst, now: int) -> None:
        entry_bytes = min(self._entry_bytes, len(burst.arena))
        entries = min(len(burst.frames), len(burst.arena) // entry_bytes)
        if entries > self._inbox.entries:
            self._inbox = Inbox(entries, self._port)
            self._aimed_at = (0, 0)
        if self._aimed_at != (burst.arena_addr, entries):
            raw.aim_inbox(self._port, burst.arena_addr, entries, entry_bytes)
            self._aimed_at = (burst.arena_addr, entries)
        received = self._socket.receive(self._inbox.messages.ctypes.data, entries)
        burst.count = raw.read_burst(
            self._port, burst.frames_addr, burst.arena_addr, received, entry_bytes, now
        )


def _destination(datagram: Datagram) -> Halves:
    return int(datagram.descriptor["dst_hi"]), int(datagram.descriptor["dst_lo"])
