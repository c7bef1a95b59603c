"""The records by which lanes share the units of one piece of memory."""

from __future__ import annotations

from dpu_agent.base._ticket_kernels import Gate
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, dtype_of

NO_UNIT = -1


class Pool:
    """Equal units of memory, and the queue of borrowers that wait for some."""

    gate: Address[Gate]  # guards the pool and its borrowers
    taken: Address[int]  # one word for each unit; 1 = a borrower has it
    unit_count: int
    free_units: int
    reserved_units: int  # so many stay free for borrowers that have none
    first_waiting: Address[Borrower]  # or NULL


class Borrower:
    """A lane's cipher tasks, or its offload server. It has one request at a time."""

    granted: int  # the first of the wanted units, until the borrower fetches them; else NO_UNIT
    wanted_units: int  # 0 = it has no request
    held_units: int  # with the granted ones
    next_waiting: Address[Borrower]  # the one that asked next, or NULL
    pool: Address[Pool]
    wake_fd: int  # an eventfd that tells of a grant


POOL = dtype_of(Pool)
BORROWER = dtype_of(Borrower)

pool_at = accessor(Pool)
borrower_at = accessor(Borrower)
