"""Kernels that append frames to the outgoing burst."""

from __future__ import annotations

from emulator.roce._psn_kernels import PSN_MASK
from emulator.roce.state import MAX_FRAME_BYTES, Nic, Qp, Wqe, counters_at
from emulator.wire._byte_kernels import put_be
from emulator.wire._icrc_kernels import icrc_from_sum
from emulator.wire.frames import frame_at
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native._crc_shift_kernels import appended
from kvlane.kernels.native.rawmem import bytes_at, crc32
from kvlane.kernels.native.records import Address

BTH_BYTES = 12
RETH_BYTES = 16
AETH_BYTES = 4
FETH_BYTES = 4
IMM_BYTES = 4
IETH_BYTES = 4
DETH_BYTES = 8
ATOMIC_ETH_BYTES = 28
ATOMIC_ACK_BYTES = 8
ICRC_BYTES = 4

ACK_REQUEST = 0x80
"""Byte 8 of the BTH."""
SOLICITED = 0x80
"""Byte 1 of the BTH."""
_MIGREQ = 0x40
"""MIGRATED, as HCAs send it; soft-RoCE sends 0 and receivers take both."""
_DONT_FRAGMENT = 0x4000
_FLOW_LABEL = 0xFFFFF
"""20 bits (RFC 6437)."""
_ECT0 = 2
"""ECN capable transport (RFC 3168)."""


@kernel
def has_room(nic: Nic) -> bool:
    """True when one more frame of any size fits the burst."""
    fits = nic.tx_bytes + MAX_FRAME_BYTES <= nic.tx_max_bytes
    return bool(fits and nic.tx_count < nic.tx_max_frames)


@kernel
def begin_frame(nic: Nic, qp: Qp, opcode: int, psn: int, ack_request: bool) -> Address[bytes]:
    """Write a BTH to the peer at the end of the burst; return its address (IBTA 1.7, 9.2)."""
    check(has_room(nic))
    check(0 <= opcode <= 0xFF and 0 <= psn <= PSN_MASK)
    address = nic.tx_arena + nic.tx_bytes
    nic.tx_payload_sum = 0
    bth = bytes_at(address, BTH_BYTES)
    bth[0] = opcode
    bth[1] = _MIGREQ
    bth[2] = (qp.pkey >> 8) & 0xFF
    bth[3] = qp.pkey & 0xFF
    bth[4] = 0
    bth[5] = (qp.remote_qpn >> 16) & 0xFF
    bth[6] = (qp.remote_qpn >> 8) & 0xFF
    bth[7] = qp.remote_qpn & 0xFF
    bth[8] = ACK_REQUEST if ack_request else 0
    bth[9] = (psn >> 16) & 0xFF
    bth[10] = (psn >> 8) & 0xFF
    bth[11] = psn & 0xFF
    frame = frame_at(nic.tx_frames, nic.tx_count)
    frame.offset = nic.tx_bytes
    frame.src_hi = qp.local_hi
    frame.src_lo = qp.local_lo
    frame.dst_hi = qp.remote_hi
    frame.dst_lo = qp.remote_lo
    frame.src_port = qp.source_port
    frame.dst_port = qp.remote_port
    frame.tos = (qp.traffic_class & 0xFC) | (_ECT0 if nic.ecn != 0 else 0)
    frame.ip_id = 0
    frame.ip_frag = _DONT_FRAGMENT
    frame.flow_label = qp.flow_label
    return Address(address)


@kernel
def entropy_port(flow_label: int, local_qpn: int, remote_qpn: int) -> int:
    """Return the UDP source port of a flow, 0xC000 and up.

    The port is a hash of the flow label, or of both QP numbers if the label is 0, as in Linux's
    ``rdma_get_udp_sport``, ``rdma_calc_flow_label`` and ``rdma_flow_label_to_udp_sport``.
    """
    flow = flow_label
    if flow == 0:
        flow = local_qpn * remote_qpn
        flow ^= flow >> 20
        flow ^= flow >> 40
    flow &= _FLOW_LABEL
    return ((flow & 0x3FFF) ^ ((flow & 0xFC000) >> 14)) | 0xC000


