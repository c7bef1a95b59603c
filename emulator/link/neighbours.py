"""Resolution of a peer's next-hop MAC through Linux's routes and neighbour table.

Frames of a packet socket trigger neither ARP nor NDP. So for an unknown or stale neighbour, this
module sends a datagram to the discard port (RFC 863) and polls the table.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any

from emulator.link._peer_kernels import ASK_AGAIN_NS, DOUBT_NS, PEER, find_peer, learn_peer
from emulator.link.netlink import IpAddress, Neighbour, Netlink
from emulator.wire.gid import gid_ip, gid_of_halves
from kvlane.transport.verbs.records import new_records

MAX_PEERS = 1024
"""Table capacity. Beyond it, peers are removed and looked up again when needed."""
ASK_INTERVAL_NS = 1_000_000
"""Polling interval while Linux resolves an address."""
_PROVOKE_INTERVAL_NS = 1_000_000_000
_DISCARD_PORT = 9

Halves = tuple[int, int]
"""A GID as kernels know it."""


class Answer(Enum):
    """The state of a MAC lookup."""

    KNOWN = "known"
    LOOKING = "looking"
    NO_ROUTE = "no route"


@dataclass(slots=True)
class _Search:
    """A MAC lookup in progress."""

    hop: IpAddress
    ask_at: int
    provoke_at: int


class Neighbours:
    """The peers of one interface, in records that kernels read and write."""

    def __init__(
        self, port: Any, index: int, netlink: Netlink, sockets: Mapping[int, socket.socket]
    ) -> None:
        """``port`` is the kernels' ``PORT`` record, ``sockets`` has a UDP socket per IP version
        that sends through the interface of that ``index``."""
        self._port = port
        self._index = index
        self._netlink = netlink
        self._sockets = sockets
        self._peers = new_records(PEER, 2 * MAX_PEERS)
        port.peers, port.peer_rows = self._peers.ctypes.data, len(self._peers)
        self._searches: dict[Halves, _Search] = {}

    def look(self, gid: Halves, now: int) -> Answer:
        """Start or continue the lookup of a peer. Repeated calls are rate-limited and cheap."""
        if find_peer(self._port, *gid) >= 0:
            self._searches.pop(gid, None)
            return Answer.KNOWN
        search = self._searches.get(gid)
        if search is None:
            try:
                hop = self._netlink.next_hop(_address(gid), self._index)
            except OSError:
                return Answer.NO_ROUTE
            search = self._searches[gid] = _Search(hop, now, now)
        if now < search.ask_at:
            return Answer.LOOKING
        search.ask_at = now + ASK_INTERVAL_NS
        if self._learn(gid, search.hop, now) is not None:
            del self._searches[gid]
            return Answer.KNOWN
        if now >= search.provoke_at:
            search.provoke_at = now + _PROVOKE_INTERVAL_NS
            self._provoke(search.hop)
        return Answer.LOOKING

    def confirm(self, row: int, now: int) -> None:
        """Look up a doubtful peer again. The old MAC stays in use until a new one is known."""
        peer = self._peers[row]
        gid = int(peer.hi), int(peer.lo)
        peer.asked_at = now
        peer.confirmed_at = _asked_again_after(now)
        with contextlib.suppress(OSError):
            hop = self._netlink.next_hop(_address(gid), self._index)
            known = self._learn(gid, hop, now)
            if known is None or known.is_stale:
                self._provoke(hop)

    def keep_searches(self, wanted: Iterable[Halves]) -> None:
        """Cancel all lookups except the ``wanted`` ones."""
        kept = set(wanted)
        self._searches = {gid: one for gid, one in self._searches.items() if gid in kept}

    def _learn(self, gid: Halves, hop: IpAddress, now: int) -> Neighbour | None:
        """Copy and return Linux's entry. Group MACs are ignored (RFC 1812 section 3.3.2)."""
        try:
            known = self._netlink.neighbour(hop, self._index)
        except OSError:
            return None
        if known is None:
            return None
        row = learn_peer(self._port, *gid, int.from_bytes(known.mac, "big"), now)
        if row < 0:
            return None
        if not known.is_confirmed:
            self._peers[row].confirmed_at = _asked_again_after(now)
        return known

    def _provoke(self, hop: IpAddress) -> None:
        udp = self._sockets.get(hop.version)
        if udp is None:
            return
        scope = (0, self._index) if hop.version == 6 else ()
        with contextlib.suppress(OSError):
            udp.sendto(b"", (str(hop), _DISCARD_PORT, *scope))


def _asked_again_after(now: int) -> int:
    """Return a ``confirmed_at`` that makes the MAC doubtful after ``ASK_AGAIN_NS``."""
    return now - DOUBT_NS + ASK_AGAIN_NS


def _address(gid: Halves) -> IpAddress:
    return gid_ip(gid_of_halves(*gid))
