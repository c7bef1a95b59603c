"""The journal's log: the deletions that a member remembers, and what is known of forgotten ones.

Time is the cluster's own clock, which stands still while no member runs. Deletions before the
**horizon** are forgotten.

Invariants:
- ``nbytes`` is the size of the deletions, so an empty log has none.
- Each key in the index of values has a deletion here.
- After ``advance`` the log is within its limits.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

from dpu_agent.cluster.protocol.deletions.floors import Floors
from dpu_agent.cluster.protocol.deletions.value_index import ValueIndex
from dpu_agent.cluster.protocol.limits import MAX_DELETED_KEYS, MAX_DELETIONS, MS
from dpu_agent.cluster.protocol.membership.roster import Roster
from dpu_agent.cluster.protocol.stamps import StampClock
from kvlane.cluster.v1.gossip_pb2 import Deletion, Journal
from kvlane.limits import KEY_BYTES

_KEPT_DEPARTED = 32
"""The missed deletions of so many former members still count, for those that joined by them."""


class DeletionLog:
    """Iterates over its deletions in the order of their arrival."""

    def __init__(self, state: Journal, now: int, *, clock: StampClock, values: ValueIndex) -> None:
        self._clock = clock
        self._values = values
        self._advanced_at = now
        self.clock_ms = state.clock_ms
        self.horizon_ms = state.horizon_ms
        self.forgotten_stamp = state.forgotten_stamp
        """The highest stamp among the forgotten deletions."""
        self.forgotten_for = dict(state.forgotten_for)
        """The same among the binding ones that each member was away for."""
        self.last_missed = dict(state.forgotten_for)
        """For each member, a number that changes with each deletion that it was away for."""
        self.floors = Floors()
        self.nbytes = 0
        self._deletions: dict[int, Deletion] = {}
        self._unsaved: list[Deletion] = []

    def __len__(self) -> int:
        return len(self._deletions)

    def __iter__(self) -> Iterator[Deletion]:
        return iter(self._deletions.values())

    def _assert_invariants(self) -> None:
        assert self.nbytes >= 0 if self._deletions else self.nbytes == 0
        assert len(self._values) <= len(self._deletions)
        assert not self._is_full

    @property
    def _is_full(self) -> bool:
        return len(self) > MAX_DELETIONS or self.nbytes > MAX_DELETED_KEYS * KEY_BYTES

    def ids(self) -> Collection[int]:
        """Return the ids of the deletions."""
        return self._deletions.keys()

    def keys_of(self, deletion_id: int) -> bytes | None:
        """Return the keys of a deletion, or None if it is not here."""
        deletion = self._deletions.get(deletion_id)
        return None if deletion is None else deletion.keys

    def add(self, deletion: Deletion) -> None:
        """Keep a deletion, unless it is known, too old or replaced."""
        if deletion.id in self._deletions or deletion.clock_ms < self.horizon_ms:
            return
        self._clock.hear(deletion.stamp)
        self.last_missed |= dict.fromkeys(deletion.away, deletion.id)
        if (replaced := self._values.add(deletion)) is None:
            return
        for each in replaced:
            self.nbytes -= self._deletions.pop(each.id).ByteSize()
        self._deletions[deletion.id] = deletion
        self._unsaved.append(deletion)
        self.nbytes += deletion.ByteSize()
        self.floors.add(deletion)

    def forget(self, deletion: Deletion) -> None:
        """Remove a deletion, and note who may have missed it."""
        self.nbytes -= self._deletions.pop(deletion.id).ByteSize()
        self._values.remove(deletion)
        self.floors.forget(deletion)
        missed_by = deletion.away if deletion.is_binding else ()
        self.note_forgotten(deletion.stamp, dict.fromkeys(missed_by, deletion.stamp))

    def note_forgotten(self, stamp: int, by_member: Mapping[int, int]) -> None:
        """Raise the stamps of the forgotten deletions."""
        self.forgotten_stamp = max(self.forgotten_stamp, stamp)
        for name, its in by_member.items():
            self.forgotten_for[name] = max(self.forgotten_for.get(name, 0), its)

    def drop_departed(self, roster: Roster) -> None:
        """Limit the former members in ``forgotten_for`` and ``last_missed``."""
        stamps = self.forgotten_for
        if max(len(stamps), len(self.last_missed)) > _KEPT_DEPARTED:
            known = {each.identity for each in roster.members.values()}
            for name in sorted(stamps.keys() - known, key=stamps.__getitem__)[:-_KEPT_DEPARTED]:
                del stamps[name]
            for name in [each for each in self.last_missed if each not in known][:-_KEPT_DEPARTED]:
                del self.last_missed[name]

    # Time

    def advance(self, now: int, kept_ms: int, *, is_running: bool) -> int:
        """Forget the deletions that are too old or too many; return the passed milliseconds."""
        passed_ms = (now - self._advanced_at) // MS
        self._advanced_at += passed_ms * MS
        if is_running:
            self.clock_ms += passed_ms
            self.horizon_ms = max(self.horizon_ms, self.clock_ms - kept_ms)
        while oldest := next(iter(self), None):
            if oldest.clock_ms >= self.horizon_ms and not self._is_full:
                break
            self.horizon_ms = max(self.horizon_ms, oldest.clock_ms + 1)
            self.forget(oldest)
        self._assert_invariants()
        return passed_ms

    def raise_times(self, clock_ms: int, horizon_ms: int) -> None:
        """Move the clock and the horizon forward to these times."""
        self.clock_ms = max(self.clock_ms, clock_ms)
        self.horizon_ms = max(self.horizon_ms, horizon_ms)

    def postdate(self, clock_ms: int) -> None:
        """Give all deletions at least this time."""
        for each in self:
            self.nbytes -= each.ByteSize()
            each.clock_ms = max(each.clock_ms, clock_ms)
            self.nbytes += each.ByteSize()

    # Saving

    def load(self, saved: Iterable[Deletion]) -> None:
        """Add the deletions that the files have."""
        for each in sorted(saved, key=lambda deletion: deletion.clock_ms):
            self.add(each)
        self._unsaved = []

    @property
    def has_unsaved(self) -> bool:
        """True if a deletion has come since ``take_unsaved``."""
        return bool(self._unsaved)

    def take_unsaved(self, *, whole: bool) -> list[Deletion]:
        """Return the deletions that have come since the last call, or all."""
        unsaved = list(self) if whole else self._unsaved
        self._unsaved = []
        return unsaved
