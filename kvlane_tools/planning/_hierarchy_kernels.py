"""Serve one request from simulated tiers, using the agent's policies and rules.

A request uses its blocks in every tier, the last one first. It promotes its longest stored prefix
to the top tier and stores its other blocks there, each behind its predecessor.
``tiers.movers._rule_kernels`` makes the decisions, and this module carries them out on tables.

The model differs from an agent: moves take no time, nothing is pinned, promotion skips middle
tiers, and a block that a policy refuses is offered to the next tier.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.policy.base import FOLLOWS, NOT_INTERESTED, NOT_WORTH_A_SLOT, RENEWED
from dpu_agent.tiers.movers import _rule_kernels as rules
from dpu_agent.tiers.ssd._budget_kernels import charge, note_chain, rank_of, written_share
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import keep, words_at
from kvlane_tools.planning import _log_kernels as logs
from kvlane_tools.planning._tier_state_kernels import (
    NONE,
    block_at,
    counts_at,
    hierarchy_at,
    slots_of,
    small_at,
    tier_at,
    totals_at,
)

_victims_needed, _victim_fate = kernel(rules.victims_needed), kernel(rules.victim_fate)
should_promote = kernel(rules.should_promote)
_COVERED = -2
"""Returned instead of a tier number when the block has a copy there already."""


@kernel
def _key_of(state: int, block: int) -> int:
    hierarchy = hierarchy_at(state, 0)
    return int(words_at(hierarchy.keys, hierarchy.block_count)[block])


@kernel
def highest_tier(state: int, block: int) -> int:
    """Return the highest tier that has a block, or ``NONE``."""
    hierarchy = hierarchy_at(state, 0)
    slots = slots_of(hierarchy.blocks, block)
    for tier in range(hierarchy.tier_count):
        if slots[tier] >= 0:
            return tier
    return NONE


@kernel
def _count_child(state: int, block: int, by: int) -> None:
    """Adjust the count of stored successors in the block's parent."""
    blocks = hierarchy_at(state, 0).blocks
    parent = as_int(block_at(blocks, block).parent)
    if parent >= 0:
        block_at(blocks, parent).children += by


@kernel
def _put(state: int, tier: int, block: int, slot: int, now: int) -> None:
    hierarchy = hierarchy_at(state, 0)
    row = tier_at(hierarchy.tiers, tier)
    slots_of(hierarchy.blocks, block)[tier] = slot
    small_at(row.block_in, row.capacity)[slot] = block
    call(row.inserted, row.context, slot, _key_of(state, block), now)
    if row.log:
        logs.append(row.log, slot, logs.NEW)
    if row.budget:
        charge(row.budget, 1)
    record = block_at(hierarchy.blocks, block)
    record.copies += 1
    if record.copies == 1:
        _count_child(state, block, 1)


@kernel
def _protect_again(state: int, tier: int, block: int, now: int) -> bool:
    """Return an unprotected block to its policy; return False if it is protected already."""
    hierarchy = hierarchy_at(state, 0)
    row = tier_at(hierarchy.tiers, tier)
    slot = as_int(slots_of(hierarchy.blocks, block)[tier])
    if not logs.is_unprotected(row.log, slot):
        return False
    logs.count_unprotected(row.log, slot, -1)
    key = _key_of(state, block)
    call(row.missed, row.context, key, 0, 0)
    call(row.inserted, row.context, slot, key, now)
    return True


