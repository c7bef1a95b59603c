"""Three tiers as two movers that share the middle tier.

A block passes through the middle tier in both directions. So only neighbours copy to each other,
and both pairs follow the same rules.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.store import BlockStore
from dpu_agent.data.tiering.room_state import LOOK_AGAIN_NS
from dpu_agent.tiers.lower_tier import Held, Mask, fitting_count, key_rows, present, soonest
from dpu_agent.tiers.movers.eviction import rooms_in
from dpu_agent.tiers.movers.mover import TierMover
from dpu_agent.tiers.movers.promotion import Wish
from dpu_agent.tiers.ssd.medium import Told
from kvlane.capsule import KeyArray
from kvlane.keys import key_names

_PASSING_PART = 2
"""Passing blocks may take half of the middle tier; other moves need the rest."""

Carry = Callable[[KeyArray, Callable[[], None]], None]
"""Moves blocks through the middle tier, and calls back when they need no room there any more."""


@dataclass(slots=True)
class _Passage:
    """One command's keys that have not started yet, and the count of its pieces under way."""

    left: KeyArray
    rooms: NDArray[np.int64]
    carry: Carry
    ended: Callable[[], None]
    under_way: int = 0


class Passages:
    """Splits commands into pieces that fit the middle tier, which may be smaller than a command."""

    def __init__(self, middle: BlockStore) -> None:
        """Call ``go_on`` whenever the middle tier may have freed room."""
        self._middle = middle
        self.may_drop = False
        """True while the lowest tier takes no blocks, so that waiting frees no room."""
        self._most = middle.shape.capacity_bytes // _PASSING_PART
        self._passing = 0
        self._waiting: deque[_Passage] = deque()

    def begin(
        self, keys: KeyArray, source: BlockStore, carry: Carry, ended: Callable[[], None]
    ) -> None:
        """Queue blocks of ``source`` behind earlier ones; call ``ended()`` when all have passed."""
        if len(keys) == 0:
            ended()
            return
        self._waiting.append(_Passage(keys, rooms_in(self._middle, source, keys), carry, ended))
        self.go_on()

    @property
    def has_waiting(self) -> bool:
        """Whether a piece waits to start."""
        return bool(self._waiting)

    def go_on(self) -> bool:
        """Start the pieces that fit; return whether any started."""
        has_begun = False
        while self._waiting and (count := self._fitting(self._waiting[0].rooms)) > 0:
            has_begun = True
            self._begin_piece(self._waiting[0], count)
        return has_begun

    def _begin_piece(self, passage: _Passage, count: int) -> None:
        piece, passage.left = passage.left[:count], passage.left[count:]
        nbytes, passage.rooms = int(passage.rooms[:count].sum()), passage.rooms[count:]
        if len(passage.left) == 0:
            self._waiting.popleft()
        passage.under_way += 1
        self._passing += nbytes

        def end() -> None:
            self._passing -= nbytes
            passage.under_way -= 1
            if passage.under_way == 0 and len(passage.left) == 0:
                passage.ended()

        passage.carry(piece, end)

    def _fitting(self, rooms: NDArray[np.int64]) -> int:
        """Return how many blocks may pass now. One that exceeds the limit passes alone."""
        middle, first = self._middle, int(rooms[0])
        most = self._most - self._passing if self._passing else max(self._most, first)
        if first > most:
            return 0
        if middle.make_hole(first):
            return fitting_count(rooms, min(middle.free_bytes, most))
        # A host is waiting, so evict unpinned blocks even if they have no copy.
        return min(middle.evictable_blocks, fitting_count(rooms, most)) if self.may_drop else 0


class Mover(Protocol):
    """The tier thread's view of all lower tiers. A callback may run before its call returns."""

    def want(self, keys: KeyArray, tell: Callable[[Wish], None], now: int) -> None:
        """Promote the blocks that fit the top tier, pin them until ``end``, and ``tell(wish)``."""

    def end(self, wish: Wish) -> None:
        """Unpin the blocks that were promoted for a wish."""

    def keep(self, keys: KeyArray, tell: Callable[[], None], *, persistent: bool = True) -> None:
        """Copy blocks to the lowest tier; call ``tell()`` when all writes have ended."""

    def hold_copies(self, keys: KeyArray) -> Held:
        """Pin the lowest tier's copies of these blocks."""

    def delete(self, keys: KeyArray, told: Told, now: int) -> Mask:
        """Delete blocks and return which existed. Call ``told(True)`` when the deletion is durable,
        or ``told(False)`` if that fails."""

    def notice(self, chain: KeyArray, now: int) -> None:
        """Report a MATCH's chain for prefetching."""

    def step(self, now: int) -> bool:
        """Handle completions and start due work; return whether there was progress."""

    def next_step_in_ns(self, now: int) -> int | None:
        """Return the delay until ``step`` has timed work, or None."""


