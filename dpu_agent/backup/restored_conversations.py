"""The conversations of a backup, on their way into an agent."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Container, Iterable, Iterator
from functools import partial
from itertools import compress

import numpy as np

from dpu_agent.base.key_set import KeySet
from dpu_agent.base.tenant_names import names_of
from dpu_agent.conversations.ancestry import stamp_of, supersedes
from dpu_agent.conversations.keeper import Keeper
from dpu_agent.conversations.parcels import inherit_holds, note_former_keepers
from dpu_agent.conversations.tree import StoredBlock, root_of
from dpu_agent.offload.frames import data_key_id
from dpu_agent.tiers.lower_tier import key_rows
from kvlane.capsule import KeyArray
from kvlane.control.v1.backups_pb2 import BackupContents, BackupNode
from kvlane.control.v1.conversations_pb2 import ConversationRecord
from kvlane.errors import StorageFormatError


class _CrowdedError(Exception):
    """A restored conversation would displace another one from the catalogue."""


class RestoredConversations:
    """Adds those of one tenant or of all. One that exists, here or elsewhere, stays as it is,
    unless it stems from an older backup."""

    def __init__(
        self,
        contents: BackupContents,
        tenant: str,
        keeper: Keeper,
        destroyed_ids: Container[bytes],
        *,
        keeps_copies: bool = False,
    ) -> None:
        """``destroyed_ids`` name the data keys whose tokens the backup's may replace."""
        self._destroyed_ids = destroyed_ids
        self._keeper, self._nodes = keeper, {node.id: node for node in contents.nodes}
        self.records = [
            each
            for each in contents.conversations
            if not tenant or tenant in names_of(each.facts.namespace)
        ]
        self.counts = Counter(conversations=0, present_conversations=0)
        self.keeps_copies = keeps_copies
        """Whether a copy stays one. Otherwise it counts as its conversation."""
        self.hidden = 0
        """The conversations that stay out for a present one that does not continue them."""
        self.without_room = 0
        """The conversations that stay out because the catalogue would displace others."""
        self._placed: dict[int, int] = {}
        """The agent's node for each of the backup's, so that forks cost no more than before."""
        self._collected = 0

    def retain(self, *, held: bool, now_ms: int) -> None:
        """Keep only the held conversations, or only the others."""
        self.records = [each for each in self.records if is_held(each, now_ms) == held]

    def blocks(self, *, only_held: bool) -> tuple[KeyArray, list[int]]:
        """Return the keys and the lengths of the listed blocks."""
        found: list[BackupNode] = []
        seen: set[int] = set()
        for record in self.records:
            if not only_held or is_held(record, self._keeper.now_ms()):
                for tip in record.tips:
                    nodes = list(self._upwards(tip, seen))
                    seen.update(node.id for node in nodes)
                    found += nodes
        return keys_of(found), [node.stored_length for node in found]

    def leave_out(self, locked: KeySet, lacking_ids: Collection[bytes]) -> int:
        """Drop and count those with a ``locked`` block, or with tokens under a lacking data key.

        A later restore, with all keys, would not replace a part of one.
        """
        if not lacking_ids:
            return 0
        has_locked_block = set(compress(self._nodes, locked.has(keys_of(self._nodes.values()))))
        is_locked: dict[int, bool] = {}
        for tip in (tip for record in self.records for tip in record.tips):
            for node in reversed(list(self._upwards(tip, is_locked))):
                tokens = np.frombuffer(node.tokens, np.uint8)
                is_locked[node.id] = (
                    is_locked.get(node.parent, False)
                    or node.id in has_locked_block
                    or data_key_id(node.key or node.stored_key, tokens) in lacking_ids
                )
        count = len(self.records)
        self.records = [each for each in self.records if not any(map(is_locked.get, each.tips))]
        return count - len(self.records)

    def _upwards(self, tip: int, known: Container[int]) -> Iterator[BackupNode]:
        for _ in range(len(self._nodes) + 1):
            if tip <= 0 or tip in known:
                return
            if (node := self._nodes.get(tip)) is None:
                break
            yield node
            tip = node.parent
        raise StorageFormatError("the backup's conversations are damaged; restore another one")

    async def add(self, record: ConversationRecord, part: float) -> None:
        """Add one conversation, without its hold if that exceeds the tenant's limit.

        It stays out if it does not fit into that ``part`` of the catalogue's limit.
        """
        try:
            await self._lock_and_add(record, part)
        except _CrowdedError:
            self.without_room += 1

    def _require_room(self, record: ConversationRecord, part: float) -> None:
        if not self._keeper.collection.has_room(record, part):
            raise _CrowdedError

    async def _lock_and_add(self, record: ConversationRecord, part: float) -> None:
        keeper = self._keeper
        if record.copy_of and not self.keeps_copies:
            record.facts.id, record.copy_of = record.copy_of, b""
        conversation = record.facts.id
        is_newer = _is_newer(record, await keeper.members.record_elsewhere(conversation))
        if is_newer:  # the older one is about to move here
            await keeper.run(self._require_room, record, part)
        async with keeper.members.alone_with(conversation, takes=is_newer) as found:
            present = None if found.is_elsewhere else await keeper.load(conversation)
            if found.is_elsewhere or (present and not _is_newer(record, present)):
                self.counts["present_conversations"] += 1
                if present and not _continues(present, record):
                    self.hidden += 1
                return
            keeper.note_use()
            # A silent member may go on with it, so reads must ask.
            note_former_keepers(record, added=keeper.members.may_run(found.unheard))
            is_added = await keeper.run(self._add, record, part)
            self.counts["conversations" if is_added else "present_conversations"] += 1

    def _add(self, saved: ConversationRecord, part: float) -> bool:
        """Return False if a replica that is no older has taken over since the caller's check."""
        ledger, record = self._keeper.ledger, ConversationRecord()
        record.CopyFrom(saved)
        record.is_restored, record.facts.used_ms = True, self._keeper.now_ms()
        for name in [
            name for name, end in record.facts.leases.items() if end <= self._keeper.now_ms()
        ]:
            del record.facts.leases[name]
        former = ledger.catalogue.load(record.facts.id)
        if former is not None:
            if not _is_newer(saved, former):
                return False
            record.born, record.keepers[:] = former.born, former.keepers
            record.dropped = former.dropped
            inherit_holds(ledger, record, former)
        elif ledger.order is not None:
            ledger.order.note_birth(record)  # an operator's restore undoes the drops
        require_room = partial(self._require_room, record, part)
        require_room()
        # A failed transaction and collection both give the numbers of nodes to others.
        placed = self._placed if self._collected == ledger.tree.collected else {}
        self._placed, root = {}, root_of(record)
        ledger.require_room()
        # As after a lowered limit, a hold that was granted stays until it ends.
        with ledger.changing(record, durable=False, check=require_room, limits_holds=False):
            for tip in saved.tips:
                for node in reversed(list(self._upwards(tip, placed))):
                    listed = node.key or node.stored_key, node.start, node.size, node.length
                    block = StoredBlock(node.stored_key, node.stored_length, *listed, node.tokens)
                    parent = placed.get(node.parent, root)
                    placed[node.id] = ledger.tree.extend(root, parent, [block], self._destroyed_ids)
            record.tips[:] = [placed.get(tip, root) for tip in saved.tips]
            ledger.refer(record, record.tips, 1)
            if former is not None:
                ledger.refer(former, former.tips, -1)
        self._placed, self._collected = placed, ledger.tree.collected
        if record.facts.is_rival:
            ledger.list_rivals()
        return True


