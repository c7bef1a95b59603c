"""Work requests and completions as arrays of records.

Verbs are posted and polled in batches: Python's cost is paid once a batch, and a
compiled device reads the batch without touching a Python object. All fields are
signed 64-bit, so that the same arithmetic holds compiled and interpreted.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from kvlane.kernels.native.records import Address, dtype_of


class SendWr:
    """A send work request with one scatter/gather element. ``sum_addr`` needs ``sums_reads``."""

    wr_id: int
    opcode: int  # WrOpcode
    send_flags: int  # SendFlags; not "flags", which numpy arrays have already
    imm: int  # immediate data as a host integer
    local_addr: Address[bytes]
    length: int  # bytes
    lkey: int
    remote_addr: int  # in the peer's memory
    rkey: int
    sum_addr: Address[np.uint32]  # a CRC-32 that a READ continues over its bytes, or 0


SEND_WR = dtype_of(SendWr)


class RecvWr:
    """One receive work request with one scatter/gather element."""

    wr_id: int
    local_addr: Address[bytes]
    length: int
    lkey: int


RECV_WR = dtype_of(RecvWr)


class Wc:
    """One work completion."""

    wr_id: int
    status: int  # WcStatus
    opcode: int  # WcOpcode; meaningless unless status is SUCCESS
    byte_len: int  # bytes received, or transferred by a READ
    qp_num: int
    src_qp: int
    imm: int
    wc_flags: int


WC = dtype_of(Wc)

RecordArray = Any
"""A ``numpy.recarray`` of one of the dtypes above (numpy cannot express that as a type)."""


def new_records(dtype: np.dtype[Any], count: int) -> RecordArray:
    """``count`` zeroed records of ``dtype``, with fields as attributes."""
    return np.zeros(count, dtype).view(np.recarray)
