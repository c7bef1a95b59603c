"""Chain notes: the predecessor of each block that a recent command named and the store lacked.

Such blocks are published later, in any order, by STOREs or promotions. Each then takes its place in
the policy behind its nearest stored predecessor, so that a prompt leaves from its end. A note is
only a hint: without one, a block is the newest. All kernels need the store's lock.
"""

from __future__ import annotations

from dpu_agent.cache import _slot_kernels as slot_table
from dpu_agent.cache._index_kernels import KeyWords, find_identity, identity_of
from dpu_agent.cache._room_kernels import StoreArrays, ask_policy
from dpu_agent.cache.policy._ghost_kernels import (
    ABSENT,
    GhostMemory,
    remember_bounded,
    replace_value,
    value_of,
)
from dpu_agent.cache.policy.base import FOLLOWS, NOT_INTERESTED
from kvlane.capsule import MAX_HINTED_KEYS
from kvlane.jit import kernel
from kvlane.limits import MAX_KEYS_PER_CAPSULE

MAX_NOTES = 32_768
_NOTES_PER_SLOT = 4
ARRIVED, UNCOUNTED, COUNTED = range(3)
"""The states of a note: its block was published; a STORE brings it; a request has asked for it, so
that its first read does not count again."""
_STATE_MASK = 0b11
"""A note is the predecessor's identity with the state in these bits. A first block names itself."""
_PUBLISHED = int(slot_table.SlotState.PUBLISHED)


def new_notes(slots: int) -> GhostMemory:
    """Return an empty table for a store with so many slots. It keeps the newest notes."""
    return GhostMemory(min(_NOTES_PER_SLOT * slots, MAX_NOTES), 0)


@kernel
def _name_of(arrays: StoreArrays, keys: KeyWords, row: int) -> int:
    return int(identity_of(arrays.by_key.secrets, keys, row) & ~_STATE_MASK)


@kernel
def note(arrays: StoreArrays, keys: KeyWords, row: int, parent_row: int, state: int) -> None:
    """Note the predecessor of an absent key."""
    parent = _name_of(arrays, keys, parent_row)
    remember_bounded(arrays.ledger[0]["notes"], _name_of(arrays, keys, row), parent | state)


@kernel
def change_awaited(arrays: StoreArrays, keys: KeyWords, row: int, state: int) -> bool:
    """Change the state of a key's note if its block has yet to arrive; return whether it has."""
    notes = arrays.ledger[0]["notes"]
    name = _name_of(arrays, keys, row)
    found = value_of(notes, name)
    if found == ABSENT or found & _STATE_MASK == ARRIVED:
        return False
    replace_value(notes, name, found & ~_STATE_MASK | state)
    return True


@kernel
def _nearest_predecessor(arrays: StoreArrays, name: int, most_steps: int) -> int:
    """Return the slot of the nearest published block before a noted one, or -1."""
    for _ in range(most_steps):  # a host's chains may form a cycle
        found = value_of(arrays.ledger[0]["notes"], name)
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
    notes = arrays.ledger[0]["notes"]
    name = identity & ~_STATE_MASK
    found = value_of(notes, name)
    if found == ABSENT or found & _STATE_MASK == ARRIVED:
        return
    # The note stays, because its successors may arrive after the block has left.
    replace_value(notes, name, found & ~_STATE_MASK | ARRIVED)
    slot_table.set_matched(arrays.table, slot, found & _STATE_MASK == COUNTED)
    if arrays.policy.moving != NOT_INTERESTED:
        most_steps = MAX_HINTED_KEYS if is_first else MAX_KEYS_PER_CAPSULE
        parent = _nearest_predecessor(arrays, name, most_steps)
        if parent >= 0 and parent != slot:
            ask_policy(arrays, arrays.policy.moving, slot, FOLLOWS, parent)
