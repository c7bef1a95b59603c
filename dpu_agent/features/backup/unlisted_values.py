"""Finds overwritten NVMe values of unknown namespaces, such as an earlier release has left.

All places of an NVMe key begin with the same three words, which hold the tenant's digest. The
rewritten keys of a tenant hold it too, but each begins with a hash of its own.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from functools import cached_property

import numpy as np

from dpu_agent.base.key_set import KeySet, Words
from dpu_agent.base.tenant_names import names_of
from dpu_agent.cache.cursor import pieces
from dpu_agent.core.block_entries import Entries, key_array
from dpu_agent.core.feature import AgentParts
from dpu_agent.segments.requests import Advance
from dpu_agent.tenants.sources import tenant_id
from dpu_agent.tiers.lower_tier import Mask
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.cluster.limits import MAX_VALUE_MARKS


class UnlistedValues:
    """Serves one restore on an agent without a cluster, whose values have no stamps."""

    def __init__(self, parts: AgentParts, tenants: Iterable[str], advance: Advance) -> None:
        """``tenants`` has those with settings. A block with a share may name a longer tenant."""
        self._parts, self._advance = parts, advance
        self._digests = np.array([tenant_id(names_of(each)[-1]) for each in tenants], np.uint64)

    def are_superseded(self, entries: Entries) -> Mask:
        """Return which absent blocks are of an NVMe key that has a block in another place."""
        keys, blocks = key_array(entries), self._parts.blocks
        found = np.zeros(len(keys), np.bool_)
        rows = np.flatnonzero(self._hold_digest(keys, entries["tenant"]))
        rows = rows[blocks.exist(keys[rows]) != KeyStatus.OK]
        if not len(rows):
            return found
        prefixes, marks_by_digest = self._present
        rows = rows[prefixes.has(_with_mark(keys[rows], 0))]
        digests = _digests_of(keys[rows])
        for digest in np.unique(digests):
            some = rows[digests == digest]
            for mark in marks_by_digest[int(digest)]:
                is_there = blocks.exist(others := _with_mark(keys[some], mark)) == KeyStatus.OK
                found[some] |= is_there & (others != keys[some]).any(axis=1)
        return found

    @cached_property
    def _present(self) -> tuple[KeySet, dict[int, set[int]]]:
        """The agent's keys without their marks, and the marks that go with each digest."""
        prefixes, marks_by_digest = KeySet(), defaultdict[int, set[int]](set)
        for piece in pieces(self._parts.blocks.stores, once=False):
            tenants = self._parts.sources.ids_of(piece.owners)
            keys = piece.keys[self._hold_digest(piece.keys, tenants)]
            prefixes.add(_with_mark(keys, 0))
            words = keys.view(np.uint64)
            marks = (words[:, 1] ^ words[:, 3]).tolist()
            for digest, mark in set(zip(_digests_of(keys).tolist(), marks, strict=True)):
                if len(marks_by_digest[digest]) < MAX_VALUE_MARKS:  # hosts may choose their keys
                    marks_by_digest[digest].add(mark)
            self._advance(0, 0)
        return prefixes, marks_by_digest

    def _hold_digest(self, keys: KeyArray, tenants: Words) -> Mask:
        digests = _digests_of(keys)
        found: Mask = (digests == tenants) & (tenants != 0)
        return found | np.isin(digests, self._digests)


def _digests_of(keys: KeyArray) -> Words:
    words = keys.view(np.uint64)
    return words[:, 0] ^ words[:, 2]


def _with_mark(keys: KeyArray, mark: int) -> KeyArray:
    words: Words = keys.view(np.uint64).copy()
    words[:, 3] = words[:, 1] ^ np.uint64(mark)
    return words.view(np.uint8)
