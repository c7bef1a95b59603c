"""Shared receive queues."""

from __future__ import annotations

import errno
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from emulator.devices import granting
from emulator.injection.plan import Verb
from emulator.pyverbs import libibverbs_enums as e
from emulator.pyverbs._posting import post_list, receive_record, refuse_elements
from emulator.pyverbs._structure import PlainObject, read_only, u32, u64
from emulator.pyverbs.base import (
    Dependents,
    DeviceQueue,
    PyverbsObject,
    not_supported,
    verbs_errors,
)
from emulator.pyverbs.pd import PD
from emulator.pyverbs.pyverbs_error import PyverbsRDMAError, PyverbsUserError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from emulator.pyverbs.cq import CQ, CQEX
    from emulator.pyverbs.device import Context
    from emulator.pyverbs.wr import SGE, RecvWR
    from emulator.pyverbs.xrcd import XRCD


@dataclass(eq=False, repr=False)
class SrqAttr(PyverbsObject):
    """Size and limit of a shared receive queue."""

    max_wr: int = u32(100)
    max_sge: int = u32(1)
    srq_limit: int = u32(0)


class SrqInitAttr(PyverbsObject):
    """Attributes for creating a shared receive queue from a PD."""

    max_wr: int = read_only("_attr.max_wr", "Capacity in receives.")
    max_sge: int = read_only("_attr.max_sge", "The most elements in one receive.")
    srq_limit: int = read_only("_attr.srq_limit", "Fewer posted receives than this raise an event.")

    def __init__(self, attr: SrqAttr | None = None) -> None:
        self._attr = SrqAttr(0, 0, 0)
        if attr is not None:
            self._attr = SrqAttr(attr.max_wr, attr.max_sge, attr.srq_limit)


class SrqInitAttrEx(SrqInitAttr):
    """Attributes for creating a shared receive queue from a context."""

    comp_mask: int = u32()
    srq_type: int = u32()
    max_num_tags: int = u32()
    max_ops: int = u32()

    def __init__(self, max_wr: int = 100, max_sge: int = 1, srq_limit: int = 0) -> None:
        super().__init__(SrqAttr(max_wr, max_sge, srq_limit))
        self.cq: CQ | CQEX | None = None
        self.pd: PD | None = None
        self.xrcd: XRCD | None = None


class OpsWr(PlainObject):
    """A request to change the tag list of a tag-matching queue, which no emulated device has."""

    wr_id: int = u64()
    opcode: int = u32()
    flags: int = u32()
    unexpected_cnt: int = u32()
    recv_wr_id: int = u64()
    tag: int = u64()
    mask: int = u64()
    handle: int = u32()

    def __init__(  # noqa: PLR0913 -- the signature of pyverbs
        self,
        wr_id: int = 0,
        opcode: int = e.ibv_ops_wr_opcode.IBV_WR_TAG_ADD,
        flags: int = e.ibv_ops_flags.IBV_OPS_SIGNALED,
        next_wr: OpsWr | None = None,
        unexpected_cnt: int = 0,
        recv_wr_id: int = 0,
        num_sge: int | None = None,
        tag: int = 0,
        mask: int = 0,
        sg_list: Sequence[SGE] | None = None,
    ) -> None:
        self.wr_id = wr_id
        self.opcode = opcode
        self.flags = flags
        self.next_wr = next_wr
        self.unexpected_cnt = unexpected_cnt
        self.recv_wr_id = recv_wr_id
        self.tag = tag
        self.mask = mask
        self.sg_list = list(sg_list or ())[: num_sge or 0]


class SRQ(DeviceQueue):
    """A receive queue that several queue pairs share."""

    _kind: ClassVar[str] = "srq"
    _noun = "shared receive queue"

    def __init__(self, creator: PD | Context, attr: SrqInitAttr) -> None:
        self._dependents = Dependents("qp")
        if isinstance(creator, PD):
            self._open(creator, attr)
        elif isinstance(attr, SrqInitAttrEx):
            self._open(self._pd_of(attr), attr)
        else:
            raise PyverbsUserError("an SRQ is created by a PD, or by a Context with SrqInitAttrEx")

    def _pd_of(self, attr: SrqInitAttrEx) -> PD:
        if attr.srq_type == e.ibv_srq_type.IBV_SRQT_XRC:
            not_supported("XRC")
        if attr.srq_type == e.ibv_srq_type.IBV_SRQT_TM:
            not_supported("tag matching")
        if attr.pd is None:
            raise PyverbsRDMAError("an SRQ needs a PD", errno.EINVAL)
        return attr.pd

    def _open(self, pd: PD, attr: SrqInitAttr) -> None:
        failed = "Failed to create an SRQ"
        context = pd.ctx
        context.admit(Verb.CREATE_SRQ, failed)
        self.port, self.removal = context.port, context.removal
        profile = self.port.config.profile
        with verbs_errors(failed), self.port.nic.engine() as engine:
            self._max_sge = granting.elements_of("max_sge", attr.max_sge, profile)
            self._depth = granting.depth_of("max_wr", attr.max_wr, 1, profile)
            self._index = engine.srqs.create(pd.number, self._depth)
        self.port.srq_events[self._index] = context.async_events
        pd.add_ref(self)
        self.pd: PD | None = pd

    def _destroy(self, index: int) -> None:
        self.port.forget(self.port.srq_events, index)
        with self.port.nic.engine() as engine:
            engine.srqs.destroy(index)
        self.pd = None

    def get_srq_num(self) -> int:
        """Return the queue's number, which only XRC would use."""
        return self.index

    def modify(self, attr: SrqAttr, comp_mask: int) -> None:
        """Change the size, or set the limit anew."""
        masks = e.ibv_srq_attr_mask
        index, failed = self.index, "Failed to modify the SRQ"
        limit = attr.srq_limit if comp_mask & masks.IBV_SRQ_LIMIT else 0
        self.removal.refuse(failed)
        with verbs_errors(failed), self.port.nic.engine() as engine:
            if comp_mask & masks.IBV_SRQ_MAX_WR:
                profile = self.port.config.profile
                depth = granting.depth_of("max_wr", attr.max_wr, max(1, limit), profile)
                engine.srqs.resize(index, depth)
                self._depth = depth
            if comp_mask & masks.IBV_SRQ_LIMIT:
                engine.srqs.set_limit(index, limit)

    def query(self) -> SrqAttr:
        """Return size and limit; the limit resets to 0 when its event is raised."""
        index = self.index
        with self.port.nic.engine() as engine:
            return SrqAttr(self._depth, self._max_sge, engine.srqs.limit(index))

    def post_srq_ops(self, wr: OpsWr, bad_wr: OpsWr | None = None) -> None:
        """Fail with EOPNOTSUPP: the emulated device has no tag matching."""
        if bad_wr is not None:
            bad_wr.__dict__.update(wr.__dict__)
        not_supported("tag matching")

    def post_recv(self, wr: RecvWR, bad_wr: RecvWR | None = None) -> None:
        """Post a list of receives; ``bad_wr`` becomes the first that was refused."""
        index = self.index
        post_list(
            self.port,
            wr,
            bad_wr,
            "Failed to post receives to the SRQ",
            refuse=lambda request: refuse_elements(request, self._max_sge),
            admit=lambda _: self.port.faults.admit(Verb.POST_RECV),
            record=lambda w: receive_record(w, self.port),
            post=lambda engine, batch: engine.srqs.post(index, batch),
        )
