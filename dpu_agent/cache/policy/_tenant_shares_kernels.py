"""Tenant shares: forwards each call to an owner's policy, and picks the owner that must evict.

A call goes to the policy of the slot's owner, or of the owner being served. The owner furthest
above its share evicts; an owner within its share never evicts for one above. Shares are in the
store's units. A block counts from its reservation until it is removed or chosen for demotion,
because many blocks can be in transit at once.
"""

from __future__ import annotations

import math

from dpu_agent.cache._slot_kernels import Slot
from dpu_agent.cache.policy import base
from dpu_agent.cache.records import record_type
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import record_accessor
from kvlane.kernels.native.records import Address
from kvlane.limits import MAX_TENANT_SHARES

MAX_OWNERS = MAX_TENANT_SHARES + 1
_ROUNDING = 1e-6

SHARES = record_type(i8="owners owner_count slots capacity units serving wanted")
"""Both tables, the units of the tier and of its blocks, the served owner and what it wants."""

OWNER = record_type(i8=" ".join(base.FORWARDED_CALLS) + " entitled counted blocks units evicted")
"""An owner's ``PolicyCalls``, the units of its share, the units that count towards the share, its
published blocks and their units, and its evictions so far."""

SLOT = record_type(i4="units", i1="owner is_leaving")

shares_at = record_accessor(SHARES)
owner_at = record_accessor(OWNER)
slot_at = record_accessor(SLOT)


def serving(context: int, owner: int, _second: int, _third: int) -> int:
    shares_at(context, 0).serving = owner
    return 0


@kernel
def _served(context: int) -> int:
    """Return the row of the owner being served; ``ANYBODY`` when the agent itself makes room."""
    state = shares_at(context, 0)
    return int(max(as_int(state.serving), 0))


@kernel
def _owner_of(context: int, slot: int) -> int:
    return int(slot_at(shares_at(context, 0).slots, slot).owner)


@kernel
def _units_of(context: int, slot: int) -> int:
    return int(as_int(slot_at(shares_at(context, 0).slots, slot).units))


@kernel
def _count(context: int, slot: int, sign: int) -> None:
    owner = owner_at(shares_at(context, 0).owners, _owner_of(context, slot))
    owner.counted += sign * _units_of(context, slot)


@kernel
def _count_published(context: int, slot: int, sign: int) -> None:
    state = shares_at(context, 0)
    owner = owner_at(state.owners, _owner_of(context, slot))
    state.units += sign * _units_of(context, slot)
    owner.units += sign * _units_of(context, slot)
    owner.blocks += sign


@kernel
def _set_leaving(context: int, slot: int, is_leaving: int) -> None:
    """Mark or unmark a block as being demoted. A marked block does not count for its owner."""
    record = slot_at(shares_at(context, 0).slots, slot)
    if record.is_leaving != is_leaving:
        record.is_leaving = is_leaving
        _count(context, slot, -1 if is_leaving else 1)


def moving(context: int, slot: int, what: int, units: int) -> int:
    record = slot_at(shares_at(context, 0).slots, slot)
    if what == base.SHORTENED:
        _count(context, slot, -1)
        _count_published(context, slot, -1)
        record.units = max(units, 1)
        _count(context, slot, 1)
        _count_published(context, slot, 1)
    elif what in (base.BEGUN, base.TRIMMED):
        if what == base.BEGUN:
            record.owner = _served(context)
        else:
            _count(context, slot, -1)
        record.units = max(units, 1)
        _count(context, slot, 1)
    elif what == base.GIVEN_UP:
        _count(context, slot, -1)
    elif what in (base.LEAVING, base.STAYING):
        _set_leaving(context, slot, 1 if what == base.LEAVING else 0)
    elif what == base.FOLLOWS and _owner_of(context, units) != record.owner:
        return 0
    owner = owner_at(shares_at(context, 0).owners, _owner_of(context, slot))
    if owner.moving == base.NOT_INTERESTED:
        return 0
    return int(call(owner.moving, owner.context, slot, what, units))


def inserted(context: int, slot: int, key: int, now: int) -> int:
    state = shares_at(context, 0)
    owner = owner_at(state.owners, _owner_of(context, slot))
    _count_published(context, slot, 1)
    return int(call(owner.inserted, owner.context, slot, key, now))


