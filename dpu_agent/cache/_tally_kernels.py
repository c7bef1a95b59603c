"""Count the room that the blocks of single tenants take, over all stores of an agent.

A slot's source names its tenant, however the block came: from a host, a tier, a member or a
restart. A store's ledger has the address of a table with the address of each source's tally, or 0.
The table's last word is the address of the sketch of the customers' rooms.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cache._customer_kernels import count_room, customer_in
from dpu_agent.cache._slot_kernels import SlotState, room_for, state_of
from dpu_agent.cache._source_kernels import MAX_SOURCE
from kvlane.customers import NO_CUSTOMER
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.atomics import fetch_add
from kvlane.kernels.native.rawmem import words_at

SKETCH_AT = MAX_SOURCE + 1


@kernel
def tally(arrays: Any, slot: int, nbytes: int) -> None:
    """Add to the tally of the tenant whose block is in a slot, and to that of its customer."""
    table = arrays.ledger[0]["tallies"]
    if table != 0 and len(arrays.sources) > 0:
        addresses = words_at(table, SKETCH_AT + 1)
        address = addresses[np.int64(arrays.sources[slot])]
        if address != 0:
            fetch_add(address, nbytes)
        customer = customer_in(arrays.by_key.keys[slot])
        if customer != NO_CUSTOMER:
            count_room(addresses[SKETCH_AT], customer, nbytes)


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
