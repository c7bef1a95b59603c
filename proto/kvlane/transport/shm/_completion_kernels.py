"""Completion queues of the shm transport, and the completing, failing and flushing of requests."""

from __future__ import annotations

from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.atomics import load_acquire, store_release
from kvlane.kernels.native.rawmem import copy
from kvlane.kernels.native.records import Address
from kvlane.transport.shm import layout
from kvlane.transport.verbs.enums import QpState, SendFlags, WcOpcode, WcStatus, WrOpcode
from kvlane.transport.verbs.records import WC, Wc

GONE = int(WcStatus.RETRY_EXC_ERR)  # the status for a lost peer
_BELIEVABLE = (
    int(WcStatus.REM_INV_REQ_ERR),
    int(WcStatus.REM_ACCESS_ERR),
    int(WcStatus.REM_OP_ERR),
)
_WC_BYTES = int(WC.itemsize)


@kernel
def has_room(context: layout.Context, qp: layout.Qp) -> bool:
    """Whether the queue pair's completion queue has room for one more entry."""
    cq = layout.cq_at(context.cqs, qp.cq)
    check(qp.cq < context.cq_count and 0 <= cq.tail - cq.head <= cq.depth)
    return bool(cq.tail - cq.head < cq.depth)


@kernel
def push(context: layout.Context, qp: layout.Qp, wr_id: int, status: int, opcode: int) -> Wc:
    """Append a completion and return its record. The caller has checked for room."""
    cq = layout.cq_at(context.cqs, qp.cq)
    check(0 <= cq.tail - cq.head < cq.depth)
    wc = layout.wc_at(cq.ring, cq.tail % cq.depth)
    cq.tail += 1
    wc.wr_id = wr_id
    wc.status = status
    wc.opcode = opcode
    wc.byte_len = 0
    wc.qp_num = qp.number
    wc.src_qp = qp.remote_number
    wc.imm = 0
    wc.wc_flags = 0
    return wc


@kernel
def poll(cq: layout.Cq, out: Address[Wc], count: int) -> int:
    """Move up to ``count`` completions to ``out``; return the number moved."""
    check(0 <= cq.tail - cq.head <= cq.depth)
    moved = min(cq.tail - cq.head, count)
    for index in range(moved):
        copy(out + index * _WC_BYTES, cq.ring + (cq.head % cq.depth) * _WC_BYTES, _WC_BYTES)
        cq.head += 1
    if moved != 0 and cq.head == cq.tail:
        cq.head = cq.tail = 0  # the rest of a large ring stays out of memory
    return int(moved)


@kernel
def forget(context: layout.Context, index: int, number: int) -> None:
    """Take the completions of a queue pair out of a completion queue."""
    check(0 <= index < context.cq_count and number != 0)
    cq = layout.cq_at(context.cqs, index)
    kept = cq.head
    for position in range(cq.head, cq.tail):
        source = cq.ring + (position % cq.depth) * _WC_BYTES
        if layout.wc_at(cq.ring, position % cq.depth).qp_num != number:
            copy(cq.ring + (kept % cq.depth) * _WC_BYTES, source, _WC_BYTES)
            kept += 1
    cq.tail = kept


@kernel
def any_unpolled(context: layout.Context) -> bool:
    for index in range(context.cq_count):
        cq = layout.cq_at(context.cqs, index)
        if cq.tail != cq.head:
            return True
    return False


@kernel
def _wc_opcode(opcode: int) -> int:
    if opcode == WrOpcode.RDMA_READ.value:
        return WcOpcode.RDMA_READ.value
    if opcode in (WrOpcode.RDMA_WRITE.value, WrOpcode.RDMA_WRITE_WITH_IMM.value):
        return WcOpcode.RDMA_WRITE.value
    return WcOpcode.SEND.value


@kernel
def end_oldest(context: layout.Context, qp: layout.Qp, status: int) -> None:
    """Complete the oldest request. The caller has checked that it exists and has room."""
    check(qp.sq_done < qp.sq_tail)
    check(qp.sq_done < qp.sq_next or status != WcStatus.SUCCESS.value)  # it was carried out
    entry = layout.send_entry_at(qp.sq, qp.sq_done % qp.sq_depth)
    qp.sq_done += 1
    if status != WcStatus.SUCCESS.value or entry.send_flags & SendFlags.SIGNALED.value:
        wc = push(context, qp, entry.wr_id, status, _wc_opcode(entry.opcode))
        wc.byte_len = entry.length


@kernel
def fail_oldest(context: layout.Context, qp: layout.Qp, status: int) -> None:
    """Fail the oldest request and the queue pair."""
    check(status != WcStatus.SUCCESS.value and qp.state != QpState.ERR.value)
    end_oldest(context, qp, status)
    enter_error(qp, GONE)


@kernel
def enter_error(qp: layout.Qp, verdict: int) -> None:
    """Fail the queue pair and tell the peer, whose oldest request ends with ``verdict``."""
    check(verdict != WcStatus.SUCCESS.value)
    if qp.state == QpState.ERR.value:
        return
    qp.state = QpState.ERR.value
    if load_acquire(qp.inbound + layout.CHANNEL_VERDICT) == WcStatus.SUCCESS.value:
        store_release(qp.inbound + layout.CHANNEL_VERDICT, verdict)
    if qp.attached:
        store_release(qp.outbound + layout.CHANNEL_SENDER_FAILED, 1)
        qp.news |= layout.News.MESSAGE.value


@kernel
def believable(verdict: int) -> int:
    """Validate a status written by the peer; an invalid one is treated as a lost peer."""
    return int(verdict) if verdict in _BELIEVABLE else GONE


@kernel
def flush(context: layout.Context, qp: layout.Qp) -> int:
    """Flush posted requests while the completion queue has room; return their count."""
    check(qp.state == QpState.ERR.value)
    flushed = 0
    while qp.sq_done < qp.sq_tail and has_room(context, qp):
        end_oldest(context, qp, WcStatus.WR_FLUSH_ERR.value)
        flushed += 1
    qp.sq_next = max(qp.sq_next, qp.sq_done)
    while qp.rq_head < qp.rq_tail and has_room(context, qp):
        entry = layout.recv_at(qp.rq, qp.rq_head % qp.rq_depth)
        push(context, qp, entry.wr_id, WcStatus.WR_FLUSH_ERR.value, WcOpcode.RECV.value)
        qp.rq_head += 1
        flushed += 1
    check(qp.sq_done <= qp.sq_next <= qp.sq_tail and qp.rq_head <= qp.rq_tail)
    return flushed
