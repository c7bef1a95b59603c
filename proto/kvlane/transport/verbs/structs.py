"""The structs of libibverbs that kvlane reads or fills, as ``verbs.h`` has them on 64-bit Linux.

They are part of the library's binary interface. Pointers are signed words, as in all kernels, and a
name with an underscore covers members that kvlane does not use.
"""

from __future__ import annotations

from ctypes import (
    Structure,
    c_char,
    c_int32,
    c_int64,
    c_uint8,
    c_uint16,
    c_uint32,
    c_uint64,
    sizeof,
)

import numpy as np

_Pointer = c_int64


class IbvDevice(Structure):
    """The start of ``struct ibv_device``."""

    _fields_ = (("_before", _Pointer * 3), ("name", c_char * 64))


class IbvContext(Structure):
    """The start of ``struct ibv_context``, with the provider's functions of the data path."""

    _fields_ = (
        ("device", _Pointer),
        ("_first_ops", _Pointer * 11),
        ("poll_cq", _Pointer),
        ("req_notify_cq", _Pointer),
        ("_middle_ops", _Pointer * 12),
        ("post_send", _Pointer),
        ("post_recv", _Pointer),
        ("_last_ops", _Pointer * 5),
        ("cmd_fd", c_int32),
        ("async_fd", c_int32),
    )


class IbvCompChannel(Structure):
    """The start of ``struct ibv_comp_channel``."""

    _fields_ = (("context", _Pointer), ("fd", c_int32))


class IbvCq(Structure):
    """The start of ``struct ibv_cq``."""

    _fields_ = (("context", _Pointer), ("channel", _Pointer))


class IbvQp(Structure):
    """The start of ``struct ibv_qp``."""

    _fields_ = (
        ("context", _Pointer),
        ("qp_context", _Pointer),
        ("pd", _Pointer),
        ("send_cq", _Pointer),
        ("recv_cq", _Pointer),
        ("srq", _Pointer),
        ("handle", c_uint32),
        ("qp_num", c_uint32),
    )


class IbvMr(Structure):
    """``struct ibv_mr``."""

    _fields_ = (
        ("_before", _Pointer * 4),
        ("handle", c_uint32),
        ("lkey", c_uint32),
        ("rkey", c_uint32),
    )


class IbvSge(Structure):
    """``struct ibv_sge``."""

    _fields_ = (("addr", _Pointer), ("length", c_uint32), ("lkey", c_uint32))


class IbvSendWr(Structure):
    """``struct ibv_send_wr``, with the operands of READ and WRITE."""

    _fields_ = (
        ("wr_id", c_int64),
        ("next", _Pointer),
        ("sg_list", _Pointer),
        ("num_sge", c_int32),
        ("opcode", c_int32),
        ("send_flags", c_uint32),
        ("imm_data", c_uint32),
        ("remote_addr", _Pointer),
        ("rkey", c_uint32),
        ("_rest", c_int64 * 9),
    )


class IbvRecvWr(Structure):
    """``struct ibv_recv_wr``."""

    _fields_ = (("wr_id", c_int64), ("next", _Pointer), ("sg_list", _Pointer), ("num_sge", c_int32))


class IbvWc(Structure):
    """``struct ibv_wc``."""

    _fields_ = (
        ("wr_id", c_int64),
        ("status", c_int32),
        ("opcode", c_int32),
        ("vendor_err", c_uint32),
        ("byte_len", c_uint32),
        ("imm_data", c_uint32),
        ("qp_num", c_uint32),
        ("src_qp", c_uint32),
        ("wc_flags", c_uint32),
        ("_rest", c_int64),
    )


class IbvAsyncEvent(Structure):
    """``struct ibv_async_event``. The element of a port's event is its number, in the low half."""

    _fields_ = (("element", _Pointer), ("event_type", c_int32))


class IbvDeviceAttr(Structure):
    """``struct ibv_device_attr``."""

    _fields_ = (
        ("_firmware_and_guids", c_char * 80),
        ("max_mr_size", c_uint64),
        ("_pages_to_max_qp", c_int32 * 6),
        ("max_qp_wr", c_int32),
        ("_flags_to_max_cq", c_int32 * 4),
        ("max_cqe", c_int32),
        ("_regions_and_domains", c_int32 * 2),
        ("max_qp_rd_atom", c_int32),
        ("_other_reads", c_int32 * 2),
        ("max_qp_init_rd_atom", c_int32),
        ("_other_limits", c_char * 67),
        ("phys_port_cnt", c_uint8),
    )


