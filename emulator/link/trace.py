"""A link wrapper that reports every packet to a trace sink."""

from __future__ import annotations

from itertools import islice

from emulator.trace.events import Direction
from emulator.trace.packets import packet_event
from emulator.trace.sinks import Sink
from emulator.wire.frames import Burst, Datagram, Link, LinkWrapper, datagrams_of
from kvlane.base.seams import Clock


class TraceLink(LinkWrapper):
    """Gives a ``Packet`` event for each frame that the link below accepts or delivers."""

    def __init__(self, link: Link, sink: Sink, clock: Clock) -> None:
        super().__init__(link)
        self._sink = sink
        self._clock = clock

    def send(self, burst: Burst) -> int:
        """Send the burst, and trace the accepted frames."""
        accepted = self._link.send(burst)
        for datagram in islice(datagrams_of(burst), accepted):
            self._tell(datagram, Direction.SENT, self._clock())
        return accepted

    def receive(self, burst: Burst, now: int) -> int:
        """Receive a burst and trace it."""
        count = self._link.receive(burst, now)
        for datagram in datagrams_of(burst):
            self._tell(datagram, Direction.RECEIVED, now)
        return count

    def close(self) -> None:
        """Close the link below and the sink."""
        super().close()
        self._sink.close()

    def _tell(self, datagram: Datagram, direction: Direction, at_ns: int) -> None:
        self._sink(packet_event(datagram.payload, datagram.descriptor, direction, at_ns))
