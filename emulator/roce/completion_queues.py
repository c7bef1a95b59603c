"""Completion queues and shared receive queues of a NIC."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import numpy as np

from emulator.roce import _queue_kernels as queues
from emulator.roce.state import CQ, CQ_INDEX_BITS, CQE, MAX_SGE, RQE, SRQ
from kvlane.errors import CapacityError, QueueFullError, VerbsError
from kvlane.transport.verbs.records import RecordArray, new_records

UNSOUND_TEXT = f"a work request's length must be the sum of its elements, at most {MAX_SGE} of them"


def first_free(in_use: Any, what: str) -> int:
    """Return the index of the first zero in a table's column, or raise ``CapacityError``."""
    free = np.flatnonzero(in_use == 0)
    if not len(free):
        raise CapacityError(f"all {len(in_use)} {what} are in use")
    return int(free[0])


class CqTable:
    """The completion queues of a NIC, by index."""

    def __init__(self, capacity: int, nic: Any) -> None:
        self.table = new_records(CQ, capacity)
        self._rings: dict[int, RecordArray] = {}
        self._serials = itertools.count(1)
        self.origin: Callable[[], int] = int
        self._nic = nic

    def create(self, depth: int) -> int:
        """Create a completion queue of ``depth`` entries; return its index."""
        index = first_free(self.table.depth, "completion queues")
        self.table[index] = np.zeros((), CQ)
        self.table[index].number = next(self._serials) << CQ_INDEX_BITS | index
        self.table[index].origin = self.origin()
        self._set_ring(index, depth)
        return index

    def number(self, index: int) -> int:
        """Return the queue's number, which is never reused, unlike its index."""
        return int(self.table[index].number)

    def destroy(self, index: int) -> None:
        """Free a completion queue; the caller knows that no queue pair uses it."""
        if self.table[index].ready:
            self._nic.cq_events -= 1
        self.table[index] = np.zeros((), CQ)
        self._rings.pop(index, None)

    def resize(self, index: int, depth: int) -> None:
        """Change the depth; ``VerbsError`` when more completions are waiting than fit."""
        waiting = self.waiting(index)
        if len(waiting) > depth:
            raise VerbsError(f"{len(waiting)} completions are waiting; {depth} are too few")
        self._set_ring(index, depth)
        self._rings[index][: len(waiting)] = waiting
        self.table[index].tail = len(waiting)

    def waiting(self, index: int) -> RecordArray:
        """Return a copy of the completions that wait to be polled."""
        cq = self.table[index]
        waiting: RecordArray = self._rings[index][np.arange(cq.head, cq.tail) % cq.depth]
        return waiting

    def move_ring(self, index: int, ring: RecordArray) -> None:
        """Keep the queue's entries in ``ring``, which has one record more than its depth."""
        if self.fill(index):
            ring[:] = self._rings[index]
        self._rings[index] = ring
        self.table[index].ring = ring.ctypes.data

    def fill(self, index: int) -> int:
        """Count the completions that wait to be polled."""
        return int(self.table[index].tail - self.table[index].head)

    def oldest_time(self, index: int) -> int:
        """Return the time of the oldest waiting completion in ns, or 0 if the queue is empty."""
        cq = self.table[index]
        if not self.fill(index):
            return 0
        return int(self._rings[index][int(cq.head % cq.depth)].time)

    def poll(self, index: int, out: RecordArray) -> int:
        """Move up to ``len(out)`` completions into ``out``; ``VerbsError`` after an overrun."""
        count = int(queues.poll_cq(self._nic, index, out))
        if count == queues.OVERRUN:
            raise VerbsError("completion queue overrun: it is too small for what was posted")
        return count

    def arm(self, index: int, mode: int) -> None:
        """Request a notification of the next completion: ``ARM_NEXT`` or ``ARM_SOLICITED``."""
        queues.arm_cq(self._nic, index, mode)

    def _set_ring(self, index: int, depth: int) -> None:
        # One spare entry absorbs the writes after an overrun.
        ring = new_records(CQE, depth + 1)
        self._rings[index] = ring
        cq = self.table[index]
        cq.ring = ring.ctypes.data
        cq.head = cq.tail = 0
        cq.depth = depth


class SrqTable:
    """Shared receive queues."""

    def __init__(self, capacity: int, nic: Any) -> None:
        self.table = new_records(SRQ, capacity)
        self._rings: dict[int, RecordArray] = {}
        self._nic = nic

    def create(self, pd: int, depth: int) -> int:
        """Create a shared receive queue; return its index."""
        index = first_free(self.table.in_use, "shared receive queues")
        ring = new_records(RQE, depth)
        self._rings[index] = ring
        self.table[index] = np.zeros((), SRQ)
        srq = self.table[index]
        srq.ring = ring.ctypes.data
        srq.depth = depth
        srq.pd = pd
        srq.in_use = 1
        return index

    def destroy(self, index: int) -> None:
        """Free a queue; the caller knows that no queue pair uses it."""
        self.table[index] = np.zeros((), SRQ)
        self._rings.pop(index, None)

    def resize(self, index: int, depth: int) -> None:
        """Change the depth; ``VerbsError`` if it is below the posted receives or the limit."""
        srq, old = self.table[index], self._rings[index]
        waiting = int(srq.tail - srq.head)
        if waiting > depth:
            raise VerbsError(f"{waiting} receives are waiting; a depth of {depth} is too small")
        if srq.limit > depth:
            raise VerbsError(f"the limit is {srq.limit}; a depth of {depth} is too small")
        ring = new_records(RQE, depth)
        for position in range(waiting):
            ring[position] = old[int(srq.head + position) % len(old)]
        self._rings[index] = ring
        srq.ring = ring.ctypes.data
        srq.depth, srq.head, srq.tail = depth, 0, waiting

    def set_limit(self, index: int, limit: int) -> None:
        """Request one event when fewer than ``limit`` receives are left; 0 disables it."""
        if not 0 <= limit <= self.table[index].depth:
            raise VerbsError(f"the limit must be 0 to {self.table[index].depth}, not {limit}")
        self.table[index].limit = limit

    def limit(self, index: int) -> int:
        """Return the limit, which its event resets to 0."""
        return int(self.table[index].limit)

    def post(self, index: int, entries: RecordArray) -> None:
        """Post RQE records, all or none."""
        result = queues.post_srq_receives(self._nic, index, entries)
        if result == queues.QUEUE_FULL:
            raise QueueFullError("more receives than the shared queue has free entries")
        if result == queues.UNSOUND:
            raise VerbsError(UNSOUND_TEXT)
