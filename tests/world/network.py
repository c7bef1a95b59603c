"""Virtual time, and a network that loses, delays, repeats, reorders and partitions."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable
from random import Random
from typing import Any

from dpu_agent.cluster.protocol.limits import MS

_TCP_RETRY_NS = 200 * MS


class Network:
    """The clock and the wires of a world. Its attributes are the faults, and change at any time."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self.now = 0
        self.loss = 0.0
        self.duplication = 0.0
        self.delay_ns, self.jitter_ns = MS // 5, MS // 2
        self.cuts: list[tuple[frozenset[str], frozenset[str]]] = []
        """Pairs of senders and receivers between which nothing passes."""
        self.rejects = False
        """True if a firewall makes the cuts, and refuses each new connection across them."""
        self._events: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._order = itertools.count()

    def at(self, time: int, function: Callable[..., None], *arguments: Any) -> None:
        """Call a function at a virtual time."""
        heapq.heappush(self._events, (time, next(self._order), function, arguments))

    def run(self, duration_ns: int) -> None:
        """Let time pass."""
        end, events = self.now + duration_ns, self._events
        while events and events[0][0] <= end:
            self.now, _, function, arguments = heapq.heappop(events)
            function(*arguments)
        self.now = end

    def run_until(self, holds: Callable[[], object]) -> None:
        """Let time pass until a condition holds. An event may call this too."""
        while not holds():
            self.now, _, function, arguments = heapq.heappop(self._events)
            function(*arguments)

    def datagram(self, sender: str, receiver: str, *call: Any) -> None:
        """Make a call when a datagram arrives: never, once or twice."""
        if self._rng.random() < self.loss or (self.cuts and self._is_cut(sender, receiver)):
            return
        self.at(self._arrival(), *call)
        if self.duplication and self._rng.random() < self.duplication:
            self.at(self._arrival(), *call)

    def message(self, sender: str, receiver: str, *call: Any) -> bool:
        """Make a call when a message arrives over TCP; False if either direction is cut."""
        if self._are_parted(sender, receiver):
            return False
        late_ns = _TCP_RETRY_NS if self._rng.random() < self.loss else 0
        self.at(self._arrival() + late_ns, *call)
        return True

    def is_rejected(self, sender: str, receiver: str) -> bool:
        """Return whether a firewall refuses a new connection."""
        return self.rejects and self._are_parted(sender, receiver)

    def _are_parted(self, one: str, other: str) -> bool:
        return self._is_cut(one, other) or self._is_cut(other, one)

    def _arrival(self) -> int:
        return self.now + self.delay_ns + int(self._rng.random() * self.jitter_ns)

    def _is_cut(self, sender: str, receiver: str) -> bool:
        return any(sender in senders and receiver in receivers for senders, receivers in self.cuts)
