"""Batches of work requests as the linked lists that pyverbs posts.

kvlane itself posts from ``_verb_kernels.py``. These names are released, and stay for programs.

A send request costs 1 us to create and 0.2 us to refill, so they are reused. pyverbs cannot cut a
list, so a batch of n uses the last n of one permanent list. Receives cannot be refilled. Both kinds
are closed explicitly, because pyverbs frees them by itself only from release 65 on.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.errors import QueueFullError, VerbsError
from kvlane.hardware.binding import Binding
from kvlane.verbs.enums import SendFlags, WrOpcode
from kvlane.verbs.records import RecordArray

_MASK_32 = 0xFFFFFFFF
_MASK_64 = 0xFFFFFFFFFFFFFFFF
_REMOTE = frozenset({WrOpcode.RDMA_WRITE, WrOpcode.RDMA_WRITE_WITH_IMM, WrOpcode.RDMA_READ})
_IMMEDIATE = frozenset({WrOpcode.RDMA_WRITE_WITH_IMM, WrOpcode.SEND_WITH_IMM})
_OPCODES = _REMOTE | _IMMEDIATE | {WrOpcode.SEND}
"""Supported opcodes. The others need operands that ``SEND_WR`` lacks."""

Row = tuple[int, ...]

_RECEIVE_BIT = 1


def require_postable_sends(rows: Sequence[Row], max_message_bytes: int) -> None:
    """Raise ``VerbsError`` unless hardware supports every ``SEND_WR`` row."""
    for _, opcode, flags, _, _, length, _, _, _, sum_addr in rows:
        if opcode not in _OPCODES:
            raise VerbsError(f"opcode {opcode} is not SEND, RDMA WRITE or RDMA READ")
        if flags & SendFlags.INLINE:
            raise VerbsError("queue pairs are created without inline data; leave INLINE out")
        if sum_addr != 0:
            raise VerbsError("this device cannot checksum READs; leave sum_addr at 0")
        require_length(length, max_message_bytes)


def require_length(length: int, max_message_bytes: int) -> None:
    """Raise ``VerbsError`` unless one work request can move ``length`` bytes."""
    if not 0 <= length <= min(max_message_bytes, _MASK_32):
        raise VerbsError(f"a work request moves 0 to {max_message_bytes} bytes, not {length}")


def rows_of(requests: RecordArray) -> list[Row]:
    """Records as tuples of Python integers, in the order of the fields."""
    rows: list[Row] = requests.tolist()
    return rows


class SendRequests:
    """The send requests of one device, filled anew for each batch."""

    def __init__(self, binding: Binding) -> None:
        self._binding = binding
        self._elements: list[Any] = []
        self._requests: list[Any] = []
        """Each is linked to the one before it; the first ends every list."""

    def fill(self, rows: Sequence[Row], tickets: Sequence[int]) -> Any:
        """Fill a list with ``SEND_WR`` rows; return its head, valid until the next call."""
        count = len(rows)
        while len(self._requests) < count:
            self._grow()
        for index, row, ticket in zip(range(count - 1, -1, -1), rows, tickets, strict=True):
            self._fill(index, row, ticket)
        return self._requests[count - 1]

    def _fill(self, index: int, row: Row, ticket: int) -> None:
        _, opcode, flags, immediate, local_addr, length, lkey, remote_addr, rkey, _ = row
        element, request = self._elements[index], self._requests[index]
        element.addr = local_addr & _MASK_64
        element.length = length
        element.lkey = lkey & _MASK_32
        request.sg_list = element
        request.wr_id = ticket
        request.opcode = opcode
        request.send_flags = flags
        if opcode in _IMMEDIATE:
            # The field holds the four bytes as they go on the wire.
            request.imm_data = socket.htonl(immediate & _MASK_32)
        if opcode in _REMOTE:
            request.set_wr_rdma(rkey & _MASK_32, remote_addr & _MASK_64)

    def _grow(self) -> None:
        wr = self._binding.wr
        element = wr.SGE(0, 0, 0)
        request = wr.SendWR(num_sge=1, sg=[element])
        request.close()  # frees its copy of the element
        request.sg_list = element
        if self._requests:
            request.next_wr = self._requests[-1]
        self._elements.append(element)
        self._requests.append(request)

    def close(self) -> None:
        """Free the elements, which own the memory that their requests point to."""
        while self._requests:
            element, request = self._elements.pop(), self._requests.pop()
            element.close()
            # A pyverbs whose requests free their list has made the element's pointer null.
            request.sg_list = element

    __del__ = close  # runs before pyverbs' destructors, also for a device that stays open


def post_receives(binding: Binding, qp: Any, rows: Sequence[Row], tickets: Sequence[int]) -> None:
    """Post a batch of ``RECV_WR`` rows; errors are those of pyverbs."""
    made: list[Any] = []
    element = binding.wr.SGE(0, 0, 0)
    try:
        head = None
        for (_, local_addr, length, lkey), ticket in zip(
            reversed(rows), reversed(tickets), strict=True
        ):
            element.addr = local_addr & _MASK_64
            element.length = length
            element.lkey = lkey & _MASK_32
            head = binding.wr.RecvWR(wr_id=ticket, num_sge=1, sg=[element], next_wr=head)
            made.append(head)
        qp.post_recv(head)
    finally:
        for request in made:
            request.close()
        element.close()


class WorkRing:
    """The outstanding requests of a send queue or a receive queue of ``depth`` entries.

    Hardware rounds depths up and reports overflow in mid-batch, so entries are counted here. Each
    request is posted with a ticket as its ``wr_id``: a serial number and the queue, which a failed
    completion would not reveal. The ring keeps the caller's ``wr_id``.
    """

    def __init__(self, depth: int, *, is_receive: bool) -> None:
        self._wr_ids = np.zeros(depth, np.int64)
        self._tag = _RECEIVE_BIT if is_receive else 0
        self._posted = 0
        self._retired = 0

    @property
    def free(self) -> int:
        """The number of free entries."""
        return len(self._wr_ids) - (self._posted - self._retired)

    def admit(self, wr_ids: NDArray[np.int64]) -> list[int]:
        """Reserve entries and return tickets, or reserve none and raise ``QueueFullError``."""
        count = len(wr_ids)
        if count > self.free:
            raise QueueFullError(
                f"{count} work requests for a queue with {self.free} of {len(self._wr_ids)} "
                f"entries free; take completions first, or make the queue deeper"
            )
        serials = np.arange(self._posted, self._posted + count)
        self._wr_ids[serials % len(self._wr_ids)] = wr_ids
        self._posted += count
        tickets: list[int] = (serials << 1 | self._tag).tolist()
        return tickets

    def retire(self, ticket: int) -> int:
        """Free a completed request and earlier unsignaled ones; return the caller's ``wr_id``."""
        serial = ticket >> 1
        self._retired = max(self._retired, serial + 1)
        return int(self._wr_ids[serial % len(self._wr_ids)])


class QueuePairWork:
    """The rings of both queues of a queue pair."""

    def __init__(self, send_depth: int, receive_depth: int) -> None:
        self.sends = WorkRing(send_depth, is_receive=False)
        self.receives = WorkRing(receive_depth, is_receive=True)

    def retire(self, ticket: int) -> int:
        """Retire a ticket of either queue; return the caller's ``wr_id``."""
        ring = self.receives if ticket & _RECEIVE_BIT else self.sends
        return ring.retire(ticket)
