"""The order of a mover's batches. It has no clock, no lock, and does no input or output.

Invariants, which the methods assert:

1. Each turn in flight has a slot of its own, and turns finish in the order in which they began.
2. A job's batches begin in order. It has one last turn, so nothing of it is in flight after that.
3. Saves begin in the order of their arrival.
4. The backlog is the sum of all unfinished saves. Without the newest it is below its limit.
"""

from __future__ import annotations

import math
from bisect import insort
from collections import deque
from dataclasses import dataclass
from operator import attrgetter

from host_driver.integrations.mover.jobs import Job

LOADS_PER_SAVE = 4
"""While there are loads, saves get one batch for so many of theirs."""
TURNS_PER_AGE = 8
"""A waiting load counts as one batch shorter after so many turns, so that none starves."""
LOADS_IN_FLIGHT_S = 0.02
"""A fast link gets batches for so long, which keeps it busy while another thread has the GIL.

A short load waits behind them, so a slow link gets no more than the least.
"""
_MOST_GAPS = 4096
"""The requests whose dropped saves are remembered."""


@dataclass(slots=True, eq=False)
class Entry:
    """A job's place in a line."""

    job: Job
    number: int
    queued_s: float
    stalled_s: float
    """The line's stalled time at the job's arrival."""
    begun_batches: int = 0
    is_cut: bool = False
    """True if no further batch may begin."""
    rank: float = 0.0
    """The lowest is served first. Jobs of equal rank keep their order."""


@dataclass(slots=True, eq=False)
class Turn:
    """The permission to move one batch. A turn without a batch only ends its job."""

    entry: Entry
    batch: int | None
    slot: int
    is_last: bool
    flying: int
    """The turns in flight when it began, with itself."""


class Line:
    """The jobs of one direction.

    A job is cut when the line has stalled for ``stall_limit_s`` since its arrival. Only calls that
    move no block count, so all queued jobs share one wait for an agent that makes no progress.
    """

    def __init__(self, slots: int, stall_limit_s: float) -> None:
        self._slots = slots
        self._stall_limit_s = stall_limit_s
        self._free = list(reversed(range(slots)))
        self._waiting: deque[Entry] = deque()
        self._flying: deque[Turn] = deque()
        self._arrivals = 0
        self._stalled_s = 0.0
        self._progress_s = 0.0
        """The stalled time when a block last moved."""
        self.jobs = 0
        """The jobs that have not ended."""
        self.finished_turns = 0

    def add(self, job: Job, now_s: float) -> bool:
        """Queue a job; return False if it is dropped instead."""
        self._place(Entry(job, self._arrivals, now_s, self._stalled_s))
        self._arrivals += 1
        self.jobs += 1
        return True

    def take(self) -> Turn | None:
        """Return the next turn, if one may begin now."""
        raise NotImplementedError

    def finish(self, turn: Turn, stalled_s: float | None) -> None:
        """End the oldest turn. ``stalled_s`` is its duration, or None if it has moved a block."""
        oldest = self._flying.popleft()
        assert oldest is turn
        assert turn.slot not in self._free
        self._free.append(turn.slot)
        assert len(self._free) + len(self._flying) == self._slots
        self.finished_turns += 1
        self.jobs -= turn.is_last
        assert bool(self.jobs) == bool(self._waiting or self._flying)
        if stalled_s is None:
            self._progress_s = self._stalled_s
        else:
            self._stalled_s += stalled_s

    def _place(self, entry: Entry) -> None:
        self._waiting.append(entry)

    def _begin_first(self) -> Turn:
        entry = self._waiting[0]
        batches = entry.job.batches
        assert entry.begun_batches < batches or not batches
        if self._stalled_s - max(entry.stalled_s, self._progress_s) >= self._stall_limit_s:
            entry.is_cut = True
        batch = None if entry.is_cut or not batches else entry.begun_batches
        entry.begun_batches += 1
        is_last = batch is None or batch + 1 == batches
        turn = Turn(entry, batch, self._free.pop(), is_last, len(self._flying) + 1)
        if turn.is_last:
            self._waiting.popleft()
        self._flying.append(turn)
        return turn


