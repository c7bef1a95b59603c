"""Chain notes: the predecessor of each block that a recent command named and the store lacked.

Such blocks are published later, in any order, by STOREs or promotions. Each then takes its place in
the policy behind its nearest stored predecessor, so that a prompt leaves from its end. A note is
only a hint: without one, a block is the newest. Reading or changing notes needs the store's lock.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache import _slot_kernels as slot_table
from dpu_agent.cache._index_kernels import KeyWords, find_identity, identity_of
from dpu_agent.cache._note_kernels import ABSENT, Notes, prefetch_note, set_value, value_of
from dpu_agent.cache._room_kernels import StoreArrays, ask_policy
from dpu_agent.cache.policy.base import FOLLOWS, NOT_INTERESTED
from kvlane.capsule import MAX_HINTED_KEYS
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.records import Address
from kvlane.limits import MAX_KEYS_PER_CAPSULE

ARRIVED, UNCOUNTED, COUNTED = range(3)
"""The states of a note: its block was published; a STORE brings it; a request has asked for it, so
that its first read does not count again."""
_STATE_MASK = 0b11
"""A note is the predecessor's identity with the state in these bits. A first block names itself."""
_PUBLISHED = int(slot_table.SlotState.PUBLISHED)


@kernel
def name_of(arrays: StoreArrays, keys: KeyWords, row: int) -> int:
    """Return the name of a key in the notes."""
    return int(identity_of(arrays.by_key.secrets, keys, row) & ~_STATE_MASK)


@kernel
def prefetched_names(arrays: StoreArrays, keys: KeyWords) -> NDArray[np.int64]:
    """Return the names of keys, and start to fetch their notes. It needs no lock."""
    names = np.empty(len(keys), np.int64)
    for row in range(len(keys)):
        names[row] = name_of(arrays, keys, row)
        prefetch_note(arrays.ledger[0].notes, names[row])
    return names


@kernel
def note(arrays: StoreArrays, keys: KeyWords, row: int) -> None:
    """Note that a request has asked for an absent key, after the one in the row before."""
    parent = name_of(arrays, keys, max(row - 1, 0))
    set_value(arrays.ledger[0].notes, name_of(arrays, keys, row), parent | COUNTED)


@kernel
def await_block(notes: Address[Notes], name: int, parent: int, state: int) -> bool:
    """Note an absent key, and return whether it is new. An awaited one keeps its predecessor."""
    check(parent & _STATE_MASK == 0 and UNCOUNTED <= state <= COUNTED)
    found = value_of(notes, name)
    is_new = found == ABSENT or found & _STATE_MASK == ARRIVED
    set_value(notes, name, (parent if is_new else found & ~_STATE_MASK) | state)
    return bool(is_new)


@kernel
def _nearest_predecessor(arrays: StoreArrays, name: int, most_steps: int) -> int:
    """Return the slot of the nearest published block before a noted one, or -1."""
    for _ in range(most_steps):  # a host's chains may form a cycle
        found = value_of(arrays.ledger[0].notes, name)
        if found == ABSENT or found & ~_STATE_MASK == name:
            break
        name = found & ~_STATE_MASK
        slot = find_identity(arrays.by_key, name, _STATE_MASK)
        if slot >= 0 and slot_table.state_of(arrays.table, slot) == _PUBLISHED:
            return int(slot)
    return -1


@kernel
def place(arrays: StoreArrays, slot: int, identity: int, is_first: bool) -> None:
    """Put a block that was just published behind its predecessor, if a note awaits it.

    Only the first block of a batch searches a whole prompt, which bounds the time under the lock.
    """
    notes = arrays.ledger[0].notes
    name = identity & ~_STATE_MASK
    found = value_of(notes, name)
    if found == ABSENT or found & _STATE_MASK == ARRIVED:
        return
    # The note stays, because its successors may arrive after the block has left.
    set_value(notes, name, found & ~_STATE_MASK | ARRIVED)
    slot_table.set_matched(arrays.table, slot, found & _STATE_MASK == COUNTED)
    if arrays.policy.moving != NOT_INTERESTED:
        most_steps = MAX_HINTED_KEYS if is_first else MAX_KEYS_PER_CAPSULE
        parent = _nearest_predecessor(arrays, name, most_steps)
        if parent >= 0 and parent != slot:
            ask_policy(arrays, arrays.policy.moving, slot, FOLLOWS, parent)
