"""Queue pairs. This module defines ``QPEx`` and re-exports the other classes."""

from __future__ import annotations

import ctypes
import errno
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from emulator.injection.plan import Verb
from emulator.pyverbs import libibverbs_enums as e
from emulator.pyverbs._posting import join_records, operation_bit, send_record
from emulator.pyverbs._qp_attributes import QPAttr, QPCap, QPInitAttr, QPInitAttrEx
from emulator.pyverbs._queue_pair import ECE, QP
from emulator.pyverbs._structure import PlainObject, u32, u64
from emulator.pyverbs.base import verbs_errors
from emulator.pyverbs.pyverbs_error import PyverbsRDMAError, PyverbsUserError
from emulator.pyverbs.wr import Element, SendWR, copy_elements
from emulator.wire.errors import WireError
from emulator.wire.feth import Feth, Selectivity
from kvlane.transport.verbs.enums import SendFlags, WrOpcode

__all__ = ["ECE", "QP", "DataBuffer", "QPAttr", "QPCap", "QPEx", "QPInitAttr", "QPInitAttrEx"]


if TYPE_CHECKING:
    from emulator.devices.port import Port
    from emulator.pyverbs.addr import AH
    from emulator.pyverbs.device import Context
    from emulator.pyverbs.mr import MW, MWBindInfo
    from emulator.pyverbs.pd import PD
    from emulator.pyverbs.wr import SGE

_SEND_OPS = e.ibv_qp_init_attr_mask.IBV_QP_INIT_ATTR_SEND_OPS_FLAGS
_ATOMIC_WRITE_BYTES = 8
BATCH_FAILED = "Failed to post a batch of work requests"


@dataclass(eq=False, repr=False)
class DataBuffer(PlainObject):
    """A range of memory, registered or not, that inline data is taken from."""

    addr: int = u64()
    length: int = u64()


class Draft(SendWR):
    """A work request under construction: the operation is set first, then its data."""

    def __init__(self, wr_id: int, opcode: int, send_flags: int) -> None:
        # A draft starts without elements, which SendWR allows for an invalidation.
        super().__init__(wr_id=wr_id, opcode=WrOpcode.LOCAL_INV, send_flags=send_flags)
        self.opcode = opcode
        self.inline: Any = None

    def set_elements(self, elements: list[Element]) -> None:
        """Send from, or read into, registered memory."""
        self.elements = elements
        self.num_sge = len(elements)

    def set_inline(self, buffers: Sequence[tuple[int, int]]) -> None:
        """Send a copy of memory, made now."""
        self.set_value(b"".join(ctypes.string_at(addr, length) for addr, length in buffers))

    def set_value(self, data: bytes) -> None:
        """Send these bytes."""
        self.inline = ctypes.create_string_buffer(data, max(1, len(data)))
        self.set_elements([Element(ctypes.addressof(self.inline), len(data), 0)])
        self.send_flags |= SendFlags.INLINE

    def record(self, port: Port) -> Any:
        """Return the WQE."""
        return send_record(self, port)


