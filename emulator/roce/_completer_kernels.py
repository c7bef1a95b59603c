"""The completer: applies acknowledgements and responses to the send queue."""

from __future__ import annotations

import numpy as np

from emulator.roce._completion_kernels import complete_send, fail_send
from emulator.roce._memory_kernels import (
    RESPONSE,
    UNCACHED_RESPONSE,
    WORD_BYTES,
    scatter,
    store_word,
    tell_step,
)
from emulator.roce._psn_kernels import psn_add, psn_diff, psn_span
from emulator.roce._requester_kernels import (
    complete_local,
    go_back,
    is_local,
    note_progress,
    spend_retry,
    wants_response,
)
from emulator.roce.state import Nic, Qp, Step, counters_at, wqe_at
from emulator.wire._byte_kernels import get_be64
from emulator.wire._icrc_kernels import continued_sum
from emulator.wire.aeth import RNR_TIMER_NS, NakCode, SyndromeClass
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.atomics import full_fence
from kvlane.kernels.native.rawmem import array_accessor
from kvlane.kernels.native.records import Address
from kvlane.transport.verbs.enums import QpState, WcStatus, WrOpcode

_READ = int(WrOpcode.RDMA_READ)
_CMP_SWAP = int(WrOpcode.ATOMIC_CMP_AND_SWP)
_FETCH_ADD = int(WrOpcode.ATOMIC_FETCH_AND_ADD)

_FOR_EVER = 7
"""``rnr_retry`` of 7 never runs out (IBTA 1.7 section 9.7.5.2.8)."""

_RNR_NS = np.array(RNR_TIMER_NS, np.int64)

_sums_at = array_accessor(np.dtype(np.uint32))


@kernel
def _skip_to_head(nic: Nic, qp: Qp) -> None:
    """Skip the retransmission of packets that have been acknowledged in the meantime."""
    if qp.sq_next < qp.sq_head:
        qp.sq_next = qp.sq_head
    complete_local(nic, qp)
    # Up to half of all PSNs may be in flight, so psn_diff cannot tell whether tx_psn is behind.
    if psn_span(qp.tx_psn, qp.una_psn) > psn_span(qp.high_psn, qp.una_psn):
        qp.tx_psn = qp.una_psn
        if qp.sq_next < qp.sq_tail:
            wqe = wqe_at(qp.sq, qp.sq_next % qp.sq_size)
            if wqe.assigned != 0:
                wqe.sent = max(0, psn_diff(qp.una_psn, wqe.first_psn))


@kernel
def ack_through(nic: Nic, qp: Qp, psn: int, now: int) -> bool:
    """Complete all requests up to ``psn`` (IBTA 1.7 section 9.7.5.1.1); return False at a READ or
    atomic, which only its own response can complete."""
    before = qp.una_psn
    whole = True
    # Count from the oldest unacknowledged PSN: a message may span half of all PSNs, so two messages
    # cannot be compared by their first PSNs.
    covered = psn_span(psn, qp.una_psn) + 1
    check(covered <= psn_span(qp.high_psn, qp.una_psn))  # only sent packets are acknowledged
    while qp.sq_head < qp.sq_tail:
        wqe = wqe_at(qp.sq, qp.sq_head % qp.sq_size)
        if wqe.assigned == 0:
            break
        if is_local(wqe.opcode):
            if wqe.done == 0:
                break
            complete_send(nic, qp, WcStatus.SUCCESS.value)
            continue
        if covered == 0:
            break
        if wants_response(wqe.opcode):
            whole = False
            break
        outstanding = psn_span(wqe.last_psn, qp.una_psn) + 1
        if outstanding > covered:
            qp.una_psn = psn_add(psn, 1)
            break
        covered -= outstanding
        qp.una_psn = psn_add(wqe.last_psn, 1)
        complete_send(nic, qp, WcStatus.SUCCESS.value)
    _skip_to_head(nic, qp)
    if qp.una_psn != before:
        note_progress(qp, now)
    return whole


