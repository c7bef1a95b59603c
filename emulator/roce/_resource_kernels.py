"""The responder's handling of RDMA READ, atomics, ATOMIC WRITE and FLUSH.

Each of these requests holds a responder resource (an entry of the job ring) until it is answered.
"""

from __future__ import annotations

from emulator.roce._answer_kernels import (
    NAK_ACCESS,
    NAK_INVALID,
    answered_by_response,
    may_queue,
    queue_answer,
    queue_read,
    refuse,
)
from emulator.roce._emit_kernels import FETH_BYTES, RETH_BYTES
from emulator.roce._memory_kernels import (
    WORD_BYTES,
    add_wrapping,
    host_address,
    load_word,
    opened_by,
    peer_may_use,
    readable,
    store_host_word,
    tell_step,
)
from emulator.roce._mkey_kernels import begin_use, use_mkey
from emulator.roce._psn_kernels import packets_of, psn_span
from emulator.roce.state import (
    ANSWER_NAK,
    ANSWER_NONE,
    FOR_ATOMIC,
    INBOUND_NONE,
    JOB_EMPTY,
    JOB_VALUE,
    MAX_MESSAGE_BYTES,
    MAX_RD_ATOMIC,
    MkeyOp,
    Nic,
    Qp,
    Step,
    atomic_result_at,
)
from emulator.wire._byte_kernels import get_be, get_be64
from emulator.wire.feth import LEVEL_SHIFT, PLACEMENT_MASK, Placement, Selectivity
from emulator.wire.opcode import Opcode
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import publish
from kvlane.kernels.native.records import NULL, Address
from kvlane.transport.verbs.enums import AccessFlags

_PLACEMENTS = int(Placement.GLOBAL | Placement.PERSISTENT)
_LEVEL_MASK = 3


@kernel
def _refuse_repeated(qp: Qp, psn: int, syndrome: int) -> None:
    """NAK a repeated READ whose region is gone, but keep the connection: the network may have
    duplicated the request, and a requester that has its data ignores the NAK."""
    if qp.answer == ANSWER_NONE and qp.job_head == qp.job_tail:
        qp.answer = ANSWER_NAK
        qp.answer_psn = psn
        qp.answer_syndrome = syndrome


@kernel
def fault_before_length(qp: Qp, access: int) -> int:
    """Check opcode sequence, the QP's permission and responder resources, which come before length
    and key (IBTA 1.7 section 9.7.4.1). Return a NAK syndrome or 0."""
    if qp.inbound != INBOUND_NONE:
        return NAK_INVALID
    if (qp.access & access) != access:
        return NAK_ACCESS
    return 0 if may_queue(qp, False) else NAK_INVALID


@kernel
def _read_fault(nic: Nic, qp: Qp, addr: int, rkey: int, length: int, duplicate: bool) -> int:
    """Check a READ; return a NAK syndrome or 0. An empty READ needs no permission (C9-88)."""
    needed = AccessFlags.REMOTE_READ.value if length > 0 else 0
    if not duplicate:
        fault = fault_before_length(qp, needed)
        if fault != 0:
            return fault
    elif (qp.access & needed) != needed:
        return NAK_ACCESS
    if length > MAX_MESSAGE_BYTES:
        return NAK_INVALID
    if length > 0 and not peer_may_use(nic, qp, rkey, addr, length, AccessFlags.REMOTE_READ.value):
        return NAK_ACCESS
    return 0


@kernel
def take_read(nic: Nic, qp: Qp, psn: int, reth: Address[bytes], duplicate: bool) -> int:
    """Accept a READ request; return the number of its PSNs, or 0 when it was refused. A duplicate
    is checked again, because its region may be gone."""
    addr = get_be64(reth)
    rkey = get_be(reth + 8, 4)
    length = get_be(reth + 12, 4)
    packets = packets_of(length, qp.mtu)
    if duplicate and packets > psn_span(qp.expected_psn, psn):
        return 0  # longer than the original request, so not a duplicate
    fault = _read_fault(nic, qp, addr, rkey, length, duplicate)
    if fault != 0:
        if not duplicate:
            refuse(nic, qp, psn, fault)
        elif fault == NAK_ACCESS:
            _refuse_repeated(qp, psn, fault)
        return 0
    if not queue_read(qp, psn, addr, rkey, length, duplicate):
        return 0
    if not duplicate:
        tell_step(nic, Step.ACCESS.value, qp.qpn, rkey)
        answered_by_response(qp)
    return packets


@kernel
def _word_target(
    nic: Nic, qp: Qp, psn: int, header: Address[bytes], access: int, length_fits: bool
) -> Address[bytes]:
    """Return the address of the word that an AtomicETH or RETH names, or refuse and return NULL."""
    addr = get_be64(header)
    fault = fault_before_length(qp, access)
    if fault == 0 and (not length_fits or addr % WORD_BYTES != 0):
        fault = NAK_INVALID
    if fault != 0:
        refuse(nic, qp, psn, fault)
        return NULL
    rkey = get_be(header + 8, 4)
    target = host_address(nic, qp, rkey, addr, WORD_BYTES, access)
    if target == 0:
        begin_use(nic, qp.pd, rkey, addr, WORD_BYTES, access)
        target = Address(use_mkey(nic, qp, MkeyOp.WORD.value))
    if target == 0:
        refuse(nic, qp, psn, NAK_ACCESS)
    else:
        tell_step(nic, Step.ACCESS.value, qp.qpn, rkey)
    return target


