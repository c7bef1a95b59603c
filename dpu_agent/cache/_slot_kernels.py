"""The slot table: the state and metadata of each slot, and the list of free slots.

    FREE      --reserve--> WRITING
    WRITING   --publish--> PUBLISHED
    WRITING   --abort--> FREE
    WRITING   --cancel, pinned by a lane that promotes--> CONDEMNED
    PUBLISHED --delete, no reader--> FREE
    PUBLISHED --delete, readers--> CONDEMNED --last unpin--> FREE
    PUBLISHED --eviction, no reader--> FREE

A slot's key lies in the index, its links in the policy; with these 16 bytes, 5.3 of hash
table, LRU's 8 and an extent's 32, a block costs about 93 bytes. Kernels widen fields to
``int64`` before they calculate, so that compiled and interpreted runs agree.

Types and states live beside the kernels because they are compiled into them: the kernel
cache is keyed by the text of kernel modules only.
"""

from __future__ import annotations

from enum import IntEnum

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache._note_kernels import Notes
from dpu_agent.cache.policy.base import SlotArray
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.rawmem import accessor, array_accessor
from kvlane.kernels.native.records import Address, Records, dtype_of, field


class SlotState(IntEnum):
    """The states of a slot."""

    FREE = 0
    WRITING = 1
    """Reserved by a writer; lookups do not see it, but no second writer gets its key. A DELETE
    takes the key from a STORE, which keeps the slot until its bytes have stopped coming."""
    PUBLISHED = 2
    CONDEMNED = 3
    """Deleted while pinned. The key has left the index, and the last unpin frees the slot."""


class Slot:
    """One row of the slot table.

    In ``hold``, bits 0 and 1 are the state, bit 2 marks a prefetched block that is still unread,
    bit 3 one that no write budget may skip, bit 4 one whose next read is counted as a use already,
    and the rest counts pins. While the slot is WRITING, bit 4 says that a DELETE cancels the write.
    """

    ALIGNED = True

    generation: int = field("u4")
    checksum: int = field("u4")
    next_free: int = field("i4", 4)  # overlays ``checksum``, which a FREE slot does not need
    length: int = field("u4")
    hold: int = field("u4")


SLOT = dtype_of(Slot)

_STATE_MASK = 0b011
_GUESSED = 0b100
_SPARED = 0b1000
_MATCHED = _CANCELLABLE = 0b10000
_PIN_SHIFT = 5
ONE_PIN = 1 << _PIN_SHIFT
slot_at = accessor(Slot)
_ring_at = array_accessor(np.dtype(np.int32))


class Ledger:
    """The store's counters, most as in ``StoreStats``.

    An evicted block was ``displaced`` by a new block, or ``demoted`` ahead of need. A prefetched
    block is ``guessed`` until it is read (``useful``) or removed unread (``wasted``).
    """

    ALIGNED = True

    free_head: int
    fresh: int  # the slots from here on were never used
    free: int
    free_bytes: int
    kept_bytes: int
    asked_bytes: int  # the room of the largest block that has to wait
    waiting: int
    capacity_bytes: int
    unit_bytes: int
    least_bytes: int
    crowded: int  # blocks for which pins left no hole
    moved_bytes: int
    blocks: int
    bytes: int
    pinned: int
    writing: int
    hits: int
    misses: int
    stored: int
    already_stored: int
    displaced: int
    demoted: int
    deleted: int
    aborted: int
    cancellations: int  # calls of ``cancel_stores``
    refused: int
    policy_faults: int
    next_evicted: int  # the eviction cursor after a policy fault
    guessed: int
    guessed_bytes: int
    useful: int
    useful_bytes: int
    wasted: int
    wasted_bytes: int
    tallies: Address[int]  # the table of ``_tally_kernels``, or NULL
    changed: int  # blocks that were published or withdrawn
    changed_slots: Address[np.int32]  # a ring with the slots of the last ones
    notes: Address[Notes]


LEDGER = dtype_of(Ledger)
RING_SLOTS = 1 << 16

SlotTable = Records[Slot]

