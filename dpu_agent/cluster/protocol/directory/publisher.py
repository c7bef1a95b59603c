"""A holder's part of the directory: it tells each key's homes that it has the block.

When homes change, the holder copies the partitions concerned to their new homes, and keeps the
former homes up to date until the new ones have all. A home that needs everything again gets a new
run, which counts as a new home. Each home is told whether it still lacks entries.

Invariants:
- Each run that counts has one address and one home.
- Only such runs have an outbox, and only runs with an outbox are busy or partial.
- Copying and releasing have a sweep. Resting and lingering have none.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from enum import Enum, auto

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cluster.protocol.directory._table_kernels import REMOVAL
from dpu_agent.cluster.protocol.directory.digests import Digests
from dpu_agent.cluster.protocol.directory.stream import BATCH_BYTES, Outbox
from dpu_agent.cluster.protocol.directory.sweep import HELD, NO_HOMES, Layout, Sweep
from dpu_agent.cluster.protocol.directory.table import EntryTable
from dpu_agent.cluster.protocol.limits import (
    BUCKET_SHIFT,
    BUCKETS,
    MS,
    NEVER,
    PARTITION_SHIFT,
    RECORD_BYTES,
    SECOND,
)
from dpu_agent.cluster.protocol.membership.mail import Mail
from dpu_agent.cluster.protocol.membership.roster import DEAD, Roster, Rumor
from dpu_agent.cluster.protocol.placement.homes import PartitionPlacement, Words, pack, unpack
from kvlane.base.seams import Rng
from kvlane.capsule import KeyStatus
from kvlane.cluster.v1.gossip_pb2 import Changes, Packet

_STEP_NS = 20 * MS
_HOMES_PER_STEP = 32
"""In a large cluster changes wait for their home's turn, and then travel together."""
_SPARE_RECORDS = 1 << 16
_CROWDED_BYTES = 8192 * RECORD_BYTES
"""The homes share so much backlog beyond two batches each. A DELETE waits behind it."""
_PATIENCE_NS = 30 * SECOND
"""A further change of homes waits so long for a new home that does not acknowledge."""
_COMPARE_EVERY_NS = 5 * SECOND
_NO_COSTS = np.zeros(HELD + 1, np.int64)


class _Phase(Enum):
    RESTING = auto()
    COPYING = auto()
    """A sweep gives the new homes their entries."""
    LINGERING = auto()
    """The former homes still get all changes, until every member asks the new ones."""
    RELEASING = auto()
    """A sweep takes the entries from the former homes, which get no new ones."""
    MENDING = auto()
    """Sweeps send one home the buckets again whose digests differ."""


