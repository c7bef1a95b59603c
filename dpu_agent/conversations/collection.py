"""Collection: small steps that end holds, expire conversations and free their blocks."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from itertools import compress
from typing import NamedTuple

import numpy as np

from dpu_agent.base.key_set import KeySet
from dpu_agent.conversations.ages import ERASED_MS, ERASED_NAME, MaxAges
from dpu_agent.conversations.catalogue import COPIES
from dpu_agent.conversations.database import NEVER_MS
from dpu_agent.conversations.ledger import Ledger
from dpu_agent.conversations.parcels import copy_id
from dpu_agent.tiers.lower_tier import key_rows
from kvlane.control.v1.conversations_pb2 import ConversationHold, ConversationRecord

_NODES_AT_ONCE, _CONVERSATIONS_AT_ONCE = 256, 32
_CROWDED = 0.8
"""Above this part of the catalogue's limit, the longest idle conversations expire early."""
_NEARLY_FULL = 0.9
"""Above this part, an idle copy goes at once, whether or not another member has taken it."""
_RESTORED = 0.75
"""A restore stops at this part, so that the next commits displace no present conversation."""
_ROOMY = 0.7
"""Below this part, the displaced copies may come back."""
_SAMPLED_COPIES = 15
_CHOICE_LASTS_MS = 5_000
_SWEEPS_PER_MAX_AGE = 16


class Collected(NamedTuple):
    """The work of one step."""

    keys: Sequence[bytes] = ()
    """The blocks that no conversation here needs any more."""
    removed: Sequence[ConversationRecord] = ()
    has_more: bool = False
    is_urgent: bool = False
    crowded_out: ConversationRecord | None = None
    """A copy that another member shall get, before ``Collection.displace`` removes it."""
    has_erased: bool = False
    """Expired tokens or names have left their records."""


class Reprieve:
    """Keeps blocks from collection while a backup reads them, or a restore will list them."""

    def __init__(self, only: KeySet | None = None) -> None:
        """Without ``only``, it covers all blocks."""
        self._only, self.spared = only, list[bytes]()

    def take(self, keys: list[bytes]) -> list[bytes]:
        """Note the keys that it covers, and return the others."""
        covers = np.ones(len(keys), bool) if self._only is None else self._only.has(key_rows(keys))
        self.spared += compress(keys, covers)
        return list(compress(keys, ~covers))