@kernel
def _remove(state: int, tier: int, block: int, evicted: int) -> int:
    """Remove a block from a tier and return its slot, which the caller must reuse or free."""
    hierarchy = hierarchy_at(state, 0)
    row = tier_at(hierarchy.tiers, tier)
    slots = slots_of(hierarchy.blocks, block)
    slot = as_int(slots[tier])
    if not logs.is_unprotected(row.log, slot):
        call(row.removed, row.context, slot, evicted, 0)
    slots[tier] = NONE
    if evicted and tier + 1 < hierarchy.tier_count and slots[tier + 1] >= 0:
        below = tier_at(hierarchy.tiers, tier + 1)
        is_protected = not logs.is_unprotected(below.log, as_int(slots[tier + 1]))
        if is_protected and below.moving != NOT_INTERESTED:
            call(below.moving, below.context, as_int(slots[tier + 1]), RENEWED, 0)
    record = block_at(hierarchy.blocks, block)
    record.copies -= 1
    if record.copies == 0:
        _count_child(state, block, -1)
    if tier == 0 and record.is_guess != 0:
        record.is_guess = 0
        totals_at(hierarchy.totals, 0).prefetch_wasted += 1
    return int(slot)


@kernel
def _admitting_tier(state: int, block: int, first: int, end: int, now: int) -> int:
    """Return the highest tier in a range that admits a block, ``NONE``, or ``_COVERED``."""
    hierarchy = hierarchy_at(state, 0)
    slots = slots_of(hierarchy.blocks, block)
    for tier in range(first, end):
        if slots[tier] >= 0:
            return _COVERED
        row = tier_at(hierarchy.tiers, tier)
        key = _key_of(state, block)
        if row.budget and rank_of(row.budget, key) >= written_share(row.budget, now):
            counts_at(hierarchy.counts, tier).skipped += 1
        elif call(row.missed, row.context, key, 0, 0) != NOT_WORTH_A_SLOT:
            return tier
        else:
            counts_at(hierarchy.counts, tier).passed_by += 1
    return NONE


@kernel
def _count_drop(state: int, block: int) -> None:
    """Count an evicted block as dropped unless another tier has it."""
    hierarchy = hierarchy_at(state, 0)
    record = block_at(hierarchy.blocks, block)
    if record.copies != 0:
        return
    totals = totals_at(hierarchy.totals, 0)
    totals.dropped += 1
    totals.unread += 1 if record.is_read == 0 else 0
    totals.orphaning += 1 if record.children > 0 else 0
    record.is_read = 0


@kernel
def _take_free(state: int, tier: int) -> int:
    row = tier_at(hierarchy_at(state, 0).tiers, tier)
    row.free -= 1
    return int(as_int(small_at(row.free_slots, row.capacity)[row.free]))


@kernel
def _is_full(state: int, tier: int) -> bool:
    row = tier_at(hierarchy_at(state, 0).tiers, tier)
    return logs.lacks_room(row.log) if row.log else _victims_needed(1, row.free, 0) > 0


@kernel
def _victim(state: int, tier: int) -> int:
    """Return the block that the tier's policy would evict, or ``NONE`` if it chooses none."""
    row = tier_at(hierarchy_at(state, 0).tiers, tier)
    slot = call(row.victim, row.context, row.slot_table, 0, 0)
    if not 0 <= slot < row.capacity:
        return NONE
    return int(as_int(small_at(row.block_in, row.capacity)[slot]))


@kernel
def _reclaim(state: int, tier: int, segment: int) -> None:
    """Evict a segment's unprotected blocks, and copy the others."""
    hierarchy = hierarchy_at(state, 0)
    row = tier_at(hierarchy.tiers, tier)
    for member in logs.free_segment(row.log, segment):
        slot = as_int(member)
        if logs.is_unprotected(row.log, slot):
            block = as_int(small_at(row.block_in, row.capacity)[slot])
            _free_slot(state, tier, block)
            _count_drop(state, block)
            continue
        logs.append(row.log, slot, logs.COPIED)
        counts_at(hierarchy.counts, tier).copied += 1
        if row.budget:
            charge(row.budget, 1)


@kernel
def _make_log_room(state: int, tier: int) -> bool:
    """Unprotect and reclaim for one new block, if the tier has a log; False if its policy fails."""
    row = tier_at(hierarchy_at(state, 0).tiers, tier)
    while row.log and (logs.protects_too_much(row.log) or logs.lacks_room(row.log)):
        segment = NONE if logs.protects_too_much(row.log) else logs.best_segment(row.log)
        if segment != NONE:
            _reclaim(state, tier, segment)
            continue
        slot = call(row.victim, row.context, row.slot_table, 0, 0)
        if not 0 <= slot < row.capacity:
            return False
        call(row.removed, row.context, slot, 1, 0)
        logs.count_unprotected(row.log, slot, 1)
    return True


