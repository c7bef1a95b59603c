"""One run of the stream from a holder to a home: numbered batches, sent until acknowledged.

Invariants:
- The batches in flight are numbered from ``acknowledged`` on, without a gap.
- No more is acknowledged than was sent, and all of it when no batch is in flight.
- The kept removals end between the acknowledged place and the end of the queue.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from dpu_agent.cluster.protocol.limits import MS, NEVER, RECORD_BYTES, RECORDS_PER_BATCH
from dpu_agent.cluster.protocol.membership.mail import Mail
from dpu_agent.cluster.protocol.membership.roster import Rumor
from kvlane.cluster.v1.gossip_pb2 import Changes, Packet, Position

BATCH_BYTES = RECORDS_PER_BATCH * RECORD_BYTES
_WINDOW = 8
_FIRST_PATIENCE_NS, _MOST_PATIENCE_NS = 200 * MS, 1600 * MS


class _Batch(NamedTuple):
    since: int
    """The time of its oldest change."""
    changes: Changes


class Outbox:
    """The changes that one home has not acknowledged yet.

    Places in the run count the bytes of its records.
    """

    def __init__(self, home: Rumor, run: int, mail: Mail, *, replaces_run: bool = False) -> None:
        self.home, self.run, self._mail = home, run, mail
        self.backlog = bytearray()
        self.acknowledged = 0
        self.replaces_run = replaces_run
        """True if the home may have entries of a former run until it takes the first batch."""
        self._backlog_since = 0
        self._flying: deque[_Batch] = deque()
        self._sent_bytes = self._acknowledged_bytes = 0
        self._complete_at = self._copied_at = 0
        """The places from which the home lacks no entry, and has all of the last sweep."""
        self._removals: deque[tuple[int, bytes]] = deque()
        """The unacknowledged removals, each with the place of its end."""
        self._told_partial: bool | None = None
        self._gap_at = -1
        self._sent_at = self._progress_at = 0
        self._patience_ns = _FIRST_PATIENCE_NS

    def _assert_invariants(self) -> None:
        if self._flying:
            assert self._flying[0].changes.sequence == self.acknowledged
            assert self._flying[-1].changes.sequence == self.acknowledged + len(self._flying) - 1
            assert self._acknowledged_bytes <= self._sent_bytes
        else:
            assert self._acknowledged_bytes == self._sent_bytes
        if self._removals:
            assert self._removals[0][0] >= self._acknowledged_bytes
            assert self._removals[-1][0] <= self._queued_bytes

    @property
    def waiting_since(self) -> int | None:
        """The time of the oldest change that is not acknowledged; None when there is none."""
        if self._flying:
            return self._flying[0].since
        return self._backlog_since if self._has_news else None

    @property
    def unacknowledged_removals(self) -> bytes:
        """The records that remove entries which the home may still list."""
        return b"".join(records for _, records in self._removals)

    @property
    def has_removals(self) -> bool:
        """True while there are ``unacknowledged_removals``."""
        return bool(self._removals)

    @property
    def is_open(self) -> bool:
        """True if all changes are sent, and the window has room for another batch."""
        return not self._has_news and len(self._flying) < _WINDOW

    @property
    def is_copying(self) -> bool:
        """True until the home has acknowledged all that was queued at ``mark_copied``."""
        return self._acknowledged_bytes < self._copied_at

    def add(self, records: bytes, now: int, *, are_removals: bool) -> None:
        """Queue changes."""
        self._note_news(now)
        self.backlog += records
        if are_removals:
            self._removals.append((self._queued_bytes, records))

    def mark_partial(self, now: int) -> None:
        """Tell the home that it lacks entries, until ``mark_complete``."""
        self._note_news(now)
        self._complete_at = NEVER

    def mark_complete(self, now: int) -> None:
        """Tell the home that it lacks no entry once it has all that is queued now."""
        self._note_news(now)
        self._complete_at = self._queued_bytes

    def mark_copied(self) -> None:
        """Note that a sweep has queued its last entry."""
        self._copied_at = self._queued_bytes

    def send_at_once(self, changes: Changes, now: int) -> None:
        """Send a batch without records, ahead of the backlog."""
        self._launch(changes, now, now)

    def flush(self, now: int) -> bool:
        """Send new batches as the window allows, or repeat overdue ones; True when any was sent.

        A run always has a first batch, which makes the home drop the run before it.
        """
        if self._flying and now >= self._sent_at + self._patience_ns:
            self._patience_ns = min(2 * self._patience_ns, _MOST_PATIENCE_NS)
            self._gap_at = -1
            self._repeat(now)
            return True
        before = len(self._flying)
        while len(self._flying) < _WINDOW and self._has_news:
            records = bytes(self.backlog[:BATCH_BYTES])
            del self.backlog[:BATCH_BYTES]
            self._sent_bytes += len(records)
            self._launch(Changes(records=records), self._backlog_since, now)
        return len(self._flying) > before

    def is_lost(self, position: Position, now: int) -> bool:
        """Return whether the home has dropped this run, or has forgotten its first batches."""
        lacks_first = position.has_gap and position.sequence == 0 < self.acknowledged
        is_overtaken = now < self._progress_at + _FIRST_PATIENCE_NS  # by the later answers
        return position.is_lost or (lacks_first and not is_overtaken)

    def take(self, position: Position, now: int) -> None:
        """Forget what the home has, and send again what it has missed."""
        while self._flying and self.acknowledged < position.sequence:
            self._acknowledged_bytes += len(self._flying.popleft().changes.records)
            self.acknowledged += 1
            self._sent_at = self._progress_at = now
            self._patience_ns = _FIRST_PATIENCE_NS
        while self._removals and self._removals[0][0] <= self._acknowledged_bytes:
            self._removals.popleft()
        if position.has_gap and self._gap_at < position.sequence == self.acknowledged:
            self._gap_at = position.sequence
            self._repeat(now)
        if len(self.backlog) >= BATCH_BYTES:
            self.flush(now)
        self._assert_invariants()

    @property
    def _queued_bytes(self) -> int:
        return self._sent_bytes + len(self.backlog)

    @property
    def _is_partial(self) -> bool:
        return self._sent_bytes < self._complete_at

    @property
    def _has_news(self) -> bool:
        return bool(self.backlog) or self._told_partial != self._is_partial

    def _note_news(self, now: int) -> None:
        if self._told_partial is None or not self._has_news:
            self._backlog_since = now

    def _launch(self, changes: Changes, since: int, now: int) -> None:
        changes.run, changes.sequence = self.run, self.acknowledged + len(self._flying)
        changes.is_partial = self._told_partial = self._is_partial
        self._flying.append(_Batch(since, changes))
        self._send(len(self._flying) - 1, now)
        self._assert_invariants()

    def _repeat(self, now: int) -> None:
        for index in range(len(self._flying)):
            self._send(index, now)

    def _send(self, index: int, now: int) -> None:
        if index == 0:
            self._sent_at = now
        packet = Packet(receiver=self.home.boot, changes=self._flying[index].changes)
        self._mail.send(self.home.address, packet)
