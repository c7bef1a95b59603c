"""The rate at which one rank loads, from the workers' reports. It has no clock."""

from __future__ import annotations

import math

LEAST_BUSY_S = 0.02
"""Shorter loads show the agent's latency, and not the link's rate."""
_MEMORY_S = 0.25
"""The time of loading after which a measurement has lost most of its weight."""
_CLEARLY_FASTER = 1.25


class LinkRate:
    """A mean over the last loads, which a single fast one raises at once."""

    def __init__(self) -> None:
        self._bytes = self._seconds = 0.0
        self._busy_bytes = self._busy_s = 0.0
        """The loads since the link was last idle."""
        self._least_byte_s = math.inf
        """The best time of a byte in any loads, also in short ones."""

    @property
    def is_known(self) -> bool:
        """Whether loads have lasted long enough to show the rate."""
        return self._seconds > 0

    def seconds(self, nbytes: float) -> float:
        """Return the time of a load, or 0 while the rate is unknown."""
        return nbytes * self._seconds / max(self._bytes, 1.0)

    def may_show_in(self, nbytes: float) -> bool:
        """Whether loads of so many bytes may last long enough to show the rate."""
        return nbytes * self._least_byte_s >= LEAST_BUSY_S

    def count(self, nbytes: float, seconds: float) -> None:
        """Count the progress of loads. Failed ones take time too."""
        was_counted = self._busy_s >= LEAST_BUSY_S
        self._busy_bytes += nbytes
        self._busy_s += seconds
        if self._busy_s >= LEAST_BUSY_S:
            if not was_counted:
                nbytes, seconds = self._busy_bytes, self._busy_s
            # One long stall must weigh no more than any other recent time.
            kept = math.exp(-seconds / _MEMORY_S) * _MEMORY_S / max(self._seconds, _MEMORY_S)
            self._bytes = self._bytes * kept + nbytes
            self._seconds = self._seconds * kept + seconds

    def note_idle(self) -> bool:
        """Note that all loads have ended, and return whether they were clearly faster.

        Latency only slows a load, so a fast one counts however short it is.
        """
        self._least_byte_s = min(self._least_byte_s, self._busy_s / max(self._busy_bytes, 1.0))
        expected_s = self.seconds(self._busy_bytes)
        is_faster = 0 < self._busy_s < expected_s / _CLEARLY_FASTER
        if 0 < self._busy_s < min(_MEMORY_S, expected_s):
            self._bytes, self._seconds = self._busy_bytes, self._busy_s
        self._busy_bytes = self._busy_s = 0.0
        return is_faster
