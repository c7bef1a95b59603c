"""The questions of a restore to the other members."""

from __future__ import annotations

from functools import partial

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.stamps import Stamps
from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.stamps import ABSENT
from dpu_agent.cluster.replication.intake import Intake, surveyed_stamps
from dpu_agent.cluster.replication.replicas import SURVEYED_AT_ONCE, lacks_answer
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.core.local_blocks import LocalBlocks
from dpu_agent.nvmeof.values.restoring import ValueSurvey, Whereabouts
from dpu_agent.tiers.lower_tier import Mask
from kvlane.capsule import KeyArray
from kvlane.limits import KEY_BYTES


class MemberSurvey(ValueSurvey):
    """Lives on the agent's loop."""

    def __init__(self, *, edge: Edge, own: LocalBlocks, intake: Intake) -> None:
        self._edge = edge
        self._node = edge.node
        self._own = own
        self._intake = intake
        self._floors = edge.node.journal.floors

    def position(self) -> tuple[int, int]:
        """Ask the member's clock."""
        return self._node.clock.position

    async def whereabouts(self, places: NDArray[np.uint8]) -> NDArray[np.uint8]:
        """Ask all members, and the journal."""
        found = np.full(len(places), Whereabouts.ABSENT, np.uint8)
        index = self._node.journal.values
        for first in range(0, len(places), SURVEYED_AT_ONCE):
            rows = np.arange(first, min(first + SURVEYED_AT_ONCE, len(places)))
            keys = places[rows].reshape(-1, KEY_BYTES)
            survey = await self._survey(keys)
            is_there = self._floors.admit(keys, self._highest(survey, keys, is_here=False))
            was_stored = [index.has_successor(each.tobytes()) for each in places[rows]]
            found[rows[was_stored]] = Whereabouts.LOST
            if survey.unheard:
                found[rows] = Whereabouts.UNHEARD
            found[rows[is_there.reshape(len(rows), -1).any(axis=1)]] = Whereabouts.PRESENT
        return found

    async def _survey(self, keys: KeyArray) -> Search:
        """Ask all members, and once more if one that serves has been too slow."""
        survey = await self._edge.search(Search.survey, keys)
        if lacks_answer(self._node.roster, survey):
            survey = await self._edge.search(Search.survey, keys)
        return survey

    async def persist_values(self, places: NDArray[np.uint8], owner: int) -> int:
        """Fetch and sync them. The next repair makes their replicas."""
        own = self._own
        failed = 0
        size = min(SURVEYED_AT_ONCE, own.piece_blocks)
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
        own = self._own
        keys = places.reshape(-1, KEY_BYTES)
        held = self._highest(await self._survey(keys), keys, own.is_readable(keys))
        newest = held.reshape(len(places), -1).argmax(axis=1)
        rows = np.arange(len(places)) * places.shape[1] + newest
        rows = rows[held[rows] > 0]
        keys = keys[rows]
        stamps = held[rows]
        if not len(keys):
            return keys, stamps
        keepers = await self._edge.search(partial(Search.survey, asks_kept=True), keys)
        is_cache = self._highest(keepers, keys, own.keeps(keys)) < stamps
        is_cache &= self._floors.admit(keys, stamps)
        return keys[is_cache], stamps[is_cache]

    def _highest(self, search: Search, keys: KeyArray, is_here: Mask | bool) -> Stamps:
        """Return each block's highest stamp among this member and the holders of a search."""
        stamps = np.where(is_here, self._own.versions(keys)["stamp"], ABSENT)
        for boot in search.holders:
            stamps = np.maximum(stamps, surveyed_stamps(search, boot))
        return stamps
