"""One run of the stream from a holder to a home: numbered batches, sent until acknowledged."""

from __future__ import annotations

from collections import deque

from kvlane.cluster.limits import MS, RECORD_BYTES, RECORDS_PER_BATCH
from kvlane.cluster.mail import Mail
from kvlane.cluster.roster import Rumor
from kvlane.cluster.v1.gossip_pb2 import Changes, Packet, Position

BATCH_BYTES = RECORDS_PER_BATCH * RECORD_BYTES
_WINDOW = 8
_FIRST_PATIENCE_NS, _MOST_PATIENCE_NS = 200 * MS, 1600 * MS


class Outbox:
    """The changes that one home has not acknowledged yet."""

    def __init__(self, home: Rumor, run: int, mail: Mail) -> None:
        self.home, self.run, self._mail = home, run, mail
        self.backlog = bytearray()
        self.acknowledged = 0
        self.replaces_run = False
        """True if the home may have entries of a former run until it takes the first batch."""
        self._backlog_since = 0
        self._flying: deque[tuple[int, bytes]] = deque()
        """The batches under way, each with the time of its oldest change."""
        self._gap_at = -1
        self._sent_at = 0
        self._patience_ns = _FIRST_PATIENCE_NS

    @property
    def waiting_since(self) -> int | None:
        """The time of the oldest change that is not acknowledged; None when there is none."""
        if self._flying:
            return self._flying[0][0]
        return self._backlog_since if self.backlog or not self.acknowledged else None

    @property
    def unacknowledged(self) -> bytes:
        """The records that the home may lack."""
        return b"".join([*(records for _, records in self._flying), self.backlog])

    def add(self, records: bytes, now: int) -> None:
        """Queue changes."""
        if not self.backlog:
            self._backlog_since = now
        self.backlog += records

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
        while len(self._flying) < _WINDOW and (self.backlog or not self._sent_batches):
            self._flying.append((self._backlog_since, bytes(self.backlog[:BATCH_BYTES])))
            del self.backlog[:BATCH_BYTES]
            self._send(len(self._flying) - 1, now)
        return len(self._flying) > before

    def take(self, position: Position, now: int) -> None:
        """Forget what the home has, and send again what it has missed."""
        while self._flying and self.acknowledged < position.sequence:
            self._flying.popleft()
            self.acknowledged += 1
            self._sent_at, self._patience_ns = now, _FIRST_PATIENCE_NS
        if position.has_gap and self._gap_at < position.sequence == self.acknowledged:
            self._gap_at = position.sequence
            self._repeat(now)
        if len(self.backlog) >= BATCH_BYTES:
            self.flush(now)

    @property
    def _sent_batches(self) -> int:
        return self.acknowledged + len(self._flying)

    def _repeat(self, now: int) -> None:
        for index in range(len(self._flying)):
            self._send(index, now)

    def _send(self, index: int, now: int) -> None:
        if index == 0:
            self._sent_at = now
        records = self._flying[index][1]
        batch = Changes(run=self.run, sequence=self.acknowledged + index, records=records)
        self._mail.send(self.home.address, Packet(receiver=self.home.boot, changes=batch))
