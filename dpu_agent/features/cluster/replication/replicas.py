"""The ``Replicas`` of a member, which restores and scrubs use."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.stamps import Stamps
from dpu_agent.core.local_blocks import LocalBlocks
from dpu_agent.core.replicas import Replicas, SharedValues, Whereabouts
from dpu_agent.features.cluster.replication.intake import Intake, surveyed_stamps
from dpu_agent.features.cluster.transport.edge import Edge
from dpu_agent.tiers.lower_tier import Mask
from kvlane.capsule import KeyArray
from kvlane.cluster.limits import KEYS_PER_QUESTION
from kvlane.cluster.search import Search
from kvlane.cluster.stamps import ABSENT
from kvlane.cluster.value_marks import ValueMarks
from kvlane.limits import KEY_BYTES

_SURVEYED_AT_ONCE = 4 * KEYS_PER_QUESTION


class MemberReplicas(Replicas):
    """Lives on the agent's loop."""

    def __init__(self, edge: Edge, own: LocalBlocks, intake: Intake, values: SharedValues) -> None:
        self._edge, self._node, self._own, self._intake = edge, edge.node, own, intake
        self._floors, self.values = edge.node.journal.floors, values

    def latest_stamp(self) -> int:
        """Ask the member's clock."""
        return self._node.clock.read()

    def restored_stamps(self, keys: KeyArray, stamps: Stamps, began: int) -> Stamps:
        """They undo the deletions up to ``began``, and no write, not even one under way."""
        floors = self._floors.of(keys)
        return np.maximum(stamps, floors * (floors <= began))

    def value_marks(self) -> ValueMarks:
        """Ask the journal."""
        return self._node.journal.value_marks

    def position(self) -> tuple[int, int]:
        """Ask the member's clock."""
        return self._node.clock.position

    async def whereabouts(self, places: NDArray[np.uint8]) -> NDArray[np.uint8]:
        """Ask all members, and the journal."""
        found, journal = np.full(len(places), Whereabouts.ABSENT, np.uint8), self._node.journal
        for first in range(0, len(places), _SURVEYED_AT_ONCE):
            rows = np.arange(first, min(first + _SURVEYED_AT_ONCE, len(places)))
            keys = places[rows].reshape(-1, KEY_BYTES)
            survey = await self._survey(keys)
            is_there = self._floors.admit(keys, self._highest(survey, keys, is_here=False))
            was_stored = [journal.has_successor(each.tobytes()) for each in places[rows]]
            found[rows[was_stored]] = Whereabouts.LOST
            if survey.unheard:
                found[rows] = Whereabouts.UNHEARD
            found[rows[is_there.reshape(len(rows), -1).any(axis=1)]] = Whereabouts.PRESENT
        return found

    async def _survey(self, keys: KeyArray) -> Search:
        """Ask all members, and once more if one that serves has been too slow."""
        survey = await self._edge.search(Search.survey, keys)
        if self._lacks_answer(survey):
            survey = await self._edge.search(Search.survey, keys)
        return survey

    def _lacks_answer(self, survey: Search) -> bool:
        silent = filter(None, map(self._node.roster.by_boot.get, survey.unheard))
        return any(not each.member.withholds for each in silent)

    async def persist_values(self, places: NDArray[np.uint8], owner: int) -> int:
        """Fetch and sync them. The next repair makes their replicas."""
        own, failed = self._own, 0
        size = min(_SURVEYED_AT_ONCE, own.piece_blocks)
        for first in range(0, len(places), size):
            keys, stamps = await self._only_cached(places[first : first + size])
            if not len(keys):
                continue
            with own.sparing(keys):
                await self._intake.take_newest(keys, owner, await self._survey(keys))
                has_come = own.versions(keys)["stamp"] >= stamps
                await self._intake.persist(keys[has_come], spares_persistent=True)
            if (is_left := ~(has_come & own.keeps(keys))).any():
                # A host may have overwritten them meanwhile.
                _, still = await self._only_cached(places[first : first + size])
                failed += int(np.isin(stamps[is_left], still).sum())
        return failed

    async def _only_cached(self, places: NDArray[np.uint8]) -> tuple[KeyArray, Stamps]:
        """Return the blocks and stamps of the keys' newest values that no member keeps."""
        own, keys = self._own, places.reshape(-1, KEY_BYTES)
        held = self._highest(await self._survey(keys), keys, own.is_readable(keys))
        newest = held.reshape(len(places), -1).argmax(axis=1)
        rows = np.arange(len(places)) * places.shape[1] + newest
        rows = rows[held[rows] > 0]
        keys, stamps = keys[rows], held[rows]
        if not len(keys):
            return keys, stamps
        keepers = await self._edge.search(partial(Search.survey, asks_kept=True), keys)
        is_cache = self._highest(keepers, keys, own.keeps(keys)) < stamps
        is_cache &= self._floors.admit(keys, stamps)
        return keys[is_cache], stamps[is_cache]

    def _highest(self, search: Search, keys: KeyArray, is_here: Mask | bool) -> Stamps:
        """Return each block's highest stamp among this member and the holders of a search."""
        floors = self._floors.of(keys)
        stamps = np.where(is_here, self._own.versions(keys)["stamp"], ABSENT)
        for boot in search.holders:
            stamps = np.maximum(stamps, surveyed_stamps(search, boot, floors))
        return stamps

    def admit(self, keys: KeyArray, stamps: Stamps) -> Mask:
        """Apply the journal's floors."""
        return self._floors.admit(keys, stamps)

    async def rescue(
        self, keys: KeyArray, owners: Stamps, are_persistent: Mask, discarding: Collection[int] = ()
    ) -> int:
        """Return the number of blocks that others may have, and that the files still lack."""
        own, lacking = self._own, 0
        size = min(_SURVEYED_AT_ONCE, own.piece_blocks)
        is_lost = ~own.is_in_files(keys)
        for owner in np.unique(owners[is_lost]).tolist():
            rows = np.flatnonzero((owners == owner) & is_lost)
            for some in (rows[first : first + size] for first in range(0, len(rows), size)):
                asked = set(self._node.roster.by_boot)
                survey = await self._edge.search(Search.survey, keys[some])
                is_known = await self._intake.take_newest(keys[some], owner, survey)
                is_known |= self._lacks_answer(survey)
                is_known |= not (asked - survey.unheard).issuperset(discarding)
                await own.persist(keys[some[are_persistent[some]]])
                await own.try_to_keep(keys[some])
                lacking += int((is_known & ~own.is_in_files(keys[some])).sum())
        return lacking

    def ask_for_repair(self) -> None:
        """Schedule a repair."""
        self._node.repairs.ask(self._edge.now_ns())
