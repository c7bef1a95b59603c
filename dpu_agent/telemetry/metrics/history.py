"""The agent's traffic over the last hour, for its page."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import astuple
from itertools import pairwise
from typing import NamedTuple

from dpu_agent.base.hit_rate import hit_rate_of
from dpu_agent.base.interface import NamespaceTraffic

_READ_EVERY_S = 2.0
_READINGS = 1800
_MOST_WINDOWS = 60


class Window(NamedTuple):
    """The traffic between two readings."""

    age_s: float
    """The time from its end until now."""
    hit_rate: float | None
    """None if no host has lacked a block."""
    stored_bytes_per_s: float
    retrieved_bytes_per_s: float


class History:
    """The agent's loop takes the readings, and any thread may ask for the windows."""

    def __init__(
        self, traffic: Callable[[], tuple[NamespaceTraffic, bool]], now_s: Callable[[], float]
    ) -> None:
        """``traffic()`` also tells whether it is that of replays, which others displace."""
        self._traffic = traffic
        self._now_s = now_s
        self._readings = deque([(now_s(), traffic())], _READINGS)

    async def keep_reading(self) -> None:
        """Take a reading at each interval."""
        while True:
            await asyncio.sleep(_READ_EVERY_S)
            self.read()

    def read(self) -> None:
        """Take a reading now."""
        self._readings.append((self._now_s(), self._traffic()))

    def windows(self) -> list[Window]:
        """Return windows of about equal length, the oldest first. The last one ends now."""
        readings = list(self._readings)
        now_s = self._now_s()
        readings = readings[:: -(-len(readings) // _MOST_WINDOWS)]
        if len(readings) > 1 and now_s - readings[-1][0] < _READ_EVERY_S / 2:
            readings.pop()  # a short window has an erratic rate
        windows = []
        last = self._traffic()
        counts = [
            (at_s, traffic if of_replays == last[1] else NamespaceTraffic())
            for at_s, (traffic, of_replays) in (*readings, (now_s, last))
        ]
        for (begin_s, old), (end_s, new) in pairwise(counts):
            seconds = max(end_s - begin_s, 1e-3)
            keys = NamespaceTraffic(
                *(a - b for a, b in zip(astuple(new), astuple(old), strict=True))
            )
            hit_rate = hit_rate_of(keys.keys_retrieved, keys.keys_lacked)
            rates = keys.stored_bytes / seconds, keys.retrieved_bytes / seconds
            windows.append(Window(now_s - end_s, hit_rate, *rates))
        return windows
