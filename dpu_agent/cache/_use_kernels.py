"""The uses of blocks by hosts' commands. Each function takes the store's lock.

A request uses its chain once, the last block first, so that a prompt leaves from its end. Its MATCH
counts the use, because an engine reads nothing that its GPU still has, and marks the blocks. A
RETRIEVE counts only blocks without that mark.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cache._chain_kernels import (
    COUNTED,
    UNCOUNTED,
    await_block,
    name_of,
    note,
    prefetched_names,
)
from dpu_agent.cache._index_kernels import KeyWords
from dpu_agent.cache._room_kernels import StoreArrays, ask_policy
from dpu_agent.cache._slot_kernels import set_matched
from dpu_agent.cache._store_kernels import announce, find_published, pin_found
from dpu_agent.cache.policy.base import NOT_INTERESTED, RENEWED, SlotArray
from kvlane.kernels.jit import kernel


@kernel
def _use(arrays: StoreArrays, slot: int, now: int) -> None:
    set_matched(arrays.table, slot, True)
    ask_policy(arrays, arrays.policy.touched, slot, now)


@kernel
def match_chain(arrays: StoreArrays, keys: KeyWords, now: int, owner: int) -> int:
    """Use a MATCH's chain in the top tier, and return the length of its stored prefix."""
    enter(arrays.gate)
    announce(arrays, keys, now, owner)
    slots = find_published(arrays, keys)
    matched = len(keys)
    for i in range(len(keys) - 1, -1, -1):
        if slots[i] >= 0:
            _use(arrays, slots[i], now)
        else:
            note(arrays, keys, i)
            matched = i
    leave(arrays.gate)
    return matched


@kernel
def pin_chain(arrays: StoreArrays, keys: KeyWords, now: int) -> tuple[SlotArray, NDArray[np.int64]]:
    """Pin a RETRIEVE's blocks in the top tier. Return their slots, -1 for other keys, and the rows
    of the keys whose use the lower tiers have yet to count."""
    uncounted = np.empty(len(keys), np.int64)
    first = len(keys)
    enter(arrays.gate)
    slots = find_published(arrays, keys)
    for i in range(len(keys) - 1, -1, -1):
        is_new_use = pin_found(arrays, slots[i], now)
        if slots[i] < 0:
            name = name_of(arrays, keys, i)
            parent = name_of(arrays, keys, max(i - 1, 0))
            is_new_use |= await_block(arrays.ledger[0].notes, name, parent, COUNTED)
        if is_new_use:
            first -= 1
            uncounted[first] = i
    leave(arrays.gate)
    return slots, uncounted[first:]


@kernel
def expect_chain(arrays: StoreArrays, keys: KeyWords) -> None:
    """Note a STORE's new keys as a chain, except those whose predecessor a request has named."""
    notes = arrays.ledger[0].notes
    names = prefetched_names(arrays, keys)
    enter(arrays.gate)
    for i in range(len(names)):
        await_block(notes, names[i], names[max(i - 1, 0)], UNCOUNTED)
    leave(arrays.gate)


@kernel
def use_copies(arrays: StoreArrays, keys: KeyWords, now: int) -> None:
    """Use a chain in a lower tier. The read that promotes a block is the same use."""
    enter(arrays.gate)
    slots = find_published(arrays, keys)
    for i in range(len(keys) - 1, -1, -1):
        if slots[i] >= 0:
            _use(arrays, slots[i], now)
    leave(arrays.gate)


@kernel
def renew_copies(arrays: StoreArrays, keys: KeyWords) -> None:
    """Give a lower tier's blocks the order in which they have left the upper one.

    Else the old copy of a prompt's head would leave before its newly written end.
    """
    if arrays.policy.moving == NOT_INTERESTED:
        return
    enter(arrays.gate)
    for slot in find_published(arrays, keys):
        if slot >= 0:
            ask_policy(arrays, arrays.policy.moving, slot, RENEWED)
    leave(arrays.gate)


@kernel
def order_chain(arrays: StoreArrays, keys: KeyWords, is_top: bool) -> None:
    """Follow a chain hint without counting a use: renew the blocks, the last one first, and note
    the keys that the top tier lacks."""
    if arrays.policy.moving == NOT_INTERESTED:
        return
    enter(arrays.gate)
    slots = find_published(arrays, keys)
    for i in range(len(keys) - 1, -1, -1):
        if slots[i] >= 0:
            ask_policy(arrays, arrays.policy.moving, slots[i], RENEWED)
        elif is_top:
            note(arrays, keys, i)
    leave(arrays.gate)
