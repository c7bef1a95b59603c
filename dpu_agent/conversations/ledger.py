"""The ledger: every change of a conversation, as one transaction over records, tree and holds.

One thread calls all methods, and passes the time in milliseconds since 1970.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from itertools import groupby, pairwise
from operator import itemgetter

from dpu_agent.config import ConversationsConfig
from dpu_agent.conversations.ages import ERASED_MS, lost_blocks, oldest_ms_of
from dpu_agent.conversations.ancestry import number_of, stamp_of, standing_of
from dpu_agent.conversations.catalogue import Catalogue
from dpu_agent.conversations.database import NEVER_MS
from dpu_agent.conversations.drafts import Draft, Drafts
from dpu_agent.conversations.holds import Holds
from dpu_agent.conversations.leases import Lease, leases_of, set_leases, unseen_leases
from dpu_agent.conversations.order import Order
from dpu_agent.conversations.tree import (
    StoredBlock,
    Tree,
    root_of,
    token_key_ids,
    without_lost_tokens,
)
from dpu_agent.conversations.windows import split_by_window
from kvlane.control.conversations import conversation_id, version_kept_by
from kvlane.control.v1.conversations_pb2 import (
    Conversation,
    ConversationHold,
    ConversationRecord,
    ConversationTerms,
    ConversationVersion,
    WriteConversationRequest,
)
from kvlane.errors import CapacityError, ConversationNotFoundError, StaleVersionError, StorageError
from kvlane.limits import (
    CATALOGUE_PART,
    LEAST_DEFAULT_CATALOGUE_BYTES,
    MAX_CONVERSATION_BLOCKS,
    MAX_LEASES,
)

_KEPT_REPEATS = 8
_USES_PER_IDLE_TIME = 4
LISTED_RIVALS = 3
_GONE = "the conversation was dropped or has expired"


def new_record(namespace: str, scope: bytes, name: str, now_ms: int) -> ConversationRecord:
    """Return the record of a conversation without a version."""
    facts = Conversation(namespace=namespace, name=name, created_ms=now_ms, used_ms=now_ms)
    facts.id = conversation_id(namespace, scope, name)
    return ConversationRecord(facts=facts, scope=scope)


def version_of(record: ConversationRecord, number: int = 0) -> tuple[ConversationVersion, int]:
    """Return a version and its tip, by default the newest."""
    kept = [each.number for each in record.facts.versions]
    if kept and (number in kept or not number):
        at = kept.index(number) if number else -1
        return record.facts.versions[at], record.tips[at]
    has = f"keeps the versions {_spans_of(kept)}; name one" if kept else "has no commit yet"
    raise ConversationNotFoundError(f"conversation {record.facts.name!r} {has}")


def _spans_of(numbers: Sequence[int]) -> str:
    """Write ascending numbers as in "2, 7 to 22"."""
    firsts = [number for number in numbers if number - 1 not in numbers]
    lasts = [number for number in numbers if number + 1 not in numbers]
    spans = zip(firsts, lasts, strict=True)
    return ", ".join(f"{first} to {last}" if first < last else str(first) for first, last in spans)


def require_base(record: ConversationRecord | None, base: bytes) -> None:
    """Raise ``StaleVersionError`` unless a writer has seen the newest version."""
    if stamp_of(record) != base:
        cause = _GONE
        if record and record.tips:
            cause = f"another writer has committed version {record.facts.versions[-1].number}"
        raise StaleVersionError(f"{cause}; read the conversation, and append again")


def is_cold(facts: Conversation) -> bool:
    """Return whether a window will demote the conversation's blocks."""
    return bool(facts.terms.window_tokens) and not facts.terms.drop_middle


