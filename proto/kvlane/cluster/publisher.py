"""A holder's part of the directory: it tells each key's homes that it has the block.

When members change, a sweep moves the held keys from the old layout to the new one at a limited
rate. A home that needs everything again gets a new run, which a sweep treats as a new home.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from kvlane.cluster._table_kernels import REMOVAL
from kvlane.cluster.limits import MS, NEVER, RECORD_BYTES
from kvlane.cluster.mail import Mail
from kvlane.cluster.placement import KeyPlacement, Words, pack, unpack
from kvlane.cluster.roster import DEAD, Roster, Rumor
from kvlane.cluster.stream import Outbox
from kvlane.cluster.table import EntryTable
from kvlane.cluster.v1.gossip_pb2 import Packet
from kvlane.seams import Rng

_STEP_NS = 20 * MS
_HOMES_PER_STEP = 32
"""In a large cluster changes wait for their home's turn, and then travel together."""
_SWEPT_PER_STEP = 4096
_DRAWS_PER_STEP = 1 << 20
"""A key costs one draw for each member, so a large cluster sweeps fewer keys in a step."""
_SPARE_RECORDS = 1 << 16
_ANY_LAYOUT = np.zeros(3, np.int64)


@dataclass(frozen=True, slots=True)
class _Layout:
    """A placement, with the run that leads to each of its members."""

    number: int
    """Held keys that were published under this layout have this number in the table."""
    placement: KeyPlacement
    runs: Words

    def runs_of(self, fingerprints: Words) -> Words:
        return self.runs[self.placement.homes(fingerprints)]