@kernel
def take_atomic(nic: Nic, qp: Qp, operation: int, psn: int, header: Address[bytes]) -> bool:
    """Execute an atomic, exactly once; False when it was refused (IBTA 1.7 section 9.4.5)."""
    target = _word_target(nic, qp, psn, header, AccessFlags.REMOTE_ATOMIC.value, True)
    if target == 0:
        return False
    compares = operation == Opcode.RC_COMPARE_SWAP.value
    value = execute_atomic(nic, target, compares, get_be64(header + 12), get_be64(header + 20))
    keep_and_answer(qp, operation, psn, JOB_VALUE, value)
    return True


@kernel
def keep_and_answer(qp: Qp, operation: int, psn: int, kind: int, value: int) -> None:
    """Queue a request's response, and save its result for duplicates in place of the oldest."""
    check(may_queue(qp, False))  # else the request was executed, and gets no response
    result = atomic_result_at(qp.atomics, qp.atomic_tail % MAX_RD_ATOMIC)
    result.operation, result.psn, result.value = operation, psn, value
    result.valid = 1
    qp.atomic_tail += 1
    queue_answer(qp, psn, kind, value, False)
    answered_by_response(qp)


@kernel
def answer_again(qp: Qp, operation: int, psn: int) -> None:
    """Answer a duplicate from its saved result, or drop it if there is none; never re-execute."""
    for age in range(1, min(qp.atomic_tail, MAX_RD_ATOMIC) + 1):
        result = atomic_result_at(qp.atomics, (qp.atomic_tail - age) % MAX_RD_ATOMIC)
        check(result.valid != 0)
        if result.valid != 0 and result.psn == psn and result.operation == operation:
            atomic = operation in (Opcode.RC_COMPARE_SWAP.value, Opcode.RC_FETCH_ADD.value)
            queue_answer(qp, psn, JOB_VALUE if atomic else JOB_EMPTY, result.value, True)
            return


@kernel
def execute_atomic(
    nic: Nic, target: Address[bytes], compares: bool, swap_or_add: int, compare: int
) -> int:
    """Compare-and-swap or fetch-and-add the word at ``target``; return its old value. Requests run
    one at a time, so this is atomic within this NIC, as ``IBV_ATOMIC_HCA`` promises."""
    check(target != 0)
    original = load_word(readable(nic, target, WORD_BYTES, FOR_ATOMIC))
    publish()  # a program may take this word as the flag of earlier WRITEs
    if compares:
        if original == compare:
            store_host_word(nic, target, swap_or_add)
    else:
        store_host_word(nic, target, add_wrapping(original, swap_or_add))
    return original


@kernel
def take_atomic_write(nic: Nic, qp: Qp, psn: int, reth: Address[bytes], length: int) -> bool:
    """Execute an ATOMIC WRITE (IBTA 1.7 annex A19); False when it was refused. The translated
    address must be aligned too, since a store across cache lines is not atomic."""
    length_fits = get_be(reth + 12, 4) == WORD_BYTES and length == WORD_BYTES
    target = _word_target(nic, qp, psn, reth, AccessFlags.REMOTE_WRITE.value, length_fits)
    if target == 0:
        return False
    if target % WORD_BYTES != 0:
        refuse(nic, qp, psn, NAK_INVALID)
        return False
    publish()
    store_host_word(nic, target, load_word(reth + RETH_BYTES))
    keep_and_answer(qp, Opcode.RC_ATOMIC_WRITE.value, psn, JOB_EMPTY, 0)
    return True


@kernel
def _flush_fault(nic: Nic, qp: Qp, feth_word: int, reth: Address[bytes]) -> int:
    """Check a FLUSH; return a NAK syndrome or 0."""
    placement = feth_word & PLACEMENT_MASK
    level = (feth_word >> LEVEL_SHIFT) & _LEVEL_MASK
    if placement == 0 or (placement & ~_PLACEMENTS) != 0 or level > Selectivity.REGION.value:
        return NAK_INVALID
    access = AccessFlags.FLUSH_GLOBAL.value if (placement & Placement.GLOBAL.value) != 0 else 0
    if (placement & Placement.PERSISTENT.value) != 0:
        access |= AccessFlags.FLUSH_PERSISTENT.value
    fault = fault_before_length(qp, access)
    if fault != 0:
        return fault
    key, length = get_be(reth + 8, 4), get_be(reth + 12, 4)
    if level == Selectivity.REGION.value:  # address and length are ignored
        return 0 if opened_by(nic, qp, key, access) != 0 else NAK_ACCESS
    if length > MAX_MESSAGE_BYTES:
        return NAK_INVALID
    return 0 if host_address(nic, qp, key, get_be64(reth), length, access) != 0 else NAK_ACCESS


@kernel
def take_flush(nic: Nic, qp: Qp, psn: int, feth: Address[bytes]) -> bool:
    """Execute a FLUSH (IBTA 1.7 annex A19); False when it was refused.

    Requests execute in order and write straight to memory, so earlier data is already visible. A
    persistent FLUSH is always refused, because ``RegionTable`` never grants that access.
    """
    fault = _flush_fault(nic, qp, get_be(feth, FETH_BYTES), feth + FETH_BYTES)
    if fault != 0:
        refuse(nic, qp, psn, fault)
        return False
    publish()
    keep_and_answer(qp, Opcode.RC_FLUSH.value, psn, JOB_EMPTY, 0)
    return True
