"""The conversations of a running agent, on their way into a backup."""

from __future__ import annotations

from collections.abc import Iterator

from dpu_agent.backup.parts import BackupParts
from dpu_agent.conversations.ledger import Ledger
from kvlane.control.v1.backups_pb2 import BackupContents
from kvlane.control.v1.conversations_pb2 import ConversationRecord
from kvlane.limits import BACKUP_PART_CATALOGUE_BYTES

_ROW_BYTES = 128
"""The size of a record's or a node's fixed fields, roughly."""
_STEP_BYTES = 64 << 10
"""After so much, the ledger's thread serves others."""
_RECORDS_AT_ONCE = 16


class _Part:
    """Conversations with all their nodes, under numbers of its own."""

    def __init__(self, after: bytes) -> None:
        self.contents, self.nbytes, self.last_id = BackupContents(), 0, after
        self._numbers: dict[int, int] = {}
        """The part's number for each of the catalogue's, so that forks share their nodes."""
        self._collected = 0

    def add_next(self, ledger: Ledger) -> bool:
        """Add some conversations, in the ledger's thread; return False if none was left."""
        if self._collected != ledger.tree.collected:  # other nodes may have the numbers by now
            self._numbers, self._collected = {}, ledger.tree.collected
        where, until = f"id > ? ORDER BY id LIMIT {_RECORDS_AT_ONCE}", self.nbytes + _STEP_BYTES
        for record in (records := ledger.catalogue.records(where, self.last_id)):
            self._add(ledger, record)
            if self.nbytes >= until:
                break
        return bool(records)

    def _add(self, ledger: Ledger, record: ConversationRecord) -> None:
        numbers, nodes = self._numbers, self.contents.nodes
        for node, (parent, block) in ledger.tree.nodes(record.tips, known=numbers).items():
            numbers[node] = len(nodes) + 1
            fields = block._asdict() | ({"key": b""} if block.key == block.stored_key else {})
            nodes.add(id=numbers[node], parent=numbers.get(parent, parent), **fields)
            self.nbytes += _ROW_BYTES + len(block.tokens)
        record.tips[:] = [numbers.get(tip, tip) for tip in record.tips]
        self.contents.conversations.append(record)
        self.nbytes += record.ByteSize()
        self.last_id = record.facts.id


def conversation_parts(parts: BackupParts) -> Iterator[tuple[BackupContents, bool]]:
    """Yield all conversations in parts, each beside whether it is the last.

    A conversation is read in one step, so it is as one commit has left it.
    """
    part = _Part(b"")
    while parts.in_ledger(part.add_next, parts.keeper.ledger):
        if part.nbytes >= BACKUP_PART_CATALOGUE_BYTES:
            yield part.contents, False
            part = _Part(part.last_id)
    yield part.contents, True
