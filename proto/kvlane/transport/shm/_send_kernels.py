"""Send queues of the shm transport, which execute and complete requests in order."""

from __future__ import annotations

from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.atomics import load_acquire
from kvlane.kernels.native.rawmem import copy
from kvlane.kernels.native.records import NULL, Address
from kvlane.transport.shm import _ring_kernels as ring
from kvlane.transport.shm import layout
from kvlane.transport.shm._access_kernels import LATER, UNREACHABLE, is_unshared, move, opens
from kvlane.transport.shm._bounce_kernels import FAULTED, STALLED, ask_or_collect, put_chunk
from kvlane.transport.shm._completion_kernels import (
    GONE,
    believable,
    end_oldest,
    fail_oldest,
    has_room,
)
from kvlane.transport.verbs.enums import AccessFlags, SendFlags, WcStatus, WrOpcode
from kvlane.transport.verbs.faults import Fault
from kvlane.transport.verbs.records import SEND_WR, SendWr

_WR_BYTES = int(SEND_WR.itemsize)
_ENTRY_BYTES = int(layout.SEND_ENTRY.itemsize)
_WRITE = int(WrOpcode.RDMA_WRITE)
_WRITE_WITH_IMM = int(WrOpcode.RDMA_WRITE_WITH_IMM)
_SEND = int(WrOpcode.SEND)
_SEND_WITH_IMM = int(WrOpcode.SEND_WITH_IMM)
_READ = int(WrOpcode.RDMA_READ)


@kernel
def refusal(requests: Address[SendWr], count: int) -> int:
    """Return the ``Fault`` that forbids posting these requests, or 0."""
    for index in range(count):
        wr = layout.send_wr_at(requests, index)
        if wr.opcode not in (_WRITE, _SEND, _READ, _SEND_WITH_IMM, _WRITE_WITH_IMM):
            return Fault.BAD_OPCODE.value
        if wr.length < 0 or wr.length > layout.MAX_MESSAGE_BYTES:
            return Fault.BAD_LENGTH.value
        if wr.send_flags & SendFlags.INLINE.value:
            return Fault.INLINE.value
    return 0


@kernel
def enqueue(qp: layout.Qp, requests: Address[SendWr], count: int) -> None:
    """Append requests. The caller has checked for room."""
    for index in range(count):
        entry = layout.send_entry_at(qp.sq, (qp.sq_tail + index) % qp.sq_depth)
        entry.ring_end = 0
        entry.status = WcStatus.SUCCESS.value
        at = qp.sq + ((qp.sq_tail + index) % qp.sq_depth) * _ENTRY_BYTES
        copy(at, requests + index * _WR_BYTES, _WR_BYTES)
    qp.sq_tail += count
    check(qp.sq_tail - qp.sq_done <= qp.sq_depth)


@kernel
def execute(context: layout.Context, qp: layout.Qp) -> int:
    """Execute requests for one quantum; return the work done, measured in bytes."""
    check(qp.sq_done <= qp.sq_next <= qp.sq_tail <= qp.sq_done + qp.sq_depth)
    # An idle queue has no part of a request left over.
    check(qp.sq_next < qp.sq_tail or qp.halted != 0 or qp.sq_offset == qp.get_end == 0)
    moved = 0
    while qp.sq_next < qp.sq_tail and not qp.halted and moved < layout.QUANTUM_BYTES:
        entry = layout.send_entry_at(qp.sq, qp.sq_next % qp.sq_depth)
        step = _step(context, qp, entry)
        if step == STALLED:
            break
        moved += step + layout.REQUEST_COST_BYTES
    return moved


@kernel
def _step(context: layout.Context, qp: layout.Qp, entry: layout.SendEntry) -> int:
    """Execute one chunk or fragment of a request; return its length, or ``STALLED``."""
    check(0 <= qp.sq_offset <= entry.length and entry.status == WcStatus.SUCCESS.value)
    check(qp.get_end == 0 or entry.opcode == _READ)  # nothing overtakes a GET
    # Check the key for each chunk, because the region may have been closed meanwhile.
    if qp.sq_offset < entry.length:
        access = AccessFlags.LOCAL_WRITE.value if entry.opcode == _READ else 0
        if not opens(context, entry.lkey, entry.local_addr, entry.length, access):
            return _halt(qp, entry, WcStatus.LOC_PROT_ERR.value)
    if entry.opcode in (_SEND, _SEND_WITH_IMM):
        return _send_fragment(context, qp, entry)
    if qp.sq_offset < entry.length:
        return _move_chunk(context, qp, entry)
    if entry.opcode == _WRITE_WITH_IMM:
        return _announce_write(context, qp, entry)
    _advance(qp)
    return 0


@kernel
def _halt(qp: layout.Qp, entry: layout.SendEntry, status: int) -> int:
    """Mark the request as failed and stop the queue. Earlier requests complete first."""
    check(status > WcStatus.SUCCESS.value and qp.halted == 0)
    entry.status = status
    qp.halted = 1
    _advance(qp)
    return 0


@kernel
def _advance(qp: layout.Qp) -> None:
    check(qp.sq_next < qp.sq_tail)
    qp.sq_next += 1
    qp.sq_offset = 0


