"""CLOCK with a read counter that the hand lowers faster for older blocks.

The counter is that of generalized CLOCK (Smith, ACM TODS 1978). The hand checks a block's age as in
WSClock (Carr and Hennessy, SOSP 1981). Age counts the writes since the block's own, and one
generation is as many writes as there are slots. From a block that is n generations old the hand
subtracts one read, and one more for each doubling of n.
"""

from __future__ import annotations

from dpu_agent.cache._slot_kernels import Slot, is_pinned_at
from dpu_agent.cache.policy._list_kernels import append, oldest, unlink
from dpu_agent.cache.policy.base import NO_VICTIM
from dpu_agent.cache.records import record_type
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.rawmem import record_accessor
from kvlane.kernels.native.records import Address

STATE = record_type(i8="links slots head capacity blocks writes max_reads")
"""``blocks`` is the length of the list, and ``writes`` counts all insertions."""
SLOT = record_type(i8="reads written_at")
_state_at = record_accessor(STATE)
_slot_at = record_accessor(SLOT)


def inserted(context: int, slot: int, _key: int, _now: int) -> int:
    state = _state_at(context, 0)
    record = _slot_at(state.slots, slot)
    record.reads = 0
    record.written_at = state.writes
    append(state.links, state.head, slot)
    state.writes += 1
    state.blocks += 1
    return 0


def touched(context: int, slot: int, _now: int, _unused: int) -> int:
    state = _state_at(context, 0)
    record = _slot_at(state.slots, slot)
    if record.reads < state.max_reads:
        record.reads += 1
    return 0


def removed(context: int, slot: int, _evicted: int, _unused: int) -> int:
    state = _state_at(context, 0)
    unlink(state.links, slot)
    state.blocks -= 1
    return 0


@kernel
def _price(context: int, written_at: int) -> int:
    """Reads that the hand takes from a block: one, and one for each doubling of its age."""
    state = _state_at(context, 0)
    generations = (state.writes - written_at) // state.capacity
    price = 1
    while generations > 1:
        generations >>= 1
        price += 1
    return price


def victim(context: int, slot_table: Address[Slot], _second: int, _third: int) -> int:
    state = _state_at(context, 0)
    # After max_reads rounds all counters are used up, so one more round finds any unpinned slot.
    for _ in range((state.max_reads + 1) * state.blocks):
        slot = oldest(state.links, state.head)
        record = _slot_at(state.slots, slot)
        if is_pinned_at(slot_table, slot):
            pass
        elif record.reads <= 0:
            return slot
        else:
            record.reads -= _price(context, as_int(record.written_at))
        unlink(state.links, slot)
        append(state.links, state.head, slot)
    return NO_VICTIM


def planned(context: int, blocks: int, _units: int, _third: int) -> int:
    _state_at(context, 0).capacity = blocks
    return 0