@kernel
def _implied_nak(nic: Nic, qp: Qp) -> None:
    """Retransmit because a response is missing, but only once until there is progress."""
    if qp.went_back != 0:
        return
    counters_at(nic.counters, 0).implied_nak_seq_err += 1
    if spend_retry(nic, qp):
        go_back(qp, qp.una_psn)
        qp.went_back = 1


@kernel
def _on_rnr_nak(nic: Nic, qp: Qp, timer_code: int, now: int) -> None:
    """Handle an RNR NAK: wait for the time that the peer names, then retransmit."""
    counters_at(nic.counters, 0).rnr_nak_retry_err += 1
    qp.met_rnr = 1
    if qp.rnr_deadline != 0:
        return  # a duplicate of the NAK that started this wait
    if qp.rnr_retry_count != _FOR_EVER:
        if qp.rnr_retries_left <= 0:
            fail_send(nic, qp, WcStatus.RNR_RETRY_EXC_ERR.value)
            return
        qp.rnr_retries_left -= 1
    go_back(qp, qp.una_psn)
    # Stop the ACK timer, because the peer has answered (linux 445fd4f4fb76).
    qp.ack_deadline = 0
    qp.rnr_deadline = now + _RNR_NS[timer_code]


@kernel
def _on_nak(nic: Nic, qp: Qp, code: int) -> None:
    """Handle a NAK: retransmit after a sequence error, otherwise fail the oldest request."""
    counters = counters_at(nic.counters, 0)
    if code == NakCode.PSN_SEQUENCE_ERROR.value:
        counters.packet_seq_err += 1
        # After each RNR NAK, soft-RoCE reports the rest of the message as out of sequence, perhaps
        # only after our wait. The RNR timer or the ACK timer retransmits, so that costs no retry.
        if qp.rnr_deadline == 0 and qp.met_rnr == 0 and spend_retry(nic, qp):
            go_back(qp, qp.una_psn)
    elif code == NakCode.INVALID_REQUEST.value:
        counters.req_remote_invalid_request += 1
        fail_send(nic, qp, WcStatus.REM_INV_REQ_ERR.value)
    elif code == NakCode.REMOTE_ACCESS_ERROR.value:
        counters.req_remote_access_errors += 1
        fail_send(nic, qp, WcStatus.REM_ACCESS_ERR.value)
    else:
        fail_send(nic, qp, WcStatus.REM_OP_ERR.value)


@kernel
def _refuses_head(qp: Qp, psn: int) -> bool:
    """Return whether ``psn`` belongs to the oldest request; a READ spans several PSNs."""
    if qp.sq_head >= qp.sq_tail:
        return False
    wqe = wqe_at(qp.sq, qp.sq_head % qp.sq_size)
    if wqe.assigned == 0 or is_local(wqe.opcode):
        return False
    return bool(psn_span(psn, qp.una_psn) <= psn_span(wqe.last_psn, qp.una_psn))


@kernel
def on_acknowledge(nic: Nic, qp: Qp, psn: int, syndrome: int, now: int) -> None:
    """Handle an ACK, RNR NAK or NAK (IBTA 1.7 section 9.7.5.2)."""
    # Compare with high_psn, not next_psn: the peer can only acknowledge packets that were sent.
    if psn_diff(psn, qp.una_psn) < 0 or psn_diff(psn, qp.high_psn) >= 0:
        return  # a stale packet, for an acknowledged request or another connection
    kind = (syndrome >> 5) & 3
    if kind == SyndromeClass.ACK.value:
        if not ack_through(nic, qp, psn, now):
            _implied_nak(nic, qp)
        return
    # A NAK acknowledges everything before it (IBTA 1.7 section 9.7.5.2.2).
    if (
        psn_diff(psn, qp.una_psn) > 0
        and not ack_through(nic, qp, psn_add(psn, -1), now)
        and not _refuses_head(qp, psn)
    ):
        _implied_nak(nic, qp)
        return
    if kind == SyndromeClass.RNR_NAK.value:
        _on_rnr_nak(nic, qp, syndrome & 31, now)
    elif kind == SyndromeClass.NAK.value:
        _on_nak(nic, qp, syndrome & 31)