class IbvPortAttr(Structure):
    """``struct ibv_port_attr``, with room for the members of later releases."""

    _fields_ = (
        ("state", c_int32),
        ("max_mtu", c_int32),
        ("active_mtu", c_int32),
        ("gid_tbl_len", c_int32),
        ("port_cap_flags", c_uint32),
        ("max_msg_sz", c_uint32),
        ("_violations", c_char * 8),
        ("pkey_tbl_len", c_uint16),
        ("lid", c_uint16),
        ("_link", c_char * 10),
        ("link_layer", c_uint8),
        ("flags", c_uint8),
        ("_rest", c_char * 80),
    )


class IbvGidEntry(Structure):
    """``struct ibv_gid_entry``."""

    _fields_ = (
        ("gid", c_uint64 * 2),
        ("gid_index", c_uint32),
        ("port_num", c_uint32),
        ("gid_type", c_uint32),
        ("ndev_ifindex", c_uint32),
    )


class IbvQpCap(Structure):
    """``struct ibv_qp_cap``."""

    _fields_ = (
        ("max_send_wr", c_uint32),
        ("max_recv_wr", c_uint32),
        ("max_send_sge", c_uint32),
        ("max_recv_sge", c_uint32),
        ("max_inline_data", c_uint32),
    )


class IbvQpInitAttr(Structure):
    """``struct ibv_qp_init_attr``."""

    _fields_ = (
        ("qp_context", _Pointer),
        ("send_cq", _Pointer),
        ("recv_cq", _Pointer),
        ("srq", _Pointer),
        ("cap", IbvQpCap),
        ("qp_type", c_int32),
        ("sq_sig_all", c_int32),
    )


class IbvGlobalRoute(Structure):
    """``struct ibv_global_route``."""

    _fields_ = (
        ("dgid", c_uint64 * 2),
        ("flow_label", c_uint32),
        ("sgid_index", c_uint8),
        ("hop_limit", c_uint8),
        ("traffic_class", c_uint8),
    )


class IbvAhAttr(Structure):
    """``struct ibv_ah_attr``."""

    _fields_ = (
        ("grh", IbvGlobalRoute),
        ("dlid", c_uint16),
        ("sl", c_uint8),
        ("_rate", c_char * 2),
        ("is_global", c_uint8),
        ("port_num", c_uint8),
    )


class IbvQpAttr(Structure):
    """``struct ibv_qp_attr``."""

    _fields_ = (
        ("qp_state", c_int32),
        ("cur_qp_state", c_int32),
        ("path_mtu", c_int32),
        ("path_mig_state", c_int32),
        ("qkey", c_uint32),
        ("rq_psn", c_uint32),
        ("sq_psn", c_uint32),
        ("dest_qp_num", c_uint32),
        ("qp_access_flags", c_uint32),
        ("cap", IbvQpCap),
        ("ah_attr", IbvAhAttr),
        ("alt_ah_attr", IbvAhAttr),
        ("pkey_index", c_uint16),
        ("_alternate_key_and_draining", c_char * 4),
        ("max_rd_atomic", c_uint8),
        ("max_dest_rd_atomic", c_uint8),
        ("min_rnr_timer", c_uint8),
        ("port_num", c_uint8),
        ("timeout", c_uint8),
        ("retry_cnt", c_uint8),
        ("rnr_retry", c_uint8),
        ("_rest", c_char * 11),
    )


def layout_of(struct: type[Structure]) -> np.dtype[np.void]:
    """Return the dtype through which kernels see a struct of integers."""
    fields = {field[0]: field[1] for field in struct._fields_ if not field[0].startswith("_")}
    return np.dtype(
        {
            "names": list(fields),
            "formats": [np.dtype(kind) for kind in fields.values()],
            "offsets": [getattr(struct, name).offset for name in fields],
            "itemsize": sizeof(struct),
        }
    )