class QPEx(QP):
    """A queue pair that builds batches of work requests call by call.

    After ``wr_start``, each operation (``wr_send`` and so on) begins a work request with the
    current ``wr_id`` and ``wr_flags``, and each ``wr_set_`` call modifies the latest request.
    ``wr_complete`` posts the whole batch, or raises and posts nothing. ``wr_abort`` discards it.
    """

    comp_mask: int = u64()
    wr_id: int = u64()
    wr_flags: int = u32()

    def __init__(
        self,
        creator: PD | Context,
        init_attr: QPInitAttr | QPInitAttrEx,
        qp_attr: QPAttr | None = None,
    ) -> None:
        super().__init__(creator, init_attr, qp_attr)
        mask = getattr(init_attr, "comp_mask", 0)
        self._operations = getattr(init_attr, "send_ops_flags", 0) if mask & _SEND_OPS else 0
        self._batch: list[Draft] | None = None
        self.ind_table = None

    def wr_start(self) -> None:
        """Begin a batch."""
        if not self._operations:
            raise PyverbsUserError("the QP was created without send_ops_flags in comp_mask")
        if self._batch is not None:
            raise PyverbsUserError("a batch has been started already")
        self._batch = []

    def wr_complete(self) -> None:
        """Post the batch."""
        batch, index = self._started(), self.index
        self._batch = None
        failed = BATCH_FAILED
        for draft in batch:
            code = self._refuse(draft)
            if code:
                raise PyverbsRDMAError(failed, code)
        if not batch:
            return
        with verbs_errors(failed):
            for ahead in range(len(batch)):
                self.port.faults.admit(Verb.POST_SEND, None, index, ahead)
        records = join_records([draft.record(self.port) for draft in batch])
        with verbs_errors(failed), self.port.nic.engine() as engine:
            self._post_work(engine, records)

    def wr_abort(self) -> None:
        """Discard the batch."""
        self._batch = None

    def _refuse(self, draft: Draft) -> int:
        if not self._operations & operation_bit(draft.opcode):
            return errno.EOPNOTSUPP
        return self._refuse_send(draft)

    def _started(self) -> list[Draft]:
        if self._batch is None:
            raise PyverbsUserError("no batch is open; call wr_start first")
        return self._batch

    def _begin(self, opcode: int) -> Draft:
        draft = Draft(self.wr_id, opcode, self.wr_flags)
        self._started().append(draft)
        return draft

    def _last(self) -> Draft:
        batch = self._started()
        if not batch:
            raise PyverbsUserError("no work request has begun; call wr_send or the like first")
        return batch[-1]

    # Operations

    def wr_send(self) -> None:
        """Send a message."""
        self._begin(WrOpcode.SEND)

    def wr_send_imm(self, data: int) -> None:
        """Send a message with immediate data, given as a number."""
        self._begin(WrOpcode.SEND_WITH_IMM).imm_data = socket.htonl(data)

    def wr_send_inv(self, invalidate_rkey: int) -> None:
        """Send a message that invalidates one of the peer's memory windows."""
        self._begin(WrOpcode.SEND_WITH_INV).imm_data = invalidate_rkey

    def wr_rdma_read(self, rkey: int, remote_addr: int) -> None:
        """Read remote memory."""
        self._begin(WrOpcode.RDMA_READ).set_wr_rdma(rkey, remote_addr)

    def wr_rdma_write(self, rkey: int, remote_addr: int) -> None:
        """Write remote memory."""
        self._begin(WrOpcode.RDMA_WRITE).set_wr_rdma(rkey, remote_addr)

    def wr_rdma_write_imm(self, rkey: int, remote_addr: int, data: int) -> None:
        """Write remote memory and tell the peer, with immediate data, given as a number."""
        draft = self._begin(WrOpcode.RDMA_WRITE_WITH_IMM)
        draft.set_wr_rdma(rkey, remote_addr)
        draft.imm_data = socket.htonl(data)

    def wr_atomic_cmp_swp(self, rkey: int, remote_addr: int, compare: int, swap: int) -> None:
        """Replace a remote word if it equals ``compare``."""
        draft = self._begin(WrOpcode.ATOMIC_CMP_AND_SWP)
        draft.set_wr_atomic(rkey, remote_addr, compare, swap)

    def wr_atomic_fetch_add(self, rkey: int, remote_addr: int, add: int) -> None:
        """Add to a remote word."""
        self._begin(WrOpcode.ATOMIC_FETCH_AND_ADD).set_wr_atomic(rkey, remote_addr, add)

    def wr_bind_mw(self, mw: MW, rkey: int, bind_info: MWBindInfo) -> None:
        """Bind a type 2 window, with ``rkey`` as its new key."""
        draft = self._begin(WrOpcode.BIND_MW)
        draft.set_bind_wr(mw, bind_info)
        draft.window_key = rkey
        self.add_ref(mw)

    def wr_local_inv(self, invalidate_rkey: int) -> None:
        """Invalidate a local memory window."""
        self._begin(WrOpcode.LOCAL_INV).imm_data = invalidate_rkey

    def wr_atomic_write(self, rkey: int, remote_addr: int, atomic_wr: bytes) -> None:
        """Store the first 8 bytes of ``atomic_wr`` in remote memory, all at once."""
        if len(atomic_wr) < _ATOMIC_WRITE_BYTES:
            raise PyverbsUserError(f"an atomic write needs 8 bytes, got {len(atomic_wr)}")
        draft = self._begin(WrOpcode.ATOMIC_WRITE)
        draft.set_wr_rdma(rkey, remote_addr)
        draft.set_value(bytes(atomic_wr[:_ATOMIC_WRITE_BYTES]))

    def wr_flush(self, rkey: int, remote_addr: int, length: int, ptype: int, level: int) -> None:
        """Flush earlier writes to the ``ibv_placement_type`` in ``ptype``.

        ``level``, an ``ibv_selectivity_level``, selects the range or the whole region. No emulated
        region permits ``IBV_FLUSH_PERSISTENT``, so the peer refuses that type.
        """
        draft = self._begin(WrOpcode.FLUSH)
        draft.set_wr_rdma(rkey, remote_addr)
        try:
            feth = Feth(ptype, level)
        except WireError as error:
            raise PyverbsUserError(str(error)) from None
        draft.flush = (feth.word, 0 if level == Selectivity.REGION else length)

    def wr_send_tso(self, hdr: int, hdr_sz: int, mss: int) -> None:  # noqa: ARG002
        """Not supported: the batch will be refused with EOPNOTSUPP."""
        self._begin(e.ibv_wr_opcode.IBV_WR_TSO)

    # Setters for the latest work request

    def wr_set_ud_addr(self, ah: AH, remote_qpn: int, remote_rkey: int) -> None:
        """Set a datagram's destination; ``remote_rkey`` is the Q_Key."""
        self._last().set_wr_ud(ah, remote_qpn, remote_rkey)

    def wr_set_xrc_srqn(self, remote_srqn: int) -> None:
        """Set the shared receive queue at an XRC responder."""
        self._last().set_qp_type_xrc(remote_srqn)

    def wr_set_sge(self, sge: SGE) -> None:
        """Set one scatter/gather element."""
        self._last().set_elements(copy_elements([sge], 1))

    def wr_set_sge_list(self, num_sge: int, sg_list: Sequence[SGE]) -> None:
        """Set several scatter/gather elements."""
        self._last().set_elements(copy_elements(sg_list, num_sge))

    def wr_set_inline_data(self, addr: int, length: int) -> None:
        """Copy a range of memory, registered or not, as inline data."""
        self._last().set_inline([(addr, length)])

    def wr_set_inline_data_list(self, num_buf: int, buf_list: Sequence[DataBuffer]) -> None:
        """Copy several ranges of memory as inline data."""
        self._last().set_inline([(buffer.addr, buffer.length) for buffer in buf_list[:num_buf]])
