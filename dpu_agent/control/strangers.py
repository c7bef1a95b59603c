"""Strangers: the connections that have not identified themselves, with limits of count and time."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from socket import socket

from dpu_agent.base import descriptors
from dpu_agent.security.guard import ANONYMOUS, Guard
from kvlane.base.system.peers import Peer

_NOTE_EVERY_S = 1.0


@dataclass(eq=False, slots=True)
class Arrival:
    """A connection to the agent's port."""

    stream: socket
    address: str
    peer: Peer = field(default_factory=Peer)
    first_bytes: bytes = b""
    to_grpc: socket | None = None
    name: str = ""
    """The name of ``to_grpc``, which gRPC reports as its peer."""
    has_called: bool = False
    """Whether a call has come over its TLS."""

    @property
    def host(self) -> str:
        """The peer's address without its port."""
        return self.address.rpartition(":")[0]


class Strangers:
    """The strangers of each host, oldest first, each with the timer of its deadline."""

    def __init__(self, guard: Guard) -> None:
        self._guard = guard
        self._by_host: dict[str, dict[Arrival, asyncio.TimerHandle]] = {}
        self._count = 0
        self._refusals: Counter[str] = Counter()
        self._last_refused: dict[str, str] = {}

    def add(self, arrival: Arrival, deadline: asyncio.TimerHandle) -> None:
        """Enter a new connection."""
        self._by_host.setdefault(arrival.host, {})[arrival] = deadline
        self._count += 1

    def discard(self, arrival: Arrival) -> None:
        """Forget a connection, if it is a stranger."""
        of_host = self._by_host.get(arrival.host, {})
        if arrival in of_host:
            of_host.pop(arrival).cancel()
            self._count -= 1
            if not of_host:
                del self._by_host[arrival.host]

    def surplus(self) -> Arrival | None:
        """Return the oldest stranger of the host that has the most, if there are too many."""
        if self._count <= descriptors.most_unidentified():
            return None
        of_host = max(self._by_host.values(), key=len)
        return next(iter(of_host))

    def count_refusal(self, arrival: Arrival, cause: str) -> None:
        """Count a refusal. Anyone can cause one, so each cause gets one audit record a second."""
        if not self._refusals:
            asyncio.get_running_loop().call_later(_NOTE_EVERY_S, self.note_refusals)
        self._last_refused[cause] = arrival.address
        self._refusals[cause] += 1

    def note_refusals(self) -> None:
        """Give the counted refusals to the guard."""
        refusals = self._refusals
        self._refusals = Counter()
        for cause, count in refusals.items():
            address = self._last_refused[cause]
            self._guard.note(
                "refused_connections", ANONYMOUS, "Connect", "", cause, address, count=count
            )
