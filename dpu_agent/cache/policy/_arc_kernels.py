"""ARC (Megiddo and Modha, FAST 2003): two lists whose balance is learnt from their ghosts.

Blocks used once are in ONCE (the paper's T1), the others in OFTEN (T2); the ghosts of each are
FIRST (B1) and SECOND (B2). ``target`` is the size that ONCE should have (the paper's p).
"""

from __future__ import annotations

import numpy as np

from dpu_agent.cache.policy import _ghost_kernels as ghosts
from dpu_agent.cache.policy._list_kernels import append, oldest_unpinned, unlink
from dpu_agent.cache.policy.base import NO_VICTIM
from dpu_agent.cache.records import record_type
from kvlane.jit import kernel
from kvlane.native.rawmem import record_accessor

ONCE, OFTEN = 0, 1
LISTS = 2
STATE = record_type(
    i8="links slots ghosts head capacity once often missed_in unremembered", f8="target"
)
"""``head`` is the row of the first list among the links. ``once`` and ``often`` are sizes.
``missed_in`` is the list of the latest missed key's ghost, and ``unremembered`` a chosen slot that
is to leave no ghost."""
SLOT = record_type(i8="key list")
_state_at = record_accessor(STATE)
_slot_at = record_accessor(SLOT)


@kernel
def _add(context: int, slot: int, which: int) -> None:
    state = _state_at(context, 0)
    _slot_at(state.slots, slot).list = which
    append(state.links, state.head + which, slot)
    if which == ONCE:
        state.once += 1
    else:
        state.often += 1


@kernel
def _drop(context: int, slot: int) -> int:
    """Unlink a slot, and return the list that it was in."""
    state = _state_at(context, 0)
    unlink(state.links, slot)
    which = int(_slot_at(state.slots, slot).list)
    if which == ONCE:
        state.once -= 1
    else:
        state.often -= 1
    return which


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


def removed(context: int, slot: int, evicted: int, _unused: int) -> int:
    state = _state_at(context, 0)
    which = _drop(context, slot)
    if evicted and slot != state.unremembered:
        _keep_within_bounds(context)
        key = np.int64(_slot_at(state.slots, slot).key)
        ghosts.remember(state.ghosts, ghosts.FIRST if which == ONCE else ghosts.SECOND, key, 0)
    state.unremembered = NO_VICTIM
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
def _replaced(context: int, slot_table: int) -> int:
    """Return the oldest unpinned slot of the list above its target, else of the other list."""
    state = _state_at(context, 0)
    is_at_target = state.once == state.target and state.missed_in == ghosts.SECOND
    preferred = ONCE if state.once > state.target or is_at_target else OFTEN
    head = np.int64(state.head)
    slot = oldest_unpinned(state.links, head + preferred, slot_table)
    if slot == NO_VICTIM:
        slot = oldest_unpinned(state.links, head + 1 - preferred, slot_table)
    return slot


def victim(context: int, slot_table: int, _second: int, _third: int) -> int:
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
