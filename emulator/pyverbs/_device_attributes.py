"""Attributes that a device and its port report."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

from emulator.devices import granting
from emulator.devices.attributes import CLOCK_KHZ, DeviceAttributes
from emulator.devices.fabric import RdmaDevice
from emulator.devices.port import Port
from emulator.nic.infiniband import SM_LID
from emulator.pyverbs import _device_names as names
from emulator.pyverbs import libibverbs_enums as e
from emulator.pyverbs._structure import text_lines
from emulator.pyverbs.utils import be64toh, gid_str
from kvlane.transport.verbs.enums import Mtu

NUM_COMP_VECTORS = 1
MAX_DM_BYTES = 256 * 1024
"""Total memory of one device, as on ConnectX."""
MAX_MESSAGE_BYTES = 1 << 31

_POLLING = 2
_LINK_UP = 5
_WIDTH_4X = 2
_SPEED_25_GBPS = 32

_DEVICE_FLUSH_GLOBAL = 1 << 38
_DEVICE_ATOMIC_WRITE = 1 << 40
"""Bits of ``ib_uverbs_device_cap_flags`` in Linux's ``ib_user_verbs.h``, unnamed in libibverbs. The
device lacks 1 << 39, FLUSH for persistence."""


@dataclass(frozen=True, kw_only=True)
class DeviceAttr(DeviceAttributes):
    """Limits and capabilities of a device."""

    @classmethod
    def of(cls, device: RdmaDevice) -> DeviceAttr:
        """The attributes of an emulated device."""
        # In network byte order, as the C structure has them.
        guid = be64toh(device.guid)
        numbers: dict[str, Any] = granting.device_attributes(Port.limits, device.config.profile)
        numbers["max_pkeys"] = len(device.pkeys)
        return cls(**numbers, node_guid=guid, sys_image_guid=guid)

    def __str__(self) -> str:
        lines: list[tuple[str, object]] = []
        for name in self.__dataclass_fields__:
            value = getattr(self, name)
            if name.endswith("guid"):
                value = names.guid_format(value)
            elif name == "device_cap_flags":
                value = names.translate_device_caps(value)
            elif name in ("max_mr_size", "page_size_cap", "vendor_id"):
                value = hex(value)
            lines.append((name.replace("_", " ").capitalize(), value))
        return text_lines(*lines)


@dataclass(frozen=True)
class ODPCaps:
    """On-demand paging."""

    general_caps: int = 0
    rc_odp_caps: int = 0
    uc_odp_caps: int = 0
    ud_odp_caps: int = 0
    xrc_odp_caps: int = 0

    def __str__(self) -> str:
        general = {m.value: name for name, m in e.ibv_odp_general_caps.__members__.items()}
        by_transport = {m.value: n for n, m in e.ibv_odp_transport_cap_bits.__members__.items()}
        return (
            f"ODP General caps: {names.str_from_flags(self.general_caps, general)}\n"
            f"RC ODP caps: {names.str_from_flags(self.rc_odp_caps, by_transport)}\n"
            f"UD ODP caps: {names.str_from_flags(self.ud_odp_caps, by_transport)}\n"
            f"UC ODP caps: {names.str_from_flags(self.uc_odp_caps, by_transport)}\n"
            f"XRC ODP caps: {names.str_from_flags(self.xrc_odp_caps, by_transport)}\n"
        )


@dataclass(frozen=True)
class PCIAtomicCaps:
    """Atomics on the bus."""

    fetch_add: int = 0
    swap: int = 0
    compare_swap: int = 0


@dataclass(frozen=True)
class TSOCaps:
    """Segmentation of raw packets."""

    max_tso: int = 0
    supported_qpts: int = 0


@dataclass(frozen=True)
class RSSCaps:
    """Receive side scaling."""

    supported_qpts: int = 0
    max_rwq_indirection_tables: int = 0
    rx_hash_fields_mask: int = 0
    rx_hash_function: int = 0
    max_rwq_indirection_table_size: int = 0


@dataclass(frozen=True)
class PacketPacingCaps:
    """Rate limits of queue pairs."""

    qp_rate_limit_min: int = 0
    qp_rate_limit_max: int = 0
    supported_qpts: int = 0


@dataclass(frozen=True)
class TMCaps:
    """Tag matching."""

    max_rndv_hdr_size: int = 0
    max_num_tags: int = 0
    flags: int = 0
    max_ops: int = 0
    max_sge: int = 0


@dataclass(frozen=True)
class CQModerationCaps:
    """Moderation of completion events."""

    max_cq_count: int = 0
    max_cq_period: int = 0


@dataclass
class QueryDeviceExInput:
    """The input of ``query_device_ex``; it has no options yet."""

    comp_mask: int


@dataclass(kw_only=True)
class DeviceAttrEx:
    """Extended device attributes; 0 marks an unsupported feature."""

    orig_attr: DeviceAttr
    comp_mask: int = 0
    odp_caps: ODPCaps = field(default_factory=ODPCaps)
    completion_timestamp_mask: int = (1 << 64) - 1
    hca_core_clock: int = CLOCK_KHZ
    """Clock rate in kHz; timestamps are nanoseconds."""
    device_cap_flags_ex: int = (
        DeviceAttr.device_cap_flags | _DEVICE_FLUSH_GLOBAL | _DEVICE_ATOMIC_WRITE
    )
    tso_caps: TSOCaps = field(default_factory=TSOCaps)
    pci_atomic_caps: PCIAtomicCaps = field(default_factory=PCIAtomicCaps)
    rss_caps: RSSCaps = field(default_factory=RSSCaps)
    max_wq_type_rq: int = 0
    packet_pacing_caps: PacketPacingCaps = field(default_factory=PacketPacingCaps)
    raw_packet_caps: int = 0
    tm_caps: TMCaps = field(default_factory=TMCaps)
    cq_mod_caps: CQModerationCaps = field(default_factory=CQModerationCaps)
    max_dm_size: int = MAX_DM_BYTES
    phys_port_cnt_ex: int = 1


@dataclass(frozen=True, kw_only=True)
class PortAttr:
    """State and properties of a port. The defaults are those of Ethernet."""

    active_mtu: int
    bad_pkey_cntr: int
    qkey_viol_cntr: int
    state: int = int(e.ibv_port_state.IBV_PORT_ACTIVE)
    max_mtu: int = int(max(Mtu))
    """The largest configurable MTU; ``active_mtu`` is the configured one."""
    gid_tbl_len: int = 0
    port_cap_flags: int = int(
        e.ibv_port_cap_flags.IBV_PORT_CM_SUP | e.ibv_port_cap_flags.IBV_PORT_IP_BASED_GIDS
    )
    max_msg_sz: int = MAX_MESSAGE_BYTES
    pkey_tbl_len: int = 1
    lid: int = 0
    sm_lid: int = 0
    lmc: int = 0
    max_vl_num: int = 1
    sm_sl: int = 0
    subnet_timeout: int = 0
    init_type_reply: int = 0
    active_width: int = _WIDTH_4X
    active_speed: int = _SPEED_25_GBPS
    phys_state: int = _LINK_UP
    link_layer: int = e.IBV_LINK_LAYER_ETHERNET
    flags: int = e.IBV_QPF_GRH_REQUIRED
    port_cap_flags2: int = 0
    active_speed_ex: int = 0

    @classmethod
    def of(cls, port: Port) -> PortAttr:
        """The attributes of an emulated port."""
        counters = port.nic.counters()
        with port.nic.engine() as engine:
            active_mtu = int(engine.port_mtu)
        is_up = port.faults.is_port_up
        attributes = cls(
            state=cls.state if is_up else int(e.ibv_port_state.IBV_PORT_DOWN),
            phys_state=_LINK_UP if is_up else _POLLING,
            active_mtu=active_mtu,
            gid_tbl_len=port.gid_table.length,
            bad_pkey_cntr=counters["rx_bad_pkey"] & 0xFFFFFFFF,
            qkey_viol_cntr=counters["rx_bad_qkey"] & 0xFFFFFFFF,
        )
        if not port.lid:
            return attributes
        return replace(
            attributes,
            link_layer=e.IBV_LINK_LAYER_INFINIBAND,
            lid=port.lid,
            sm_lid=SM_LID,
            pkey_tbl_len=len(port.pkeys),
            port_cap_flags=int(e.ibv_port_cap_flags.IBV_PORT_CM_SUP),
            flags=0,
        )

    def __str__(self) -> str:
        return text_lines(
            ("Port state", names.port_state_to_str(self.state)),
            ("Max MTU", names.translate_mtu(self.max_mtu)),
            ("Active MTU", names.translate_mtu(self.active_mtu)),
            ("SM lid", self.sm_lid),
            ("Port lid", self.lid),
            ("lmc", hex(self.lmc)),
            ("Link layer", names.translate_link_layer(self.link_layer)),
            ("Max message size", hex(self.max_msg_sz)),
            ("Port cap flags", names.translate_port_cap_flags(self.port_cap_flags)),
            ("Port cap flags 2", names.translate_port_cap_flags2(self.port_cap_flags2)),
            ("max VL num", self.max_vl_num),
            ("Bad Pkey counter", self.bad_pkey_cntr),
            ("Qkey violations counter", self.qkey_viol_cntr),
            ("GID table len", self.gid_tbl_len),
            ("Pkey table len", self.pkey_tbl_len),
            ("SM sl", self.sm_sl),
            ("Subnet timeout", self.subnet_timeout),
            ("Init type reply", self.init_type_reply),
            ("Active width", names.width_to_str(self.active_width)),
            ("Active speed", names.speed_to_str(self.active_speed, self.active_speed_ex)),
            ("Phys state", names.phys_state_to_str(self.phys_state)),
            ("Flags", self.flags),
            width=24,
        )


@dataclass(frozen=True)
class GIDEntry:
    """An entry of the GID table. Each half of the GID is a little-endian integer."""

    gid_subnet_prefix: int = 0
    gid_interface_id: int = 0
    gid_index: int = 0
    port_num: int = 0
    gid_type: int = 0
    ndev_ifindex: int = 0

    @classmethod
    def of(
        cls, gid: bytes, gid_index: int, port_num: int, gid_type: int, ifindex: int = 0
    ) -> GIDEntry:
        """The entry of a GID."""
        prefix, interface = (int.from_bytes(half, "little") for half in (gid[:8], gid[8:]))
        return cls(prefix, interface, gid_index, port_num, gid_type, ifindex)

    def gid_str(self) -> str:
        """The GID in eight groups."""
        return gid_str(self.gid_subnet_prefix, self.gid_interface_id)

    def __str__(self) -> str:
        return text_lines(
            ("GID", self.gid_str()),
            ("GID Index", self.gid_index),
            ("Port number", self.port_num),
            ("GID type", names.translate_gid_type(self.gid_type)),
            ("Ndev ifindex", self.ndev_ifindex),
            width=24,
        )
