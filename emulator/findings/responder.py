"""Explains the requests that a responder refuses. ``qp`` is its record before it fails."""

from __future__ import annotations

from typing import Any

from emulator.findings.keys import MemoryUse, element_fault, fault_of_mkey, flag_names, key_fault
from emulator.findings.reasons import Act, Reason
from emulator.roce.engine import RoceEngine
from emulator.roce.state import INBOUND_SEND
from emulator.trace.reasons import is_in_sequence, nak_reason
from emulator.wire.aeth import NakCode
from emulator.wire.atomic_eth import AtomicEth
from emulator.wire.errors import WireError
from emulator.wire.feth import Feth, Placement
from emulator.wire.imm import Ieth
from emulator.wire.opcode import Opcode
from emulator.wire.packet import RocePacket
from emulator.wire.reth import Reth
from kvlane.transport.verbs.enums import AccessFlags

_WORD_BYTES = 8
_OPERATIONS = {
    "ATOMIC_WRITE": ("ATOMIC WRITE", AccessFlags.REMOTE_WRITE),
    "WRITE": ("WRITE", AccessFlags.REMOTE_WRITE),
    "READ": ("READ", AccessFlags.REMOTE_READ),
    "COMPARE_SWAP": ("COMPARE SWAP", AccessFlags.REMOTE_ATOMIC),
    "FETCH_ADD": ("FETCH ADD", AccessFlags.REMOTE_ATOMIC),
    "FLUSH": ("FLUSH", AccessFlags(0)),
    "SEND": ("SEND", AccessFlags(0)),
}
"""A part of an opcode's name -> the operation, and the access that it needs. The first one fits."""
_LOOK_AT_PACKETS = "look at the packet with --pcap"


def refused_request(engine: RoceEngine, qp: Any, code: NakCode, frame: bytes) -> Reason:
    """Explain the NAK for the request in ``frame``."""
    try:
        packet, _ = RocePacket.parse(frame)
    except WireError as error:
        return Reason("invalid_request", f"a request is malformed: {error}", _LOOK_AT_PACKETS)
    opcode = Opcode(packet.bth.opcode)
    name, access = next(each for part, each in _OPERATIONS.items() if part in opcode.name)
    if code == NakCode.REMOTE_OPERATIONAL_ERROR:
        return unwritable_receive(engine, qp)
    if code == NakCode.REMOTE_ACCESS_ERROR:
        reason = _access_fault(engine, qp, packet, name, access)
    else:
        reason = _invalid_request(engine, qp, packet, name)
    if reason is None:
        cause = nak_reason(code, qp, opcode, packet.bth.psn, ())
        return Reason("invalid_request", f"{name} is refused, because {cause}", _LOOK_AT_PACKETS)
    return reason


def unwritable_receive(engine: RoceEngine, qp: Any) -> Reason:
    """Explain why a message cannot be written into the receive that it has taken."""
    receive = engine.qps.current_receive(qp)
    pd = int(qp.pd if qp.srq < 0 else engine.srqs.table[qp.srq].pd)
    subject = name_of_receive(receive)
    fault = element_fault(engine.regions.table, receive, subject, AccessFlags.LOCAL_WRITE, pd)
    assert fault is not None
    return fault._replace(acts=(Act("receive posted", receive.origin),))


def interrupted_read(engine: RoceEngine, qp: Any, rkey: int) -> Reason:
    """Explain a READ whose region has gone during the response, or whose mkey refuses it then."""
    subject = f"READ by queue pair {int(qp.remote_qpn):#x}"
    if fault := fault_of_mkey(engine, rkey, subject):
        return fault
    cause = f"{subject} has lost region {rkey:#x} half way"
    return Reason(
        "remote_key", cause, "keep the region until the peer has its completion", key=rkey
    )


def name_of_receive(receive: Any) -> str:
    """Name an ``RQE``."""
    return f"the receive of {receive.length} bytes with wr_id {int(receive.wr_id) % 2**64}"


def _access_fault(
    engine: RoceEngine, qp: Any, packet: RocePacket, name: str, access: int
) -> Reason | None:
    headers = {type(header) for header in packet.extensions}
    if Ieth in headers:
        if fault := fault_of_mkey(engine, packet.extension(Ieth).rkey, "SEND with invalidation"):
            return fault
        cause = f"SEND invalidates {packet.extension(Ieth).rkey:#x}, no window of this queue pair"
        return Reason("remote_window", cause, "pass the rkey of a bound window of type 2")
    if Feth in headers:
        placement = packet.extension(Feth).placement
        access = AccessFlags.FLUSH_GLOBAL if placement & Placement.GLOBAL else 0
        access |= AccessFlags.FLUSH_PERSISTENT if placement & Placement.PERSISTENT else 0
    if AtomicEth in headers:
        atomic = packet.extension(AtomicEth)
        target = atomic.rkey, atomic.virtual_address, _WORD_BYTES
    elif Reth in headers:
        reth = packet.extension(Reth)
        target = reth.rkey, reth.virtual_address, reth.dma_length
    else:
        name = "the rest of a WRITE"
        target = int(qp.write_rkey), int(qp.write_addr), int(qp.write_left)
    key, address, length = target
    subject = f"{name} of {length} bytes"
    if missing := access & ~int(qp.access):
        cause = f"{subject} needs {flag_names(missing)}, which the target's queue pair lacks"
        acts = (Act("queue pair modified", qp.origin),)
        return Reason("queue_pair_access", cause, "add it to qp_access_flags there", acts)
    use = MemoryUse(subject, key, address, length, access, int(qp.pd), int(qp.qpn))
    return key_fault(engine.regions.table, use)


def _invalid_request(engine: RoceEngine, qp: Any, packet: RocePacket, name: str) -> Reason | None:
    opcode = Opcode(packet.bth.opcode)
    length = len(packet.payload)
    has_more = opcode.traits.is_first or opcode.traits.is_middle
    if not is_in_sequence(qp, opcode):
        return None
    if length > qp.mtu or (has_more and length != qp.mtu):
        cause = f"{name} comes in packets of {length} bytes, but path_mtu is {qp.mtu} at its target"
        return Reason("path_mtu", cause, "give both queue pairs the same path_mtu")
    if name == "SEND":
        receive = engine.qps.current_receive(qp)
        arrived = length + (int(qp.recv_offset) if qp.inbound == INBOUND_SEND else 0)
        if not length or arrived <= receive.length:
            return None
        size = f"more than {arrived}" if has_more else arrived
        cause = f"SEND of {size} bytes exceeds {name_of_receive(receive)}"
        acts = (Act("receive posted", receive.origin),)
        return Reason("short_receive", cause, "post a longer one", acts)
    if name == "WRITE":
        return None
    if qp.new_jobs >= qp.max_dest_rd_atomic:
        cause = f"{name} exceeds max_dest_rd_atomic, which is {qp.max_dest_rd_atomic} at its target"
        return Reason("read_depth", cause, "raise it to the sender's max_rd_atomic")
    header = packet.extensions[-1]
    if name in ("READ", "FLUSH") or not isinstance(header, AtomicEth | Reth):
        return None
    if header.virtual_address % _WORD_BYTES:
        cause = f"{name} at {header.virtual_address:#x} is not aligned"
        return Reason("alignment", cause, "use a multiple of 8")
    return None
