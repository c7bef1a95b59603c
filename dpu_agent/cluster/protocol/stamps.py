"""The one order of a cluster's writes and deletions.

A **stamp** is a reading of a hybrid clock (Kulkarni et al., 2014), in nanoseconds since 1970. Each
packet raises the receiver's clock to the sender's, so whatever follows a message has a higher
stamp than whatever preceded it. Cache has the stamp 0, which every deletion outranks.

Invariants:
- A new stamp exceeds ``OLDEST``, and so outranks cache and restored blocks without a stamp.
- A new stamp is the member's index modulo the number of members.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cluster.protocol.limits import MAX_CLOCK_SKEW_S, MS
from kvlane.errors import ProtocolError

VERSION = np.dtype([("stamp", "<i8"), ("checksum", "<u4")])
"""One write of a block. Packets carry these rows."""
Versions = Any
"""An array of ``VERSION``."""
ABSENT = -1
"""The stamp of a key without a block."""
OLDEST = 1
"""The stamp of a restored block whose backup has none.

An NVMe value has it only if the restore has not recognised it, and so has sought no newer one.
"""
RESTORED_SPAN_NS = 65_536
"""The stamps after a deletion that are reserved for the NVMe values of restores."""


class ClockSkewError(ProtocolError):
    """A packet's sender has a wall clock that is far from the receiver's."""


def versions_in(raw: bytes, count: int) -> Versions:
    """Return the versions that a packet has for so many keys, or raise ``ProtocolError``."""
    if len(raw) != count * VERSION.itemsize:
        raise ProtocolError(f"{len(raw)} bytes are not {count} versions; check the sender")
    return np.frombuffer(raw, VERSION)


def are_equal(ours: Versions, theirs: Versions, are_values: NDArray[np.bool_]) -> NDArray[np.bool_]:
    """Return which blocks are copies of each other. Recoding changes the bytes of a write.

    A block's key names its content, so there an equal checksum suffices. An NVMe key's does not,
    and all values that end with their own CRC-32 have one checksum.
    """
    equal: NDArray[np.bool_] = (ours["checksum"] == theirs["checksum"]) & ~are_values
    equal |= ours["stamp"] == theirs["stamp"]
    equal &= (ours["stamp"] != ABSENT) & (theirs["stamp"] != ABSENT)
    return equal


class StampClock:
    """Reads the wall clock only at its start. It then runs with the monotonic one."""

    def __init__(self, now_ns: Callable[[], int] = int, wall_ms: Callable[[], int] = int) -> None:
        """Without clocks, it only counts."""
        self._now_ns, self.wall_ms = now_ns, wall_ms
        self._offset_ns, self._last = wall_ms() * MS - now_ns(), OLDEST
        self._agreed_offset_ms: int | None = None
        """The wall clock's lead over the monotonic one, when another member last agreed."""
        self.position = 0, 1
        """This member's index among all members, and their number."""

    def _assert_invariants(self, stamp: int, index: int, members: int) -> None:
        """Reads no field, because another thread may take a stamp meanwhile."""
        assert stamp > OLDEST
        assert (stamp - index) % members == 0

    def read(self) -> int:
        """Return the present time, which no stamp that this member knows exceeds."""
        return max(self._now_ns() + self._offset_ns, self._last)

    def new_stamp(self) -> int:
        """Return a stamp above all earlier ones, which no member in another position gives."""
        index, members = self.position
        lowest = self.read() + 1
        stamp = lowest + (index - lowest) % members
        self._assert_invariants(stamp, index, members)
        self._last = stamp
        return self._last

    def take_position(self, position: tuple[int, int]) -> None:
        """Use another ``position``."""
        self.position = position

    def hear(self, stamp: int) -> None:
        """Raise the clock to a stamp."""
        self._offset_ns = max(self._offset_ns, stamp - self._now_ns())

    def check(self, sender: str, wall_s: int) -> None:
        """Raise ``ClockSkewError`` unless another member's wall clock is near this one's."""
        wall_ms = self.wall_ms()
        if abs(lead_s := wall_s - wall_ms // 1000) > MAX_CLOCK_SKEW_S:
            side = "ahead of" if lead_s > 0 else "behind"
            raise ClockSkewError(
                f"the clock of {sender} is {abs(lead_s)} s {side} this node's, and the limit is "
                f"{MAX_CLOCK_SKEW_S} s; check the time service of both"
            )
        self._agreed_offset_ms = wall_ms - self._now_ns() // MS

    def agreed_ms(self) -> int:
        """Return the wall clock, without a far jump that no other member has made too."""
        wall_ms = self.wall_ms()
        if self._agreed_offset_ms is None:
            return wall_ms
        expected_ms = self._now_ns() // MS + self._agreed_offset_ms
        return wall_ms if abs(wall_ms - expected_ms) <= 1000 * MAX_CLOCK_SKEW_S else expected_ms
