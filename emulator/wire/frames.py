"""Frames, bursts of frames, and the ``Link`` interface that carries them.

A frame is the UDP payload of a RoCEv2 packet, from BTH to ICRC. A UDP socket hides the IP and UDP
headers, but the ICRC covers them (IBTA 1.7 annex A17), so a descriptor holds their fields.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, dtype_of


class Frame:
    """One datagram. GID halves are the 64-bit patterns read as signed integers."""

    offset: int  # position of the BTH in the burst's arena
    length: int  # BTH to ICRC, bytes
    src_hi: int  # source GID, its upper 8 bytes as a big-endian number
    src_lo: int
    dst_hi: int  # destination GID
    dst_lo: int
    src_port: int  # UDP
    dst_port: int
    tos: int  # IPv4 TOS or IPv6 traffic class, with the ECN bits
    ip_id: int  # IPv4 identification
    ip_frag: int  # IPv4 flags and fragment offset, 16 bits; 0x4000 is DF
    flow_label: int  # IPv6, 20 bits


FRAME = dtype_of(Frame)

PRIORITIES, PRIORITY_SHIFT = 8, 5
"""A frame's priority is the top three bits of ``tos``: its DSCP divided by 8, as mlx5 maps it."""
DSCPS, DSCP_SHIFT = 64, 2
USUAL_PRIORITIES = tuple(dscp << DSCP_SHIFT >> PRIORITY_SHIFT for dscp in range(DSCPS))
"""That priority for each DSCP. A switch's map replaces it."""


def dscp_bits(priorities: int, priority_of: Sequence[int]) -> int:
    """Turn a bit for each priority into a signed word with a bit for each of their DSCPs."""
    bits = sum((priorities >> priority & 1) << dscp for dscp, priority in enumerate(priority_of))
    return bits - (bits >> DSCPS - 1 << DSCPS)


IPV4_MAPPED_LOW = 0xFFFF << 32
"""Upper part of ``dst_lo`` when the GID is an IPv4 address (``::ffff:a.b.c.d``), ``dst_hi`` 0."""


class BurstRecord:
    """A burst as kernels see it."""

    frames: Address[Frame]
    max_frames: int
    arena: Address[bytes]
    arena_bytes: int
    count: int  # valid descriptors


BURST = dtype_of(BurstRecord)

burst_at = accessor(BurstRecord)
frame_at = accessor(Frame)


class Burst:
    """Room for frames: ``count`` descriptors are valid, their bytes are in ``arena``."""

    def __init__(self, max_frames: int, arena_bytes: int) -> None:
        self._descriptors = np.zeros(max_frames, FRAME)
        self.frames: Any = self._descriptors.view(np.recarray)
        # An attribute of a recarray costs several microseconds, too much for every frame.
        self._offsets, self._lengths = self._descriptors["offset"], self._descriptors["length"]
        self.rows: NDArray[np.void] = self._descriptors.view(f"V{FRAME.itemsize}")
        """The descriptors without their fields, which numpy would copy one by one."""
        self.arena: NDArray[np.uint8] = np.zeros(arena_bytes, np.uint8)
        self.frames_addr: Address[Frame] = Address(self.frames.ctypes.data)
        self.arena_addr: Address[bytes] = Address(self.arena.ctypes.data)
        self._record = np.zeros(1, BURST)
        self._record[0] = (self.frames_addr, max_frames, self.arena_addr, arena_bytes, 0)
        self._count = self._record["count"]
        self.address: Address[BurstRecord] = Address(self._record.ctypes.data)

    @property
    def count(self) -> int:
        """The number of valid descriptors."""
        return int(self._count[0])

    @count.setter
    def count(self, count: int) -> None:
        self._count[0] = count

    @property
    def used_bytes(self) -> int:
        """The length of the arena up to the end of its last frame."""
        count = self.count
        return int((self._offsets[:count] + self._lengths[:count]).max(initial=0))

    def copy_from(self, other: Burst) -> None:
        """Replace all frames by those of a burst that is no larger."""
        count = other.count
        used = other.used_bytes
        self.rows[:count] = other.rows[:count]
        self.arena[:used] = other.arena[:used]
        self.count = count

    def clear(self) -> None:
        """Forget all frames."""
        self.count = 0

    def payload(self, index: int) -> bytes:
        """A copy of frame ``index``, BTH to ICRC."""
        offset, length = int(self._offsets[index]), int(self._lengths[index])
        return self.arena[offset : offset + length].tobytes()

    def append(self, payload: bytes, descriptor: Any) -> bool:
        """Copy a frame in, with the address fields of ``descriptor``; False when it is full."""
        count = self.count
        used = self.used_bytes
        if count == len(self._descriptors) or used + len(payload) > len(self.arena):
            return False
        self.put(count, used, payload, descriptor)
        self.count = count + 1
        return True

    def put(self, index: int, offset: int, payload: bytes, descriptor: Any) -> None:
        """Write frame ``index`` with its bytes at ``offset``; ``count`` stays."""
        self.arena[offset : offset + len(payload)] = np.frombuffer(payload, np.uint8)
        self._descriptors[index] = descriptor
        self._offsets[index] = offset
        self._lengths[index] = len(payload)