@kernel
def _insert(state: int, target: int, arriving: int, now: int) -> bool:
    """Insert a block and demote victims down the tiers; return False if a policy fails."""
    hierarchy = hierarchy_at(state, 0)
    tier, block = target, arriving
    while tier_at(hierarchy.tiers, tier).log == 0 and _is_full(state, tier):
        victim = _victim(state, tier)
        if victim == NONE:
            return False
        _put(state, tier, block, _remove(state, tier, victim, 1), now)
        tier, block = _admitting_tier(state, victim, tier + 1, hierarchy.tier_count, now), victim
        if _victim_fate(tier == _COVERED, tier >= 0, False) != rules.DEMOTE:
            _count_drop(state, victim)
            return True
        counts_at(hierarchy.counts, tier).demoted += 1
    if not _make_log_room(state, tier):
        return False
    _put(state, tier, block, _take_free(state, tier), now)
    return True


@kernel
def _use(state: int, chain: NDArray[np.int64], now: int) -> None:
    hierarchy = hierarchy_at(state, 0)
    for block in chain[::-1]:
        slots = slots_of(hierarchy.blocks, block)
        for tier in range(hierarchy.tier_count):
            if slots[tier] >= 0 and not _protect_again(state, tier, block, now):
                row = tier_at(hierarchy.tiers, tier)
                call(row.touched, row.context, as_int(slots[tier]), now, 0)


@kernel
def _follow(state: int, block: int, earlier: NDArray[np.int64]) -> None:
    """Put a new block of the top tier behind the last of the ``earlier`` ones that is there."""
    hierarchy = hierarchy_at(state, 0)
    row = tier_at(hierarchy.tiers, 0)
    slot = as_int(slots_of(hierarchy.blocks, block)[0])
    if slot < 0 or row.moving == NOT_INTERESTED:
        return
    for other in earlier[::-1]:
        parent = as_int(slots_of(hierarchy.blocks, other)[0])
        if parent >= 0 and parent != slot:
            call(row.moving, row.context, slot, FOLLOWS, parent)
            return


@kernel
def _free_slot(state: int, tier: int, block: int) -> None:
    """Free the slot of a block that is being promoted, or whose segment is reclaimed."""
    slot = _remove(state, tier, block, 0)
    row = tier_at(hierarchy_at(state, 0).tiers, tier)
    small_at(row.free_slots, row.capacity)[row.free] = slot
    row.free += 1


@kernel
def _promote_or_store(state: int, block: int, found: int, is_read: bool, now: int) -> bool:
    """Promote or store a block into the highest tier that admits it; False if a policy fails."""
    hierarchy = hierarchy_at(state, 0)
    end = found if found >= 0 else hierarchy.tier_count
    target = _admitting_tier(state, block, 0, end, now)
    if found >= 0 and target >= 0 and tier_at(hierarchy.tiers, found).keeps_copies == 0:
        _free_slot(state, found, block)
    if target < 0:
        totals_at(hierarchy.totals, 0).refused += 1 if found < 0 else 0
        return True
    if is_read:
        counts_at(hierarchy.counts, found).promoted += 1
    else:
        counts_at(hierarchy.counts, target).stored += 1
    return bool(_insert(state, target, block, now))


@kernel
def _slot_for_prefetch(state: int, now: int) -> int:
    """Return a slot of the top tier, or ``NONE`` if the victim stays for lack of room below."""
    hierarchy = hierarchy_at(state, 0)
    if not _is_full(state, 0):
        return int(_take_free(state, 0))
    victim = _victim(state, 0)
    if victim == NONE:
        return NONE
    has_copy = block_at(hierarchy.blocks, victim).copies > 1
    target = NONE if has_copy else _admitting_tier(state, victim, 1, hierarchy.tier_count, now)
    fate = _victim_fate(has_copy, target >= 0 and not _is_full(state, target), True)
    if fate == rules.STAY:
        return NONE
    slot = _remove(state, 0, victim, 1)
    if fate == rules.DEMOTE:
        counts_at(hierarchy.counts, target).demoted += 1
        _put(state, target, victim, _take_free(state, target), now)
    else:
        _count_drop(state, victim)
    return int(slot)


