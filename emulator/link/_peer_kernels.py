"""The raw link's hash table from a peer's GID to the MAC of the next hop.

It uses linear probing and backward-shift deletion (Knuth, volume 3, section 6.4, algorithm R). Its
size is a power of two, and it is at most half full to keep searches short.
"""

from __future__ import annotations

from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, dtype_of


class Peer:
    """A row of the table."""

    hi: int
    lo: int
    mac: int  # 0 in a free row
    confirmed_at: int  # when the MAC was last known to be right, ns
    asked_at: int  # when Linux was last asked for the MAC


class PeerTable:
    """The fields of a link that its table of peers uses."""

    peers: Address[Peer]
    peer_rows: int  # a power of two
    peer_count: int
    next_victim: int  # row where the search for a peer to remove begins


PEER = dtype_of(Peer)

DOUBT_NS = 30_000_000_000
"""A MAC that has gone unconfirmed for this long is looked up again."""
ASK_AGAIN_NS = 1_000_000_000
"""Minimum time between two lookups that one peer's frames can trigger."""

_GROUP_BIT = 40
"""The lowest bit of the first byte of a MAC (IEEE 802-2014 section 8.2.2)."""
_MULTIPLIER = 0x5851F42D
"""Upper half of Knuth's MMIX multiplier: odd, and 31 bits wide so products stay positive."""
_WORD = 0xFFFFFFFF

peer_at = accessor(Peer)


@kernel
def is_host_mac(mac: int) -> bool:
    """Whether a MAC can belong to a host; 0 and group addresses cannot."""
    return bool(mac != 0 and (mac >> _GROUP_BIT) & 1 == 0)


@kernel
def _home(port: PeerTable, hi: int, lo: int) -> int:
    """Return the row where the search for a GID begins."""
    mixed = ((hi & _WORD) * _MULTIPLIER) & _WORD
    mixed = ((mixed ^ (mixed >> 15) ^ ((hi >> 32) & _WORD)) * _MULTIPLIER) & _WORD
    mixed = ((mixed ^ (mixed >> 15) ^ ((lo >> 32) & _WORD)) * _MULTIPLIER) & _WORD
    mixed = ((mixed ^ (mixed >> 15) ^ (lo & _WORD)) * _MULTIPLIER) & _WORD
    return int((mixed ^ (mixed >> 15)) & (port.peer_rows - 1))


@kernel
def _row(port: PeerTable, hi: int, lo: int) -> int:
    """Return the row of a GID, or the free row where it belongs."""
    at = _home(port, hi, lo)
    while True:
        peer = peer_at(port.peers, at)
        if peer.mac == 0 or (peer.lo == lo and peer.hi == hi):
            return int(at)
        at = (at + 1) & (port.peer_rows - 1)


@kernel
def find_peer(port: PeerTable, hi: int, lo: int) -> int:
    """Return the row of a peer, or -1."""
    at = _row(port, hi, lo)
    return at if peer_at(port.peers, at).mac != 0 else -1


@kernel
def _forget_one(port: PeerTable) -> None:
    """Remove one peer, round robin, and shift later entries back so searches still find them."""
    mask = port.peer_rows - 1
    hole = port.next_victim
    while peer_at(port.peers, hole).mac == 0:
        hole = (hole + 1) & mask
    at = port.next_victim = (hole + 1) & mask
    while peer_at(port.peers, at).mac != 0:
        peer = peer_at(port.peers, at)
        if (at - _home(port, peer.hi, peer.lo)) & mask >= (at - hole) & mask:
            moved = peer_at(port.peers, hole)
            moved.hi = peer.hi
            moved.lo = peer.lo
            moved.mac = peer.mac
            moved.confirmed_at = peer.confirmed_at
            moved.asked_at = peer.asked_at
            hole = at
        at = (at + 1) & mask
    peer_at(port.peers, hole).mac = 0
    port.peer_count -= 1


@kernel
def learn_peer(port: PeerTable, hi: int, lo: int, mac: int, now: int) -> int:
    """Record a MAC; return its row, or -1 if invalid. Other peers may be moved or removed."""
    if not is_host_mac(mac):
        return -1
    if find_peer(port, hi, lo) < 0:
        if 2 * port.peer_count >= port.peer_rows:
            _forget_one(port)
        port.peer_count += 1
    at = _row(port, hi, lo)
    peer = peer_at(port.peers, at)
    peer.hi = hi
    peer.lo = lo
    peer.mac = mac
    peer.confirmed_at = now
    peer.asked_at = now
    return int(at)


@kernel
def hear_peer(port: PeerTable, hi: int, lo: int, mac: int, now: int) -> None:
    """Check a received frame's MAC against the table. Frames can be forged, so none is learnt.

    A different MAC may mean a moved peer or another router, and triggers a new lookup in Linux.
    """
    at = find_peer(port, hi, lo)
    if at < 0 or not is_host_mac(mac):
        return
    peer = peer_at(port.peers, at)
    if peer.mac == mac:
        peer.confirmed_at = max(now, peer.confirmed_at)
    elif now - peer.asked_at >= ASK_AGAIN_NS:
        peer.confirmed_at = now - DOUBT_NS - 1