class Link(Protocol):
    """A carrier of bursts. It never blocks, may lose frames, and never raises on bad input."""

    @property
    def gid(self) -> bytes:
        """This end's address, 16 bytes; the first of ``gids``."""

    @property
    def gids(self) -> tuple[bytes, ...]:
        """All addresses that frames may come from and go to at this end."""

    @property
    def udp_port(self) -> int:
        """The UDP port on which this end receives."""

    @property
    def source_port(self) -> int:
        """The UDP source port of every frame it sends; 0 when each flow may choose its own."""

    @property
    def receive_window_bytes(self) -> int:
        """How many bytes may be under way to this end before it is likely to lose some."""

    def send(self, burst: Burst) -> int:
        """Send the frames in order; return how many the link accepted (a prefix)."""

    def receive(self, burst: Burst, now: int) -> int:
        """Fill an empty burst; return the frame count. Delaying wrappers use ``now`` (ns)."""

    def next_release(self, now: int) -> int | None:
        """Return when to call ``receive`` even if ``fileno`` is not readable, or ``None``."""

    def fileno(self) -> int:
        """A descriptor that is readable when ``receive`` may return frames."""

    def counters(self) -> dict[str, int]:
        """Return the link's counters, whose names begin with ``link_``."""

    def close(self) -> None:
        """Release sockets; nothing is received afterwards."""


class Datagram(NamedTuple):
    """A copy of a frame and of its ``FRAME`` record, whose offset and length no longer apply."""

    payload: bytes
    descriptor: Any


def datagrams_of(burst: Burst) -> Iterator[Datagram]:
    """Copy the frames out of a burst, in order."""
    descriptors = burst.frames.view(np.ndarray)[: burst.count].copy()
    for index, descriptor in enumerate(descriptors):
        yield Datagram(burst.payload(index), descriptor)


def fill(burst: Burst, queue: deque[Datagram]) -> int:
    """Move queued datagrams into a burst while they fit; return the number lost. A datagram too
    large for an empty burst is lost, because it would block the queue."""
    lost = 0
    while queue:
        if not burst.append(queue[0].payload, queue[0].descriptor):
            if burst.count:
                break
            lost += 1
        queue.popleft()
    return lost


class LinkWrapper:
    """A ``Link`` that forwards every call to the link below."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self.gid, self.gids = link.gid, link.gids
        self.udp_port, self.source_port = link.udp_port, link.source_port
        self.receive_window_bytes = link.receive_window_bytes

    def send(self, burst: Burst) -> int:
        """Send through the link below."""
        return self._link.send(burst)

    def receive(self, burst: Burst, now: int) -> int:
        """Receive from the link below."""
        return self._link.receive(burst, now)

    def next_release(self, now: int) -> int | None:
        """Return the next release time of the link below."""
        return self._link.next_release(now)

    def fileno(self) -> int:
        """The descriptor of the link below."""
        return self._link.fileno()

    def counters(self) -> dict[str, int]:
        """Return the counters of the link below."""
        return self._link.counters()

    def close(self) -> None:
        """Close the link below."""
        self._link.close()