def is_held(record: ConversationRecord, now_ms: int) -> bool:
    """Return whether a saved conversation has a lease that has not run out."""
    return max(record.facts.leases.values(), default=0) > now_ms


def keys_of(nodes: Iterable[BackupNode]) -> KeyArray:
    """Return the keys that the blocks of nodes have in the tiers."""
    return key_rows([node.stored_key for node in nodes])


def _is_newer(saved: ConversationRecord, present: ConversationRecord | None) -> bool:
    """Return whether another backup has brought an earlier version, which has no commit since."""
    if present is None or not present.is_restored or stamp_of(saved) == stamp_of(present):
        return False
    reborn = ConversationRecord()
    reborn.CopyFrom(saved)
    reborn.born = present.born  # the earlier restore has undone the drops
    return saved.facts.created_ms == present.facts.created_ms and supersedes(reborn, present)


def _continues(present: ConversationRecord, saved: ConversationRecord) -> bool:
    """Return whether a conversation is the saved one, at the saved version or a later one."""
    if present.facts.created_ms != saved.facts.created_ms:
        return False
    own = {each.number: each for each in present.facts.versions}
    for last in saved.facts.versions[-1:]:
        if last.number in own:
            return own[last.number].stamp == last.stamp
        return last.number < max(own, default=0)
    return True
