"""Queue pairs."""

from __future__ import annotations

import errno
import time
from copy import deepcopy
from dataclasses import asdict, dataclass, fields
from functools import partial
from typing import ClassVar

from emulator.devices import granting
from emulator.devices.attributes import OPCODES
from emulator.devices.early_destroy import (
    LARGE_BYTES,
    LONG_SENT_NS,
    LargeSend,
    report_early_destroy,
)
from emulator.devices.send_slots import ALL_OPERATIONS, send_slot
from emulator.injection.plan import Verb
from emulator.pyverbs import _c_interface, _posting
from emulator.pyverbs import libibverbs_enums as e
from emulator.pyverbs._qp_attributes import QPAttr, QPCap, QPInitAttr, QPInitAttrEx
from emulator.pyverbs._strict import require_slots
from emulator.pyverbs._structure import PlainObject, read_only, text_lines, u32
from emulator.pyverbs.addr import AHAttr
from emulator.pyverbs.base import Dependents, DeviceQueue, explained, not_supported, verbs_errors
from emulator.pyverbs.cq import CQ, CQEX
from emulator.pyverbs.device import Context
from emulator.pyverbs.mr import MW, MWBind
from emulator.pyverbs.pd import PD
from emulator.pyverbs.pyverbs_error import PyverbsError, PyverbsRDMAError
from emulator.pyverbs.srq import SRQ
from emulator.pyverbs.utils import qp_state_to_str, qp_type_to_str
from emulator.pyverbs.wr import RecvWR, SendWR
from emulator.roce.attributes import (
    REQUIRED,
    AddressHandle,
    QpAttributes,
    QpCaps,
    QpMask,
)
from emulator.roce.engine import RoceEngine
from kvlane.transport.verbs.enums import MwType, QpState, QpType
from kvlane.transport.verbs.records import RecordArray

_INIT_MASKS = e.ibv_qp_init_attr_mask
_SUPPORTED_INIT_MASK = (
    _INIT_MASKS.IBV_QP_INIT_ATTR_PD
    | _INIT_MASKS.IBV_QP_INIT_ATTR_CREATE_FLAGS
    | _INIT_MASKS.IBV_QP_INIT_ATTR_SEND_OPS_FLAGS
)
_UNSUPPORTED_TYPES = {
    int(e.ibv_qp_type.IBV_QPT_RAW_PACKET): "raw packet queue pairs",
    int(e.ibv_qp_type.IBV_QPT_XRC_SEND): "XRC",
    int(e.ibv_qp_type.IBV_QPT_XRC_RECV): "XRC",
    int(e.ibv_qp_type.IBV_QPT_DRIVER): "queue pairs of a driver's own type",
}

_CAPS = [field.name for field in fields(QpCaps)]
_PLAIN_ATTRIBUTES = (
    *("path_mtu", "qkey", "rq_psn", "sq_psn", "dest_qp_num", "qp_access_flags", "pkey_index"),
    *("en_sqd_async_notify", "max_rd_atomic", "max_dest_rd_atomic", "min_rnr_timer"),
    *("port_num", "timeout", "retry_cnt", "rnr_retry"),
)
"""Attributes that have the same name and value in the transport engine."""


@dataclass(eq=False, repr=False)
class ECE(PlainObject):
    """Options of a vendor's enhanced connection establishment; an emulated device has none."""

    vendor_id: int = u32(0)
    options: int = u32(0)
    comp_mask: int = u32(0)

    def __str__(self) -> str:
        return "ECE:\n" + text_lines(
            ("Vendor ID", f"0x{self.vendor_id:x}"),
            ("Options", f"0x{self.options:x}"),
            ("Comp Mask", f"0x{self.comp_mask:x}"),
        )


