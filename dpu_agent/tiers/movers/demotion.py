"""Demotion: copying blocks to the lower tier, to free their room or to make them persistent.

When the free room falls below the reserve, the policy's victims are copied down and then evicted. A
STORE that outruns this waits. Persistent blocks are copied the same way but stay.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import compress, repeat
from operator import is_

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.mappings import remove_keys
from dpu_agent.base.rate_limiter import RateLimiter
from dpu_agent.cache._demotion_kernels import (
    Victims,
    are_there,
    choose_victims,
    describe,
    evict_unspared,
    hold,
)
from dpu_agent.cache._use_kernels import renew_copies
from dpu_agent.cache.index import key_words
from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.segments.layout import EntryFlags
from dpu_agent.segments.record_batch import RecordBatch
from dpu_agent.segments.requests import Completion, ItemStatus
from dpu_agent.tiers.lower_tier import Held, Mask, WrittenBlocks, key_rows
from dpu_agent.tiers.movers import _rule_kernels as rules
from dpu_agent.tiers.movers.eviction import TierPair, keys_of, select
from dpu_agent.tiers.movers.room_goal import RoomGoal
from dpu_agent.tiers.ssd.write_budget import WriteBudget
from kvlane.capsule import KeyArray
from kvlane.keys import key_names

_BATCHES_UNDER_WAY = 4
_MOST_DEPARTURES = 64
_TRIED_WHILE_REFUSED = 64
_FULL_TIER_TIMEOUT_NS = 5_000_000_000
"""Refused writes fail after this long without progress. A slow device needs that long to compact a
large segment, and hosts time out eventually."""
_LOOK_AGAIN_NS = 5_000_000


@dataclass(eq=False, slots=True)
class _Copying:
    """One write of pinned blocks, which are evicted afterwards if ``evicts`` is set."""

    blocks: Victims
    lower_slots: SlotArray
    evicts: bool
    flags: int
    keepers: list[_Keeper] = field(default_factory=list)
    hopeless: SlotArray = field(default_factory=lambda: np.empty(0, np.int64))
    """The lower slots for which no room is made, so that a refusal of their write is final."""

    leaving_bytes: int = 0
    """The room that the write will free, while it is pending."""
    keys: list[bytes] = field(init=False)

    def __post_init__(self) -> None:
        self.keys = key_names(keys_of(self.blocks))


@dataclass(slots=True)
class _Keeper:
    """A caller that waits for ``missing`` more writes."""

    tell: Callable[[], None]
    copies: Held | None = None
    """Pins on the finished copies, so that the remaining writes cannot evict them."""
    missing: int = 0

    def wait_for(self, copying: _Copying) -> None:
        copying.keepers.append(self)
        self.missing += 1


def _fates_of(has_copy: Mask, fits: Mask) -> NDArray[np.int64]:
    """Apply ``victim_fate`` to victims that may stay; it is asked once for each case."""
    both = False, True
    by_case = np.array([[rules.victim_fate(copied, fit, True) for fit in both] for copied in both])
    fates: NDArray[np.int64] = by_case[has_copy.view(np.uint8), fits.view(np.uint8)]
    return fates


class Demotions:
    """Copies blocks to the lower tier. It does no I/O itself."""

    def __init__(
        self, pair: TierPair, goal: RoomGoal, limit: RateLimiter, budget: WriteBudget | None = None
    ) -> None:
        """``limit`` and ``budget`` apply to demotions; hosts wait for ``keep``, so not to that."""
        self._pair, self._goal, self._limit, self._budget = pair, goal, limit, budget
        self._upper, self._lower, self._figures = pair.upper, pair.lower, pair.figures
        self._leaving_bytes = self.under_way = 0
        """The room and the number of the blocks that are being written and will then be evicted."""
        self._tickets: dict[int, _Copying] = {}
        self._copying_of: dict[bytes, _Copying] = {}
        self._departures: deque[tuple[Victims, _Copying | None]] = deque()
        """Batches of victims whose own or earlier writes are pending, oldest first."""
        self._refused: list[_Copying] = []
        """Writes that wait for space in the lower tier, oldest first."""
        self._full_since: int | None = None
        """The time when the lower tier became full, or last made progress while writes waited."""
        self._look_at = 0
        self._silent_since: int | None = None
        """The time from which writes are pending and none has ended."""
        self.is_urgent: Callable[[], bool] = lambda: False
        """Says whether a RETRIEVE or a persistent STORE waits for room, which lifts the limit."""

    @property
    def writes(self) -> int:
        """The number of writes that are pending or refused."""
        return len(self._tickets) + len(self._refused)

    def works(self, now: int) -> bool:
        """Return whether waiting brings room: the lower tier is neither full nor stalled."""
        since = now if self._silent_since is None else self._silent_since
        return not self._refused and now - since < _FULL_TIER_TIMEOUT_NS and self._lower.works(now)

    def step(self, now: int) -> bool:
        """Start demoting as many blocks as are due; return whether any will go."""
        has_begun = False
        while self._is_due(now):
            self._goal.tell_lanes(self._leaving_bytes, is_busy=True)
            if not self._begin(now):
                self._goal.tell_lanes(self._leaving_bytes, is_busy=False)
                break
            has_begun = True
        return has_begun

    def _is_due(self, now: int) -> bool:
        self._goal.look(now)
        # The lanes learn of the goal first, so that either they or this thread see a shortage.
        self._goal.tell_lanes(self._leaving_bytes, is_busy=self._is_busy())
        return self._is_short() and (self._limit.is_open(now) or self.is_urgent())

    def _is_busy(self) -> bool:
        return self.under_way >= _BATCHES_UNDER_WAY * self._goal.batch_blocks

    def _is_short(self) -> bool:
        return self._goal.lacking_bytes(self._leaving_bytes) > 0 and not self._is_busy()

    def next_step_in_ns(self) -> int | None:
        """Return the delay that the rate limit or pinned blocks impose on a demotion, or None."""
        if (wait_ns := self._limit.opens_in_ns()) and self._is_short():
            return wait_ns
        return _LOOK_AGAIN_NS if self._goal.lanes_wait and not self.under_way else None

    def _begin(self, now: int) -> bool:
        """Choose a batch of victims and start demoting; return False if all of them stay."""
        most = _TRIED_WHILE_REFUSED if self._refused else self._goal.batch_blocks
        victims = choose_victims(self._upper.arrays, most, self._goal.wanted_bytes)
        if len(victims.slots) == 0:
            return False
        has_copy = self._lower.has(keys_of(victims))
        if (is_skipped := self._skip(victims, has_copy, now)) is not None:
            if is_skipped.all():
                return True
            victims = select(victims, ~is_skipped)
            has_copy = has_copy[~is_skipped]
        fits = has_copy.copy()
        if not self._refused:
            fits[np.flatnonzero(~has_copy)[: self._lower.takes(victims.lengths[~has_copy])]] = True
        fates = _fates_of(has_copy, fits)
        self._pair.apply(victims, fates)
        crowded = self._lower.store.crowded_blocks
        if begun := self._copy(select(victims, fates == rules.DEMOTE), evicts=True):
            self._limit.take(nbytes := int(begun.blocks.lengths.sum()))
            self._goal.note_demotion(nbytes)
        if (fates != rules.STAY).any():
            self._departures.append((victims, begun))
            self._carry_order()
        return bool((fates != rules.STAY).any()) and crowded == self._lower.store.crowded_blocks

    def _carry_order(self) -> None:
        """Give the victims' copies, old and new, the order in which the victims were chosen."""
        while self._departures and (
            self._departures[0][1] not in self._tickets.values()
            or len(self._departures) > _MOST_DEPARTURES
        ):
            renew_copies(self._lower.store.arrays, self._departures.popleft()[0].keys)

    def _skip(self, victims: Victims, has_copy: Mask, now: int) -> Mask | None:
        """Evict the cache that is over the budget, or would wait for copying; return which."""
        is_stalled = (
            bool(self._refused) and self._upper.has_waiting and self._lower.waits_for_copies()
        )
        if is_stalled:
            rows = np.flatnonzero(~has_copy)
        elif self._budget is not None:
            rows = np.flatnonzero(~has_copy)[self._budget.skips(keys_of(victims)[~has_copy], now)]
        else:
            return None
        rows = rows[self._lower.may_skip(keys_of(victims)[rows])]
        is_skipped = np.zeros(len(has_copy), np.bool_)
        is_skipped[rows] = evict_unspared(self._upper.arrays, victims.slots[rows])
        if is_stalled:
            self._figures.dropped += int(is_skipped.sum())
        elif self._budget is not None and is_skipped.any():
            self._figures.skipped += int(is_skipped.sum())
            self._budget.tell_skipped(keys_of(victims)[is_skipped])
        return is_skipped

    def keep(self, keys: KeyArray, tell: Callable[[], None], *, persistent: bool = True) -> None:
        """Copy down the blocks that have no copy; call ``tell()`` when all writes have ended."""
        known = self._lower.has(keys)

        copies = Held(self._lower.store)
        copies.add(keys[known])

        def release_after(last: Callable[[], None]) -> None:
            last()
            copies.end()

        end = partial(release_after, tell)
        keeper = _Keeper(partial(self._lower.promise, keys, end) if persistent else end, copies)
        if self._await_pending(keys[~known], keeper):
            # Check again afterwards: a block may have been deleted and stored anew.
            keeper.tell = partial(
                release_after, partial(self.keep, keys, tell, persistent=persistent)
            )
        uncopied = sorted(set(key_names(keys[~known])).difference(self._copying_of))
        if uncopied:
            slots = hold(self._upper.arrays, key_words(key_rows(uncopied)))
            blocks = describe(self._upper.arrays, slots[slots >= 0])
            if begun := self._copy(blocks, evicts=False, flags=persistent * EntryFlags.PERSISTENT):
                keeper.wait_for(begun)
        if keeper.missing == 0:
            keeper.tell()

    def after_copies(self, keys: KeyArray, tell: Callable[[], None]) -> None:
        """Call ``tell()`` when the pending writes of these blocks have ended."""
        if not self._await_pending(keys, _Keeper(tell)):
            tell()

    def _await_pending(self, keys: KeyArray, keeper: _Keeper) -> bool:
        pending = set(filter(None, map(self._copying_of.get, key_names(keys))))
        for copying in pending:
            keeper.wait_for(copying)
        return bool(pending)

    def _copy(self, blocks: Victims, *, evicts: bool, flags: int = 0) -> _Copying | None:
        """Start writing pinned blocks; return None if the lower tier has no room for any."""
        owners, crowded = self._upper.owners(blocks.slots), self._lower.store.crowded_blocks
        slots = self._lower.reserve(keys_of(blocks), blocks.lengths, owners, persistent=bool(flags))
        fits = slots >= 0
        drops = evicts and crowded == self._lower.store.crowded_blocks  # pins below end soon
        self._figures.dropped += self._pair.unpin(blocks, ~fits, evict=drops)
        if not fits.any():
            return None
        copying = _Copying(select(blocks, fits), slots[fits], evicts, flags)
        self._lower.store.stamps.inherit(slots[fits], self._upper.stamps, blocks.slots[fits])
        self._copying_of.update(dict.fromkeys(copying.keys, copying))
        if self._refused:
            self._refused.append(copying)
        else:
            self._start(copying)
        return copying

    def _start(self, copying: _Copying) -> None:
        blocks = copying.blocks
        addresses = self._pair.addresses(blocks.slots)
        records = RecordBatch.of_blocks(
            keys_of(blocks), addresses, blocks.lengths, blocks.checksums
        )
        records.entries["flags"] = copying.flags
        self._tickets[self._lower.write(records, copying.lower_slots)] = copying
        if copying.evicts:
            copying.leaving_bytes = int(self._upper.shape.rooms_of(blocks.lengths).sum())
            self._leaving_bytes += copying.leaving_bytes
            self.under_way += len(records)

    def next_look_in_ns(self) -> int | None:
        """Return the delay until refused writes are checked again, or None if there are none."""
        return _LOOK_AGAIN_NS if self._refused else None

    def try_again(self, now: int) -> None:
        """Retry refused writes once there is space, or for the last time after the timeout."""
        if self._tickets and self._silent_since is None:
            self._silent_since = now
        if not self._refused or now < self._look_at:
            return
        self._look_at = now + _LOOK_AGAIN_NS
        if self._lower.has_room() or self._waits_in_vain(now):
            refused, self._refused = self._refused, []
            for copying in refused:
                self._start(copying)
        else:
            self._make_room()

    def _make_room(self) -> None:
        """Have the lower tier evict, and give a last try to the blocks for which it may not."""
        slots = np.concatenate([each.lower_slots for each in self._refused])
        are_persistent = np.concatenate(
            [np.full(len(each.lower_slots), bool(each.flags)) for each in self._refused]
        )
        hopeless = slots[self._lower.make_room_for(slots, are_persistent)]
        if len(hopeless) == len(slots):
            self._full_since = None  # dropped cache must not use up a later block's time to wait
        for copying in list(self._refused) if len(hopeless) else ():
            copying.hopeless = np.intersect1d(copying.lower_slots, hopeless)
            if len(copying.hopeless):
                self._refused.remove(copying)
                self._start(copying)

    def _waits_in_vain(self, now: int) -> bool:
        """Return whether the timeout has passed; writes then fail at once until one succeeds."""
        return self._full_since is not None and now - self._full_since >= _FULL_TIER_TIMEOUT_NS

    def _to_wait(self, copying: _Copying, done: Completion, now: int) -> Mask:
        """Return which blocks were refused for lack of space and should be retried."""
        had_none = done.have(ItemStatus.NO_SPACE)
        if len(copying.hopeless):
            had_none &= ~np.isin(copying.lower_slots, copying.hopeless)
        if ItemStatus.OK in done.statuses:
            self._full_since = now if self._refused else None
        if had_none.any() and self._full_since is None:
            self._full_since = now
        return np.zeros_like(had_none) if self._waits_in_vain(now) else had_none

    def finish(self, done: Completion, now: int) -> bool:
        """Handle a completion; return False if its ticket is not a write's."""
        copying = self._tickets.pop(done.ticket, None)
        if copying is None:
            return False
        self._silent_since = None
        blocks, slots, evicts = copying.blocks, copying.lower_slots, copying.evicts
        self._goal.look(now)
        self._leaving_bytes -= copying.leaving_bytes
        self.under_way -= len(slots) * evicts
        exists = are_there(self._upper.arrays, blocks.slots, blocks.generations)
        waits = exists & self._to_wait(copying, done, now)
        if waits.any():
            rest = _Copying(select(blocks, waits), slots[waits], evicts, copying.flags)
            for keeper in copying.keepers:
                keeper.wait_for(rest)
            self._refused.append(rest)
            self._copying_of.update(dict.fromkeys(rest.keys, rest))
        rows = (~waits).nonzero()[0]
        ended = WrittenBlocks(rows, slots[rows], blocks.checksums[rows], ~exists[rows])
        self._lower.store.stamps.lift(slots, self._upper.stamps.of(blocks.slots))  # if they rose
        self._lower.end_write(done, ended, now)
        self._carry_order()
        written = done.have(ItemStatus.OK)
        self._figures.demoted += int((written & exists).sum())
        self._figures.demoted_bytes += int(blocks.lengths[written & exists].sum())
        self._pair.unpin(blocks, written, evict=evicts)
        self._figures.dropped += self._pair.unpin(blocks, ~written & ~waits, evict=evicts)
        self._tell_keepers(copying)
        return True

    def _tell_keepers(self, copying: _Copying) -> None:
        is_own = map(is_, map(self._copying_of.get, copying.keys), repeat(copying))
        remove_keys(self._copying_of, compress(copying.keys, is_own))
        for keeper in copying.keepers:
            if keeper.copies is not None:
                keeper.copies.add(keys_of(copying.blocks))
            keeper.missing -= 1
            if keeper.missing == 0:
                keeper.tell()
