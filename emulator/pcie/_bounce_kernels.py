"""Bouncing: the owner copies memory that the requester cannot reach.

A WRITE travels as PUT fragments. A READ sends one GET per chunk, and the owner puts the bytes in
the landing area of the requester's channel. Both are complete when the owner's head has passed
them, so they finish before any later SEND.
"""

from __future__ import annotations

from typing import Any

from emulator.pcie import _ring_kernels as ring
from emulator.pcie import layout
from emulator.pcie._access_kernels import opens
from emulator.pcie._channel_kernels import sum_over
from emulator.pcie._completion_kernels import enter_error
from emulator.pcie._foreign_kernels import fetch_own, store_own
from kvlane.jit import kernel
from kvlane.native.atomics import store_release
from kvlane.native.rawmem import publish
from kvlane.verbs.enums import AccessFlags, WcStatus

_ADDRESS, _NBYTES, _KEY = 1, 2, 3
_WISH_BYTES = 8
_WISH_SCRATCH = 80

STALLED = -1
"""The request must wait for the peer."""
FAULTED = -2
"""Registered memory of this process is not accessible."""


@kernel
def put_chunk(context: Any, qp: Any, entry: Any) -> int:
    """Send the next bytes of a WRITE; return their count, ``STALLED`` or ``FAULTED``."""
    nbytes = min(layout.FRAGMENT_BYTES, entry.length - qp.sq_offset)
    if not ring.has_space(qp.outbound, qp.tx_tail, nbytes):
        return STALLED
    header = (layout.FragmentKind.PUT.value, entry.remote_addr + qp.sq_offset, entry.rkey)
    source = entry.local_addr + qp.sq_offset
    target, first = ring.begin(qp.outbound, qp.tx_tail, header, nbytes)
    rest = nbytes - first
    if not fetch_own(context, source, target, first):
        return FAULTED
    if not fetch_own(context, source + first, qp.outbound + layout.CHANNEL_RING, rest):
        return FAULTED
    qp.tx_tail = ring.publish(qp.outbound, qp.tx_tail, nbytes)
    qp.put_end = entry.ring_end = qp.tx_tail
    qp.news |= layout.News.MESSAGE.value
    context.bounced_bytes += nbytes
    return int(nbytes)


@kernel
def ask_or_collect(context: Any, qp: Any, entry: Any) -> int:
    """Send a GET or collect its answer; return the bytes collected, ``STALLED`` or ``FAULTED``."""
    nbytes = min(layout.CHUNK_BYTES, entry.length - qp.sq_offset)
    if qp.get_end == 0:
        return _ask(context, qp, entry, nbytes)
    if ring.taken(qp.outbound, qp.tx_head, qp.tx_tail) < qp.get_end:
        return STALLED
    qp.get_end = 0
    target = entry.local_addr + qp.sq_offset
    if not store_own(context, qp.inbound + layout.CHANNEL_LANDING, target, nbytes):
        return FAULTED
    sum_over(entry.sum_addr, target, nbytes)
    context.bounced_bytes += nbytes
    return int(nbytes)


@kernel
def _ask(context: Any, qp: Any, entry: Any, nbytes: int) -> int:
    if not ring.has_space(qp.outbound, qp.tx_tail, _WISH_BYTES):
        return STALLED
    wish = context.scratch + _WISH_SCRATCH
    store_release(wish, nbytes)
    header = (layout.FragmentKind.GET.value, entry.remote_addr + qp.sq_offset, entry.rkey)
    qp.tx_tail = ring.put(qp.outbound, qp.tx_tail, header, wish, _WISH_BYTES)
    qp.get_end = qp.tx_tail
    qp.news |= layout.News.MESSAGE.value
    return 0


@kernel
def serve(context: Any, qp: Any, kind: int, ready: int) -> int:
    """Execute the PUT or GET at the ring's head; return the bytes moved.

    Each of the peer's words is read once. An invalid request or access fails the queue pair.
    """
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
        if nbytes == _WISH_BYTES and 0 <= moved <= layout.LANDING_BYTES:
            status = _fetch(context, qp, (addr, moved, key))
    if status != 0:
        enter_error(qp, status)
        return 0
    qp.rx_head = ring.skip(qp.inbound, qp.rx_head, nbytes)
    qp.news |= layout.News.MESSAGE.value
    return moved


@kernel
def _store(context: Any, qp: Any, place: tuple[int, int, int]) -> int:
    """Copy a PUT's bytes to (address, length, key); return the ``WcStatus``."""
    addr, nbytes, key = place
    if not opens(context, key, addr, nbytes, AccessFlags.REMOTE_WRITE.value):
        return WcStatus.REM_ACCESS_ERR.value
    source, first = ring.content(qp.inbound, qp.rx_head, nbytes)
    publish()  # a program may poll these bytes as the flag of earlier WRITEs
    if not store_own(context, source, addr, first):
        return WcStatus.REM_ACCESS_ERR.value
    if not store_own(context, qp.inbound + layout.CHANNEL_RING, addr + first, nbytes - first):
        return WcStatus.REM_ACCESS_ERR.value
    context.rx_bytes += nbytes
    return 0


@kernel
def _fetch(context: Any, qp: Any, place: tuple[int, int, int]) -> int:
    """Copy the bytes at (address, length, key) to the landing area; return the ``WcStatus``."""
    addr, nbytes, key = place
    if not opens(context, key, addr, nbytes, AccessFlags.REMOTE_READ.value):
        return WcStatus.REM_ACCESS_ERR.value
    if not fetch_own(context, addr, qp.outbound + layout.CHANNEL_LANDING, nbytes):
        return WcStatus.REM_ACCESS_ERR.value
    context.tx_bytes += nbytes
    return 0