class QP(DeviceQueue):
    """A queue pair. With ``qp_attr``, the constructor moves UD to RTS, and RC and UC to INIT."""

    _kind: ClassVar[str] = "qp"
    _noun = "queue pair"
    qp_num: int = read_only("_number", "The number by which peers address the queue pair.")
    c_address = property(_c_interface.c_address)

    def __init__(
        self,
        creator: PD | Context,
        init_attr: QPInitAttr | QPInitAttrEx,
        qp_attr: QPAttr | None = None,
    ) -> None:
        self._dependents = Dependents("mw", "flow")
        self.pd: PD | None = None
        self.context: Context | None = None
        self.scq: CQ | CQEX | None = None
        self.rcq: CQ | CQEX | None = None
        self.srq: SRQ | None = None
        self._given_path = AHAttr()
        if isinstance(creator, Context):
            self.context = creator
            pd = _pd_of(init_attr)
        else:
            if not isinstance(creator, PD) or not isinstance(init_attr, QPInitAttr):
                raise TypeError(
                    "a QP is created by a PD with a QPInitAttr, or by a Context with a QPInitAttrEx"
                )
            pd = creator
        self._open(pd, init_attr)
        if qp_attr is not None:
            self._initialise(qp_attr)

    def _open(self, pd: PD, attr: QPInitAttr | QPInitAttrEx) -> None:
        kind = _require_kind(attr.qp_type)
        context = pd.ctx
        profile = context.port.config.profile
        wanted = QpCaps(**{name: getattr(attr, name) for name in _CAPS})
        has_operations = getattr(attr, "comp_mask", 0) & _INIT_MASKS.IBV_QP_INIT_ATTR_SEND_OPS_FLAGS
        operations = getattr(attr, "send_ops_flags", 0) if has_operations else ALL_OPERATIONS
        with explained("Failed to create a QP"):
            caps = granting.caps_of(wanted, has_srq=attr.srq is not None, profile=profile)
            caps = granting.within_slots(caps, send_slot(kind, operations, wanted), profile)
        send_cq, recv_cq = attr.send_cq, attr.recv_cq
        if send_cq is None or recv_cq is None:
            raise PyverbsRDMAError("a QP needs two CQs", errno.EINVAL)
        if any(part.port is not context.port for part in (send_cq, recv_cq, attr.srq) if part):
            raise PyverbsRDMAError("CQs and SRQ must belong to the PD's device", errno.EINVAL)
        context.admit(Verb.CREATE_QP, "Failed to create a QP")
        with verbs_errors("Failed to create a QP"), context.port.nic.engine() as engine:
            self._index = engine.qps.create(
                kind,
                pd=pd.number,
                send_cq=send_cq.index,
                recv_cq=recv_cq.index,
                caps=caps,
                srq=-1 if attr.srq is None else attr.srq.index,
                sq_sig_all=bool(attr.sq_sig_all),
            )
            self._number = engine.qps.number(self._index)
        self._kind_of_qp = kind
        self.caps = caps
        self.port, self.removal = context.port, context.removal
        self._is_strict, self._has_reached_rts = profile.is_strict, False
        self._large_send = LargeSend(0, 0, 0, 0)
        self._large_send_ns = 0
        self._sq_sig_all = attr.sq_sig_all
        self.port.qp_events[self._number] = context.async_events
        self.pd, self.scq, self.rcq, self.srq = pd, send_cq, recv_cq, attr.srq
        for parent in (pd, send_cq, recv_cq, attr.srq, self.context):
            if parent is not None:
                parent.add_ref(self)

    def _initialise(self, qp_attr: QPAttr) -> None:
        try:
            if self._kind_of_qp == QpType.UD:
                self.to_rts(qp_attr)
            else:
                self.to_init(qp_attr)
        except PyverbsError:
            self.close()
            raise

    def close(self) -> None:
        """Close the windows, then the queue pair, which accesses no memory afterwards."""
        if self.is_open and self.pd is not None:
            self.pd.ctx.admit(Verb.DESTROY_QP, "Failed to destroy QP", self.index)
        super().close()

    def _destroy(self, index: int) -> None:
        if self._is_strict and time.monotonic_ns() - self._large_send_ns < LONG_SENT_NS:
            report_early_destroy(self.port, index, self._large_send, self.port.program.origin())
        self.port.finish_sends([index])
        self.port.forget(self.port.qp_events, self._number)
        with self.port.settled_engine() as engine:
            engine.qps.destroy(index)
        self.pd = self.context = self.scq = self.rcq = self.srq = None

    # State and attributes

    def to_init(self, qp_attr: QPAttr) -> None:
        """Move to INIT."""
        self._to(qp_attr, QpState.RESET, QpState.INIT)

    def to_rtr(self, qp_attr: QPAttr) -> None:
        """Move to RTR, through INIT if necessary."""
        if self.qp_state != QpState.INIT:
            self.to_init(qp_attr)
        self._to(qp_attr, QpState.INIT, QpState.RTR)

    def to_rts(self, qp_attr: QPAttr) -> None:
        """Move to RTS, through INIT and RTR if necessary."""
        if self.qp_state != QpState.RTR:
            self.to_rtr(qp_attr)
        self._to(qp_attr, QpState.RTR, QpState.RTS)

    def _to(self, qp_attr: QPAttr, before: QpState, after: QpState) -> None:
        qp_attr.qp_state = after
        mask = QpMask.STATE | REQUIRED[before, after][self._kind_of_qp]
        self._modify(qp_attr, mask, f"Failed to modify the QP to {after.name}")

    def modify(self, qp_attr: QPAttr, comp_mask: int) -> None:
        """Change the attributes that ``comp_mask`` names, and the state if it is one of them."""
        self._modify(qp_attr, comp_mask, "Failed to modify the QP")

    def _modify(self, qp_attr: QPAttr, mask: int, failed: str) -> None:
        index = self.index
        assert self.pd is not None
        self.pd.ctx.admit(Verb.MODIFY_QP, failed, index)
        attributes = self._engine_attributes(qp_attr, mask, failed)
        state = attributes.qp_state if mask & QpMask.STATE else None
        if state in (QpState.ERR, QpState.RESET):
            self.port.finish_sends([index])
        with verbs_errors(failed), self.port.settled_engine() as engine:
            engine.qps.modify(index, attributes, QpMask(int(mask)))
        if state in (QpState.RESET, QpState.RTS):
            self._has_reached_rts = state == QpState.RTS
        if mask & QpMask.AV:
            self._given_path = deepcopy(qp_attr.ah_attr)

    def _engine_attributes(self, qp_attr: QPAttr, mask: int, failed: str) -> QpAttributes:
        attributes = QpAttributes()
        for name in _PLAIN_ATTRIBUTES:
            setattr(attributes, name, getattr(qp_attr, name))
        with explained(failed):
            self.port.fit(attributes, QpMask(int(mask)))
        if mask & QpMask.STATE:
            if qp_attr.qp_state not in list(QpState):
                raise PyverbsRDMAError(failed, errno.EINVAL)
            attributes.qp_state = QpState(qp_attr.qp_state)
        if mask & QpMask.AV:
            try:
                attributes.ah = qp_attr.ah_attr.resolved(self.port)
            except ValueError as error:
                raise PyverbsRDMAError(failed, errno.EINVAL) from error
        return attributes

    def query(self, attr_mask: int) -> tuple[QPAttr, QPInitAttr]:  # noqa: ARG002 -- pyverbs'
        """Return all current attributes and the creation attributes; ``attr_mask`` is ignored."""
        index = self.index
        self.removal.refuse("Failed to query the QP")
        with self.port.nic.engine() as engine:
            attributes, caps = engine.qps.query(index)
            draining = engine.qps.is_draining(index)
        cap = QPCap(**asdict(caps))
        attr = qp_attr_of(attributes)
        attr.cur_qp_state = attributes.qp_state
        attr.cap = cap
        attr.sq_draining = int(draining)
        if attributes.ah != AddressHandle():
            attr.ah_attr = self._given_path
        init_attr = QPInitAttr(
            self._kind_of_qp, None, self.scq, self.rcq, self.srq, cap, self._sq_sig_all
        )
        return attr, init_attr

    def set_ece(self, ece: ECE) -> None:
        """Fail with EOPNOTSUPP unless the vendor ID is 0."""
        if ece.vendor_id:
            not_supported("enhanced connection establishment")

    def query_ece(self) -> ECE:
        """Return empty options."""
        return ECE()

    def query_data_in_order(self, op: int, flags: int = 0) -> int:  # noqa: ARG002 -- pyverbs'
        """Return 0: the bytes of a message may reach memory in any order."""
        return 0

    @property
    def qp_type(self) -> int:
        """The kind of transport."""
        return int(self._kind_of_qp)

    @property
    def qp_state(self) -> int:
        """The state now."""
        index = self.index
        with self.port.nic.engine() as engine:
            return int(engine.qps.state(index))

    # Posting

    def post_send(self, wr: SendWR, bad_wr: SendWR | None = None) -> None:
        """Post a list of work requests; ``bad_wr`` becomes the first that was refused."""
        index = self.index
        _posting.post_list(
            self.port,
            wr,
            bad_wr,
            "Failed to post work requests",
            refuse=self._refuse_send,
            admit=lambda ahead: self.port.faults.admit(Verb.POST_SEND, None, index, ahead),
            record=lambda w: _posting.send_record(w, self.port),
            post=self._post_work,
        )

    def _refuse_send(self, wr: SendWR) -> int:
        if self._is_strict and not self._has_reached_rts:
            return errno.ENOMEM
        too_large = errno.ENOMEM if self._is_strict else errno.EINVAL
        return _posting.refuse_send(wr, self._kind_of_qp, self.caps, too_large)

    def _post_work(self, engine: RoceEngine, works: RecordArray) -> None:
        if self.removal.has_come:
            return
        if self._is_strict:
            require_slots(self.port, engine, self.index, works)
        elif self._kind_of_qp == QpType.UD:
            _posting.drop_long_datagrams(works, self.port)
        engine.qps.post_work(self.index, works)
        for work in works if self._is_strict else ():
            if work.length >= LARGE_BYTES and work.opcode in _posting.WITH_PAYLOAD:
                self._large_send = LargeSend(int(work.length), int(work.opcode), 0, 0)
                self._large_send_ns = time.monotonic_ns()
            else:
                later_sends = self._large_send.later_sends + 1
                self._large_send = self._large_send._replace(later_sends=later_sends)

    def _post_receives(self, engine: RoceEngine, receives: RecordArray) -> None:
        if not self.removal.has_come:
            engine.qps.post_receives(self.index, receives)

    def post_recv(self, wr: RecvWR, bad_wr: RecvWR | None = None) -> None:
        """Post a list of receives; ``bad_wr`` becomes the first that was refused."""
        # With a shared receive queue, receives are posted there and nowhere else.
        max_sge = self.caps.max_recv_sge
        shared = errno.EINVAL if self.srq is not None else 0
        index = self.index
        _posting.post_list(
            self.port,
            wr,
            bad_wr,
            "Failed to post work requests",
            refuse=lambda w: shared or _posting.refuse_elements(w, max_sge),
            admit=lambda _: self.port.faults.admit(Verb.POST_RECV, None, index),
            record=lambda w: _posting.receive_record(w, self.port),
            post=self._post_receives,
        )

    def bind_mw(self, mw: MW, mw_bind: MWBind) -> None:
        """Bind a type 1 window; it has its new key at once."""
        if mw.type != MwType.TYPE_1:
            raise PyverbsRDMAError("Failed to bind the MW", errno.EINVAL)
        record = _posting.send_record(_posting.bind_request(mw, mw_bind), self.port)
        with self.port.nic.engine() as engine:
            _, code = _posting.post_prefix(partial(self._post_work, engine), [record])
        if code:
            raise PyverbsRDMAError("Failed to bind the MW", code)
        mw.rkey = int(record.mw_new_key)

    def __str__(self) -> str:
        return text_lines(
            ("QP type", qp_type_to_str(self.qp_type)),
            ("  number", self.qp_num),
            ("  state", qp_state_to_str(self.qp_state)),
        )


