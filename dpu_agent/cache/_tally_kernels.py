"""Count the room that the blocks of single tenants take, over all stores of an agent.

A slot's source names its tenant, however the block came: from a host, a tier, a member or a
restart. A store's ledger has the address of a table with the address of each source's tally, or 0.
The table's last word is the address of the sketch of the customers' rooms.
"""

from __future__ import annotations

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cache._room_kernels import StoreArrays, tally
from dpu_agent.cache._slot_kernels import SlotState, room_for, state_of
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.records import Address


@kernel
def begin_tallies(arrays: StoreArrays, table: Address[int]) -> None:
    """Give a store its table and add its present blocks, unless it has this table already."""
    enter(arrays.gate)
    book = arrays.ledger[0]
    if book.tallies != table:
        book.tallies = table
        for slot in range(book.fresh):
            if state_of(arrays.table, slot) in (SlotState.WRITING.value, SlotState.PUBLISHED.value):
                tally(arrays, slot, room_for(book, as_int(arrays.table[slot].length)))
    leave(arrays.gate)
