"""The UD receiver: each packet is one message, which is silently dropped if it does not fit."""

from __future__ import annotations

from emulator.roce._completion_kernels import (
    complete_recv,
    enter_error,
    tell_failure,
    wake_solicited,
)
from emulator.roce._emit_kernels import DETH_BYTES, IMM_BYTES
from emulator.roce._memory_kernels import REQUEST, scatter, tell_step
from emulator.roce._message_kernels import receive_domain, take_receive
from emulator.roce.state import Failure, Nic, Qp, Step, counters_at, rqe_at
from emulator.wire._byte_kernels import get_be, put_be
from emulator.wire.frames import Frame
from emulator.wire.opcode import Opcode
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import bytes_at
from kvlane.kernels.native.records import Address
from kvlane.transport.verbs.enums import WcFlags, WcOpcode, WcStatus

GRH_BYTES = 40
"""Room for the network header at the head of every UD receive (IBTA 1.7 section 11.4.1.2)."""
GRH_OFFSET = 128
"""Offset in the NIC's scratch memory at which that header is built."""

_IPV4_BYTES = 20
_UDP_BYTES = 8
_PROTOCOL_UDP = 17
_HOP_LIMIT = 64


@kernel
def put_network_header(frame: Frame, address: Address[bytes]) -> None:
    """Write a frame's IP header into 40 bytes, as Linux's ``rdma_network_hdr`` lays it out: an IPv4
    header fills the last 20, and its checksum stays 0."""
    out = bytes_at(address, GRH_BYTES)
    out[:] = 0
    if frame.dst_hi == 0 and frame.dst_lo >> 32 == 0xFFFF:
        ip = address + GRH_BYTES - _IPV4_BYTES
        put_be(ip, 0x4500 | frame.tos, 2)
        put_be(ip + 2, _IPV4_BYTES + _UDP_BYTES + frame.length, 2)
        put_be(ip + 4, frame.ip_id, 2)
        put_be(ip + 6, frame.ip_frag, 2)
        put_be(ip + 8, (_HOP_LIMIT << 8) | _PROTOCOL_UDP, 2)
        put_be(ip + 12, frame.src_lo & 0xFFFFFFFF, 4)
        put_be(ip + 16, frame.dst_lo & 0xFFFFFFFF, 4)
        return
    put_be(address, (6 << 28) | (frame.tos << 20) | frame.flow_label, 4)
    put_be(address + 4, _UDP_BYTES + frame.length, 2)
    put_be(address + 6, (_PROTOCOL_UDP << 8) | _HOP_LIMIT, 2)
    put_be(address + 8, frame.src_hi, 8)
    put_be(address + 16, frame.src_lo, 8)
    put_be(address + 24, frame.dst_hi, 8)
    put_be(address + 32, frame.dst_lo, 8)


@kernel
def on_datagram(
    nic: Nic, qp: Qp, frame: Frame, opcode: int, deth: Address[bytes], length: int, solicited: bool
) -> None:
    """Deliver a UD packet, or drop it silently."""
    check(length >= 0)
    counters = counters_at(nic.counters, 0)
    if get_be(deth, 4) != qp.qkey:
        counters.rx_bad_qkey += 1
        return
    counters.rx_accepted += 1
    if length > nic.port_mtu:
        counters.rx_too_long += 1
        return
    if not take_receive(nic, qp):
        counters.rx_no_receive += 1
        return
    rqe = rqe_at(qp.inbox, 0)
    # Drop the packet silently and keep the receive for the next one (CVE-2024-40992).
    if GRH_BYTES + length > rqe.length:
        counters.rx_too_long += 1
        return
    pd = receive_domain(nic, qp)
    payload = deth + DETH_BYTES
    if opcode == Opcode.UD_SEND_ONLY_WITH_IMMEDIATE.value:
        payload += IMM_BYTES
    header = nic.scratch + GRH_OFFSET
    put_network_header(frame, header)
    tell_step(nic, Step.RECEIVE.value, qp.qpn, 0)
    if not (
        scatter(nic, qp, pd, rqe, (0, GRH_BYTES, length == 0), header, REQUEST)
        and scatter(nic, qp, pd, rqe, (GRH_BYTES, length, True), payload, REQUEST)
    ):
        tell_failure(nic, Failure.DATAGRAM.value, qp, 0)
        complete_recv(nic, qp, WcStatus.LOC_PROT_ERR.value, WcOpcode.RECV.value, 0)
        enter_error(nic, qp)
        return
    cqe = complete_recv(nic, qp, WcStatus.SUCCESS.value, WcOpcode.RECV.value, GRH_BYTES + length)
    cqe.src_qp = get_be(deth + 4, 4) & 0xFFFFFF
    cqe.wc_flags = WcFlags.GRH.value
    if opcode == Opcode.UD_SEND_ONLY_WITH_IMMEDIATE.value:
        cqe.imm = get_be(deth + DETH_BYTES, IMM_BYTES)
        cqe.wc_flags = WcFlags.GRH.value | WcFlags.WITH_IMM.value
    if solicited:
        wake_solicited(nic, qp.recv_cq)
