"""A conversation's place in the order of a cluster's writes and deletions."""

from __future__ import annotations

from dpu_agent.cluster.protocol.deletions.journal import DeletionJournal
from dpu_agent.cluster.protocol.limits import MS
from dpu_agent.cluster.protocol.stamps import StampClock
from dpu_agent.conversations.ancestry import note_parting, outline_of, stamp_of, supersedes
from kvlane.cluster.v1.gossip_pb2 import Expiry
from kvlane.control.v1.conversations_pb2 import ConversationRecord


class Order:
    """Stamps records, and applies the journal's floors to them. Any thread may call."""

    def __init__(self, clock: StampClock, journal: DeletionJournal) -> None:
        self._clock, self._journal = clock, journal
        self._began = clock.read()

    def born(self, record: ConversationRecord) -> int:
        """Return the stamp of a record's beginning, also for one that is older than stamps."""
        return record.born or self._journal.base_stamp

    def admits(self, record: ConversationRecord) -> bool:
        """Return whether no drop or expiry has ended a conversation or a copy."""
        conversation = record.copy_of or record.facts.id
        floors = self._journal.floors
        if self.born(record) < floors.dropped_at(conversation):
            return False
        expiries = () if record.facts.leases else floors.expiries_of(conversation)
        return not any(self._ends(expiry, record) for expiry in expiries)

    def expiry_of(self, record: ConversationRecord) -> Expiry:
        """Return the expiry that ends a conversation and its copies."""
        expiry = Expiry(id=record.facts.id, born=self.born(record), written=record.written)
        expiry.outline = outline_of(record).SerializeToString()
        return expiry

    def _ends(self, expiry: Expiry, record: ConversationRecord) -> bool:
        """A member that is cut off expires its side, while hosts may use another one."""
        if expiry.born != self.born(record) or expiry.written < record.written:
            return False
        expired = ConversationRecord.FromString(expiry.outline)
        if stamp_of(expired) == stamp_of(record):
            return expired.moves >= record.moves
        return supersedes(expired, record)

    def unwritten_ms(self, record: ConversationRecord) -> int:
        """Return the time since a record's last stamp."""
        return (self._clock.read() - record.written) // MS

    def note_birth(self, record: ConversationRecord) -> None:
        """Begin a record anew, so that it outranks all earlier drops."""
        record.dropped = self._journal.floors.dropped_at(record.copy_of or record.facts.id)
        record.born = record.written = self._clock.new_stamp()

    def note_write(self, record: ConversationRecord, *, is_new: bool) -> None:
        """Stamp a commit or a hold."""
        if is_new:
            self.note_birth(record)
        else:
            if record.tips and record.written < self._began:  # the disk may be a snapshot
                note_parting(record, self._clock.read() // MS)
            record.born, record.written = self.born(record), self._clock.new_stamp()
