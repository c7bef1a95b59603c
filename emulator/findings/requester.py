"""Explains the sends that fail. ``qp`` is the sender's record, whose oldest request is failing."""

from __future__ import annotations

from typing import Any

from emulator.findings.keys import MemoryUse, element_fault, fault_of_mkey, key_fault
from emulator.findings.reasons import Act, Reason
from emulator.roce.engine import RoceEngine
from emulator.roce.state import MAX_MESSAGE_BYTES
from emulator.wire.gid import gid_ip, gid_of_halves
from kvlane.transport.verbs.enums import AccessFlags, QpState, QpType, WcStatus, WrOpcode

_NAMES = {
    WrOpcode.RDMA_WRITE: "WRITE",
    WrOpcode.RDMA_WRITE_WITH_IMM: "WRITE",
    WrOpcode.SEND_WITH_IMM: "SEND",
    WrOpcode.RDMA_READ: "READ",
    WrOpcode.ATOMIC_CMP_AND_SWP: "COMPARE SWAP",
    WrOpcode.ATOMIC_FETCH_AND_ADD: "FETCH ADD",
}
_ATOMICS = (WrOpcode.ATOMIC_CMP_AND_SWP, WrOpcode.ATOMIC_FETCH_AND_ADD)
_REMOTE_WRITERS = AccessFlags.REMOTE_WRITE | AccessFlags.REMOTE_ATOMIC
_RECEIVING = (QpState.RTR, QpState.RTS, QpState.SQD, QpState.SQE)
_PSNS = 1 << 24

REFUSALS = {
    WcStatus.REM_ACCESS_ERR: "check its rkey, its range and the peer's access flags",
    WcStatus.REM_INV_REQ_ERR: "check the peer's receive, path_mtu and max_dest_rd_atomic",
    WcStatus.REM_OP_ERR: "check the memory of the peer's receive",
}
"""The statuses whose cause only the responder knows."""


def name_of_send(send: Any) -> str:
    """Name a ``WQE``, such as "WRITE of 8 bytes"."""
    opcode = WrOpcode(send.opcode)
    return f"{_NAMES.get(opcode, opcode.name.replace('_', ' '))} of {send.length} bytes"


def failed_send(engine: RoceEngine, qp: Any, status: WcStatus, peer: RoceEngine | None) -> Reason:
    """Explain a send's status. ``peer`` is the device of the peer's GID, if this process has it."""
    send = engine.qps.send_at(qp, qp.sq_head)
    opcode = WrOpcode(send.opcode)
    subject = name_of_send(send)
    target = f"queue pair {int(qp.remote_qpn):#x}"
    if status == WcStatus.LOC_PROT_ERR:
        access = AccessFlags.LOCAL_WRITE if opcode in (WrOpcode.RDMA_READ, *_ATOMICS) else 0
        fault = element_fault(engine.regions.table, send, subject, access, int(qp.pd))
        assert fault is not None
        return fault
    if status == WcStatus.LOC_LEN_ERR:
        return Reason("send_length", f"{subject} has an invalid length", _lengths_of(qp, opcode))
    if status == WcStatus.LOC_QP_OP_ERR:
        return _unsupported(engine, qp, send, subject)
    if status == WcStatus.MW_BIND_ERR:
        return _failed_bind(engine, qp, send)
    if status == WcStatus.RNR_RETRY_EXC_ERR:
        cause = f"{subject} has found no receive at {target}, with rnr_retry {qp.rnr_retry_count}"
        return Reason("no_receive", cause, "post the receive first, or raise rnr_retry")
    if status == WcStatus.RETRY_EXC_ERR:
        return _unanswered(qp, subject, peer)
    if status in REFUSALS:
        is_send = "SEND" in opcode.name
        at = "" if is_send else f" at {int(send.remote_addr) % 2**64:#x} with rkey {send.rkey:#x}"
        return Reason("refused", f"{subject}{at} is refused by {target}", REFUSALS[status])
    cause = f"{subject} has got a response that does not fit it or path_mtu {qp.mtu}"
    return Reason("path_mtu", cause, "give both queue pairs the same path_mtu")


def _lengths_of(qp: Any, opcode: WrOpcode) -> str:
    if opcode in (*_ATOMICS, WrOpcode.ATOMIC_WRITE):
        return "pass 8 bytes"
    if opcode == WrOpcode.FLUSH:
        return f"pass no payload, and flush at most {MAX_MESSAGE_BYTES} bytes"
    return f"pass at most {qp.mtu if qp.kind == QpType.UD else MAX_MESSAGE_BYTES} bytes"


