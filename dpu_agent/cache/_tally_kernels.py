"""Count the room that the blocks of single tenants take, over all stores of an agent.

The halves of an isolated key differ by its tenant's digest (``data._isolation_kernels``). So a
block counts for its tenant however it came: from a host, a tier, a member or a restart.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from dpu_agent.cache._slot_kernels import SlotState, room_for, state_of
from kvlane.jit import kernel
from kvlane.native._ticket_kernels import enter, leave
from kvlane.native.atomics import fetch_add
from kvlane.native.rawmem import words_at

TALLY_WORDS = 2
"""A tally has a tenant's bytes, then the low word of its digest, which all its namespaces share."""


@kernel
def tally(arrays: Any, slot: int, nbytes: int) -> None:
    """Add to the tally of the tenant whose key is in a slot."""
    book, keys = arrays.ledger[0], arrays.by_key.keys
    for row in range(book["tally_count"]):
        address = book["tallies"] + row * TALLY_WORDS * 8
        words, key = words_at(address, TALLY_WORDS), keys[slot]
        if key[0] ^ key[2] == words[1]:
            fetch_add(address, nbytes)
            return


@kernel
def begin_tallies(arrays: Any, tallies: int, count: int) -> None:
    """Give a store its tallies and add its present blocks, unless it has these tallies already."""
    enter(arrays.gate)
    book = arrays.ledger[0]
    if book["tallies"] != tallies:
        book["tallies"], book["tally_count"] = tallies, count
        for slot in range(book["fresh"]):
            if state_of(arrays.table, slot) in (SlotState.WRITING.value, SlotState.PUBLISHED.value):
                room = room_for(book, np.int64(arrays.table[slot]["length"]))
                tally(arrays, slot, room)
    leave(arrays.gate)
