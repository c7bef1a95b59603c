"""The responder: checks the PSN order of the peer's requests and dispatches them."""

from __future__ import annotations

from emulator.roce._answer_kernels import NAK_INVALID, NAK_PSN, owe_ack, owe_nak, refuse
from emulator.roce._message_kernels import carries_data, is_first, message_kind, take_data
from emulator.roce._psn_kernels import psn_add, psn_diff
from emulator.roce._resource_kernels import (
    answer_again,
    take_atomic,
    take_atomic_write,
    take_flush,
    take_read,
)
from emulator.roce.state import (
    ANSWER_NAK,
    ANSWER_NONE,
    INBOUND_NONE,
    INBOUND_SEND,
    INBOUND_SKIP,
    INBOUND_WRITE,
    Nic,
    Qp,
    counters_at,
)
from emulator.wire.opcode import Opcode
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.records import Address


@kernel
def _on_duplicate(nic: Nic, qp: Qp, operation: int, psn: int, extension: Address[bytes]) -> None:
    """Answer a request that was executed before (IBTA 1.7 section 9.7.5.1.4, table 51)."""
    check(psn != qp.expected_psn)
    counters_at(nic.counters, 0).duplicate_request += 1
    if operation == Opcode.RC_RDMA_READ_REQUEST.value:
        take_read(nic, qp, psn, extension, True)
    elif carries_data(operation):
        # Acknowledge everything executed so far, not just the duplicate.
        owe_ack(qp, psn_add(qp.expected_psn, -1))
    else:
        answer_again(qp, operation, psn)


@kernel
def _order_holds(nic: Nic, qp: Qp, operation: int, psn: int, extension: Address[bytes]) -> bool:
    """Return whether this is the expected RC packet; handle a duplicate or a gap otherwise."""
    ahead = psn_diff(psn, qp.expected_psn)
    if ahead < 0:
        _on_duplicate(nic, qp, operation, psn, extension)
        return False
    if ahead > 0:
        counters_at(nic.counters, 0).out_of_sequence += 1
        if qp.nak_sent == 0 or psn_diff(psn, qp.ahead_psn) > 0:
            qp.ahead_psn = psn
        if qp.nak_sent == 0:
            owe_nak(qp, qp.expected_psn, NAK_PSN)
        return False
    return True


@kernel
def _gap_closes(qp: Qp) -> bool:
    """Cancel an unsent NAK now that the expected packet is here. Return True if that was a sequence
    NAK: the requester then does not know that its later packets were dropped."""
    if qp.nak_sent == 0:
        return False
    qp.nak_sent = 0
    if qp.answer != ANSWER_NAK:
        return False
    qp.answer = ANSWER_NONE
    return bool(qp.answer_syndrome == NAK_PSN)


@kernel
def _take_resource(
    nic: Nic, qp: Qp, operation: int, psn: int, extension: Address[bytes], length: int
) -> int:
    """Execute a request that needs a response; return its PSN count, or 0 when it was refused."""
    counters = counters_at(nic.counters, 0)
    taken = False
    if operation == Opcode.RC_RDMA_READ_REQUEST.value:
        counters.rx_read_requests += 1
        return take_read(nic, qp, psn, extension, False)
    if operation in (Opcode.RC_COMPARE_SWAP.value, Opcode.RC_FETCH_ADD.value):
        counters.rx_atomic_requests += 1
        taken = take_atomic(nic, qp, operation, psn, extension)
    elif operation == Opcode.RC_ATOMIC_WRITE.value:
        counters.rx_atomic_write_requests += 1
        taken = take_atomic_write(nic, qp, psn, extension, length)
    elif operation == Opcode.RC_FLUSH.value:
        counters.rx_flush_requests += 1
        taken = take_flush(nic, qp, psn, extension)
    else:
        # A reserved or unsupported opcode is a class C fault (IBTA 1.7 section 9.9.3).
        refuse(nic, qp, psn, NAK_INVALID)
    return 1 if taken else 0


@kernel
def _execute(
    nic: Nic, qp: Qp, operation: int, psn: int, extension: Address[bytes], length: int, bits: int
) -> bool:
    """Execute the expected request packet; False when it was refused."""
    check(psn == qp.expected_psn and qp.nak_sent == 0)
    packets = 1
    if carries_data(operation):
        if message_kind(operation) == INBOUND_WRITE and is_first(operation):
            counters_at(nic.counters, 0).rx_write_requests += 1
        if not take_data(nic, qp, operation, psn, extension, length, (bits & 2) != 0):
            return False
        if (bits & 1) != 0 or qp.inbound == INBOUND_NONE:
            owe_ack(qp, psn)
    else:
        packets = _take_resource(nic, qp, operation, psn, extension, length)
        if packets == 0:
            return False
    qp.expected_psn = psn_add(psn, packets)
    if qp.inbound == INBOUND_NONE:
        qp.msn = (qp.msn + 1) & 0xFFFFFF
    return True


@kernel
def on_rc_request(
    nic: Nic, qp: Qp, operation: int, psn: int, extension: Address[bytes], length: int, bits: int
) -> None:
    """Handle an RC request packet. In ``bits``, 1 is the BTH's AckReq and 2 its solicited bit."""
    if not _order_holds(nic, qp, operation, psn, extension):
        return
    unasked = _gap_closes(qp)
    executed = _execute(nic, qp, operation, psn, extension, length, bits)
    if executed and unasked and psn_diff(qp.ahead_psn, qp.expected_psn) >= 0:
        owe_nak(qp, qp.expected_psn, NAK_PSN)  # ask for the early packets that were dropped


@kernel
def on_uc_request(
    nic: Nic, qp: Qp, operation: int, psn: int, extension: Address[bytes], length: int, bits: int
) -> None:
    """Handle a UC packet; a gap loses only the message it falls into (IBTA 1.7 section 9.8.2)."""
    gap = psn != qp.expected_psn
    qp.expected_psn = psn_add(psn, 1)
    if gap and qp.inbound in (INBOUND_SEND, INBOUND_WRITE):
        counters_at(nic.counters, 0).rx_uc_gap += 1
    if is_first(operation):
        qp.inbound = INBOUND_NONE  # abandon any partly received message
    elif gap or qp.inbound not in (INBOUND_SEND, INBOUND_WRITE):
        qp.inbound = INBOUND_SKIP
        return
    take_data(nic, qp, operation, psn, extension, length, (bits & 2) != 0)
