"""ARC (Megiddo and Modha, FAST 2003): two lists whose balance is learnt from their ghosts.

Blocks used once are in ONCE (the paper's T1), the others in OFTEN (T2); the ghosts of each are
FIRST (B1) and SECOND (B2). ``target`` is the size that ONCE should have (the paper's p).
"""

from __future__ import annotations

from dpu_agent.cache._slot_kernels import Slot
from dpu_agent.cache.policy import _ghost_kernels as ghosts
from dpu_agent.cache.policy._list_kernels import append, move_before, oldest_unpinned, unlink
from dpu_agent.cache.policy.base import FOLLOWS, LEAVING, NO_VICTIM, STAYING
from dpu_agent.cache.records import record_type
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.rawmem import record_accessor
from kvlane.kernels.native.records import Address

ONCE, OFTEN = 0, 1
LISTS = 2
STATE = record_type(
    i8="links slots ghosts head capacity once often missed_in unremembered", f8="target"
)
"""``head`` is the row of the first list among the links. ``once`` and ``often`` are sizes.
``missed_in`` is the list of the latest missed key's ghost, and ``unremembered`` a chosen slot that
is to leave no ghost."""
SLOT = record_type(i8="key", i4="list is_leaving")
"""A leaving block keeps its place in its list. It counts in no size, and has its ghost already."""
_state_at = record_accessor(STATE)
_slot_at = record_accessor(SLOT)


@kernel
def _count(context: int, slot: int, change: int) -> None:
    state = _state_at(context, 0)
    if _slot_at(state.slots, slot).list == ONCE:
        state.once += change
    else:
        state.often += change


@kernel
def _add(context: int, slot: int, which: int) -> None:
    state = _state_at(context, 0)
    record = _slot_at(state.slots, slot)
    record.list = which
    record.is_leaving = 0
    append(state.links, state.head + which, slot)
    _count(context, slot, 1)


@kernel
def _stay(context: int, slot: int) -> None:
    """Count a leaving block again, and take its ghost back."""
    state = _state_at(context, 0)
    record = _slot_at(state.slots, slot)
    if record.is_leaving:
        record.is_leaving = 0
        ghosts.take(state.ghosts, as_int(record.key))
        _count(context, slot, 1)


@kernel
def _drop(context: int, slot: int) -> None:
    """Unlink a slot, and leave no ghost."""
    _stay(context, slot)
    unlink(_state_at(context, 0).links, slot)
    _count(context, slot, -1)


def inserted(context: int, slot: int, key: int, _now: int) -> int:
    state = _state_at(context, 0)
    _slot_at(state.slots, slot).key = key
    _add(context, slot, ONCE if ghosts.take(state.ghosts, key) == ghosts.ABSENT else OFTEN)
    return 0


def touched(context: int, slot: int, _now: int, _unused: int) -> int:
    _drop(context, slot)
    _add(context, slot, OFTEN)
    return 0


@kernel
def _keep_within_bounds(context: int) -> None:
    """Make room for one more ghost. The paper's rules assume that each eviction follows a miss, so
    they do not bound the ghosts when blocks are demoted or evicted for another tenant."""
    state = _state_at(context, 0)
    first, second = (
        ghosts.count_in(state.ghosts, ghosts.FIRST),
        ghosts.count_in(state.ghosts, ghosts.SECOND),
    )
    if first + second >= 2 * state.capacity:
        ghosts.forget_oldest(state.ghosts, ghosts.FIRST if first > second else ghosts.SECOND)


@kernel
def _leave(context: int, slot: int) -> None:
    """Count a block as evicted."""
    state = _state_at(context, 0)
    record = _slot_at(state.slots, slot)
    if record.is_leaving:
        return
    record.is_leaving = 1
    _count(context, slot, -1)
    if slot != state.unremembered:
        _keep_within_bounds(context)
        which = ghosts.FIRST if record.list == ONCE else ghosts.SECOND
        ghosts.remember(state.ghosts, which, as_int(record.key), 0)


def removed(context: int, slot: int, evicted: int, _unused: int) -> int:
    state = _state_at(context, 0)
    if evicted:
        _leave(context, slot)
        unlink(state.links, slot)
    else:
        _drop(context, slot)
    state.unremembered = NO_VICTIM
    return 0


def moving(context: int, slot: int, what: int, parent: int) -> int:
    state = _state_at(context, 0)
    if what == LEAVING:
        _leave(context, slot)
    elif what == STAYING:
        _stay(context, slot)
    elif what == FOLLOWS and _slot_at(state.slots, slot).list == _slot_at(state.slots, parent).list:
        move_before(state.links, slot, parent)
    return 0


def missed(context: int, key: int, _second: int, _third: int) -> int:
    """If the key has a ghost, shift ``target`` in favour of the list that evicted the key."""
    state = _state_at(context, 0)
    first, second = (
        ghosts.count_in(state.ghosts, ghosts.FIRST),
        ghosts.count_in(state.ghosts, ghosts.SECOND),
    )
    state.missed_in = ghosts.claim(state.ghosts, key)
    if state.missed_in == ghosts.FIRST:
        state.target = min(state.target + max(second / first, 1.0), float(state.capacity))
    elif state.missed_in == ghosts.SECOND:
        state.target = max(state.target - max(first / second, 1.0), 0.0)
    return 0


@kernel
def _replaced(context: int, slot_table: Address[Slot]) -> int:
    """Return the oldest unpinned slot of the list above its target, else of the other list."""
    state = _state_at(context, 0)
    is_at_target = state.once == state.target and state.missed_in == ghosts.SECOND
    preferred = ONCE if state.once > state.target or is_at_target else OFTEN
    head = as_int(state.head)
    slot = oldest_unpinned(state.links, head + preferred, slot_table)
    if slot == NO_VICTIM:
        slot = oldest_unpinned(state.links, head + 1 - preferred, slot_table)
    return slot


def victim(context: int, slot_table: Address[Slot], _second: int, _third: int) -> int:
    state = _state_at(context, 0)
    if state.missed_in == ghosts.ABSENT:
        first = ghosts.count_in(state.ghosts, ghosts.FIRST)
        second = ghosts.count_in(state.ghosts, ghosts.SECOND)
        if state.once + first >= state.capacity:
            if first == 0:
                slot = oldest_unpinned(state.links, state.head + ONCE, slot_table)
                state.unremembered = slot
                return slot if slot != NO_VICTIM else _replaced(context, slot_table)
            ghosts.forget_oldest(state.ghosts, ghosts.FIRST)
        elif state.once + state.often + first + second >= 2 * state.capacity:
            ghosts.forget_oldest(state.ghosts, ghosts.SECOND)
    return _replaced(context, slot_table)


def planned(context: int, blocks: int, _units: int, _third: int) -> int:
    state = _state_at(context, 0)
    state.capacity = ghosts.keep_ghosts(state.ghosts, 2 * blocks) // 2
    state.target = min(state.target, float(state.capacity))
    return 0
