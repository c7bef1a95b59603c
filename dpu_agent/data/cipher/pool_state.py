"""The records by which lanes share the units of one piece of memory."""

from __future__ import annotations

from kvlane.kernels.native.rawmem import int_record, record_accessor

NO_UNIT = -1

POOL = int_record(
    "gate",  # address of the lock that guards the pool and its borrowers
    "taken",  # address of one word for each unit; 1 = a borrower has it
    "unit_count",
    "free_units",
    "reserved_units",  # so many stay free for borrowers that have none
    "first_waiting",  # address of a BORROWER, or 0
)

BORROWER = int_record(
    "granted",  # the first of the wanted units, until the borrower fetches them; else NO_UNIT
    "wanted_units",  # 0 = it has no request
    "held_units",  # with the granted ones
    "next_waiting",  # address of the BORROWER that asked next, or 0
    "pool",  # address
    "wake_fd",  # an eventfd that tells of a grant
)
"""A lane's cipher tasks, or its offload server. It has one request at a time."""

pool_at = record_accessor(POOL)
borrower_at = record_accessor(BORROWER)
