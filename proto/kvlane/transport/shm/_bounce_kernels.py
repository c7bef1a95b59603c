"""Bouncing: the owner copies memory that the requester cannot reach.

A WRITE travels as PUT fragments. A READ sends one GET per chunk, and the owner puts the bytes in
the landing area of the requester's channel. Both are complete when the owner's head has passed
them, so they finish before any later SEND.

With a revocable owner this is the usual path, so both ends copy at once and without system calls.
"""

from __future__ import annotations

from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.atomics import store_release
from kvlane.kernels.native.rawmem import copy, publish
from kvlane.kernels.native.records import Address
from kvlane.transport.shm import _ring_kernels as ring
from kvlane.transport.shm import layout
from kvlane.transport.shm._access_kernels import is_inside, opens, reads_unshared
from kvlane.transport.shm._channel_kernels import copy_shared, sum_over
from kvlane.transport.shm._completion_kernels import enter_error
from kvlane.transport.shm._foreign_kernels import fetch_own, store_own
from kvlane.transport.verbs.enums import AccessFlags, WcStatus, WrOpcode

_ADDRESS, _NBYTES, _KEY = 1, 2, 3
_WISH_BYTES = 8
_SLOT_WISH_BYTES = 16
_WISH_SCRATCH = 80

STALLED = -1
"""The request must wait for the peer."""
FAULTED = -2
"""Registered memory of this process is not accessible."""


@kernel
def put_chunk(
    context: layout.Context, qp: layout.Qp, peer: layout.Peer, entry: layout.SendEntry
) -> int:
    """Send the next bytes of a WRITE; return their count, ``STALLED`` or ``FAULTED``."""
    check(qp.get_end == 0)  # no other fragment lies between two GETs
    check(qp.sq_offset < entry.length)
    nbytes = min(layout.FRAGMENT_BYTES, entry.length - qp.sq_offset)
    if not ring.has_space(qp.outbound, qp.tx_tail, nbytes):
        return STALLED
    header = (layout.FragmentKind.PUT.value, entry.remote_addr + qp.sq_offset, entry.rkey)
    source = entry.local_addr + qp.sq_offset
    target, first = ring.begin(qp.outbound, qp.tx_tail, header, nbytes)
    rest = nbytes - first
    wrapped = qp.outbound + layout.CHANNEL_RING
    if peer.is_revocable:
        copy(target, source, first)
        copy(wrapped, source + first, rest)
    elif not (
        fetch_own(context, source, target, first)
        and fetch_own(context, source + first, wrapped, rest)
    ):
        return FAULTED
    qp.tx_tail = ring.publish(qp.outbound, qp.tx_tail, nbytes)
    qp.put_end = entry.ring_end = qp.tx_tail
    qp.news |= layout.News.MESSAGE.value
    context.bounced_bytes += nbytes
    return int(nbytes)


@kernel
def _slot_count(peer: layout.Peer) -> int:
    return layout.LANDING_SLOTS if peer.is_revocable else 1


@kernel
def ask_or_collect(
    context: layout.Context, qp: layout.Qp, peer: layout.Peer, entry: layout.SendEntry
) -> int:
    """Send a GET or collect an answer; return the bytes collected, ``STALLED`` or ``FAULTED``."""
    check(0 <= qp.gets_asked - qp.gets_collected <= _slot_count(peer))
    check((qp.get_end == 0) == (qp.gets_asked == qp.gets_collected))
    check(qp.get_end <= qp.tx_tail)
    if qp.get_end == 0:
        qp.ask_next = qp.sq_next
        qp.ask_offset = qp.sq_offset
    if _ask(context, qp, peer):
        return 0
    if qp.get_end == 0 or ring.taken(qp.outbound, qp.tx_head, qp.tx_tail) < qp.get_end:
        return STALLED
    slot_bytes = layout.LANDING_BYTES // _slot_count(peer)
    nbytes = min(slot_bytes, entry.length - qp.sq_offset)
    # These bytes were asked for.
    check(qp.ask_next > qp.sq_next or qp.ask_offset >= qp.sq_offset + nbytes)
    slot = qp.gets_collected % _slot_count(peer)
    source = qp.inbound + layout.CHANNEL_LANDING + slot * slot_bytes
    target = entry.local_addr + qp.sq_offset
    qp.gets_collected += 1
    qp.get_end += ring.footprint(_SLOT_WISH_BYTES)  # no other fragment lies between two GETs
    if qp.gets_collected == qp.gets_asked:
        qp.get_end = 0
    if peer.is_revocable:
        copy_shared(context.channels, target, source, nbytes, entry.sum_addr)
    elif store_own(context, source, target, nbytes):
        sum_over(entry.sum_addr, target, nbytes)
    else:
        return FAULTED
    context.bounced_bytes += nbytes
    return int(nbytes)


