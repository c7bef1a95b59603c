"""A conversation's place in the order of a cluster's writes and deletions."""

from __future__ import annotations

from kvlane.cluster.deletions import DeletionJournal
from kvlane.cluster.stamps import StampClock
from kvlane.control.v1.conversations_pb2 import ConversationRecord


class Order:
    """Stamps records, and applies the journal's floors to them. Any thread may call."""

    def __init__(self, clock: StampClock, journal: DeletionJournal) -> None:
        self._clock, self._journal = clock, journal

    def born(self, record: ConversationRecord) -> int:
        """Return the stamp of a record's beginning, also for one that is older than stamps."""
        return record.born or self._journal.base_stamp

    def admits(self, record: ConversationRecord) -> bool:
        """Return whether no drop or expiry has ended a conversation or a copy."""
        conversation = record.copy_of or record.facts.id
        written = None if record.facts.leases else record.written
        return self._journal.floors.admit_conversation(conversation, self.born(record), written)

    def note_birth(self, record: ConversationRecord) -> None:
        """Begin a record anew, so that it outranks all earlier drops."""
        record.dropped = self._journal.floors.dropped_at(record.copy_of or record.facts.id)
        record.born = record.written = self._clock.new_stamp()

    def note_write(self, record: ConversationRecord, *, is_new: bool) -> None:
        """Stamp a commit or a hold."""
        if is_new:
            self.note_birth(record)
        else:
            record.born, record.written = self.born(record), self._clock.new_stamp()


def has_ended(one: ConversationRecord, other: ConversationRecord) -> bool:
    """Return whether a record began after a drop of the other. A member may lack that drop yet."""
    return 0 < other.born < one.dropped