class LoadLine(Line):
    """The load with the fewest batches left goes first, which gives the shortest mean wait."""

    def __init__(self, slots: int, stall_limit_s: float, most_slots: int = 0) -> None:
        """The slots beyond ``slots`` serve only while the link is fast."""
        super().__init__(max(slots, most_slots), stall_limit_s)
        self._least_depth = self._depth = slots

    def take(self) -> Turn | None:
        """Return the next turn, if a slot is free."""
        if not (self._free and self._waiting) or len(self._flying) >= self._depth:
            return None
        self._waiting[0].rank -= 1
        return self._begin_first()

    def note_duration(self, turn: Turn, seconds: float) -> None:
        """Learn the link's pace from a batch that has arrived. A job's last one may be short.

        The depth grows by single steps, because a quota lets a first batch pass at full speed.
        """
        if not turn.is_last and seconds > 0:
            fitting = int(LOADS_IN_FLIGHT_S * turn.flying / seconds)
            self._depth = max(self._least_depth, min(fitting, self._depth + 1, self._slots))

    def cancel(self, job: Job) -> None:
        """Let a load end with the next turn, unless its last turn has begun."""
        if entry := next((each for each in self._waiting if each.job is job), None):
            self._waiting.remove(entry)
            self._place(entry)

    def _place(self, entry: Entry) -> None:
        entry.is_cut = entry.job.is_cancelled
        age = self.finished_turns / TURNS_PER_AGE
        entry.rank = -math.inf if entry.is_cut else entry.job.batches + age
        insort(self._waiting, entry, key=attrgetter("rank"))


class SaveLine(Line):
    """Saves go one after the other, and yield to loads.

    A prompt is useless behind a gap. So a full backlog drops the newest save, and a request that
    has lost one loses its later ones too, until the backlog has emptied.
    """

    def __init__(self, slots: int, stall_limit_s: float, loads: Line, most_bytes: int) -> None:
        super().__init__(slots, stall_limit_s)
        self._loads = loads
        self._most_bytes = most_bytes
        self.backlog_bytes = 0
        self._gaps: dict[str, int] = {}
        """The number from which each request's saves are dropped."""
        self._shed_until_s = -math.inf
        self._due_at_turn = 0
        """The loads' count of turns at which a save may go beside them."""

    @property
    def is_due(self) -> bool:
        """Whether a save waits, and need not yield."""
        if not (self._waiting and self._free):
            return False
        if not (self._loads.jobs and self._waiting[0].job.batches):
            return True
        return not self._flying and self._loads.finished_turns >= self._due_at_turn

    def add(self, job: Job, now_s: float) -> bool:
        """Queue a save; return False if it is dropped instead."""
        if job.nbytes and (self.backlog_bytes >= self._most_bytes or job.request in self._gaps):
            self._note_gap(job.request, self._arrivals)
            return False
        self.backlog_bytes += job.nbytes
        return super().add(job, now_s)

    def take(self) -> Turn | None:
        """Return the oldest save's next turn, if that is due."""
        if not self.is_due:
            return None
        entry = self._waiting[0]
        assert not self._flying or self._flying[-1].entry.number <= entry.number
        is_behind_gap = entry.number >= self._gaps.get(entry.job.request, math.inf)
        if is_behind_gap or entry.queued_s <= self._shed_until_s:
            self._drop(entry)
        turn = self._begin_first()
        if turn.batch is not None:
            self._due_at_turn = self._loads.finished_turns + LOADS_PER_SAVE
        return turn

    def finish(self, turn: Turn, stalled_s: float | None) -> None:
        """End the oldest turn, and with the last one release its save's bytes."""
        super().finish(turn, stalled_s)
        if turn.is_last:
            self.backlog_bytes -= turn.entry.job.nbytes
        if not self.jobs:
            assert self.backlog_bytes == 0
            self._gaps.clear()

    def note_no_room(self, entry: Entry, now_s: float) -> bool:
        """Return whether a batch that has waited for room in vain may try again.

        If its save is older than the stall limit, the agent cannot keep up. All saves of that age
        are then dropped, because they hold the engine's memory.
        """
        if now_s - entry.queued_s >= self._stall_limit_s:
            self._shed_until_s = now_s - self._stall_limit_s
            self._drop(entry)
        return not entry.is_cut

    def _drop(self, entry: Entry) -> None:
        entry.is_cut = True
        if entry.job.nbytes:
            self._note_gap(entry.job.request, entry.number)

    def _note_gap(self, request: str, number: int) -> None:
        if request:
            self._gaps[request] = min(number, self._gaps.get(request, number))
        if len(self._gaps) > _MOST_GAPS:
            del self._gaps[next(iter(self._gaps))]