class Ledger:
    """Methods change the records that they are given, which are void after an exception."""

    def __init__(
        self,
        catalogue: Catalogue,
        holds: Holds,
        drafts: Drafts,
        config: ConversationsConfig,
        *,
        tier_bytes: int,
        destroyed_ids: Container[bytes],
    ) -> None:
        """Put the catalogue's holds in force."""
        self.catalogue, self.holds, self.drafts, self.config = catalogue, holds, drafts, config
        self.tree = Tree(catalogue)
        self.tier_bytes = tier_bytes
        """The capacity of the nvme tier."""
        self.destroyed_ids = destroyed_ids
        """The ids of the destroyed data keys."""
        self.order: Order | None = None
        """An agent that works alone has none."""
        self.commits_alone: Callable[[], bool] = lambda: True
        """Says whether a commit is acknowledged without a copy on another member."""
        self.counts: Counter[str] = Counter()
        self.rivals: list[str] = []
        """The names of some conversations that a partition has forked. Any thread may read."""
        with catalogue.explained():
            names = {
                root_of(each): each.facts.namespace for each in catalogue.records("is_held = 1")
            }
            for page in self.tree.held() if names else ():
                for root, rows in groupby(page, itemgetter(0)):
                    holds.change(names[root], [row[1:] for row in rows], 1)
            self.list_rivals()

    def join(self, order: Order, *, commits_alone: Callable[[], bool]) -> None:
        """Follow a cluster's order from now on."""
        self.order = order
        self.commits_alone = commits_alone

    def reconfigure(self, config: ConversationsConfig) -> None:
        """Use other limits."""
        self.config = config

    def list_rivals(self) -> None:
        """Bring ``rivals`` up to date."""
        records = self.catalogue.records(f"is_rival LIMIT {LISTED_RIVALS}")
        self.rivals = [each.facts.name for each in records]

    @contextmanager
    def changing(
        self,
        record: ConversationRecord,
        *,
        durable: bool = True,
        check: Callable[[], None] = lambda: None,
        limits_holds: bool = True,
    ) -> Iterator[None]:
        """Save a record after the changes inside, or change nothing. ``check`` sees the result."""
        self.require_admitted(record)
        limits = self.holds.within_limits(record.facts.namespace) if limits_holds else nullcontext()
        with self.holds.undone_on_error(), self.catalogue.transaction(durable=durable):
            with limits:
                yield
            self._write(record)
            check()

    def _write(self, record: ConversationRecord) -> None:
        leases = record.facts.leases.values()
        blocks = self.tree.measure(record.tips[-1])[0] if record.tips else 0
        self.catalogue.save(record, blocks, max(leases, default=0) or _expiry_ms(record.facts))

    def save_times(self, records: Iterable[ConversationRecord]) -> None:
        """Write records of which only the times have changed: all of them, or none."""
        with self.catalogue.transaction():
            for record in records:
                self._write(record)

    def admits(self, record: ConversationRecord) -> bool:
        """Return whether the cluster's deletions have left a conversation or a copy."""
        return self.order is None or self.order.admits(record)

    def require_admitted(self, record: ConversationRecord) -> None:
        """Raise ``StaleVersionError`` if a drop or an expiry has ended a record."""
        if not self.admits(record):
            raise StaleVersionError(f"{_GONE}; read the conversation, and append again")

    def _note_write(self, record: ConversationRecord, *, is_promised: bool = True) -> None:
        """A copy keeps the stamps of its conversation, or it would outlast that one's expiry."""
        if self.order is None or record.copy_of:
            return
        is_new = not (record.written or record.tips)
        if is_new and (saved := self.catalogue.load(record.facts.id)) is not None:
            if saved.written:
                raise StaleVersionError("a replica with this name has just taken over; call again")
            is_new = False  # an earlier release has saved it
        if not is_new:
            self.require_admitted(record)
        # Without copies, a member that is cut off acknowledges commits. No earlier drop ends them.
        outranks_drops = self.commits_alone() and is_promised
        self.order.note_write(record, is_new=is_new or outranks_drops)

    def save(self, record: ConversationRecord, *, durable: bool = True) -> None:
        """Write a record whose versions and holds have not changed."""
        with self.changing(record, durable=durable):
            pass

    def shown(self, record: ConversationRecord) -> Conversation:
        """Return a record's facts with its expiry."""
        facts, config = Conversation(), self.config
        facts.CopyFrom(record.facts)
        agents = ConversationTerms(idle_s=config.idle_s, max_age_s=config.max_age_s)
        expires_ms = max(
            [min(_expiry_ms(facts), _expiry_ms(facts, agents)), *facts.leases.values()]
        )
        facts.expires_ms = expires_ms % NEVER_MS
        return facts

    @property
    def most_bytes(self) -> int:
        """The limit of the catalogue."""
        usual_bytes = max(self.tier_bytes // CATALOGUE_PART, LEAST_DEFAULT_CATALOGUE_BYTES)
        return self.config.catalogue_bytes or usual_bytes

    def require_room(self) -> None:
        """Raise ``CapacityError`` if the catalogue is full."""
        if (nbytes := self.catalogue.nbytes) > self.most_bytes:
            raise CapacityError(
                f"the catalogue has {nbytes} bytes, and its limit is {self.most_bytes}; raise "
                f"conversations.catalogue_bytes, or drop held conversations"
            )
        self.catalogue.require_room()

    def use(self, record: ConversationRecord, now_ms: int) -> None:
        """Restart the idle time. A disk that takes no writes must not stop reads."""
        record.facts.used_ms = now_ms
        with suppress(StorageError), self.catalogue.explained():
            self.save(record, durable=False)

    def has_uncopied_use(self, record: ConversationRecord) -> bool:
        """Return whether the copies should learn that a conversation is still being read."""
        spans_s = [each for each in (record.facts.terms.idle_s, self.config.idle_s) if each]
        if self.order is None or not (spans_s and record.keepers):
            return False
        return self.order.unwritten_ms(record) > 1000 * min(spans_s) // _USES_PER_IDLE_TIME

    def stamp_use(self, record: ConversationRecord) -> None:
        """Have a record outlast the expiry of its own earlier state, which a snapshot may bring."""
        self._note_write(record, is_promised=False)
        self.save(record)

    def placeable(self, blocks: Sequence[StoredBlock]) -> Sequence[StoredBlock]:
        """Prepare blocks that come from another place or member, and not from a host."""
        lost_ids = {each for each in token_key_ids(blocks) if each in self.destroyed_ids}
        return without_lost_tokens(blocks, lost_ids) if lost_ids else blocks

    # Versions

    def commit(
        self,
        record: ConversationRecord,
        draft: Draft,
        request: WriteConversationRequest,
        stamp: bytes,
        now_ms: int,
    ) -> None:
        """Make a draft the next version, and end it."""
        if not self.drafts.is_open(draft):
            raise StaleVersionError(
                "the conversation was dropped, or the session has ended; read it, and append again"
            )
        tree, facts, root, blocks = self.tree, record.facts, root_of(record), draft.blocks
        self._note_write(record)
        with self.changing(record):
            facts.terms.MergeFrom(request.terms)
            facts.name = request.conversation.name  # its expiry may have erased it
            facts.row_bytes, tip, oldest_ms = request.row_bytes, root, now_ms
            if record.tips and request.kept_tokens and not request.overwrites:
                tip = tree.cut(record.tips[-1], request.kept_tokens)
                oldest_ms = oldest_ms_of(facts, facts.versions[-1])
            for run in _runs(blocks) if request.row_bytes else [blocks]:
                tip = tree.extend(
                    root, tree.cut(tip, run[0].start) if request.row_bytes else tip, run
                )
            if facts.terms.drop_middle:  # the whole path has no reference, and is collected
                ends, _ = split_by_window(tree.path(tip), facts.terms)
                tip = tree.extend(root, root, self.placeable(ends))
            self._add_version(record, tip, stamp, now_ms, oldest_ms, request.commit_id)
            if request.HasField("repeated_tokens"):
                record.repeats.append(facts.versions[-1])
                del record.repeats[:-_KEPT_REPEATS]
        self.drafts.end(draft)
        if not request.overwrites:
            self.drafts.outdate(facts.id)

    def branch(
        self, record: ConversationRecord, tip: int, stamp: bytes, now_ms: int, oldest_ms: int = 0
    ) -> None:
        """Give a conversation, or a fork's new record, a version that another one has."""
        self._note_write(record)
        with self.changing(record):
            self._add_version(record, tip, stamp, now_ms, oldest_ms)
        if record.facts.row_bytes:
            self.drafts.outdate(record.facts.id)

    def _add_version(
        self,
        record: ConversationRecord,
        tip: int,
        stamp: bytes,
        now_ms: int,
        oldest_ms: int,
        commit_id: int = 0,
    ) -> None:
        facts, (blocks, tokens) = record.facts, self.tree.measure(tip)
        if blocks > MAX_CONVERSATION_BLOCKS:
            raise CapacityError(
                f"the version would have {blocks} blocks, and the limit is "
                f"{MAX_CONVERSATION_BLOCKS}; use larger blocks, or a window with drop_middle"
            )
        number, standing = number_of(record) + 1, standing_of(record)
        version = facts.versions.add(
            number=number, stamp=stamp, tokens=tokens, committed_ms=now_ms, commit_id=commit_id
        )
        version.oldest_ms = oldest_ms
        if not self.commits_alone():
            version.unacknowledged = 1 if standing.may_be_acknowledged else number - standing.number
        record.tips.append(tip)
        record.is_restored, facts.used_ms = False, now_ms
        self.refer(record, [tip], 1)
        self._remove_old_versions(record, now_ms)
        self.counts["commits_total"] += 1

    def acknowledge(self, conversation: bytes, now_ms: int) -> None:
        """Sync that the newest version has its copies. Only then may its writer learn that."""
        record = self.catalogue.load(conversation)
        if record and record.tips and self.admits(record):
            newest = record.facts.versions[-1]
            if newest.unacknowledged:
                with self.changing(record):
                    newest.unacknowledged, newest.is_in_doubt = 0, False
                    self._remove_old_versions(record, now_ms)

    def _remove_old_versions(self, record: ConversationRecord, now_ms: int) -> None:
        """Keep the last versions, and for each running lease the one that has asked for it.

        The last acknowledged one stays too, so that failed commits can always be taken back.
        """
        facts = record.facts
        asking = [
            version_kept_by(facts, name) for name, end in facts.leases.items() if end > now_ms
        ]
        kept = {version.number for version in asking if version is not None}
        kept.add(standing_of(record).number)
        for at in reversed(range(len(record.tips) - self.config.versions)):
            if facts.versions[at].number not in kept:
                self.refer(record, [record.tips[at]], -1)
                del record.tips[at], facts.versions[at]

    def erase(self, record: ConversationRecord, positions: Sequence[int]) -> None:
        """Leave only the lengths of some versions. Their nodes are then garbage."""
        root = root_of(record)
        with self.changing(record, durable=False):
            for at in positions:
                version, former = record.facts.versions[at], record.tips[at]
                record.tips[at] = self.tree.extend(root, root, lost_blocks(version))
                version.oldest_ms = ERASED_MS
                self.refer(record, [record.tips[at]], 1)
                self.refer(record, [former], -1)

    def refer(self, record: ConversationRecord, tips: Sequence[int], sign: int) -> None:
        """Add or remove the references of a conversation's versions, with their holds."""
        for tip in tips:
            self.tree.refer(tip, sign)
            if record.facts.leases:
                self.holds.change(record.facts.namespace, self.tree.hold(tip, sign), sign)

    # Holds

    def hold(self, record: ConversationRecord, asked: ConversationHold, now_ms: int) -> list[bytes]:
        """Change a lease, and end those that have run out. Return the keys of a new hold."""
        self._note_write(record, is_promised=bool(asked.ttl_ms))
        leases = {name: each for name, each in leases_of(record).items() if each.end_ms > now_ms}
        former_ms = leases.pop(asked.lease, Lease()).end_ms
        if asked.ttl_ms:
            end_ms = max(now_ms + asked.ttl_ms, former_ms if asked.lease else 0)
            leases[asked.lease] = Lease(end_ms, record.written)
            record.facts.used_ms = now_ms
        if len(leases) > MAX_LEASES and asked.ttl_ms and not former_ms:  # two sides may add up
            raise CapacityError(f"a conversation has {MAX_LEASES} leases at most; release one")
        return self._change_leases(record, leases)

    def leases_with(
        self, record: ConversationRecord, other: ConversationRecord | None
    ) -> dict[str, Lease]:
        """Return a record's leases with those of another side or copy; empty if that adds none."""
        unseen = unseen_leases(record, other) if other and self.admits(other) else {}
        return leases_of(record) | unseen if unseen else {}

    def take_holds(
        self, record: ConversationRecord, other: ConversationRecord | None
    ) -> list[bytes]:
        """Add the holds of another side or copy to a saved record, and return as ``hold``."""
        leases = self.leases_with(record, other)
        return self._change_leases(record, leases) if leases else []

    def _change_leases(self, record: ConversationRecord, leases: dict[str, Lease]) -> list[bytes]:
        facts, drafts = record.facts, list[Draft]()
        sign, turned = bool(leases) - bool(facts.leases), list[tuple[bytes, int]]()
        with self.changing(record):
            set_leases(record, leases)
            if sign:
                drafts = [each for each in self.drafts.of(facts.id) if each.is_held != bool(leases)]
                turned = [each for tip in record.tips for each in self.tree.hold(tip, sign)]
                self.holds.change(facts.namespace, turned, sign)
            for draft in drafts:
                self.holds.change(facts.namespace, draft.blocks, sign)
        for draft in drafts:
            draft.is_held = bool(leases)
        return [key for key, _ in turned] if sign > 0 else []

    # Removal

    def remove(self, records: Sequence[ConversationRecord], *, durable: bool = True) -> None:
        """Remove conversations, whose nodes are then garbage. A deletion may have come first."""
        if not (records := [*filter(None, (self.catalogue.load(e.facts.id) for e in records))]):
            return
        with self.holds.undone_on_error(), self.catalogue.transaction(durable=durable):
            for record in records:
                self.refer(record, record.tips, -1)
                self.catalogue.delete(record.facts.id)
        if any(record.facts.is_rival for record in records):
            self.list_rivals()

    def unneeded(self, keys: Sequence[bytes]) -> list[bytes]:
        """Return the keys that no version and no draft has."""
        return [key for key in keys if key not in self.drafts.keys and not self.tree.has(key)]


def _expiry_ms(facts: Conversation, terms: ConversationTerms | None = None) -> int:
    terms = terms or facts.terms
    spans = (facts.used_ms, terms.idle_s), (facts.created_ms, terms.max_age_s)
    return min((since + 1000 * span_s for since, span_s in spans if span_s), default=NEVER_MS)


def _runs(blocks: Sequence[StoredBlock]) -> list[Sequence[StoredBlock]]:
    """Split blocks wherever one does not begin at the end of the one before."""
    breaks = [at for at, (a, b) in enumerate(pairwise(blocks), 1) if a.start + a.size != b.start]
    return [blocks[a:b] for a, b in pairwise([0, *breaks, len(blocks)]) if b]
