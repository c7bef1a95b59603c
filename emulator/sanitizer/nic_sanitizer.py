"""``NicSanitizer`` owns the tables of the kernels, and puts them between a NIC and its memory."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

import numpy as np

from emulator.engines.state import MKEY
from emulator.roce._datagram_kernels import GRH_BYTES
from emulator.roce.engine import RoceEngine
from emulator.roce.state import ADDRESS_MASK, OWNER_SHIFT, RQE
from emulator.sanitizer import _late_kernels as late
from emulator.sanitizer import _step_kernels as steps
from emulator.sanitizer import state
from emulator.sanitizer.pauses import PauseClock
from emulator.wire.gid import gid_of_halves
from kvlane.kernels.native.calls import PROTOTYPE, Callbacks
from kvlane.kernels.native.records import NULL, Address, Function
from kvlane.transport.verbs.enums import QpState, QpType, WrOpcode
from kvlane.transport.verbs.records import new_records

THIS_PROCESS = 1 << OWNER_SHIFT
"""The owner's bits that a region of this process needs in its address, to pass the sanitizer."""
_MOST_HELD_SENDS = 16
_SENDS = (WrOpcode.SEND, WrOpcode.SEND_WITH_IMM, WrOpcode.SEND_WITH_INV)
_WRITES = (WrOpcode.RDMA_WRITE, WrOpcode.RDMA_WRITE_WITH_IMM)
_RECEIVING = (QpState.RTR, QpState.RTS, QpState.SQD)


class MemoryCalls(NamedTuple):
    """The functions that reach the memory of other processes, and their context."""

    memory: Address[Any] = NULL
    read: Address[Function] = NULL
    write: Address[Function] = NULL
    finish_writes: Address[Function] = NULL
    has_fault: Address[int] = NULL


class HeldSends(NamedTuple):
    """The held SENDs and WRITEs for one queue pair of a peer."""

    gid: bytes
    qpn: int
    psn: int
    """That of the first held packet, unless they are datagrams."""
    sends: list[Any]
    """Copies of their ``WQE`` records."""
    are_held: Callable[[], bool]
    """Whether none has left yet. This needs no lock."""


class NicSanitizer:
    """The sanitizer of one transport engine, whose lock each call needs."""

    def __init__(
        self,
        engine: RoceEngine,
        memory: MemoryCalls,
        on_mistake: Address[Function],
        on_hold: Address[Function],
        seed: int,
        poster_of: Callable[[int], tuple[int, int]],
    ) -> None:
        """``poster_of`` returns the process and the thread of an owner's newest post."""
        self._engine, self._poster_of = engine, poster_of
        self._pauses: dict[int, PauseClock] = {}
        self._callbacks = Callbacks()
        self._tables = {
            "places": new_records(state.PLACE, state.PLACES),
            "pieces": new_records(state.PIECE, state.MAX_PIECES),
            "earlier_pieces": new_records(state.PIECE, state.MAX_PIECES),
            "mkey": new_records(MKEY, 1),
            "holds": new_records(state.HOLD, state.MAX_HOLDS),
            "lates": new_records(state.LATE_WRITE, state.MAX_LATE_WRITES),
            "coming": new_records(state.LATE_WRITE, 1),
            "stage": np.zeros(state.STAGE_BYTES, np.uint8),
            "spoilt": np.zeros(state.STAGE_BYTES, np.uint8),
        }
        self._records = new_records(state.SANITIZER, 1)
        self._record = self._records[0]
        fields = {name: table.ctypes.data for name, table in self._tables.items()}
        fields |= memory._asdict() | {"nic": engine.address, "on_mistake": on_mistake}
        fields |= {"on_hold": on_hold, "random": Random(seed).getrandbits(31)}
        fields["has_paused"] = self._callbacks.add(self._has_paused)
        for name, value in fields.items():
            self._record[name] = value
        self.address: Address[state.Sanitizer] = Address(self._records.ctypes.data)
        self.obey_address = steps.OBEY.address
        """The function of ``obey``: (``address``, order, start, detail)."""
        self._obey = PROTOTYPE(self.obey_address)
        engine.reach_others(self.address, late.FOREIGN_READ.address, late.FOREIGN_WRITE.address)
        engine.tell_steps(steps.FOLLOW.address)

    def obey(self, order: state.Order, start: int, detail: int = ADDRESS_MASK) -> int:
        """Carry out an order. By default a range is all memory of the owner in ``start``."""
        return int(self._obey(self.address, order, start, detail))

    def _has_paused(self, qpn: int, owner: int, earlier_looks: int, _: int) -> int:
        index = qpn % len(self._engine.qps.table)
        if not earlier_looks:
            self._pauses[index] = PauseClock(*self._poster_of(owner))
        return self._pauses[index].has_paused()

    def held_sends(self, qp: Any) -> list[HeldSends]:
        """Describe the hold of a ``QP`` record whose earlier sends are complete."""
        first, by_peer = int(qp.held_from), dict[tuple[bytes, int], list[Any]]()
        for position in range(first, min(qp.sq_tail, first + _MOST_HELD_SENDS)):
            send = self._engine.qps.send_at(qp, position)
            if qp.kind == QpType.UD:
                peer = gid_of_halves(send.ud_hi, send.ud_lo), int(send.ud_qpn)
            else:
                peer = gid_of_halves(qp.remote_hi, qp.remote_lo), int(qp.remote_qpn)
            if send.opcode in (*_SENDS, *_WRITES):
                by_peer.setdefault(peer, []).append(send.copy())
        return [
            HeldSends(*peer, int(qp.next_psn), sends, lambda: qp.sq_next <= first)
            for peer, sends in by_peer.items()
        ]

    def spoil_targets(self, held: HeldSends) -> None:
        """Spoil or watch the targets of a peer's held messages, as far as they could arrive."""
        qp = self._engine.qps.table[held.qpn % len(self._engine.qps.table)]
        is_datagram = qp.kind == QpType.UD
        is_next = is_datagram or (qp.expected_psn, qp.inbox_full) == (held.psn, 0)
        is_ready = qp.in_use and qp.qpn == held.qpn and qp.state in _RECEIVING
        if not (is_ready and is_next and held.are_held()):
            return
        ahead = 0
        for send in held.sends:
            if send.opcode != WrOpcode.RDMA_WRITE:
                nbytes = (send.length + GRH_BYTES * is_datagram) * (send.opcode in _SENDS)
                receive = ahead << state.QPN_BITS | held.qpn
                if not self.obey(state.Order.SPOIL_RECEIVE, receive, int(nbytes)):
                    return
                ahead += 1
            if send.opcode in _WRITES and send.length > state.EXEMPT_BYTES:
                self._watch(held.qpn, send)

    def _watch(self, qpn: int, write: Any) -> None:
        target = (records := new_records(RQE, 1))[0]
        target.origin, target.num_sge = write.origin, 1
        target.sge_lkey[0], target.sge_addr[0] = write.rkey, write.remote_addr
        target.sge_length[0] = target.length = write.length
        self.obey(state.Order.WATCH_WRITE, qpn, records.ctypes.data)

    @property
    def has_delayed_targets(self) -> bool:
        """Whether the payload of a receive, a READ or an atomic has waited for a poll."""
        return bool(self._record.delayed_targets)

    @property
    def has_relaxed_writes(self) -> bool:
        """Whether the end of a WRITE has overtaken its body."""
        return bool(self._record.delayed_writes)