@kernel
def prefetch_block(state: int, block: int, found: int, now: int) -> bool:
    """Prefetch a block; return False if the policy refuses it or another block would be lost."""
    hierarchy = hierarchy_at(state, 0)
    if _admitting_tier(state, block, 0, 1, now) != 0:
        return False
    slot = _slot_for_prefetch(state, now)
    if slot == NONE:
        return False
    # Do not touch the block: the policy must learn only from real requests.
    if tier_at(hierarchy.tiers, found).keeps_copies == 0:
        _free_slot(state, found, block)
    counts_at(hierarchy.counts, found).promoted += 1
    _put(state, 0, block, slot, now)
    block_at(hierarchy.blocks, block).is_guess = 1
    totals_at(hierarchy.totals, 0).prefetched += 1
    return True


@kernel
def learn_chain(state: int, chain: NDArray[np.int64], request: int) -> None:
    """Record each block's predecessor in the chain."""
    blocks = hierarchy_at(state, 0).blocks
    before = NONE
    for block in chain:
        record = block_at(blocks, block)
        # Skip repeats within a request, which would create a cycle.
        if record.asked_in != request:
            record.asked_in = request
            if record.parent != before:
                if record.copies > 0:
                    _count_child(state, block, -1)
                record.parent = before
                if record.copies > 0:
                    _count_child(state, block, 1)
        before = block


@kernel
def _announce(state: int, chain: NDArray[np.int64], now: int) -> int:
    """Report a request's chain to the policies that want it, and to write budgets."""
    hierarchy = hierarchy_at(state, 0)
    keys = words_at(hierarchy.keys, hierarchy.block_count)[chain]
    for tier in range(hierarchy.tier_count):
        row = tier_at(hierarchy.tiers, tier)
        if row.asked != NOT_INTERESTED:
            call(row.asked, row.context, int(keys.ctypes.data), len(keys), now)
        if row.budget:
            note_chain(row.budget, keys)
    keep(keys)
    return len(chain)


@kernel
def _match(state: int, chain: NDArray[np.int64], served: NDArray[np.int32]) -> int:
    """Count the hits of the stored prefix by tier, and return its length."""
    hierarchy = hierarchy_at(state, 0)
    for place in range(len(chain)):
        tier = highest_tier(state, chain[place])
        if tier < 0:
            return place
        served[tier] += 1
        counts_at(hierarchy.counts, tier).hits += 1
        record = block_at(hierarchy.blocks, chain[place])
        record.is_read = 1
        if record.is_guess != 0:
            record.is_guess = 0
            totals_at(hierarchy.totals, 0).prefetch_useful += 1
    return len(chain)


@kernel
def serve(state: int, chain: NDArray[np.int64], served: NDArray[np.int32], now: int) -> bool:
    """Serve a request and add its prefix hits by tier to ``served``; False if a policy fails."""
    _announce(state, chain, now)
    _use(state, chain, now)
    matched = _match(state, chain, served)
    totals = totals_at(hierarchy_at(state, 0).totals, 0)
    totals.asked += len(chain)
    for place in range(len(chain)):
        block = chain[place]
        tier = highest_tier(state, block)
        if place >= matched and tier >= 0:
            # The block is stored, but the engine recomputes everything after a gap.
            totals.stranded += 1
        if tier >= 0 and not should_promote(tier == 0, tier > 0):
            continue
        # A matched block that this request has since evicted is stored again.
        is_read = place < matched and tier > 0
        if not _promote_or_store(state, block, tier, is_read, now):
            return False
        _follow(state, block, chain[:place])
    return True