@kernel
def _ask(context: layout.Context, qp: layout.Qp, peer: layout.Peer) -> bool:
    """Send the next GET of a series of READs, if a slot is free; return whether one was sent."""
    check(qp.sq_next <= qp.ask_next <= qp.sq_tail)
    slots = _slot_count(peer)
    if qp.gets_asked - qp.gets_collected == slots or qp.ask_next == qp.sq_tail:
        return False
    entry = layout.send_entry_at(qp.sq, qp.ask_next % qp.sq_depth)
    if qp.ask_next != qp.sq_next and not reads_unshared(peer, entry):
        return False
    wish_bytes = _SLOT_WISH_BYTES if peer.is_revocable else _WISH_BYTES
    if not ring.has_space(qp.outbound, qp.tx_tail, wish_bytes):
        return False
    slot_bytes = layout.LANDING_BYTES // slots
    nbytes = min(slot_bytes, entry.length - qp.ask_offset)
    check(entry.opcode == WrOpcode.RDMA_READ.value and nbytes > 0)
    wish = context.scratch + _WISH_SCRATCH
    store_release(wish, nbytes)
    store_release(wish + _WISH_BYTES, qp.gets_asked % slots * slot_bytes)
    header = (layout.FragmentKind.GET.value, entry.remote_addr + qp.ask_offset, entry.rkey)
    qp.tx_tail = ring.put(qp.outbound, qp.tx_tail, header, wish, wish_bytes)
    if qp.get_end == 0:
        qp.get_end = qp.tx_tail
    qp.gets_asked += 1
    qp.ask_offset += nbytes
    if qp.ask_offset == entry.length:
        qp.ask_next += 1
        qp.ask_offset = 0
    qp.news |= layout.News.MESSAGE.value
    return True


@kernel
def serve(context: layout.Context, qp: layout.Qp, kind: int, ready: int) -> int:
    """Execute the PUT or GET at the ring's head; return the bytes moved.

    Each of the peer's words is read once. An invalid request or access fails the queue pair.
    """
    check(qp.rx_total == layout.NO_MESSAGE)
    addr = ring.header_word(qp.inbound, qp.rx_head, _ADDRESS)
    nbytes = ring.header_word(qp.inbound, qp.rx_head, _NBYTES)
    key = ring.header_word(qp.inbound, qp.rx_head, _KEY)
    if nbytes < 0 or nbytes > layout.FRAGMENT_BYTES or ring.footprint(nbytes) > ready:
        enter_error(qp, WcStatus.REM_INV_REQ_ERR.value)
        return 0
    if kind == layout.FragmentKind.PUT.value:
        status = _store(context, qp, (addr, nbytes, key))
        moved = nbytes
    else:
        moved = ring.header_word(qp.inbound, qp.rx_head + layout.RING_HEADER_BYTES, 0)
        status = WcStatus.REM_INV_REQ_ERR.value
        offset = 0
        if nbytes == _SLOT_WISH_BYTES:
            offset = ring.header_word(qp.inbound, qp.rx_head + layout.RING_HEADER_BYTES, 1)
        is_wish = nbytes in (_WISH_BYTES, _SLOT_WISH_BYTES)
        if is_wish and is_inside(offset, moved, 0, layout.LANDING_BYTES):
            status = _fetch(context, qp, (addr, moved, key), offset)
    if status != 0:
        enter_error(qp, status)
        return 0
    qp.rx_head = ring.skip(qp.inbound, qp.rx_head, nbytes)
    qp.news |= layout.News.MESSAGE.value
    return moved


@kernel
def _store(context: layout.Context, qp: layout.Qp, place: tuple[int, int, int]) -> int:
    """Copy a PUT's bytes to (address, length, key); return the ``WcStatus``."""
    addr, nbytes, key = place
    if not opens(context, key, addr, nbytes, AccessFlags.REMOTE_WRITE.value):
        return WcStatus.REM_ACCESS_ERR.value
    target: Address[bytes] = Address(addr)
    source, first = ring.content(qp.inbound, qp.rx_head, nbytes)
    publish()  # a program may poll these bytes as the flag of earlier WRITEs
    if not store_own(context, source, target, first):
        return WcStatus.REM_ACCESS_ERR.value
    if not store_own(context, qp.inbound + layout.CHANNEL_RING, target + first, nbytes - first):
        return WcStatus.REM_ACCESS_ERR.value
    context.rx_bytes += nbytes
    return 0


@kernel
def _fetch(context: layout.Context, qp: layout.Qp, place: tuple[int, int, int], offset: int) -> int:
    """Copy the bytes at (address, length, key) to the landing area; return the ``WcStatus``."""
    addr, nbytes, key = place
    check(nbytes >= 0 and 0 <= offset <= layout.LANDING_BYTES - nbytes)  # ``serve`` validates both
    if not opens(context, key, addr, nbytes, AccessFlags.REMOTE_READ.value):
        return WcStatus.REM_ACCESS_ERR.value
    if not fetch_own(context, Address(addr), qp.outbound + layout.CHANNEL_LANDING + offset, nbytes):
        return WcStatus.REM_ACCESS_ERR.value
    context.tx_bytes += nbytes
    return 0
