"""Decides which NVMe values of a backup a restore brings back, and how they rank."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.core.block_entries import Entries, key_array, keys_in
from dpu_agent.core.replicas import Whereabouts
from dpu_agent.features.backup.parts import BackupParts
from dpu_agent.features.nvmeof.keys import PLACES
from dpu_agent.tiers.lower_tier import Mask
from kvlane.capsule import KeyStatus
from kvlane.cluster.value_marks import ValueMarks

_OFFSETS_PER_PLACE = 21_841
"""A prime. The offsets of all places stay below ``RESTORED_SPAN_NS``."""


class NewerValues:
    """Finds the NVMe values of a backup that would hide present ones. Any thread may call."""

    def __init__(self, parts: BackupParts, marks: ValueMarks, entries: Entries) -> None:
        self._parts, self._tiers = parts, parts.blocks
        self._marks = marks
        saved = keys_in(entries)
        is_twin = marks.are_superseded(
            key_array(entries), lambda keys: np.isin(keys.view(saved.dtype).ravel(), saved)
        )
        self._twins = saved[is_twin]
        """A backup from the middle of an overwrite has two values of one key."""

    def stamp_offsets(self, entries: Entries) -> NDArray[np.int64]:
        """Return numbers that order the values of one key, and 0 for other blocks.

        The first place ranks highest, as it does among equal stamps. Each member has numbers of
        its own, and chooses among them by a hash of the value.
        """
        offsets, keys = np.zeros(len(entries), np.int64), key_array(entries)
        hashes = (entries["stamp"] ^ entries["checksum"]) % _OFFSETS_PER_PLACE
        position, members = self._parts.agent.replicas.position()
        ranks = hashes % (_OFFSETS_PER_PLACE // members) * members + position
        rows, places = self._marks.places_among(keys)
        place = (places == keys[rows, np.newaxis]).all(axis=2).argmax(axis=1)
        offsets[rows] = (len(PLACES) - place) * _OFFSETS_PER_PLACE - ranks[rows]
        return offsets

    def supersede(self, entries: Entries) -> Mask:
        """Return which values have another in the agent, even one whose last read has failed."""
        return self._marks.are_superseded(
            key_array(entries), lambda keys: self._tiers.exist(keys) == KeyStatus.OK
        )

    def whereabouts(self, entries: Entries) -> NDArray[np.uint8]:
        """Return the ``Whereabouts`` of each key's value. Other blocks are ``ABSENT``."""
        found, parts = np.full(len(entries), Whereabouts.ABSENT, np.uint8), self._parts
        found[self.supersede(entries)] = Whereabouts.PRESENT
        rows, places = self._marks.places_among(key_array(entries))
        if len(rows):
            surveyed = parts.on_loop(parts.agent.replicas.whereabouts(places))
            found[rows] = np.maximum(found[rows], surveyed)
        return found

    def persist(self, entries: Entries) -> int:
        """Persist the present values of these keys if they are only cache; count failures."""
        parts, failed = self._parts, 0

        async def persist_for(tenant: int, places: NDArray[np.uint8]) -> int:
            owner = parts.sources.owner_of_id(tenant)
            return await parts.agent.replicas.persist_values(places, owner)

        rows, places = self._marks.places_among(key_array(entries))
        tenants = entries["tenant"][rows]
        for tenant in np.unique(tenants):
            failed += parts.on_loop(persist_for(int(tenant), places[tenants == tenant]))
        return failed

    def have_overtaken(self, entries: Entries) -> Mask:
        """Return which values a host has superseded, while the restore itself adds others."""
        return self.supersede(entries) & ~np.isin(keys_in(entries), self._twins)
