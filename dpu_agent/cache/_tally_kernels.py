"""Count the room that the blocks of single tenants take, over all stores of an agent.

A slot's source names its tenant, however the block came: from a host, a tier, a member or a
restart. A store's ledger has the address of a table with the address of each source's tally, or 0.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from dpu_agent.cache._slot_kernels import SlotState, room_for, state_of
from dpu_agent.cache._source_kernels import MAX_SOURCE
from kvlane.jit import kernel
from kvlane.native._ticket_kernels import enter, leave
from kvlane.native.atomics import fetch_add
from kvlane.native.rawmem import words_at


@kernel
def tally(arrays: Any, slot: int, nbytes: int) -> None:
    """Add to the tally of the tenant whose block is in a slot, if it has one."""
    table = arrays.ledger[0]["tallies"]
    if table != 0 and len(arrays.sources) > 0:
        address = words_at(table, MAX_SOURCE + 1)[np.int64(arrays.sources[slot])]
        if address != 0:
            fetch_add(address, nbytes)


@kernel
def begin_tallies(arrays: Any, table: int) -> None:
    """Give a store its table and add its present blocks, unless it has this table already."""
    enter(arrays.gate)
    book = arrays.ledger[0]
    if book["tallies"] != table:
        book["tallies"] = table
        for slot in range(book["fresh"]):
            if state_of(arrays.table, slot) in (SlotState.WRITING.value, SlotState.PUBLISHED.value):
                tally(arrays, slot, room_for(book, np.int64(arrays.table[slot]["length"])))
    leave(arrays.gate)
