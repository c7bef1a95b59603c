"""Attributes for creating, modifying and querying queue pairs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from emulator.pyverbs._structure import i32, text_lines, u8, u16, u32, u64
from emulator.pyverbs.addr import AHAttr
from emulator.pyverbs.base import PyverbsObject
from emulator.pyverbs.cq import CQ, CQEX
from emulator.pyverbs.pyverbs_error import PyverbsUserError
from emulator.pyverbs.srq import SRQ
from emulator.pyverbs.utils import (
    access_flags_to_str,
    flag_names,
    mig_state_to_str,
    mtu_to_str,
    qp_state_to_str,
    qp_type_to_str,
)
from kvlane.transport.verbs.enums import Mtu, QpState, QpType

if TYPE_CHECKING:
    from emulator.pyverbs.pd import PD
    from emulator.pyverbs.wq import RwqIndTable, RxHashConf
    from emulator.pyverbs.xrcd import XRCD

_CAPABILITIES = ("max_send_wr", "max_recv_wr", "max_send_sge", "max_recv_sge", "max_inline_data")


class _Capabilities(PyverbsObject):
    """Sizes of the queues, as fields."""

    max_send_wr: int = u32()
    max_recv_wr: int = u32()
    max_send_sge: int = u32()
    max_recv_sge: int = u32()
    max_inline_data: int = u32()

    def take_capabilities(self, source: _Capabilities | None) -> None:
        """Copy the sizes of another object; None changes nothing."""
        if source is not None:
            for name in _CAPABILITIES:
                setattr(self, name, getattr(source, name))

    def capability_lines(self, indent: int = 2) -> str:
        """Format the sizes as text."""
        lines = [(name.replace("_", " "), getattr(self, name)) for name in _CAPABILITIES]
        return text_lines(*lines, indent=indent)


@dataclass(eq=False, repr=False)
class QPCap(_Capabilities):
    """Sizes of the queues of a queue pair."""

    max_send_wr: int = u32(1)
    max_recv_wr: int = u32(10)
    max_send_sge: int = u32(1)
    max_recv_sge: int = u32(1)
    max_inline_data: int = u32(0)

    def __str__(self) -> str:
        return self.capability_lines(indent=0)


class _WithCapabilities(_Capabilities):
    """Attributes that also expose their queue sizes as ``cap``."""

    @property
    def cap(self) -> QPCap:
        """A copy of the sizes; assign to change them."""
        cap = QPCap()
        cap.take_capabilities(self)
        return cap

    @cap.setter
    def cap(self, val: QPCap | None) -> None:
        self.take_capabilities(val)


class _InitAttributes(_WithCapabilities):
    """Fields shared by ``QPInitAttr`` and ``QPInitAttrEx``."""

    qp_type: int = u32()
    sq_sig_all: int = i32()
    send_cq: CQ | CQEX | None = None
    recv_cq: CQ | CQEX | None = None
    srq: SRQ | None = None

    def __init__(
        self,
        qp_type: int = QpType.UD,
        qp_context: object = None,
        scq: CQ | CQEX | None = None,
        rcq: CQ | CQEX | None = None,
        srq: SRQ | None = None,
        cap: QPCap | None = None,
        sq_sig_all: int = 1,
    ) -> None:
        self.take_capabilities(cap)
        self.send_cq, self.recv_cq, self.srq = scq, rcq, srq
        self.qp_context = qp_context
        self.qp_type = qp_type
        self.sq_sig_all = sq_sig_all

    def __setattr__(self, name: str, val: object) -> None:
        if name in ("send_cq", "recv_cq") and not isinstance(val, CQ | CQEX | None):
            raise PyverbsUserError(f"expected a CQ or a CQEX, got {type(val).__name__}")
        if name == "srq" and not isinstance(val, SRQ | None):
            raise TypeError(f"expected an SRQ, got {type(val).__name__}")
        super().__setattr__(name, val)

    def __str__(self) -> str:
        head = text_lines(
            ("QP type", qp_type_to_str(self.qp_type)), ("SQ sig. all", self.sq_sig_all)
        )
        return f"{head}QP caps:\n{self.capability_lines()}"


class QPInitAttr(_InitAttributes):
    """Attributes for creating a queue pair from a PD."""


_COMP_MASK_NAMES = {
    1: "PD",
    2: "XRCD",
    4: "Create Flags",
    8: "Max TSO header",
    16: "Indirection Table",
    32: "RX hash",
    64: "Send ops flags",
}
_CREATE_FLAG_NAMES = {
    2: "Block self mcast loopback",
    256: "Scatter FCS",
    512: "CVLAN stripping",
    1024: "Source QPN",
    2048: "PCI write end padding",
}


class QPInitAttrEx(_InitAttributes):
    """Attributes for creating a queue pair from a context; ``comp_mask`` selects the valid ones."""

    comp_mask: int = u32()
    create_flags: int = u32()
    max_tso_header: int = u16()
    source_qpn: int = u32()
    send_ops_flags: int = u64()

    def __init__(  # noqa: PLR0913 -- the signature of pyverbs
        self,
        qp_type: int = QpType.UD,
        qp_context: object = None,
        scq: CQ | CQEX | None = None,
        rcq: CQ | CQEX | None = None,
        srq: SRQ | None = None,
        cap: QPCap | None = None,
        sq_sig_all: int = 0,
        comp_mask: int = 0,
        pd: PD | None = None,
        xrcd: XRCD | None = None,
        create_flags: int = 0,
        max_tso_header: int = 0,
        source_qpn: int = 0,
        hash_conf: RxHashConf | None = None,
        ind_table: RwqIndTable | None = None,
        send_ops_flags: int = 0,
    ) -> None:
        super().__init__(qp_type, qp_context, scq, rcq, srq, cap, sq_sig_all)
        self.comp_mask = comp_mask
        self.pd = pd
        self.xrcd = xrcd
        self.create_flags = create_flags
        self.max_tso_header = max_tso_header
        self.source_qpn = source_qpn
        self.hash_conf = hash_conf
        self.ind_table = ind_table
        self.send_ops_flags = send_ops_flags

    def mask_to_str(self, mask: int) -> str:
        """Names of the bits of a ``comp_mask``, each followed by a space."""
        return flag_names(mask, _COMP_MASK_NAMES)

    def flags_to_str(self, flags: int) -> str:
        """Names of creation flags, each followed by a space."""
        return flag_names(flags, _CREATE_FLAG_NAMES)

    def __str__(self) -> str:
        return super().__str__() + text_lines(
            ("comp mask", self.mask_to_str(self.comp_mask)),
            ("create flags", self.flags_to_str(self.create_flags)),
            ("max TSO header", self.max_tso_header),
            ("Source QPN", self.source_qpn),
        )


class QPAttr(_WithCapabilities):
    """Attributes for modifying and querying a queue pair; a mask selects the valid ones."""

    qp_state: int = u32()
    cur_qp_state: int = u32()
    path_mtu: int = u32()
    path_mig_state: int = u32()
    qkey: int = u32()
    rq_psn: int = u32()
    sq_psn: int = u32()
    dest_qp_num: int = u32()
    qp_access_flags: int = u32()
    pkey_index: int = u16()
    alt_pkey_index: int = u16()
    en_sqd_async_notify: int = u8()
    sq_draining: int = u8()
    max_rd_atomic: int = u8()
    max_dest_rd_atomic: int = u8()
    min_rnr_timer: int = u8()
    port_num: int = u8()
    timeout: int = u8()
    retry_cnt: int = u8()
    rnr_retry: int = u8()
    alt_port_num: int = u8()
    alt_timeout: int = u8()
    rate_limit: int = u32()

    def __init__(
        self,
        qp_state: int = QpState.INIT,
        cur_qp_state: int = QpState.RESET,
        port_num: int = 1,
        path_mtu: int = Mtu.MTU_1024,
    ) -> None:
        self.qp_state = qp_state
        self.cur_qp_state = cur_qp_state
        self.port_num = port_num
        self.path_mtu = path_mtu
        self._path = AHAttr(is_global=0)
        self._alternate_path = AHAttr(is_global=0)

    @property
    def ah_attr(self) -> AHAttr:
        """A copy of the path to the peer; assign to change it."""
        return _copied(self._path)

    @ah_attr.setter
    def ah_attr(self, val: AHAttr | None) -> None:
        if val is not None:
            self._path = _copied(val)

    @property
    def alt_ah_attr(self) -> AHAttr:
        """A copy of the alternate path; assign to change it."""
        return _copied(self._alternate_path)

    @alt_ah_attr.setter
    def alt_ah_attr(self, val: AHAttr | None) -> None:
        if val is not None:
            self._alternate_path = _copied(val)

    def __str__(self) -> str:
        head = text_lines(
            ("QP state", qp_state_to_str(self.qp_state)),
            ("QP current state", qp_state_to_str(self.cur_qp_state)),
            ("Path MTU", mtu_to_str(self.path_mtu)),
            ("Path mig. state", mig_state_to_str(self.path_mig_state)),
            ("QKey", self.qkey),
            ("RQ PSN", self.rq_psn),
            ("SQ PSN", self.sq_psn),
            ("Dest QP number", self.dest_qp_num),
            ("QP access flags", access_flags_to_str(self.qp_access_flags)),
        )
        tail = text_lines(*((name.replace("_", " "), getattr(self, name)) for name in _LAST_LINES))
        return (
            f"{head}QP caps:\n{self.capability_lines()}"
            f"AH Attr:\n{self._path}Alt. AH Attr:\n{self._alternate_path}{tail}"
        )


def _copied(a: AHAttr) -> AHAttr:
    return AHAttr(a.dlid, a.sl, a.src_path_bits, a.static_rate, a.is_global, a.port_num, a.route)


_LAST_LINES = (
    *("pkey_index", "alt_pkey_index", "en_sqd_async_notify", "sq_draining"),
    *("max_rd_atomic", "max_dest_rd_atomic", "min_rnr_timer", "port_num", "timeout"),
    *("retry_cnt", "rnr_retry", "alt_port_num", "alt_timeout", "rate_limit"),
)
