"""The interface of a storage medium, and the tracking of its pending removals and moves."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from dpu_agent.base.mappings import remove_keys
from dpu_agent.data.tiering.room_state import LONGEST_WAIT_NS
from dpu_agent.segments.requests import Completion, ItemStatus, Read, Record

Told = Callable[[bool], None]
"""A callback that receives whether a removal or mark is durable."""

_TRY_AGAIN_NS = 10_000_000

_SETTLED = (ItemStatus.OK, ItemStatus.NOT_FOUND)


class Medium(Protocol):
    """Non-blocking storage, such as ``SegmentLog``. Each request returns a ticket, a number that
    its completion repeats."""

    def append(self, records: Sequence[Record], *, durable: bool) -> int:
        """Write blocks; each replaces any earlier block with the same key."""

    def read(self, reads: Sequence[Read]) -> int:
        """Read blocks; each read's capacity must equal its block's length."""

    def delete(self, locations: Sequence[int], *, durable: bool) -> int:
        """Delete blocks at once. Unless ``durable``, they may reappear after a crash."""

    def bury(self, keys: Sequence[bytes]) -> int:
        """Make all earlier deletions of these keys durable."""

    def mark(self, keys: Sequence[bytes]) -> int:
        """Note durably that the blocks of these keys are persistent."""

    def restamp(self, keys: Sequence[bytes], stamps: Sequence[int]) -> int:
        """Raise the stamps of these keys' blocks durably."""

    def poll(self) -> Sequence[Completion]:
        """Return the completions since the last call."""

    def moved(self) -> Sequence[tuple[int, int]]:
        """Return new moves as (old, new) locations, and acknowledge those of the last call."""

    def keys_at(self, locations: Sequence[int]) -> Sequence[bytes]:
        """Return the keys for old locations that ``moved`` has just reported."""


class PollableMedium(Medium, Protocol):
    """A medium whose completions a thread can wait for."""

    def fileno(self) -> int:
        """Return a descriptor that is readable while completions are waiting."""


class Space:
    """The space of a medium. These defaults suit one that never lacks any; see ``LogSpace``."""

    def takes_blocks(self) -> bool:
        """Return False while nothing is to be written or evicted."""
        return True

    def has_room(self) -> bool:
        """Return False while the medium would refuse a write."""
        return True

    def most_persistent_bytes(self) -> int | None:
        """Return the limit for persistent and held blocks, or None. Any thread may call."""
        return None

    def expect(self, nbytes: int) -> None:
        """Prepare for a write."""

    def look(self) -> None:
        """Measure the space again, because a write was refused."""

    def excess_bytes(self) -> int:
        """Return the bytes of blocks that the policy should give up now."""
        return 0

    def is_short(self) -> bool:
        """Return whether the protected blocks leave too little to reclaim."""
        return False

    def can_reclaim(self) -> bool:
        """Return whether room will come without a further victim."""
        return False

    def waits_for_copies(self) -> bool:
        """Return whether that room needs long copying."""
        return False

    def serve(self, now: int, *, has_moved: bool) -> None:
        """Do the tier thread's part of reclaiming; ``has_moved`` says that moves were followed."""

    def has_work(self) -> bool:
        """Return whether ``serve`` is due."""
        return False


@dataclass(frozen=True, slots=True)
class _Note:
    keys: Sequence[bytes]
    told: Told
    due: int | None = None
    """The deadline, which is set at the first retry."""


class DurableNotes:
    """Writes entries without payload, retrying while the medium is full: the removals of DELETEs,
    whose blocks must not reappear after a crash, or the marks of persistent blocks and stamps."""

    def __init__(self, write: Callable[[Sequence[bytes]], int], full: Callable[[], None]) -> None:
        """``write`` starts a medium's request; ``full()`` follows a lack of space."""
        self._write = write
        self._full = full
        self._tickets: dict[int, _Note] = {}
        self._waiting: list[_Note] = []

    def begin(self, keys: Sequence[bytes], told: Told) -> None:
        """Write the entries of these keys, then call ``told(succeeded)``."""
        self._start(_Note(keys, told))

    def _start(self, note: _Note) -> None:
        self._tickets[self._write(note.keys)] = note

    def try_again(self, now: int) -> None:
        """Retry refused notes, and fail those past their deadline."""
        waiting, self._waiting = self._waiting, []
        for note in waiting:
            if note.due is None:
                self._start(replace(note, due=now + LONGEST_WAIT_NS))
            elif now < note.due:
                self._start(note)
            else:
                note.told(False)

    def next_try_in_ns(self) -> int | None:
        """Return the delay until the next retry, or None."""
        return _TRY_AGAIN_NS if self._waiting else None

    def finish(self, done: Completion) -> bool:
        """Handle a completion; return False if its ticket is not a note's."""
        note = self._tickets.pop(done.ticket, None)
        if note is None:
            return False
        left = {status for status in done.statuses if status not in _SETTLED}
        if left == {ItemStatus.NO_SPACE}:
            self._waiting.append(note)
            self._full()
        else:
            note.told(not left)
        return True


def newest_of(new_of: Mapping[int, int], location: int) -> int:
    """Follow a chain of moves to a block's current location."""
    while location in new_of:
        location = new_of[location]
    return location


class RecentMoves:
    """Remembers compaction's moves while appends are pending. An append reports all its locations
    at its end, and by then compaction may have moved the first records."""

    def __init__(self) -> None:
        self._turn = 0
        self._under_way: Counter[int] = Counter()
        """The number of pending appends, by the turn in which they began."""
        self._told: deque[tuple[int, dict[int, int]]] = deque()
        """The moves of each turn."""
        self._new_of: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._new_of)

    def begin(self) -> int:
        """Register an append; return the turn to pass to ``end``."""
        self._under_way[self._turn] += 1
        return self._turn

    def tell(self, moves: Sequence[tuple[int, int]]) -> None:
        """Record (old, new) locations that the log has just reported."""
        if not moves or not self._under_way:
            return
        self._turn += 1
        self._told.append((self._turn, dict(moves)))
        self._new_of.update(moves)

    def all_newest(self, locations: Sequence[int]) -> Sequence[int]:
        """Return ``newest`` of each location."""
        if not self._new_of or self._new_of.keys().isdisjoint(locations):
            return locations
        return [*map(self.newest, locations)]

    def newest(self, location: int) -> int:
        """Return the current location of a record that was written at ``location``."""
        return newest_of(self._new_of, location)

    def end(self, turn: int) -> None:
        """Unregister an append, and discard the moves that no pending append needs."""
        self._under_way[turn] -= 1
        if not self._under_way[turn]:
            del self._under_way[turn]
        oldest = min(self._under_way, default=self._turn)
        while self._told and self._told[0][0] <= oldest:
            remove_keys(self._new_of, self._told.popleft()[1])
