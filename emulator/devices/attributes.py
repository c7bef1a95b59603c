"""The limits and capabilities that a device reports."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntFlag

from kvlane.transport.verbs.enums import QpType, WrOpcode

_O = WrOpcode
_SENDS = frozenset({_O.SEND, _O.SEND_WITH_IMM})
OPCODES: dict[int, frozenset[WrOpcode]] = {
    QpType.RC: frozenset(WrOpcode) - {_O.CONFIGURE_MKEY},  # only mlx5dv posts that
    QpType.UC: _SENDS | {_O.RDMA_WRITE, _O.RDMA_WRITE_WITH_IMM, _O.BIND_MW, _O.LOCAL_INV},
    QpType.UD: _SENDS,
}
"""Operations allowed for each queue pair type (IBTA 1.7 section 11.4.1.1, table 103)."""


class ibv_device_cap_flags(IntFlag):  # noqa: N801 -- the name in libibverbs
    """Device capabilities."""

    IBV_DEVICE_RESIZE_MAX_WR = 1 << 0
    IBV_DEVICE_BAD_PKEY_CNTR = 1 << 1
    IBV_DEVICE_BAD_QKEY_CNTR = 1 << 2
    IBV_DEVICE_RAW_MULTI = 1 << 3
    IBV_DEVICE_AUTO_PATH_MIG = 1 << 4
    IBV_DEVICE_CHANGE_PHY_PORT = 1 << 5
    IBV_DEVICE_UD_AV_PORT_ENFORCE = 1 << 6
    IBV_DEVICE_CURR_QP_STATE_MOD = 1 << 7
    IBV_DEVICE_SHUTDOWN_PORT = 1 << 8
    IBV_DEVICE_INIT_TYPE = 1 << 9
    IBV_DEVICE_PORT_ACTIVE_EVENT = 1 << 10
    IBV_DEVICE_SYS_IMAGE_GUID = 1 << 11
    IBV_DEVICE_RC_RNR_NAK_GEN = 1 << 12
    IBV_DEVICE_SRQ_RESIZE = 1 << 13
    IBV_DEVICE_N_NOTIFY_CQ = 1 << 14
    IBV_DEVICE_MEM_WINDOW = 1 << 17
    IBV_DEVICE_UD_IP_CSUM = 1 << 18
    IBV_DEVICE_XRC = 1 << 20
    IBV_DEVICE_MEM_MGT_EXTENSIONS = 1 << 21
    IBV_DEVICE_MEM_WINDOW_TYPE_2A = 1 << 23
    IBV_DEVICE_MEM_WINDOW_TYPE_2B = 1 << 24
    IBV_DEVICE_RC_IP_CSUM = 1 << 25
    IBV_DEVICE_RAW_IP_CSUM = 1 << 26
    IBV_DEVICE_MANAGED_FLOW_STEERING = 1 << 29


_ADDRESS_SPACE_BYTES = 1 << 47
_ALL_PAGE_SIZES = 0xFFFFF000
"""4 KiB and every greater power of two: memory is one flat address space."""
_MANY = 1 << 16
"""The reported limit for objects that use no device resources."""
_ACK_DELAY_CODE = 15
"""4.096 us x 2^15: 134 ms, in which a busy host surely schedules the NIC's thread."""
CLOCK_KHZ = 1_000_000
_ATOMIC_HCA = 1
_Caps = ibv_device_cap_flags
_CAPS = (
    _Caps.IBV_DEVICE_BAD_PKEY_CNTR
    | _Caps.IBV_DEVICE_BAD_QKEY_CNTR
    | _Caps.IBV_DEVICE_SYS_IMAGE_GUID
    | _Caps.IBV_DEVICE_RC_RNR_NAK_GEN
    | _Caps.IBV_DEVICE_SRQ_RESIZE
    | _Caps.IBV_DEVICE_MEM_WINDOW
    | _Caps.IBV_DEVICE_MEM_MGT_EXTENSIONS
    | _Caps.IBV_DEVICE_MEM_WINDOW_TYPE_2B
)


@dataclass(frozen=True, kw_only=True)
class DeviceAttributes:
    """The fields of ``ibv_device_attr``; 0 marks an unsupported feature."""

    node_guid: int
    sys_image_guid: int
    fw_version: str = "1.0"
    max_mr_size: int = _ADDRESS_SPACE_BYTES
    page_size_cap: int = _ALL_PAGE_SIZES
    vendor_id: int
    vendor_part_id: int
    hw_ver: int = 1
    max_qp: int
    max_qp_wr: int
    device_cap_flags: int = int(_CAPS)
    max_sge: int
    max_sge_rd: int
    max_cq: int
    max_cqe: int
    max_mr: int
    max_pd: int = _MANY
    max_qp_rd_atom: int
    max_ee_rd_atom: int = 0
    max_res_rd_atom: int
    max_qp_init_rd_atom: int
    max_ee_init_rd_atom: int = 0
    atomic_caps: int = _ATOMIC_HCA
    max_ee: int = 0
    max_rdd: int = 0
    max_mw: int
    max_raw_ipv6_qps: int = 0
    max_raw_ethy_qp: int = 0
    max_mcast_grp: int = 0
    max_mcast_qp_attach: int = 0
    max_ah: int = _MANY
    max_fmr: int = 0
    max_map_per_fmr: int = 0
    max_srq: int
    max_srq_wr: int
    max_srq_sge: int
    max_pkeys: int = 1
    local_ca_ack_delay: int = _ACK_DELAY_CODE
    phys_port_cnt: int = 1