@kernel
def _move_chunk(context: layout.Context, qp: layout.Qp, entry: layout.SendEntry) -> int:
    nbytes = min(layout.CHUNK_BYTES, entry.length - qp.sq_offset)
    writes = entry.opcode != _READ
    check(0 <= qp.peer < layout.PEER_CAPACITY)
    peer = layout.peer_at(context.peers, qp.peer)
    status = UNREACHABLE
    if qp.get_end == 0:
        status = move(context, qp, peer, entry, (qp.sq_offset, nbytes, writes))
    if status == LATER:
        return STALLED
    if status == UNREACHABLE:
        nbytes = _bounce_chunk(context, qp, peer, entry)
        if nbytes == FAULTED:
            return _halt(qp, entry, WcStatus.LOC_PROT_ERR.value)
        if nbytes <= 0:
            return int(nbytes)
    elif status != WcStatus.SUCCESS.value:
        return _halt(qp, entry, status)
    qp.sq_offset += nbytes
    check(qp.sq_offset <= entry.length)
    if writes:
        context.tx_bytes += nbytes
    else:
        context.rx_bytes += nbytes
    if qp.sq_offset == entry.length:
        if writes:
            context.rdma_writes += 1
        else:
            context.rdma_reads += 1
        if entry.opcode != _WRITE_WITH_IMM:
            _advance(qp)
    return int(nbytes)


@kernel
def _bounce_chunk(
    context: layout.Context, qp: layout.Qp, peer: layout.Peer, entry: layout.SendEntry
) -> int:
    """Let the owner of the memory copy: see ``_bounce_kernels``."""
    # Shared memory is bounced only until its MAP message comes, which needs no warning.
    if peer.is_bounced == 0 and not peer.is_revocable and is_unshared(peer, entry):
        peer.is_bounced = 1
        context.remarks = context.attend_due = 1
    if entry.opcode == _READ:
        return ask_or_collect(context, qp, peer, entry)
    return put_chunk(context, qp, peer, entry)


@kernel
def _announce_write(context: layout.Context, qp: layout.Qp, entry: layout.SendEntry) -> int:
    """Send the immediate data of a finished WRITE, which consumes one of the peer's receives."""
    if not ring.has_space(qp.outbound, qp.tx_tail, 0):
        return STALLED
    header = (entry.opcode, entry.length, entry.imm)
    qp.tx_tail = ring.put(qp.outbound, qp.tx_tail, header, NULL, 0)
    return _sent(context, qp, entry)


@kernel
def _send_fragment(context: layout.Context, qp: layout.Qp, entry: layout.SendEntry) -> int:
    nbytes = min(layout.FRAGMENT_BYTES, entry.length - qp.sq_offset)
    if not ring.has_space(qp.outbound, qp.tx_tail, nbytes):
        return STALLED
    header = (entry.opcode, entry.length, entry.imm)
    source = entry.local_addr + qp.sq_offset
    qp.tx_tail = ring.put(qp.outbound, qp.tx_tail, header, source, nbytes)
    qp.news |= layout.News.MESSAGE.value
    qp.sq_offset += nbytes
    context.tx_bytes += nbytes
    if qp.sq_offset == entry.length:
        return _sent(context, qp, entry) + int(nbytes)
    return int(nbytes)


@kernel
def _sent(context: layout.Context, qp: layout.Qp, entry: layout.SendEntry) -> int:
    """Finish sending a message. It completes when the peer has taken it from the ring."""
    check(qp.sq_offset == entry.length and qp.tx_head < qp.tx_tail)
    entry.ring_end = qp.tx_tail
    qp.news |= layout.News.MESSAGE.value
    context.tx_messages += 1
    _advance(qp)
    return 0


@kernel
def retire(context: layout.Context, qp: layout.Qp) -> int:
    """Complete finished requests in order; return their count."""
    if qp.sq_done == qp.sq_tail:
        return 0
    ended = 0
    verdict = load_acquire(qp.outbound + layout.CHANNEL_VERDICT)
    head = ring.taken(qp.outbound, qp.tx_head, qp.tx_tail)
    if head == ring.BROKEN:
        verdict = GONE
    else:
        qp.tx_head = head
    while qp.sq_done < qp.sq_next and has_room(context, qp):
        entry = layout.send_entry_at(qp.sq, qp.sq_done % qp.sq_depth)
        check(entry.ring_end <= qp.tx_tail)
        check(entry.status == WcStatus.SUCCESS.value or qp.halted != 0)
        if entry.status != WcStatus.SUCCESS.value:
            fail_oldest(context, qp, entry.status)
            return ended + 1
        if entry.ring_end > qp.tx_head:
            break
        end_oldest(context, qp, WcStatus.SUCCESS.value)
        ended += 1
    if 0 < qp.get_end <= head and not qp.halted:
        return ended  # the verdict is about a later GET than the one that waits to be collected
    if verdict != WcStatus.SUCCESS.value and qp.sq_done < qp.sq_tail and has_room(context, qp):
        fail_oldest(context, qp, believable(verdict))
        ended += 1
    return ended