class Publisher:
    """The only writer of one member's directory entries."""

    def __init__(
        self, roster: Roster, mail: Mail, placement: Callable[[], KeyPlacement], rng: Rng
    ) -> None:
        self._roster, self._mail, self._placement = roster, mail, placement
        self.held = EntryTable(rng)
        self._layout = _Layout(1, KeyPlacement([], 0), np.zeros(0, np.int64))
        self._old = _Layout(2, self._layout.placement, self._layout.runs)
        self._is_stale = True
        self._unswept = np.zeros(0, np.int64)
        self._behind_since = 0
        self._runs: dict[str, int] = {}
        self._homes: dict[int, Rumor] = {}
        """The home of each run that still counts."""
        self._outboxes: dict[int, Outbox] = {}
        self._busy: dict[int, Outbox] = {}
        """Outboxes with work, in the order of their turns."""
        self._told: set[str] = set()
        """Addresses that may have entries of ours."""
        self._step_at = 0
        self.handlers = {"position": self._on_position}

    @property
    def due_at(self) -> int:
        """The time of the next ``tick``."""
        return self._step_at if self._busy or self._is_behind else NEVER

    @property
    def _is_behind(self) -> bool:
        return bool(len(self._unswept) or (self._is_stale and len(self.held)))

    def lag_ns(self, now: int) -> int:
        """The age of the oldest change that a home still lacks; 0 when all have everything."""
        times = [outbox.waiting_since for outbox in self._busy.values()]
        times.append(self._behind_since if self._is_behind else None)
        return max((max(now - since, 1) for since in times if since is not None), default=0)

    def change(self, stored: Words, removed: Words, now: int) -> None:
        """Publish that this member has gained and lost blocks."""
        self._renew_layout()
        for layout in (self._layout, self._old) if len(removed) else ():
            gone = removed[self.held.apply(removed | REMOVAL, layout.number)]
            self._queue(gone | REMOVAL, layout.runs_of(gone), now)
        new = stored[self.held.apply(stored, self._layout.number)]
        self._queue(new, self._layout.runs_of(new), now)

    def withdraw_all(self, now: int) -> None:
        """Take all of this member's blocks out of the directory, by an empty run to each home."""
        self.held.drop([self._layout.number, self._old.number])
        self._unswept = self._unswept[:0]
        for home in list(self._homes.values()):
            self._begin_again(home, now)

    def may_be_listed(self, fingerprints: Words) -> NDArray[np.bool_]:
        """True for each fingerprint that some home may list for this member, now or later."""
        outboxes = self._busy.values()
        if any(each.replaces_run and not each.acknowledged for each in outboxes):
            return np.ones(len(fingerprints), np.bool_)
        listed: NDArray[np.bool_] = self.held.find(fingerprints, _ANY_LAYOUT, 1)[:, 0] != 0
        if records := b"".join(each.unacknowledged for each in outboxes):
            listed |= np.isin(fingerprints, unpack(records) & REMOVAL - 1)
        return listed

    def hurry(self, now: int) -> None:
        """Take the next step at once, because a DELETE waits for it."""
        self._step_at = min(self._step_at, now)

    def note_placement(self, now: int) -> None:
        """Sweep soon, because homes have changed."""
        if not self._is_behind:
            self._behind_since = now
        self._is_stale = True

    def note_member(self, member: Rumor, now: int) -> None:
        """End the run to a member that is gone, and begin one to a member that is back."""
        home = self._homes.get(self._runs.get(member.address, 0))
        if home is not None and (member.state >= DEAD or member.boot != home.boot):
            self._end_run(member.address)
        elif home is None and member.state < DEAD and member.address in self._told:
            self._begin_again(member, now)

    def tick(self, now: int) -> None:
        """Sweep a few keys, and give some homes their turn."""
        self._step_at = now + _STEP_NS
        self._renew_layout()
        if len(self._unswept):
            self._sweep(now)
        turns = _HOMES_PER_STEP
        for run, outbox in list(self._busy.items()):
            if outbox.waiting_since is None:
                del self._busy[run]
            elif len(outbox.backlog) > RECORD_BYTES * (2 * len(self.held) + _SPARE_RECORDS):
                self._begin_again(outbox.home, now)  # shorter than what the home has missed
            elif outbox.flush(now):
                self._busy[run] = self._busy.pop(run)
                if not (turns := turns - 1):
                    break

    def _renew_layout(self) -> None:
        if self._is_stale and not len(self._unswept):
            self._is_stale = False
            placement = self._placement()
            runs = np.array([self._run_to(home) for home in placement.members], np.int64)
            self._old, self._layout = self._layout, _Layout(self._old.number, placement, runs)
            self._unswept = self.held.fingerprints(self._old.number)
            self._told &= self._roster.members.keys()

    def _sweep(self, now: int) -> None:
        count = min(_SWEPT_PER_STEP, _DRAWS_PER_STEP // len(self._layout.runs))
        keys, self._unswept = self._unswept[:count], self._unswept[count:]
        keys = keys[self.held.apply(keys | REMOVAL, self._old.number)]
        self.held.apply(keys, self._layout.number)
        old, new = self._old.runs_of(keys), self._layout.runs_of(keys)
        same = old[:, :, None] == new[:, None, :]
        self._queue(keys, np.where(same.any(axis=1), 0, new), now)
        self._queue(keys | REMOVAL, np.where(same.any(axis=2), 0, old), now)

    def _queue(self, records: Words, runs: Words, now: int) -> None:
        """Add each record to the runs in its row; 0 stands for none."""
        rows, columns = runs.nonzero()
        if not len(rows):
            return
        chosen = runs[rows, columns]
        order = chosen.argsort(kind="stable")
        chosen, packed = chosen[order], pack(records[rows[order]])
        lasts = [*np.flatnonzero(chosen[1:] != chosen[:-1]).tolist(), len(chosen) - 1]
        start = 0
        for run, last in zip(chosen[lasts].tolist(), lasts, strict=True):
            end = (last + 1) * RECORD_BYTES
            self._add(run, packed[start:end], now)
            start = end

    def _add(self, run: int, records: bytes, now: int) -> None:
        if (home := self._homes.get(run)) is not None:
            if run not in self._outboxes:
                self._outboxes[run] = Outbox(home, run, self._mail)
                self._outboxes[run].replaces_run = home.address in self._told
                self._told.add(home.address)
            self._busy.setdefault(run, self._outboxes[run]).add(records, now)

    def _run_to(self, home: Rumor) -> int:
        if home.address not in self._runs:
            run = self._runs[home.address] = self._mail.new_number()
            self._homes[run] = home
        return self._runs[home.address]

    def _end_run(self, address: str) -> None:
        run = self._runs.pop(address, 0)
        for table in (self._homes, self._outboxes, self._busy):
            table.pop(run, None)

    def _begin_again(self, home: Rumor, now: int) -> None:
        self._end_run(home.address)
        self._add(self._run_to(home), b"", now)
        self.note_placement(now)

    def _on_position(self, packet: Packet, now: int) -> None:
        position = packet.position
        if (outbox := self._outboxes.get(position.run)) is None:
            return
        has_forgotten = position.has_gap and position.sequence == 0 < outbox.acknowledged
        if position.is_lost or has_forgotten:
            self._begin_again(outbox.home, now)
        else:
            outbox.take(position, now)