class Collection:
    """Runs in the ledger's thread, so no draft gains a block between check and deletion."""

    def __init__(
        self, ledger: Ledger, ages: MaxAges, discard: Callable[[Sequence[bytes]], int]
    ) -> None:
        """``discard(keys)`` deletes the blocks that are not persistent, and counts them."""
        self._ledger, self._ages, self._discard = ledger, ages, discard
        self._swept_ms, self._swept_until = 0, b""
        """The start of the last sweep for expired versions, and the id that a running one is at."""
        self._heaviest = "", 0
        """The namespace that a crowded catalogue takes from, and the end of that choice."""
        self._reprieves: list[Reprieve] = []
        self.has_original: Callable[[ConversationRecord], bool] = lambda _copy: True
        """Says whether a copy's conversation is on a running member, which can copy it again."""
        self._sampled_until = b""
        self._displaced_until_ms = 0
        """The latest use among the copies that were displaced."""
        self._leaving = b""
        """The id of the copy that the last step has crowded out."""

    def join(self, *, has_original: Callable[[ConversationRecord], bool]) -> None:
        """Ask a cluster from now on before a copy is displaced."""
        self.has_original = has_original

    def would_displace(self, record: ConversationRecord) -> bool:
        """Return whether a copy of this record belongs elsewhere.

        An idle one would soon be displaced, and a restored one would displace others.
        """
        is_idle = record.facts.used_ms <= self._displaced_until_ms
        if record.facts.leases or not (is_idle or record.is_restored):
            return False
        catalogue, copy = self._ledger.catalogue, copy_id(record.facts.id)
        stays = copy != self._leaving and catalogue.load(copy) is not None
        return not stays and self._is_above(_ROOMY if is_idle else _RESTORED)

    def restorable_part(self) -> float:
        """Return the part of the catalogue's limit that a restore may fill, if it begins now."""
        return _RESTORED if self._has_unheld() else _CROWDED

    def is_full_for_restores(self) -> bool:
        """Return whether a restore could not even add a held conversation."""
        return self._has_unheld() and self._is_above(_RESTORED)

    def has_room(self, record: ConversationRecord, part: float) -> bool:
        """Return whether the catalogue is within a part of its limit, or could displace nothing."""
        if not self._is_above(part):
            return True
        return bool(record.facts.leases) and not self._has_unheld()

    def _has_unheld(self) -> bool:
        return bool(self._ledger.catalogue.records("is_held = 0 LIMIT 1"))

    def _is_above(self, part: float) -> bool:
        return self._ledger.catalogue.nbytes > part * self._ledger.most_bytes

    def spare(self, reprieve: Reprieve) -> None:
        """Delete none of some blocks until ``free_spared``."""
        self._reprieves.append(reprieve)

    def free_spared(self, reprieve: Reprieve) -> None:
        """Delete the blocks that were spared, as far as nothing needs them by now."""
        self._reprieves.remove(reprieve)
        for first in range(0, len(reprieve.spared), _NODES_AT_ONCE):
            self.free(reprieve.spared[first : first + _NODES_AT_ONCE])

    def free(self, keys: Sequence[bytes]) -> list[bytes]:
        """Delete the blocks that nothing needs, and return their keys."""
        left = unneeded = self._ledger.unneeded(keys)
        for reprieve in self._reprieves:
            left = reprieve.take(left)
        if left:
            self._ledger.counts["collected_blocks_total"] += self._discard(left)
        return unneeded

    def take_garbage(self) -> Collected:
        """Remove some nodes without a reference, and their blocks."""
        ledger = self._ledger
        if not ledger.tree.has_garbage:
            return Collected()
        with ledger.catalogue.transaction(durable=False):
            keys = ledger.tree.collect(_NODES_AT_ONCE)
        return Collected(self.free(keys), has_more=True)

    def step(self, busy: Container[bytes], now_ms: int) -> Collected:
        """Do the next piece of work. The ``busy`` conversations are in the middle of a call."""
        ledger, self._leaving = self._ledger, b""
        ledger.catalogue.note_time(now_ms)
        is_crowded = self._is_above(_CROWDED)
        if (garbage := self.take_garbage()).has_more:
            return garbage._replace(is_urgent=is_crowded)
        due, counter = [each for each in self._due(now_ms) if each.facts.id not in busy], "expired"
        if held := [each for each in due if each.facts.leases]:
            ledger.hold(held[0], ConversationHold(), now_ms)
            if not ledger.admits(held[0]):  # only its hold has spared this copy
                ledger.remove(held[:1])
            return Collected(has_more=True)
        if not due and is_crowded:
            due = [each for each in self._longest_idle(now_ms) if each.facts.id not in busy]
            counter = "displaced"
            if due and due[0].copy_of and not self._is_above(_NEARLY_FULL):
                self._leaving = due[0].facts.id
                return Collected(crowded_out=due[0])
        return self._remove(due, counter, is_crowded) if due else self._sweep(busy, now_ms)

    def _sweep(self, busy: Container[bytes], now_ms: int) -> Collected:
        """Erase the expired versions of the next records. No read waits for this."""
        every_ms = 1000 * self._ages.shortest_s // _SWEEPS_PER_MAX_AGE
        if not self._swept_until:
            if not every_ms or abs(now_ms - self._swept_ms) < every_ms:
                return Collected()
            self._swept_ms = now_ms
        page = f"id > ? ORDER BY id LIMIT {_CONVERSATIONS_AT_ONCE}"
        records = self._ledger.catalogue.records(page, self._swept_until)
        erased = [self._erase(each, busy, now_ms) for each in records]
        self._swept_until = records[-1].facts.id if records else b""
        return Collected(has_more=bool(records), has_erased=any(erased))

    def _erase(self, record: ConversationRecord, busy: Container[bytes], now_ms: int) -> bool:
        ledger, ages, facts = self._ledger, self._ages, record.facts
        expired = [
            at
            for at, each in enumerate(facts.versions)
            if each.oldest_ms != ERASED_MS and ages.has_expired(facts, each, now_ms)
        ]
        loses_name = facts.name != ERASED_NAME and ages.is_over(facts, now_ms)
        if not ((expired or loses_name) and ledger.admits(record)):
            return False
        if facts.id in busy:
            self._swept_ms = 0  # another sweep follows this one
            return False
        if loses_name:
            facts.name, facts.is_rival = ERASED_NAME, False
        ledger.erase(record, expired)
        ledger.list_rivals()
        return True

    def displace(self, copy: ConversationRecord) -> Collected:
        """Remove a copy that no other member has taken, unless it has changed meanwhile."""
        if self._ledger.catalogue.load(copy.facts.id) != copy:
            return Collected(has_more=True, is_urgent=True)
        return self._remove([copy], "displaced", is_crowded=True)

    def _remove(self, due: list[ConversationRecord], counter: str, is_crowded: bool) -> Collected:
        ledger = self._ledger
        ledger.remove(due, durable=False)
        keys = ledger.drafts.end_all(each.facts.id for each in due)
        ledger.counts[f"{counter}_total"] += len(due)
        # The catalogue lacks room, and not the tiers: a displaced conversation's blocks stay.
        while counter == "displaced" and ledger.tree.has_garbage:
            with ledger.catalogue.transaction(durable=False):
                ledger.tree.collect(_NODES_AT_ONCE)
        return Collected(self.free(keys), due, True, is_crowded)

    def _due(self, now_ms: int) -> list[ConversationRecord]:
        config, find = self._ledger.config, self._ledger.catalogue.records
        limit = f"LIMIT {_CONVERSATIONS_AT_ONCE}"
        due = find(f"due_ms < {NEVER_MS} AND due_ms <= ? {limit}", now_ms)
        for column, span_s in (("used_ms", config.idle_s), ("created_ms", config.max_age_s)):
            if span_s:
                due += find(f"is_held = 0 AND {column} <= ? {limit}", now_ms - 1000 * span_s)
        return list({each.facts.id: each for each in due}.values())

    def _longest_idle(self, now_ms: int) -> list[ConversationRecord]:
        """Choose from the namespace that lists the most, so that a flood harms itself."""
        catalogue = self._ledger.catalogue
        if now_ms >= self._heaviest[1]:
            rows = catalogue.run(
                "SELECT namespace FROM conversations WHERE is_held = 0 GROUP BY namespace "
                "ORDER BY sum(blocks + 2) DESC LIMIT 1"
            )
            self._heaviest = rows[0][0] if rows else "", now_ms + _CHOICE_LASTS_MS
        where = "is_held = 0 AND namespace = ? ORDER BY used_ms LIMIT 1"
        if not (found := catalogue.records(where, self._heaviest[0])):
            self._heaviest = "", 0
        if not (found and (copies := self._sample_copies())):
            return found
        # A copy misses its conversation's reads, and its loss costs a repair. So one goes only if
        # most are idle for longer than all conversations here.
        median = copies[len(copies) // 2]
        if not found[0].copy_of and found[0].facts.used_ms <= median.facts.used_ms:
            return found
        last_resort = copies[0] if self._is_above(_NEARLY_FULL) else None
        if (copy := next(filter(self.has_original, copies), last_resort)) is None:
            return []
        self._displaced_until_ms = max(self._displaced_until_ms, copy.facts.used_ms)
        return [copy]

    def _sample_copies(self) -> list[ConversationRecord]:
        """Return the next few copies, the longest idle first. No index has their last use."""
        where = f"is_held = 0 AND {COPIES} AND namespace = ? AND id > ? ORDER BY id LIMIT ?"
        for after in self._sampled_until, b"":
            copies = self._ledger.catalogue.records(
                where, self._heaviest[0], after, _SAMPLED_COPIES
            )
            if len(copies) == _SAMPLED_COPIES:
                self._sampled_until = copies[-1].facts.id
                break
        return sorted(copies, key=lambda each: each.facts.used_ms)