class StackedMover:
    """A ``Mover`` over three tiers."""

    def __init__(self, middle: BlockStore, upper: TierMover, lower: TierMover) -> None:
        self._middle, self._upper, self._lower = middle, upper, lower
        self._passages, self._now = Passages(middle), 0
        self._retries: list[tuple[KeyArray, Callable[[Wish], None]]] = []
        lower.hurry_for(lambda: self._passages.has_waiting or upper.has_waiting)

    def want(self, keys: KeyArray, tell: Callable[[Wish], None], now: int) -> None:
        """Promote blocks from the middle tier at once, and from the lowest tier in pieces."""
        self._now = now
        whole = Wish(keys, partial(self._answer_or_retry, tell), missing=2)
        near = Wish(keys, partial(_add, whole))
        self._upper.grant(near, now)
        is_alone = len(near.absent) == len(set(key_names(keys)))
        far = key_rows(near.absent)
        far = far[present(self._lower.lower.store, far)]
        rest = Wish(far, partial(_add, whole), is_alone, is_cut=near.is_cut)
        self._passages.begin(
            far, self._lower.lower.store, partial(self._lift, rest), lambda: rest.tell(rest)
        )

    def _answer_or_retry(self, tell: Callable[[Wish], None], wish: Wish) -> None:
        if wish.needs_retry:
            # This may run in a turn of the room queue, which no waiter may join meanwhile.
            self._retries.append((wish.keys, tell))
        else:
            tell(wish)

    def _retry(self, now: int) -> bool:
        retries = self._retries
        self._retries = []
        for keys, tell in retries:
            self.want(keys, tell, now)
        return bool(retries)

    def _lift(self, rest: Wish, piece: KeyArray, ended: Callable[[], None]) -> None:
        def go_on(in_middle: Wish) -> None:
            rest.refusals |= in_middle.refusals
            # Only the first piece may wait for slots: a later one would wait for its own pins.
            above = Wish(piece, partial(arrive, in_middle), rest.may_wait)
            rest.may_wait = False
            if rest.is_cut:
                arrive(in_middle, above)
            else:
                self._upper.grant(above, self._now)
                rest.is_cut = above.is_cut

        def arrive(in_middle: Wish, above: Wish) -> None:
            self._lower.end(in_middle)
            rest.add(above)
            ended()

        if rest.is_cut:
            ended()
        else:
            self._lower.want(piece, go_on, self._now)

    def end(self, wish: Wish) -> None:
        """Unpin the blocks that were promoted for a wish."""
        self._upper.end(wish)

    def keep(self, keys: KeyArray, tell: Callable[[], None], *, persistent: bool = True) -> None:
        """Copy blocks through the middle tier to the lowest, unless they are there already."""
        self._keep(keys, tell, persistent, len(keys) + 1)

    def _keep(
        self, keys: KeyArray, tell: Callable[[], None], persistent: bool, before: int
    ) -> None:
        """Pins in the middle tier may leave a block no hole. Try again while that helps: while
        fewer blocks lack a copy than ``before``."""
        has_copy, crowded = self._lower.lower.has(keys), self._middle.crowded_blocks
        missing = int((~has_copy).sum())
        # Without pins, a full tier could evict these copies to make room for the rest.
        copies = self._lower.hold_copies(keys[has_copy])

        def end() -> None:
            if 0 < missing < before and crowded != self._middle.crowded_blocks:
                self._keep(keys, tell, persistent, missing)
            else:
                tell()
            copies.end()

        promise = partial(self._lower.lower.promise, keys[has_copy], end) if persistent else end
        sink = partial(self._sink, copies, persistent)
        self._passages.begin(keys[~has_copy], self._upper.upper, sink, promise)

    def hold_copies(self, keys: KeyArray) -> Held:
        """Pin the lowest tier's copies of these blocks."""
        return self._lower.hold_copies(keys)

    def _sink(
        self, copies: Held, persistent: bool, piece: KeyArray, ended: Callable[[], None]
    ) -> None:
        def end() -> None:
            copies.add(piece)
            ended()

        self._upper.keep(piece, partial(self._lower.keep, piece, end, persistent=persistent))

    def delete(self, keys: KeyArray, told: Told, now: int) -> Mask:
        """Delete blocks from all tiers. A pending copy into the middle tier is discarded there."""
        results: list[bool] = []

        def tell(succeeded: bool) -> None:
            results.append(succeeded)
            if len(results) == 2:
                told(all(results))

        removed = self._upper.delete(keys, tell, now)
        return removed | self._lower.delete(keys, tell, now)

    def notice(self, chain: KeyArray, now: int) -> None:
        """Report a MATCH's chain to both movers."""
        self._lower.notice(chain, now)
        self._upper.notice(chain, now)

    def step(self, now: int) -> bool:
        """Step the lower mover first to free middle room; commands get it before demotions."""
        # The top tier's victims need the middle tier's room, so no prefetch may take it.
        self._middle.let_wait(self._upper.room.count("tickets"))
        self._now, worked = now, self._lower.step(now)
        self._passages.may_drop = not self._lower.works(now)
        while self._passages.go_on() or self._upper.step(now) or self._retry(now):
            worked = True
            self._lower.step(now)
        return worked

    def next_step_in_ns(self, now: int) -> int | None:
        """Return the shorter delay of the two movers."""
        asking_ns = LOOK_AGAIN_NS if self._passages.has_waiting else None
        return soonest(
            self._upper.next_step_in_ns(now), self._lower.next_step_in_ns(now), asking_ns
        )


def _add(whole: Wish, part: Wish) -> None:
    """Merge a finished part into its wish."""
    whole.add(part)
    whole.missing -= 1
    if whole.missing == 0:
        whole.tell(whole)