_FREE, _PUBLISHED = int(SlotState.FREE), int(SlotState.PUBLISHED)
_MAX_GENERATION = 0xFFFFFFFF
END_OF_LIST = -1


def states(table: NDArray[np.void]) -> NDArray[np.uint32]:
    """``SlotState`` of every slot."""
    held: NDArray[np.uint32] = table["hold"] & np.uint32(_STATE_MASK)
    return held


def pins(table: NDArray[np.void]) -> NDArray[np.uint32]:
    """The pin count of every slot."""
    held: NDArray[np.uint32] = table["hold"] >> np.uint32(_PIN_SHIFT)
    return held


def are_spared(table: NDArray[np.void]) -> NDArray[np.bool_]:
    """Return, for every slot, whether its block is about to become persistent."""
    spared: NDArray[np.bool_] = (table["hold"] & np.uint32(_SPARED)) != 0
    return spared


def new_slot_table(capacity: int) -> NDArray[np.void]:
    """All slots FREE. The pages of slots that are never used take no memory."""
    return np.zeros(capacity, SLOT)


def new_ledger(
    slots: int, capacity_bytes: int, unit_bytes: int, least_bytes: int
) -> NDArray[np.void]:
    """The ledger of an empty store."""
    ledger = np.zeros(1, LEDGER)
    ledger["free_head"], ledger["free"] = END_OF_LIST, slots
    ledger["capacity_bytes"] = ledger["free_bytes"] = capacity_bytes
    ledger["unit_bytes"], ledger["least_bytes"] = unit_bytes, least_bytes
    return ledger


@kernel
def room_for(book: Ledger, length: int) -> int:
    """Return the room that a block of this length takes."""
    return int(max(length + -length % book.unit_bytes, book.least_bytes))


@kernel
def state_of(table: SlotTable, slot: int) -> int:
    check(slot >= 0)  # numba would count -1 from the end
    return int(as_int(table[slot].hold) & _STATE_MASK)


@kernel
def set_state(table: SlotTable, slot: int, state: int) -> None:
    check(0 <= state <= _STATE_MASK)
    row = table[slot]
    row.hold = (as_int(row.hold) & ~_STATE_MASK) | state


@kernel
def pins_of(table: SlotTable, slot: int) -> int:
    return int(as_int(table[slot].hold) >> _PIN_SHIFT)


@kernel
def is_pinned_at(slot_table: Address[Slot], slot: int) -> bool:
    """Return whether a slot is pinned, given the address of the slot table."""
    check(slot >= 0)
    return bool(as_int(slot_at(slot_table, slot).hold) >> _PIN_SHIFT != 0)


@kernel
def take_free(table: SlotTable, ledger: Records[Ledger]) -> int:
    """Take the slot that was freed last, or else a fresh one. The caller sets its state."""
    book = ledger[0]
    check(book.free > 0)
    slot: int = book.free_head
    if slot == END_OF_LIST:
        slot = book.fresh
        book.fresh += 1
    else:
        book.free_head = table[slot].next_free
    book.free -= 1
    check(0 <= slot < book.fresh <= len(table))
    check(table[slot].hold == 0)  # FREE, without a pin or a mark
    check((book.free_head == END_OF_LIST) == (book.free == len(table) - book.fresh))
    return slot


@kernel
def give_free(table: SlotTable, ledger: Records[Ledger], slot: int) -> None:
    """Make ``slot`` FREE and push it onto the free list."""
    book = ledger[0]
    check(slot < book.fresh and slot != book.free_head)
    set_state(table, slot, _FREE)
    row = table[slot]
    row.hold = as_int(row.hold) & ~(_SPARED | _MATCHED)
    check(row.hold == 0)  # no pin is left, and a prefetched block was judged
    row.next_free = book.free_head
    book.free_head = slot
    book.free += 1
    check(book.blocks + book.free <= len(table))


@kernel
def bump_generation(table: SlotTable, slot: int) -> None:
    """The next generation; 0 is skipped, so that it always means "never"."""
    generation = as_int(table[slot].generation)
    table[slot].generation = 1 if generation == _MAX_GENERATION else generation + 1


