"""Marks on queue pairs, one byte each, so that loops pass over thousands of idle ones at once."""

from __future__ import annotations

from emulator.roce.state import Nic, Qp, qp_at
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import bytes_at, words_at
from kvlane.kernels.native.records import Address

MARKS_IN_A_WORD = 8


@kernel
def mark(nic: Nic, marks: Address[bytes], qp: Qp) -> None:
    """Mark a queue pair in an array of marks."""
    check(qp_at(nic.qps, qp.qpn & (nic.qp_capacity - 1)).qpn == qp.qpn)  # its number has its index
    bytes_at(marks + (qp.qpn & (nic.qp_capacity - 1)), 1)[0] = 1


@kernel
def unmark(marks: Address[bytes], index: int) -> None:
    """Remove the mark of the queue pair at ``index``."""
    bytes_at(marks + index, 1)[0] = 0


@kernel
def next_marked(marks: Address[bytes], index: int, end: int) -> int:
    """Return the first marked index from ``index`` on, or ``end``."""
    while index < end:
        if words_at(marks + index // MARKS_IN_A_WORD * MARKS_IN_A_WORD, 1)[0] == 0:
            index += MARKS_IN_A_WORD - index % MARKS_IN_A_WORD
        elif bytes_at(marks + index, 1)[0] == 0:
            index += 1
        else:
            return index
    return end
