"""Negotiated connection parameters, and the queue pair attributes derived from them."""

from __future__ import annotations

from dataclasses import dataclass

from emulator.devices.port import Port
from emulator.nic.infiniband import lid_of
from emulator.roce.attributes import REQUIRED, AddressHandle, QpAttributes, QpMask
from emulator.roce.state import MAX_RD_ATOMIC
from emulator.wire.cm import PathRecord, Rep, Req
from emulator.wire.gid import source_index
from emulator.wire.ip_cm import PortSpace
from kvlane.transport.verbs.enums import AccessFlags, Mtu, QpState, QpType

UDP_QKEY = 0x01234567
"""Q_Key of all datagram queue pairs of connection management (RDMA_UDP_QKEY)."""
DEFAULT_ACK_TIMEOUT_CODE = 14
"""67 ms, unless the program sets the option."""
MAX_ACK_TIMEOUT_CODE = 31
MAX_RESOURCES = 0xFF
"""Selects the device's maximum (RDMA_MAX_RESP_RES, RDMA_MAX_INIT_DEPTH)."""
MIN_RNR_TIMER_CODE = 0
"""655 ms, as Linux has it: with the usual 5 RNR retries a receiver may be 3 s late."""
_PERMISSIVE_LID = 0xFFFF
"""RoCE has no LIDs."""
_HOP_LIMIT = 64
_RATE_100_GBPS = 16
_BEFORE = {QpState.INIT: QpState.RESET, QpState.RTR: QpState.INIT, QpState.RTS: QpState.RTR}


@dataclass(frozen=True, slots=True)
class Offer:
    """The parameters with which a program connects or accepts (``rdma_conn_param``)."""

    responder_resources: int
    initiator_depth: int
    flow_control: int
    retry_count: int
    rnr_retry_count: int
    srq: int
    qpn: int
    private_data: bytes


def resources(wanted: int, offered: int = MAX_RD_ATOMIC) -> int:
    """Return the limit on concurrent READs and atomics, resolving ``MAX_RESOURCES``."""
    return min(offered, MAX_RD_ATOMIC) if wanted == MAX_RESOURCES else wanted


def path_to(port: Port, gid: bytes) -> AddressHandle:
    """Return the path from ``port`` to ``gid``, with its source's index in the GID table."""
    if port.lid:
        return AddressHandle(dlid=lid_of(gid), has_grh=False)
    index = port.gid_table.index_of(source_index(port.gids, gid))
    return AddressHandle(gid, sgid_index=index, hop_limit=_HOP_LIMIT)


def path_record(port: Port, gid: bytes, ack_timeout_code: int) -> PathRecord:
    """Return the path from ``port`` to ``gid`` as a REQ carries it."""
    return PathRecord(
        local_gid=port.gids[source_index(port.gids, gid)],
        remote_gid=gid,
        local_lid=_PERMISSIVE_LID,
        remote_lid=_PERMISSIVE_LID,
        packet_rate=_RATE_100_GBPS,
        hop_limit=_HOP_LIMIT,
        local_ack_timeout=ack_timeout_code,
    )


@dataclass(slots=True)
class Terms:
    """One end's view of the negotiated parameters."""

    gid: bytes
    """The peer's GID."""
    starting_psn: int
    """The PSN sent to the peer, at which the peer starts sending (IBTA 1.7 section 12.7.31)."""
    remote_qpn: int = 0
    remote_psn: int = 0
    """The PSN received from the peer, at which this end starts sending."""
    path_mtu: int = int(Mtu.MTU_1024)
    responder_resources: int = 0
    """Limit on concurrent incoming READs and atomics."""
    initiator_depth: int = 0
    """Limit on concurrent outgoing READs and atomics."""
    retry_count: int = 7
    rnr_retry_count: int = 7
    ack_timeout_code: int = DEFAULT_ACK_TIMEOUT_CODE
    vendor_id: int = 0
    """Vendor ID in the peer's enhanced connection establishment options."""
    options: int = 0

    @classmethod
    def of_request(cls, gid: bytes, req: Req, options: int, starting_psn: int) -> Terms:
        """Read the peer's REQ. Its initiator depth is our responder resources, and vice versa."""
        return cls(
            gid=gid,
            starting_psn=starting_psn,
            remote_qpn=req.local_qpn,
            remote_psn=req.starting_psn,
            path_mtu=req.path_mtu,
            responder_resources=req.initiator_depth,
            initiator_depth=req.responder_resources,
            retry_count=req.retry_count,
            rnr_retry_count=req.rnr_retry_count,
            ack_timeout_code=req.primary.local_ack_timeout,
            vendor_id=req.vendor_id,
            options=options,
        )

    def take_reply(self, rep: Rep, options: int) -> None:
        """Update the terms from the peer's REP."""
        self.remote_qpn, self.remote_psn = rep.local_qpn, rep.starting_psn
        self.responder_resources, self.initiator_depth = (
            rep.initiator_depth,
            rep.responder_resources,
        )
        self.rnr_retry_count = rep.rnr_retry_count
        self.vendor_id, self.options = rep.vendor_id, options


def path_mtu_fault(path_mtu: int, port_mtu: Mtu) -> str:
    """Return the reason why a proposed path MTU is unusable, or an empty string."""
    known = path_mtu in list(Mtu)
    if known and path_mtu <= port_mtu:
        return ""
    proposed = f"{Mtu(path_mtu).nbytes} bytes" if known else f"invalid code {path_mtu}"
    return (
        f"the peer proposes a path MTU of {proposed}, and the port has {port_mtu.nbytes} bytes; "
        f"give the peer's device this MTU"
    )


def initial_attributes(space: PortSpace) -> tuple[QpAttributes, int]:
    """Return the attributes and mask that move a queue pair to INIT."""
    kind = QpType.UD if space == PortSpace.UDP else QpType.RC
    attr = QpAttributes(QpState.INIT, Mtu.MTU_1024, UDP_QKEY)
    attr.qp_access_flags = (
        AccessFlags.REMOTE_WRITE | AccessFlags.REMOTE_READ | AccessFlags.REMOTE_ATOMIC
    )
    return attr, _mask(kind, QpState.INIT)


def connected_attributes(port: Port, terms: Terms, state: QpState) -> tuple[QpAttributes, int]:
    """Return the attributes and mask that move a connected queue pair to RTR or RTS."""
    attr = QpAttributes(state, terms.path_mtu, ah=path_to(port, terms.gid))
    attr.dest_qp_num = terms.remote_qpn
    attr.rq_psn, attr.sq_psn = terms.starting_psn, terms.remote_psn
    attr.max_dest_rd_atomic = terms.responder_resources
    attr.max_rd_atomic = terms.initiator_depth
    attr.min_rnr_timer = MIN_RNR_TIMER_CODE
    attr.timeout = terms.ack_timeout_code
    attr.retry_cnt, attr.rnr_retry = terms.retry_count, terms.rnr_retry_count
    return attr, _mask(QpType.RC, state)


def datagram_attributes(state: QpState) -> tuple[QpAttributes, int]:
    """Return the attributes and mask that move a datagram queue pair to RTR or RTS."""
    return QpAttributes(state, Mtu.MTU_1024), _mask(QpType.UD, state)


def _mask(kind: QpType, state: QpState) -> int:
    return int(QpMask.STATE | REQUIRED[_BEFORE[state], state][kind])