@kernel
def mark_spared(table: SlotTable, slot: int) -> None:
    check(state_of(table, slot) != _FREE)
    row = table[slot]
    row.hold = as_int(row.hold) | _SPARED


@kernel
def is_spared(table: SlotTable, slot: int) -> bool:
    return bool(as_int(table[slot].hold) & _SPARED != 0)


@kernel
def set_matched(table: SlotTable, slot: int, is_matched: bool) -> bool:
    """Set or clear the mark of a counted use, and return whether the slot had it."""
    check(state_of(table, slot) == _PUBLISHED)
    row = table[slot]
    hold = as_int(row.hold)
    row.hold = hold | _MATCHED if is_matched else hold & ~_MATCHED
    return bool(hold & _MATCHED != 0)


@kernel
def set_cancellable(table: SlotTable, slot: int, is_cancellable: bool) -> bool:
    """Set or clear the mark of a STORE's reserved slot, and return whether the slot had it."""
    check(state_of(table, slot) == SlotState.WRITING.value)
    row = table[slot]
    hold = as_int(row.hold)
    row.hold = hold | _CANCELLABLE if is_cancellable else hold & ~_CANCELLABLE
    return bool(hold & _CANCELLABLE != 0)


@kernel
def note_change(ledger: Records[Ledger], slot: int) -> None:
    """Put a slot that has gained or lost its block into the ring."""
    book = ledger[0]
    _ring_at(book.changed_slots, RING_SLOTS)[book.changed % RING_SLOTS] = slot
    book.changed += 1


@kernel
def mark_guessed(table: SlotTable, ledger: Records[Ledger], slot: int) -> None:
    """Mark the block of a PUBLISHED slot as prefetched."""
    row, book = table[slot], ledger[0]
    check(as_int(row.hold) & (_STATE_MASK | _GUESSED) == _PUBLISHED)
    row.hold = as_int(row.hold) | _GUESSED
    book.guessed += 1
    book.guessed_bytes += as_int(row.length)


@kernel
def judge_guess(table: SlotTable, ledger: Records[Ledger], slot: int, useful: bool) -> None:
    """If the block is marked as prefetched, clear the mark and count it as useful or wasted."""
    row = table[slot]
    if as_int(row.hold) & _GUESSED == 0:
        return
    book, length = ledger[0], as_int(row.length)
    row.hold = as_int(row.hold) & ~_GUESSED
    book.guessed -= 1
    book.guessed_bytes -= length
    check(0 <= book.guessed <= book.guessed_bytes)
    check(book.guessed > 0 or book.guessed_bytes == 0)
    if useful:
        book.useful += 1
        book.useful_bytes += length
    else:
        book.wasted += 1
        book.wasted_bytes += length


@kernel
def add_pin(table: SlotTable, ledger: Records[Ledger], slot: int) -> None:
    check(state_of(table, slot) != _FREE)
    row = table[slot]
    row.hold = as_int(row.hold) + ONE_PIN
    if pins_of(table, slot) == 1:
        ledger[0].pinned += 1
        check(ledger[0].pinned + ledger[0].free <= len(table))


@kernel
def drop_pin(table: SlotTable, ledger: Records[Ledger], slot: int) -> None:
    """Remove one pin from a slot, which must be pinned."""
    check(pins_of(table, slot) > 0)
    row = table[slot]
    row.hold = as_int(row.hold) - ONE_PIN
    if pins_of(table, slot) == 0:
        ledger[0].pinned -= 1
        check(ledger[0].pinned >= 0)


@kernel
def move_state(table: SlotTable, slots: SlotArray, source: int, target: int) -> int:
    """Move all ``slots`` from state ``source`` to ``target``, or none of them. Return -1, or the
    position of the first slot that is out of range, in another state, or listed twice."""
    for i in range(len(slots)):
        slot = slots[i]
        if not 0 <= slot < len(table) or state_of(table, slot) != source:
            for j in range(i):
                set_state(table, slots[j], source)
            return i
        set_state(table, slot, target)
    return -1
