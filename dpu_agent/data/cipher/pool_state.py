"""The records by which lanes share the units of one piece of memory."""

from __future__ import annotations

from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, dtype_of

NO_UNIT = -1


class Pool:
    gate: Address[int]  # the lock that guards the pool and its borrowers
    taken: Address[int]  # one word for each unit; 1 = a borrower has it
    unit_count: int
    free_units: int
    reserved_units: int  # so many stay free for borrowers that have none
    first_waiting: Address[Borrower]  # a BORROWER, or 0


POOL = dtype_of(Pool)


class Borrower:
    """A lane's cipher tasks, or its offload server. It has one request at a time."""

    granted: int  # the first of the wanted units, until the borrower fetches them; else NO_UNIT
    wanted_units: int  # 0 = it has no request
    held_units: int  # with the granted ones
    next_waiting: Address[Borrower]  # the BORROWER that asked next, or 0
    pool: Address[Pool]
    wake_fd: int  # an eventfd that tells of a grant


BORROWER = dtype_of(Borrower)

pool_at = accessor(Pool)
borrower_at = accessor(Borrower)
