"""The room that sends take in a ConnectX's queue, by the rules of rdma-core's ``providers/mlx5``.

All slots of a queue have one size, which fits its largest operation and its largest payload.
"""

from __future__ import annotations

from typing import NamedTuple

from emulator.roce.attributes import QpCaps
from kvlane.transport.verbs.enums import QpType, WrOpcode

BLOCK_BYTES = 64
"""A slot has whole blocks, and ``max_qp_wr`` counts blocks, not sends."""
ELEMENT_BYTES = 16
ALL_OPERATIONS = -1
"""Stands for the ``send_ops_flags`` of a queue pair that was created without them."""
_CONTROL_BYTES = 16
_DESTINATION_BYTES = 48
_INLINE_LENGTH_BYTES = 4
_HEADER_BYTES = {
    WrOpcode.RDMA_WRITE: 32,
    WrOpcode.RDMA_WRITE_WITH_IMM: 32,
    WrOpcode.RDMA_READ: 32,
    WrOpcode.ATOMIC_CMP_AND_SWP: 48,
    WrOpcode.ATOMIC_FETCH_AND_ADD: 48,
    WrOpcode.LOCAL_INV: 192,
    WrOpcode.BIND_MW: 192,
    WrOpcode.CONFIGURE_MKEY: 192,
}


class SendSlot(NamedTuple):
    """The size of one slot, and the inline data that fits it."""

    nbytes: int
    inline_bytes: int


def send_slot(kind: QpType, operations: int, wanted: QpCaps) -> SendSlot:
    """Return the slot of a queue pair. ``operations`` has the bit of each opcode that it uses."""
    if kind == QpType.UD:
        header_bytes = _CONTROL_BYTES + _DESTINATION_BYTES
    else:
        used = (nbytes for opcode, nbytes in _HEADER_BYTES.items() if operations >> opcode & 1)
        header_bytes = max(used, default=_CONTROL_BYTES)
    inline_bytes = wanted.max_inline_data and _INLINE_LENGTH_BYTES + wanted.max_inline_data
    nbytes = header_bytes + max(wanted.max_send_sge * ELEMENT_BYTES, inline_bytes)
    nbytes += -nbytes % BLOCK_BYTES
    return SendSlot(nbytes, max(0, nbytes - header_bytes - _INLINE_LENGTH_BYTES))