def touched(context: int, slot: int, now: int, _third: int) -> int:
    owner = owner_at(shares_at(context, 0).owners, _owner_of(context, slot))
    return int(call(owner.touched, owner.context, slot, now, 0))


def removed(context: int, slot: int, evicted: int, _third: int) -> int:
    state = shares_at(context, 0)
    owner = owner_at(state.owners, _owner_of(context, slot))
    _set_leaving(context, slot, 0)
    _count(context, slot, -1)
    _count_published(context, slot, -1)
    owner.evicted += evicted
    return int(call(owner.removed, owner.context, slot, evicted, 0))


def missed(context: int, key: int, units: int, _third: int) -> int:
    """Forward the miss, but overrule the policy's refusal until the whole tier is full."""
    state = shares_at(context, 0)
    owner = owner_at(state.owners, _served(context))
    answer: int = call(owner.missed, owner.context, key, 0, 0)
    if answer == base.NOT_WORTH_A_SLOT and state.units + max(units, 1) <= state.capacity:
        return 0
    return answer


@kernel
def _wanted(context: int, row: int) -> int:
    """Return the units that count for an owner, with those that it is asking for."""
    state = shares_at(context, 0)
    return int(owner_at(state.owners, row).counted + (state.wanted if row == state.serving else 0))


@kernel
def _is_above(context: int, row: int) -> bool:
    """Whether an owner has more than its share, or asks for more."""
    entitled = owner_at(shares_at(context, 0).owners, row).entitled
    return bool(_wanted(context, row) > entitled)


@kernel
def _is_for_one_beyond(context: int) -> bool:
    """Return whether the served owner is above its share; if none is served, whether any is."""
    state = shares_at(context, 0)
    if state.serving >= 0:
        return bool(_is_above(context, _served(context)))
    above = 0
    for row in range(state.owner_count):
        above += 1 if _is_above(context, row) else 0
    return above > 0


@kernel
def _excess(context: int, row: int) -> float:
    """Return an owner's units as a multiple of its share."""
    entitled = as_int(owner_at(shares_at(context, 0).owners, row).entitled)
    wanted = _wanted(context, row)
    if entitled == 0:
        return math.inf if wanted > 0 else 0.0
    return float(wanted / entitled)


@kernel
def _next_to_give(context: int, tried: int) -> int:
    """Return the owner furthest above its share, or -1. Skip owners without blocks and owners in
    the bit mask ``tried``. A tie goes to the served owner, else to the first."""
    state = shares_at(context, 0)
    furthest, most = -1, 0.0
    for row in range(state.owner_count):
        if (tried >> row) & 1 or owner_at(state.owners, row).blocks == 0:
            continue
        excess = _excess(context, row)
        if furthest < 0 or excess > most or (excess == most and row == state.serving):
            furthest, most = row, excess
    return furthest


def victim(context: int, slot_table: Address[Slot], units: int, _third: int) -> int:
    state = shares_at(context, 0)
    state.wanted = max(units, 1)
    is_for_one_beyond = _is_for_one_beyond(context)
    tried = 0
    while True:
        row = _next_to_give(context, tried)
        # If owners above their share have only pinned or unpublished blocks, the caller waits.
        if row < 0 or (is_for_one_beyond and not _is_above(context, row)):
            return base.NO_VICTIM
        owner = owner_at(state.owners, row)
        slot = int(call(owner.victim, owner.context, slot_table, 0, 0))
        if slot != base.NO_VICTIM:
            return slot
        tried |= 1 << row


def asked(context: int, keys: Address[int], count: int, now: int) -> int:
    owner = owner_at(shares_at(context, 0).owners, _served(context))
    if owner.asked == base.NOT_INTERESTED:
        return 0
    return int(call(owner.asked, owner.context, keys, count, now))


def planned(context: int, _blocks: int, units: int, _third: int) -> int:
    """Tell the served owner how many of its own blocks its share holds."""
    owner = owner_at(shares_at(context, 0).owners, _served(context))
    if owner.planned == base.NOT_INTERESTED:
        return 0
    blocks = int(owner.entitled * ((owner.blocks + 1) / (owner.units + units)) + _ROUNDING)
    return int(call(owner.planned, owner.context, max(blocks, 1), units, 0))
