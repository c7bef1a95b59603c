"""``NicSanitizer`` owns the tables of the kernels, and puts them between a NIC and its memory."""

from __future__ import annotations

from random import Random
from typing import Any, NamedTuple

import numpy as np

from emulator.engines.state import MKEY
from emulator.roce.engine import RoceEngine
from emulator.roce.state import ADDRESS_MASK, OWNER_SHIFT
from emulator.sanitizer import _late_kernels as late
from emulator.sanitizer import _step_kernels as steps
from emulator.sanitizer import state
from kvlane.kernels.native.calls import PROTOTYPE
from kvlane.kernels.native.records import NULL, Address, Function
from kvlane.transport.verbs.enums import WrOpcode
from kvlane.transport.verbs.records import new_records

THIS_PROCESS = 1 << OWNER_SHIFT
"""The owner's bits that a region of this process needs in its address, to pass the sanitizer."""
_MOST_HELD_SENDS = 16
_FILLS = {
    **dict.fromkeys((WrOpcode.SEND, WrOpcode.SEND_WITH_IMM, WrOpcode.SEND_WITH_INV), True),
    WrOpcode.RDMA_WRITE_WITH_IMM: False,
}
"""The operations that take a receive, and whether they write into it."""


class MemoryCalls(NamedTuple):
    """The functions that reach the memory of other processes, and their context."""

    memory: Address[Any] = NULL
    read: Address[Function] = NULL
    write: Address[Function] = NULL
    finish_writes: Address[Function] = NULL
    has_fault: Address[int] = NULL


class HeldSends(NamedTuple):
    """The held messages that will take receives of a peer's queue pair."""

    qpn: int
    psn: int
    """That of the first held packet."""
    lengths: list[int]
    """The bytes that each puts into its receive."""


class NicSanitizer:
    """The sanitizer of one transport engine, whose lock each call needs."""

    def __init__(
        self,
        engine: RoceEngine,
        memory: MemoryCalls,
        on_mistake: Address[Function],
        on_hold: Address[Function],
        seed: int,
    ) -> None:
        self._engine = engine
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
        for name, value in fields.items():
            self._record[name] = value
        self.address: Address[state.Sanitizer] = Address(self._records.ctypes.data)
        self.obey_address = steps.OBEY.address
        """The function of ``obey``: (``address``, order, start, detail)."""
        self._obey = PROTOTYPE(self.obey_address)
        engine.reach_others(self.address, late.FOREIGN_READ.address, late.FOREIGN_WRITE.address)
        engine.tell_steps(steps.FOLLOW.address)

    def obey(self, order: state.Order, start: int, detail: int = ADDRESS_MASK) -> None:
        """Carry out an order. By default a range is all memory of the owner in ``start``."""
        self._obey(self.address, order, start, detail)

    def held_sends(self, qp: Any) -> HeldSends:
        """Describe the hold of a ``QP`` record whose earlier sends are complete."""
        end = min(qp.sq_tail, qp.held_from + _MOST_HELD_SENDS)
        sends = (self._engine.qps.send_at(qp, position) for position in range(qp.held_from, end))
        lengths = [
            int(each.length) * _FILLS[each.opcode] for each in sends if each.opcode in _FILLS
        ]
        return HeldSends(int(qp.remote_qpn), int(qp.next_psn), lengths)

    def spoil_receives(self, held: HeldSends) -> None:
        """Spoil the receives of a peer's held messages, unless one has come meanwhile."""
        qp = self._engine.qps.table[held.qpn % len(self._engine.qps.table)]
        if qp.in_use and (qp.qpn, qp.expected_psn, qp.inbox_full) == (held.qpn, held.psn, 0):
            for ahead, nbytes in enumerate(held.lengths):
                self.obey(state.Order.SPOIL_RECEIVE, ahead << state.QPN_BITS | held.qpn, nbytes)

    @property
    def has_delayed_targets(self) -> bool:
        """Whether the payload of a receive, a READ or an atomic has waited for a poll."""
        return bool(self._record.delayed_targets)

    @property
    def has_relaxed_writes(self) -> bool:
        """Whether the end of a WRITE has overtaken its body."""
        return bool(self._record.delayed_writes)