@kernel
def redirect_frame(nic: Nic, qp: Qp, address: Address[bytes], wqe: Wqe) -> None:
    """Address the current frame to the destination of a UD work request."""
    check(address == nic.tx_arena + nic.tx_bytes)
    put_be(address + 5, wqe.ud_qpn, 3)
    frame = frame_at(nic.tx_frames, nic.tx_count)
    if wqe.ud_local_hi != 0 or wqe.ud_local_lo != 0:
        frame.src_hi = wqe.ud_local_hi
        frame.src_lo = wqe.ud_local_lo
    frame.dst_hi = wqe.ud_hi
    frame.dst_lo = wqe.ud_lo
    frame.dst_port = wqe.ud_port
    frame.flow_label = wqe.ud_flow_label & _FLOW_LABEL
    if nic.source_port == 0:
        frame.src_port = entropy_port(frame.flow_label, qp.qpn, wqe.ud_qpn)
    frame.tos = (wqe.ud_traffic_class & 0xFC) | (frame.tos & 3)


@kernel
def set_solicited(address: Address[bytes]) -> None:
    """Set the BTH's solicited event bit (IBTA 1.7 section 9.2.3)."""
    bth = bytes_at(address, 2)
    bth[1] = bth[1] | SOLICITED


@kernel
def put_aeth(address: Address[bytes], syndrome: int, msn: int) -> None:
    """Write an AETH (IBTA 1.7 section 9.3.5)."""
    check(0 <= syndrome <= 0xFF)
    put_be(address, (syndrome << 24) | (msn & 0xFFFFFF), AETH_BYTES)


@kernel
def put_reth(address: Address[bytes], remote_addr: int, rkey: int, length: int) -> None:
    """Write a RETH (IBTA 1.7 section 9.3.3)."""
    put_be(address, remote_addr, 8)
    put_be(address + 8, rkey, 4)
    put_be(address + 12, length, 4)


@kernel
def finish_frame(nic: Nic, address: Address[bytes], header_bytes: int, payload_bytes: int) -> None:
    """Append pad and ICRC to the current frame, whose payload came by ``copy_out``; commit it."""
    check(address == nic.tx_arena + nic.tx_bytes)  # the frame that was begun last
    check(header_bytes >= BTH_BYTES and header_bytes & 3 == 0)
    check(0 <= payload_bytes <= nic.port_mtu)
    pad = -payload_bytes & 3
    if pad != 0:
        put_be(address + header_bytes + payload_bytes, 0, pad)
        bth = bytes_at(address, 2)
        bth[1] = bth[1] | (pad << 4)
        nic.tx_payload_sum = crc32(nic.tx_payload_sum, address + header_bytes + payload_bytes, pad)
    length = header_bytes + payload_bytes + pad
    frame = frame_at(nic.tx_frames, nic.tx_count)
    frame.length = length + ICRC_BYTES
    check(frame.offset == nic.tx_bytes and frame.length <= MAX_FRAME_BYTES)
    plain = appended(crc32(0, address, header_bytes), nic.tx_payload_sum, payload_bytes + pad)
    # Little-endian, unlike every other field (IBTA 1.7 section 7.8.2).
    icrc = icrc_from_sum(frame, address, length, nic.icrc, plain)
    out = bytes_at(address + length, ICRC_BYTES)
    for i in range(ICRC_BYTES):
        out[i] = (icrc >> (8 * i)) & 0xFF
    nic.tx_count += 1
    nic.tx_bytes += length + ICRC_BYTES
    check(nic.tx_count <= nic.tx_max_frames and nic.tx_bytes <= nic.tx_max_bytes)
    counters = counters_at(nic.counters, 0)
    counters.tx_frames += 1
    counters.tx_bytes += length + ICRC_BYTES