class Publisher:
    """The only writer of one member's directory entries."""

    def __init__(
        self,
        roster: Roster,
        mail: Mail,
        placement: Callable[[], PartitionPlacement],
        rng: Rng,
        spread_ns: int,
    ) -> None:
        """``spread_ns`` is the time in which all members hear of a change."""
        self._roster, self._mail, self._placement = roster, mail, placement
        self._spread_ns = spread_ns
        self.held = EntryTable(rng)
        self._digests = Digests(PARTITION_SHIFT)
        self._compare_at = self._compared = self._mended_run = 0
        self._wrong_buckets: list[int] = []
        self._layout = self._former = NO_HOMES
        self._phase = _Phase.RESTING
        self._sweep: Sweep | None = None
        self._is_stale, self._has_warned = True, False
        self.is_announcing = roster.me.member.withholds
        self._behind_since = self._copied_at = self._unconfirmed_at = 0
        self._new_run = itertools.count(1).__next__
        self._runs: dict[str, int] = {}
        self._homes: dict[int, Rumor] = {}
        """The home of each run that still counts."""
        self._outboxes: dict[int, Outbox] = {}
        self._busy: dict[int, Outbox] = {}
        """Outboxes with work, in the order of their turns."""
        self._partial: set[int] = set()
        """The runs for which more entries are to be queued."""
        self._told: set[str] = set()
        """Addresses that may have entries of ours."""
        self._step_at = 0
        self.handlers = {"position": self._on_position, "lists": self._on_lists}

    def _assert_invariants(self) -> None:
        assert len(self._runs) == len(self._homes)
        assert len(self._outboxes) <= len(self._homes)
        assert len(self._busy) <= len(self._outboxes)
        assert len(self._partial) <= len(self._outboxes)
        if self._phase is not _Phase.MENDING:
            assert (self._sweep is None) == (self._phase in (_Phase.RESTING, _Phase.LINGERING))

    @property
    def due_at(self) -> int:
        """The time of the next ``tick``."""
        may_complete = self._partial and not self.is_announcing
        is_moving = self._phase is not _Phase.RESTING or self._is_behind
        if self._busy or may_complete or is_moving:
            return self._step_at
        return self._compare_at if self._outboxes else NEVER

    @property
    def _is_behind(self) -> bool:
        return self._phase is _Phase.COPYING or bool(self._is_stale and len(self.held))

    def lag_ns(self, now: int) -> int:
        """The age of the oldest change that a home still lacks; 0 when all have everything."""
        times = [outbox.waiting_since for outbox in self._busy.values()]
        times.append(self._behind_since if self._is_behind else None)
        return max((max(now - since, 1) for since in times if since is not None), default=0)

    def crowded_positions(self) -> list[tuple[int, int]]:
        """Return the run and the acknowledged batches of each home with a long backlog."""
        most_bytes = 2 * BATCH_BYTES + _CROWDED_BYTES // max(len(self._busy), 1)
        crowded = (each for each in self._busy.values() if len(each.backlog) > most_bytes)
        return [(each.run, each.acknowledged) for each in crowded]

    def change(self, stored: Words, removed: Words, now: int) -> None:
        """Publish that this member has gained and lost blocks."""
        self._follow_placement(now)
        if len(gone := removed[self.held.apply(removed | REMOVAL, HELD)]):
            self._digests.toggle(gone)
            has_former = self._phase not in (_Phase.RESTING, _Phase.MENDING)
            self._queue(gone | REMOVAL, self._runs_of(gone, with_former=has_former), now)
        if len(new := stored[self.held.apply(stored, HELD)]):
            self._digests.toggle(new)
            has_former = self._phase in (_Phase.COPYING, _Phase.LINGERING)
            self._queue(new, self._runs_of(new, with_former=has_former), now)

    def note_announcing(self, now: int, *, is_announcing: bool) -> None:
        """Say whether this member has blocks from before that ``change`` is still to get."""
        if is_announcing and not self.is_announcing:
            for home in self._roster.by_boot.values():
                self._mark_partial(self._run_to(home), now)
        self.is_announcing = is_announcing

    def withdraw_all(self, now: int) -> None:
        """Take all of this member's blocks out of the directory, by an empty run to each home."""
        self.held.clear()
        self._digests = Digests(PARTITION_SHIFT)
        self._phase, self._sweep, self.is_announcing = _Phase.RESTING, None, True
        for home in list(self._homes.values()):
            self._begin_again(home, now)
        self._assert_invariants()

    def may_be_listed(self, fingerprints: Words) -> NDArray[np.bool_]:
        """True for each fingerprint that some home may list for this member, now or later."""
        outboxes = self._busy.values()
        if any(each.replaces_run and not each.acknowledged for each in outboxes):
            return np.ones(len(fingerprints), np.bool_)
        listed = self.holds(fingerprints)
        if records := b"".join(each.unacknowledged_removals for each in outboxes):
            listed |= np.isin(fingerprints | REMOVAL, unpack(records))
        return listed

    def hurry(self, now: int) -> None:
        """Send all removals without waiting for their homes' turns, because a DELETE waits."""
        for outbox in self._busy.values():
            if outbox.has_removals:
                outbox.flush(now)
        self._step_at = min(self._step_at, now)

    def note_placement(self, now: int) -> None:
        """Move entries soon, because homes have changed."""
        if not self._is_behind:
            self._behind_since = now
        self._is_stale, self._has_warned = True, False

    def note_member(self, member: Rumor, now: int) -> None:
        """End the run to a member that is gone, and begin one to a member that has come."""
        home = self._homes.get(self._runs.get(member.address, 0))
        if home is not None and (member.state >= DEAD or member.boot != home.boot):
            self._end_run(member.address)
        if member.state < DEAD and self._runs.get(member.address) not in self._outboxes:
            self._begin_again(member, now)
        self._assert_invariants()

    def tick(self, now: int) -> None:
        """Move a few entries, and give some homes their turn."""
        self._step_at = now + _STEP_NS
        self._follow_placement(now)
        self._move(now)
        is_sending = self._phase in (_Phase.COPYING, _Phase.MENDING)
        if not (self._is_stale or self.is_announcing or is_sending):
            for run in sorted(self._partial):
                self._outbox(run).mark_complete(now)
            self._partial.clear()
        self._give_turns(now)
        if now >= self._compare_at:
            self._compare_next(now)
        self._assert_invariants()

    def _give_turns(self, now: int) -> None:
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

    # Changes of homes

    def _follow_placement(self, now: int) -> None:
        if not self._is_stale or (self._has_warned and self._phase is not _Phase.RESTING):
            return
        placement = self._placement()
        layout = Layout(placement, np.array([*map(self._run_to, placement.members)], np.int64))
        if len(self.held) or self.is_announcing:
            for run in self._layout.gaining_runs(layout):
                self._mark_partial(run, now)
        self._has_warned = True
        if self._phase is _Phase.RESTING:
            self._is_stale, self._former, self._layout = False, self._layout, layout
            self._told &= self._roster.members.keys()
            if len(self.held):
                self._phase, self._sweep = _Phase.COPYING, Sweep(self.held, layout, self._former)

    def _move(self, now: int) -> None:
        if self._phase is _Phase.LINGERING:
            self._linger(now)
        elif self._phase is _Phase.MENDING:
            self._mend(now)
        elif self._sweep is not None:
            fingerprints, runs = self._sweep.step()
            if self._phase is _Phase.RELEASING:
                self._queue(fingerprints | REMOVAL, runs, now)
            else:
                self._queue(fingerprints, runs, now)
                self._mail.counts["moved_entries_total"] += int(np.count_nonzero(runs))
            if self._sweep.is_done:
                self._end_sweep(now)

    def _end_sweep(self, now: int) -> None:
        former_runs = self._layout.gaining_runs(self._former)
        lingers = self._phase is _Phase.COPYING and not self._homes.keys().isdisjoint(former_runs)
        self._phase, self._sweep = _Phase.LINGERING if lingers else _Phase.RESTING, None
        self._copied_at = self._unconfirmed_at = now
        for outbox in self._busy.values():
            outbox.mark_copied()

    def _linger(self, now: int) -> None:
        is_patient = not self._is_stale or now < self._copied_at + _PATIENCE_NS
        if is_patient and any(each.is_copying for each in self._busy.values()):
            self._unconfirmed_at = now
        elif now >= self._unconfirmed_at + self._spread_ns:
            self._phase = _Phase.RELEASING
            self._sweep = Sweep(self.held, self._former, self._layout)

    def _runs_of(self, fingerprints: Words, *, with_former: bool) -> Words:
        runs = self._layout.runs_of(fingerprints)
        if with_former:
            return np.hstack([runs, self._former.runs_beyond(self._layout, fingerprints)])
        return runs

    # Digests

    @property
    def _may_compare(self) -> bool:
        is_resting = self._phase is _Phase.RESTING and not self._is_stale
        return is_resting and self._layout is not NO_HOMES

    def _compare_next(self, now: int) -> None:
        """Send the next home its digests, unless changes wait that they would count already."""
        self._compare_at, self._compared = now + _COMPARE_EVERY_NS, self._compared + 1
        if not self._may_compare:
            return
        run = int(self._layout.runs[self._compared % len(self._layout.runs)])
        if (outbox := self._outboxes.get(run)) is not None and outbox.is_open:
            partitions = self._digests.used()
            its = partitions[(self._layout.runs_of(partitions) == run).any(axis=1)]
            self._outbox(run).send_at_once(Changes(digests=self._digests.of_buckets(its)), now)

    def _begin_mending(self, run: int, buckets: list[int], now: int) -> None:
        if self._may_compare:  # or else a later comparison finds them again
            self._phase, self._mended_run, self._wrong_buckets = _Phase.MENDING, run, buckets
            self._mark_partial(run, now)

    def _mend(self, now: int) -> None:
        run = self._mended_run
        if run not in self._homes or (self._sweep is None and not self._wrong_buckets):
            self._phase, self._sweep = _Phase.RESTING, None
            return
        if self._sweep is None:
            bucket = self._wrong_buckets.pop()
            self._mail.counts["mended_buckets_total"] += 1
            self._outbox(run).send_at_once(Changes(cleared_bucket=bucket), now)
            bounds = bucket << BUCKET_SHIFT, bucket + 1 << BUCKET_SHIFT
            self._sweep = Sweep(self.held, self._layout, NO_HOMES, *bounds)
        fingerprints, runs = self._sweep.step()
        self._queue(fingerprints, np.where(runs == run, run, 0), now)
        if self._sweep.is_done:
            self._sweep = None

    # Runs

    def _queue(self, records: Words, runs: Words, now: int) -> None:
        """Add each record to the runs in its row; 0 stands for none."""
        rows, columns = runs.nonzero()
        if not len(rows):
            return
        chosen = runs[rows, columns]
        order = chosen.argsort(kind="stable")
        chosen, packed = chosen[order], pack(records[rows[order]])
        lasts = [*np.flatnonzero(chosen[1:] != chosen[:-1]).tolist(), len(chosen) - 1]
        start, are_removals = 0, bool(records[0] & REMOVAL)
        for run, last in zip(chosen[lasts].tolist(), lasts, strict=True):
            end = (last + 1) * RECORD_BYTES
            if run in self._homes:
                self._outbox(run).add(packed[start:end], now, are_removals=are_removals)
                self._told.add(self._homes[run].address)
            start = end

    def _outbox(self, run: int) -> Outbox:
        """Return the outbox of a run that counts, and give it a turn."""
        if run not in self._outboxes:
            home = self._homes[run]
            is_told = home.address in self._told
            self._outboxes[run] = Outbox(home, run, self._mail, replaces_run=is_told)
        return self._busy.setdefault(run, self._outboxes[run])

    def _mark_partial(self, run: int, now: int) -> None:
        self._outbox(run).mark_partial(now)
        self._partial.add(run)

    def _run_to(self, home: Rumor) -> int:
        if home.address not in self._runs:
            run = self._runs[home.address] = self._new_run()
            self._homes[run] = home
        return self._runs[home.address]

    def _end_run(self, address: str) -> None:
        run = self._runs.pop(address, 0)
        self._partial.discard(run)
        for table in (self._homes, self._outboxes, self._busy):
            table.pop(run, None)

    def _begin_again(self, home: Rumor, now: int) -> None:
        self._end_run(home.address)
        self._mark_partial(self._run_to(home), now)
        self.note_placement(now)

    def _on_position(self, packet: Packet, now: int) -> None:
        position = packet.position
        if not position.run and (home := self._roster.by_boot.get(packet.boot)) is not None:
            outbox = self._outboxes.get(self._runs.get(home.address, 0))
            if outbox is None or outbox.acknowledged:  # or else its first batch is under way
                self._begin_again(home, now)
        elif (outbox := self._outboxes.get(position.run)) is not None:
            if outbox.is_lost(position, now):
                self._begin_again(outbox.home, now)
            else:
                outbox.take(position, now)
                if buckets := [each for each in position.differing_buckets if each < BUCKETS]:
                    self._begin_mending(position.run, buckets, now)

    # Lookups

    def holds(self, fingerprints: Words) -> NDArray[np.bool_]:
        """True for each fingerprint that is published."""
        are_held: NDArray[np.bool_] = self.held.find(fingerprints, _NO_COSTS, 1)[:, 0] != 0
        return are_held

    def _on_lists(self, packet: Packet, _now: int) -> None:
        found = np.where(self.holds(unpack(packet.lists)), KeyStatus.OK, KeyStatus.NOT_FOUND)
        answer = Packet(receiver=packet.boot, number=packet.number)
        answer.found = found.astype(np.uint8).tobytes()
        self._mail.send(packet.sender, answer)