@kernel
def _next_response_is(nic: Nic, qp: Qp, psn: int, now: int) -> bool:
    """Return whether the oldest request waits for response ``psn``; retransmit after a gap."""
    if psn_diff(psn, qp.una_psn) < 0 or psn_diff(psn, qp.high_psn) >= 0:
        return False
    if psn != qp.una_psn:
        ack_through(nic, qp, psn_add(psn, -1), now)
        if psn != qp.una_psn:
            _implied_nak(nic, qp)
            return False
    else:
        complete_local(nic, qp)
    if qp.state == QpState.ERR.value or qp.sq_head >= qp.sq_tail:
        return False
    wqe = wqe_at(qp.sq, qp.sq_head % qp.sq_size)
    return bool(wqe.assigned != 0 and wants_response(wqe.opcode))


@kernel
def _finish_response(nic: Nic, qp: Qp, last_psn: int, psn: int, now: int) -> None:
    """Count one response packet; the last one completes the request."""
    check(psn == qp.una_psn)
    qp.una_psn = psn_add(psn, 1)
    if qp.read_packets > 0 and qp.sq_next > qp.sq_head:
        qp.read_packets -= 1
    if psn == last_psn:
        if qp.rd_outstanding > 0 and qp.sq_next > qp.sq_head:
            qp.rd_outstanding -= 1
        complete_send(nic, qp, WcStatus.SUCCESS.value)
    _skip_to_head(nic, qp)
    note_progress(qp, now)


@kernel
def on_read_response(
    nic: Nic, qp: Qp, psn: int, frame: tuple[Address[bytes], int, int], now: int
) -> None:
    """Handle a READ response packet, which also answers an ATOMIC WRITE or a FLUSH.

    ``frame`` is (BTH, header bytes, payload bytes).
    """
    address, header_bytes, length = frame
    if not _next_response_is(nic, qp, psn, now):
        return
    wqe = wqe_at(qp.sq, qp.sq_head % qp.sq_size)
    check(psn_span(psn, wqe.first_psn) * qp.mtu == wqe.received)
    expected = min(qp.mtu, wqe.length - wqe.received) if wqe.opcode == _READ else 0
    if wqe.opcode in (_CMP_SWAP, _FETCH_ADD) or length != expected:
        fail_send(nic, qp, WcStatus.BAD_RESP_ERR.value)
        return
    payload = address + header_bytes
    # A poster that asks for the checksum will not read the data soon, so bypass the cache.
    summed = wqe.sum_addr != 0
    part = (wqe.received, length, psn == wqe.last_psn)
    tell_step(nic, Step.FETCH.value, qp.qpn, 0)
    if not scatter(nic, qp, qp.pd, wqe, part, payload, UNCACHED_RESPONSE if summed else RESPONSE):
        fail_send(nic, qp, WcStatus.LOC_PROT_ERR.value)
        return
    if summed and length > 0:
        word = _sums_at(wqe.sum_addr, 1)
        word[0] = continued_sum(as_int(word[0]), address, header_bytes, length, nic.icrc)
    wqe.received += length
    if summed and wqe.received == wqe.length:
        full_fence()
    _finish_response(nic, qp, wqe.last_psn, psn, now)


@kernel
def on_atomic_response(nic: Nic, qp: Qp, psn: int, original: Address[bytes], now: int) -> None:
    """Handle an atomic's response; ``original`` is the old value, big-endian."""
    if not _next_response_is(nic, qp, psn, now):
        return
    wqe = wqe_at(qp.sq, qp.sq_head % qp.sq_size)
    if wqe.opcode not in (_CMP_SWAP, _FETCH_ADD):
        fail_send(nic, qp, WcStatus.BAD_RESP_ERR.value)
        return
    check(wqe.first_psn == psn == wqe.last_psn)
    word = nic.scratch
    store_word(word, get_be64(original))
    tell_step(nic, Step.FETCH.value, qp.qpn, 0)
    if not scatter(nic, qp, qp.pd, wqe, (0, WORD_BYTES, True), word, RESPONSE):
        fail_send(nic, qp, WcStatus.LOC_PROT_ERR.value)
        return
    _finish_response(nic, qp, wqe.last_psn, psn, now)
