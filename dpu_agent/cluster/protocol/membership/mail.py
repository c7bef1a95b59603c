"""A member's post: packets sealed for the edge to send, and packets opened as they come."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Sequence

from google.protobuf.message import DecodeError

from dpu_agent.cluster.protocol.limits import MAX_DATAGRAM_BYTES
from dpu_agent.cluster.protocol.membership.key_ring import SEAL_BYTES, KeyRing
from dpu_agent.cluster.protocol.membership.releases import require_supported
from dpu_agent.cluster.protocol.stamps import StampClock
from kvlane.cluster.v1.gossip_pb2 import Packet
from kvlane.errors import ProtocolError

_PADDING_FIELD_BYTES = 4


class Mail:
    """All parts of a node send through one of these; the edge empties its lists."""

    def __init__(
        self,
        address: str,
        boot: int,
        ring: KeyRing,
        cluster: str = "",
        clock: StampClock | None = None,
    ) -> None:
        self.clock = clock or StampClock()
        self.address, self.boot, self.ring, self.cluster = address, boot, ring, cluster
        self.datagrams: list[tuple[str, bytes]] = []
        self.exchanges: list[str] = []
        """Addresses with which the edge is to exchange all members over TCP."""
        self.counts: Counter[str] = Counter()
        self.new_number = itertools.count(1).__next__
        # Serialised messages merge when they are joined.
        self._letterhead = Packet(sender=address, boot=boot, cluster=cluster).SerializeToString()

    def seal(self, packet: Packet, copies: int = 1) -> bytes:
        """A packet from this member, as it travels."""
        self._date(packet)
        sealed = self.ring.seal(self._letterhead + packet.SerializeToString())
        self.counts["sent_bytes_total"] += copies * len(sealed)
        return sealed

    def _date(self, packet: Packet) -> None:
        packet.stamp, packet.wall_s = self.clock.read(), self.clock.wall_ms() // 1000

    def filled(self, packet: Packet) -> Packet:
        """Pad a packet until its datagram is as large as any."""
        self._date(packet)
        used = SEAL_BYTES + len(self._letterhead) + packet.ByteSize() + _PADDING_FIELD_BYTES
        packet.padding = bytes(MAX_DATAGRAM_BYTES - used)
        return packet

    def send(self, address: str, packet: Packet) -> None:
        """Queue a datagram."""
        self.datagrams.append((address, self.seal(packet)))

    def send_to_all(self, addresses: Sequence[str], packet: Packet) -> None:
        """Queue the same datagram for several members."""
        sealed = self.seal(packet, len(addresses))
        self.datagrams += [(address, sealed) for address in addresses]

    def take_datagrams(self) -> list[tuple[str, bytes]]:
        """Return the queued datagrams, and empty the queue."""
        queued = self.datagrams
        self.datagrams = []
        return queued

    def open(self, sealed: bytes) -> Packet:
        """The packet inside a seal; ``ProtocolError`` when no member has sent it."""
        try:
            packet = Packet.FromString(self.ring.open(sealed))
        except DecodeError:
            raise ProtocolError("the message is no packet; use agents of one release") from None
        if self.cluster and packet.cluster not in ("", self.cluster):
            raise ProtocolError(
                f"the sender is in cluster {packet.cluster!r}, and this agent in {self.cluster!r}; "
                f"check cluster.name and cluster.seeds"
            )
        require_supported(packet)
        if packet.HasField("wall_s"):
            self.clock.check(packet.sender, packet.wall_s)
            self.clock.hear(packet.stamp)
        return packet