def _unsupported(engine: RoceEngine, qp: Any, send: Any, subject: str) -> Reason:
    if send.opcode == WrOpcode.CONFIGURE_MKEY and qp.kind != QpType.UD:
        cause = f"a configuration names {int(send.mw_key):#x}, which is no mkey any more"
        lost = Reason("mkey_settings", cause, "destroy it after the completion")
        return fault_of_mkey(engine, int(send.mw_key), "a configuration") or lost
    if send.opcode == WrOpcode.LOCAL_INV and qp.kind != QpType.UD:
        if fault := fault_of_mkey(engine, int(send.imm), "LOCAL INV"):
            return fault
        cause = f"LOCAL INV names {int(send.imm):#x}, which is no window of this queue pair"
        return Reason("bind", cause, "pass the rkey of a window of type 2")
    if qp.kind == QpType.RC:
        cause = f"{subject} needs a response, but max_rd_atomic is 0"
        return Reason("read_depth", cause, "raise it, or initiator_depth with librdmacm")
    cause = f"{subject} is no operation of a {QpType(qp.kind).name} queue pair"
    return Reason("send_opcode", cause, "use RC")


def _failed_bind(engine: RoceEngine, qp: Any, send: Any) -> Reason:
    subject = f"BIND of {send.mw_length} bytes"
    access = AccessFlags.MW_BIND
    if send.mw_access & _REMOTE_WRITERS:
        access |= AccessFlags.LOCAL_WRITE
    words = int(send.mw_lkey), int(send.mw_addr), int(send.mw_length), access, int(qp.pd)
    if send.mw_length and (fault := key_fault(engine.regions.table, MemoryUse(subject, *words))):
        return fault
    cause = f"{subject} names {int(send.mw_key):#x}, which is no free window of this domain"
    return Reason("bind", cause, "pass its current rkey, and invalidate one of type 2 first")


def _unanswered(qp: Any, subject: str, peer: RoceEngine | None) -> Reason:
    gid = gid_ip(gid_of_halves(qp.remote_hi, qp.remote_lo))
    cause = f"{subject} has got no answer from queue pair {int(qp.remote_qpn):#x} at {gid}"
    if peer is not None and (fault := peer_fault(qp, peer)):
        return fault._replace(cause=f"{cause}, {fault.cause}")
    tries = f"in {qp.retry_count + 1} tries"
    remedy = "check that the peer runs and is connected, or raise timeout"
    return Reason("no_answer", f"{cause} {tries}", remedy)


def change_of_peer(qp: Any, peer: RoceEngine | None) -> Act:
    """Return the last call that has created, modified or destroyed the peer's queue pair."""
    theirs = None if peer is None else peer.qps.table[qp.remote_qpn % len(peer.qps.table)]
    origin = theirs.origin if theirs is not None and theirs.qpn == qp.remote_qpn else 0
    return Act("peer last changed", origin)


def peer_fault(qp: Any, peer: RoceEngine) -> Reason | None:
    """Return the way in which the peer's queue pair does not match, as the end of a sentence."""
    (theirs,) = peer.qps.table[[qp.remote_qpn % len(peer.qps.table)]]  # a copy, without its lock
    if not theirs.in_use or theirs.qpn != qp.remote_qpn:
        remedy = "correct dest_qp_num, or destroy it later"
        return Reason("no_peer", "which does not exist", remedy)
    if theirs.state not in _RECEIVING:
        remedy = "send only while it is in RTR or RTS"
        return Reason("peer_state", f"which is in {QpState(theirs.state).name}", remedy)
    if theirs.remote_qpn != qp.qpn:
        cause = f"which is connected to {int(theirs.remote_qpn):#x}"
        return Reason("peer_mismatch", cause, "correct its dest_qp_num")
    if (theirs.remote_hi, theirs.remote_lo) != (qp.local_hi, qp.local_lo):
        gid = gid_ip(gid_of_halves(theirs.remote_hi, theirs.remote_lo))
        return Reason("peer_mismatch", f"which is connected to {gid}", "correct its dgid")
    if theirs.pkey != qp.pkey:
        cause = f"which has the P_Key {int(theirs.pkey):#x} instead of {int(qp.pkey):#x}"
        return Reason("peer_mismatch", cause, "give both the pkey_index of one partition")
    if (theirs.expected_psn - qp.una_psn) % _PSNS > (qp.high_psn - qp.una_psn) % _PSNS:
        cause = f"which expects PSN {theirs.expected_psn} instead of {qp.una_psn}"
        return Reason("peer_psn", cause, "give it the sender's sq_psn as its rq_psn")
    return None