def qp_attr_of(attributes: QpAttributes) -> QPAttr:
    """Convert attributes of the transport engine."""
    attr = QPAttr(qp_state=attributes.qp_state)
    for name in _PLAIN_ATTRIBUTES:
        setattr(attr, name, getattr(attributes, name))
    if attributes.ah != AddressHandle():
        attr.ah_attr = AHAttr.of_address_handle(attributes.ah)
    return attr


def _pd_of(attr: QPInitAttr | QPInitAttrEx) -> PD:
    """Check extended creation attributes, and return their PD."""
    if not isinstance(attr, QPInitAttrEx):
        raise TypeError("a Context creates a QP with a QPInitAttrEx")
    _require_kind(attr.qp_type)
    mask = attr.comp_mask
    if mask & ~_SUPPORTED_INIT_MASK:
        not_supported(f"creation attributes ({attr.mask_to_str(mask & ~_SUPPORTED_INIT_MASK)})")
    if mask & _INIT_MASKS.IBV_QP_INIT_ATTR_CREATE_FLAGS and attr.create_flags:
        not_supported(f"creation flags ({attr.flags_to_str(attr.create_flags)})")
    if mask & _INIT_MASKS.IBV_QP_INIT_ATTR_SEND_OPS_FLAGS:
        legal = sum(map(_posting.operation_bit, OPCODES[attr.qp_type]))
        if attr.send_ops_flags & ~legal:
            not_supported(f"send operations 0x{attr.send_ops_flags & ~legal:x}")
    if attr.pd is None or not mask & _INIT_MASKS.IBV_QP_INIT_ATTR_PD:
        raise PyverbsRDMAError("a QP needs a PD, named in comp_mask", errno.EINVAL)
    return attr.pd


def _require_kind(qp_type: int) -> QpType:
    if qp_type in _UNSUPPORTED_TYPES:
        not_supported(_UNSUPPORTED_TYPES[qp_type])
    try:
        return QpType(qp_type)
    except ValueError:
        raise PyverbsRDMAError(f"there is no QP type {qp_type}", errno.EINVAL) from None
