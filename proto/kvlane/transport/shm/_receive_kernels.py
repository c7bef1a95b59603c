"""Receive queues of the shm transport, which copy messages from the ring into posted buffers."""

from __future__ import annotations

from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import copy
from kvlane.kernels.native.records import Address
from kvlane.transport.shm import _ring_kernels as ring
from kvlane.transport.shm import layout
from kvlane.transport.shm._access_kernels import opens
from kvlane.transport.shm._bounce_kernels import serve
from kvlane.transport.shm._completion_kernels import enter_error, has_room, push
from kvlane.transport.verbs.enums import AccessFlags, QpState, WcFlags, WcOpcode, WcStatus, WrOpcode
from kvlane.transport.verbs.records import RECV_WR, RecvWr

_WR_BYTES = int(RECV_WR.itemsize)
_SEND = int(WrOpcode.SEND)
_SEND_WITH_IMM = int(WrOpcode.SEND_WITH_IMM)
_WRITE_WITH_IMM = int(WrOpcode.RDMA_WRITE_WITH_IMM)
_LOCAL_WRITE = int(AccessFlags.LOCAL_WRITE)
_RECV_WITH_IMM = int(WcOpcode.RECV_RDMA_WITH_IMM)
_SUCCESS = int(WcStatus.SUCCESS)

_KIND, _TOTAL, _NBYTES, _IMM = 0, 1, 2, 3
_BOUNCED = (int(layout.FragmentKind.PUT), int(layout.FragmentKind.GET))
_NOTHING = -1


@kernel
def enqueue(qp: layout.Qp, requests: Address[RecvWr], count: int) -> None:
    """Append receives. The caller has checked for room."""
    for index in range(count):
        at = qp.rq + ((qp.rq_tail + index) % qp.rq_depth) * _WR_BYTES
        copy(at, requests + index * _WR_BYTES, _WR_BYTES)
    qp.rq_tail += count
    check(qp.rq_tail - qp.rq_head <= qp.rq_depth)


@kernel
def receive(context: layout.Context, qp: layout.Qp) -> int:
    """Receive for one quantum; return the work done, measured in bytes."""
    moved = 0
    while moved < layout.QUANTUM_BYTES and qp.state != QpState.ERR.value:
        step = _take_fragment(context, qp)
        if step == _NOTHING:
            break
        moved += step + layout.REQUEST_COST_BYTES
    return moved


@kernel
def _take_fragment(context: layout.Context, qp: layout.Qp) -> int:
    """Receive one fragment; return its length, or ``_NOTHING``."""
    check(0 <= qp.rq_tail - qp.rq_head <= qp.rq_depth)
    if qp.rx_total != layout.NO_MESSAGE:  # a message under way keeps its receive
        check(0 < qp.rx_offset < qp.rx_total and qp.rq_head < qp.rq_tail)
    ready = ring.available(qp.inbound, qp.rx_head)
    if ready == 0:
        return _NOTHING
    if ready < layout.RING_HEADER_BYTES:
        enter_error(qp, WcStatus.REM_INV_REQ_ERR.value)
        return 0
    kind = ring.header_word(qp.inbound, qp.rx_head, _KIND)
    if qp.rx_total == layout.NO_MESSAGE and kind in _BOUNCED:
        return serve(context, qp, kind, ready)
    if qp.rq_head == qp.rq_tail or not has_room(context, qp):
        return _NOTHING
    nbytes = ring.header_word(qp.inbound, qp.rx_head, _NBYTES)
    sound = 0 <= nbytes <= layout.FRAGMENT_BYTES and ring.footprint(nbytes) <= ready
    if not sound or not _fits_message(qp, kind, nbytes):
        enter_error(qp, WcStatus.REM_INV_REQ_ERR.value)
        return 0
    entry = layout.recv_at(qp.rq, qp.rq_head % qp.rq_depth)
    # Check the key for each fragment, because the region may have been closed meanwhile.
    if qp.rx_kind != _WRITE_WITH_IMM and qp.rx_total > 0:
        if qp.rx_total > entry.length:
            return _refuse(context, qp, WcStatus.LOC_LEN_ERR.value, WcStatus.REM_INV_REQ_ERR.value)
        if not opens(context, entry.lkey, entry.local_addr, qp.rx_total, _LOCAL_WRITE):
            return _refuse(context, qp, WcStatus.LOC_PROT_ERR.value, WcStatus.REM_OP_ERR.value)
    check(nbytes == 0 or qp.rx_offset + nbytes <= entry.length)
    target = entry.local_addr + qp.rx_offset
    qp.rx_head = ring.take(qp.inbound, qp.rx_head, target, nbytes)
    qp.rx_offset += nbytes
    qp.news |= layout.News.TAKEN.value
    context.rx_bytes += nbytes
    if qp.rx_kind == _WRITE_WITH_IMM or qp.rx_offset == qp.rx_total:
        _complete(context, qp, entry.wr_id)
    return nbytes


@kernel
def _fits_message(qp: layout.Qp, kind: int, nbytes: int) -> bool:
    """Begin or continue a message; return False if the fragment is invalid at this point."""
    if qp.rx_total == layout.NO_MESSAGE:
        total = ring.header_word(qp.inbound, qp.rx_head, _TOTAL)
        if kind not in (_SEND, _SEND_WITH_IMM, _WRITE_WITH_IMM):
            return False
        if total < 0 or total > layout.MAX_MESSAGE_BYTES:
            return False
        qp.rx_kind = kind
        qp.rx_total = total
        qp.rx_imm = ring.header_word(qp.inbound, qp.rx_head, _IMM)
        qp.rx_offset = 0
    if qp.rx_kind == _WRITE_WITH_IMM:
        return nbytes == 0
    return nbytes <= qp.rx_total - qp.rx_offset and (nbytes > 0 or qp.rx_total == 0)


@kernel
def _refuse(context: layout.Context, qp: layout.Qp, status: int, verdict: int) -> int:
    """Fail the oldest receive and both queue pairs. The message stays in the ring."""
    check(qp.rq_head < qp.rq_tail and status != _SUCCESS)
    push(
        context,
        qp,
        layout.recv_at(qp.rq, qp.rq_head % qp.rq_depth).wr_id,
        status,
        WcOpcode.RECV.value,
    )
    qp.rq_head += 1
    enter_error(qp, verdict)
    return 0


@kernel
def _complete(context: layout.Context, qp: layout.Qp, wr_id: int) -> None:
    check(qp.rq_head < qp.rq_tail and qp.rx_total != layout.NO_MESSAGE)
    by_write = qp.rx_kind == _WRITE_WITH_IMM
    wc = push(context, qp, wr_id, _SUCCESS, _RECV_WITH_IMM if by_write else WcOpcode.RECV.value)
    wc.byte_len = qp.rx_total
    if qp.rx_kind != _SEND:
        wc.imm = qp.rx_imm
        wc.wc_flags = WcFlags.WITH_IMM.value
    qp.rq_head += 1
    qp.rx_total = layout.NO_MESSAGE
    context.rx_messages += 1
