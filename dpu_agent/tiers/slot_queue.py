"""The queue of STOREs that wait for demotion to free room."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial

import numpy as np
from numpy.typing import ArrayLike

from dpu_agent.cache.store import BlockStore

LONGEST_WAIT_NS = 2_000_000_000
"""The longest wait for a slot above a full or stalled tier, after which blocks are dropped. The
same time limits a DELETE's wait for space in the files."""
PATIENCE_NS = 10_000_000_000
"""The longest wait for a slot above a tier that works. A third of the driver's default timeout."""
LOOK_AGAIN_NS = 5_000_000
"""The polling interval; slots can become free without waking the thread."""


class WaitEnd(Enum):
    """The ways in which a wait for slots ends."""

    ROOM = auto()
    DROP = auto()
    """Blocks without a copy are dropped."""
    GIVE_UP = auto()
    """The keys are answered NO_SPACE."""


def late_end(waited_ns: int, lower_works: bool) -> WaitEnd | None:
    """Decide on a command that has found no slot so far; None means that it waits on."""
    if lower_works:
        return WaitEnd.GIVE_UP if waited_ns >= PATIENCE_NS else None
    return WaitEnd.DROP if waited_ns >= LONGEST_WAIT_NS else None


GoOn = Callable[[WaitEnd, Callable[[], None]], None]
"""Resumes a STORE. The second argument is a callback for when it has reserved."""


@dataclass(order=True, slots=True)
class _Waiting:
    since: int
    turn: int
    first_bytes: int = field(compare=False)
    all_bytes: int = field(compare=False)
    go_on: GoOn = field(compare=False)


class SlotQueue:
    """Gives free room to the oldest STORE first; new STOREs cannot overtake."""

    def __init__(
        self,
        store: BlockStore,
        make_room: Callable[[int], None],
        lower_works: Callable[[int], bool],
        passed: Sequence[BlockStore] = (),
    ) -> None:
        """``make_room(nbytes)`` frees room at once, dropping blocks if necessary. ``passed`` lists
        middle tiers, which are also marked as having waiters."""
        self._store = store
        self._passed = passed
        self._make_room, self._lower_works = make_room, lower_works
        self._waiting: list[_Waiting] = []
        self._turns = 0
        self._given = 0
        """Bytes granted to resumed STOREs whose lanes have not reserved them yet."""

    def add(self, since: int, lengths: ArrayLike, go_on: GoOn) -> None:
        """Queue a STORE that arrived at ``since``. If it gets too little room, it queues again."""
        self._turns += 1
        rooms = self._store.shape.rooms_of(np.minimum(lengths, self._store.block_bytes))
        sizes = int(rooms[0]), int(rooms.sum())
        heapq.heappush(self._waiting, _Waiting(since, self._turns, *sizes, go_on))
        self._let_others_wait()

    def step(self, now: int) -> None:
        """Resume the STOREs that can get room or have timed out."""
        while self._waiting:
            first = self._waiting[0]
            free, room = self._store.open_bytes - self._given, first.first_bytes
            may_ask = free >= room or not self._given  # else the room of the grants may return
            fits = may_ask and self._store.make_hole(room, spares_kept=True)
            end = WaitEnd.ROOM if fits else late_end(now - first.since, self._lower_works(now))
            if end is None:
                return
            heapq.heappop(self._waiting)
            given = first.all_bytes if end is WaitEnd.DROP else max(0, min(first.all_bytes, free))
            self._given += given
            if end is WaitEnd.DROP:
                self._make_room(self._given)
            self._let_others_wait()
            first.go_on(end, partial(self._take_back, given))

    def has_older(self, since: int) -> bool:
        """Return whether a STORE has been waiting since before that time."""
        return bool(self._waiting) and self._waiting[0].since < since

    def _take_back(self, given: int) -> None:
        """End a grant: the STORE has reserved its slots or was cancelled."""
        self._given -= given
        self._let_others_wait()

    def _let_others_wait(self) -> None:
        """Make new STOREs wait while others are queued or all free room is granted."""
        is_given = 0 < self._given >= self._store.open_bytes
        for store in (self._store, *self._passed):
            store.let_wait(len(self._waiting) + is_given)

    def next_step_in_ns(self) -> int | None:
        """Return the delay until the next check, or None if the queue is empty."""
        return LOOK_AGAIN_NS if self._waiting else None
