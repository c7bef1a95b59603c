"""The one way in which a member takes copies of blocks, for offers, conversations and repairs.

A copy counts if no deletion has ended it, if it has the sender's bytes, if this agent has its data
key, and once it is synced.

Invariants:
- Replicas that must displace no persistent block never overdraw the measured spare room.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress

import numpy as np

from dpu_agent.cache.ages import Seconds
from dpu_agent.cache.stamps import UNDATED, Stamps
from dpu_agent.cache.store import Statuses
from dpu_agent.cluster.directory.announcer import BlockAnnouncer
from dpu_agent.cluster.fetching.data_path import DataPath
from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.protocol.stamps import ABSENT, Versions, are_equal
from dpu_agent.cluster.replication.key_exchange import KeyExchange
from dpu_agent.cluster.replication.key_turns import KeyTurns
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.cluster.transport.sockets import PEER_ERRORS
from dpu_agent.core.block_ages import AgeLimits
from dpu_agent.core.feature import AgentParts
from dpu_agent.core.local_blocks import NOT_FOUND, OK, Positions
from dpu_agent.core.other_writers import WriterPatience
from dpu_agent.tiers.lower_tier import Mask, fitting_count
from kvlane.capsule import KeyArray, KeyStatus

SUPERSEDED = int(KeyStatus.EXISTS)
"""The status of a block whose key has a newer write or deletion here."""
_NO_SPACE, _ABORTED = int(KeyStatus.NO_SPACE), int(KeyStatus.ABORTED)
_MEASURED_FOR_S, _SHORT_FOR_S = 1.0, 0.05
_CONTESTED_TRIES = 4


class Intake:
    """Lives on the agent's loop."""

    def __init__(
        self,
        parts: AgentParts,
        *,
        edge: Edge,
        path: DataPath,
        announcer: BlockAnnouncer,
        are_values: Callable[[KeyArray], Mask],
    ) -> None:
        self._parts = parts
        self._own = parts.blocks
        self._edge = edge
        self._node = edge.node
        self._path = path
        self._announcer = announcer
        self.are_values = are_values
        self.turns = KeyTurns()
        self._age_limits = AgeLimits(parts.sources, parts.config().max_ages_s())
        self.data_keys = KeyExchange(parts, edge)
        self._spare_bytes = 0
        self._measured_at_s = -math.inf

    def _assert_invariants(self) -> None:
        assert self._spare_bytes >= 0

    async def take(
        self,
        holder: Rumor | None,
        owner: int,
        keys: KeyArray,
        offered: Versions,
        most_fetched: int | None = None,
        *,
        has_values: bool = False,
        patience: WriterPatience | None = None,
        stored_s: Seconds | int = UNDATED,
    ) -> Statuses:
        """Give the tiers a holder's blocks with their stamps, in the place of older ones.

        Each is then OK, ``SUPERSEDED``, NOT_FOUND at the holder, or NO_SPACE if it has not come.
        ``has_values`` tells of NVMe values that this agent may not recognise yet.
        With ``patience``, a key that has a writer here is fetched after it, or else is ABORTED.
        With the holder's ``stored_s``, a newer write replaces an equal block that would end sooner.
        """
        is_value = self.are_values(keys) | has_values
        if max_age_s := self._age_limits.of_owner(owner):
            await self._own.expire(keys, max_age_s)
        for _ in range(_CONTESTED_TRIES):
            statuses, has_rival = await self._take(
                holder, owner, keys, offered, most_fetched, is_value, stored_s
            )
            left = np.flatnonzero(statuses == _NO_SPACE)
            if not (patience and has_rival and len(left)):
                break
            if not await patience.await_writers(keys[left]):
                statuses[left] = _ABORTED
                break
        return statuses

    async def _take(
        self,
        holder: Rumor | None,
        owner: int,
        keys: KeyArray,
        offered: Versions,
        most_fetched: int | None,
        is_value: Mask,
        stored_s: Seconds | int,
    ) -> tuple[Statuses, bool]:
        """Try it once, and return also whether the fetch has met another writer."""
        own, purge, has_rival = self._own, self._parts.agent.purge, False
        async with self.turns.on(keys):
            ours = own.versions(keys)
            differs = ours["checksum"] != offered["checksum"]
            doubtful = keys[(ours["stamp"] != ABSENT) & differs]
            if purge is not None and len(doubtful) and not await purge(doubtful):
                return np.full(len(keys), _ABORTED, np.uint8), False
            statuses = self._statuses(keys, offered, is_value)
            ends_sooner = (own.ages.stored_s(keys) < stored_s) & (ours["stamp"] < offered["stamp"])
            rows = np.flatnonzero((statuses == _NO_SPACE) | (statuses == OK) & ends_sooner)
            rows = rows[:most_fetched]
            is_gone, has_come = np.zeros((2, len(keys)), np.bool_)
            async with own.superseding(keys[rows[own.exist(keys[rows]) == OK]]):
                try:
                    if len(rows) and holder is not None:
                        found, has_rival = await self._fetch(holder, owner, keys[rows])
                        is_gone[rows] = found == NOT_FOUND
                        has_come[rows] = (found == OK) & (not has_rival)
                finally:
                    self._stamp(keys, offered, rows, is_value & ~has_come)
                    self._announcer.end_batch()  # the holder may be about to leave
            statuses = self._statuses(keys, offered, is_value)
        statuses[is_gone & (statuses == _NO_SPACE)] = NOT_FOUND
        return statuses, has_rival

    async def _fetch(self, holder: Rumor, owner: int, keys: KeyArray) -> tuple[Statuses, bool]:
        """Return the holder's statuses, and whether some OK stands for another writer's block."""
        fetching = self._path.fetch(holder, owner, keys.tobytes())
        answer = await asyncio.wait_for(fetching, self._edge.call_timeout_s)
        statuses = np.frombuffer(answer.found.ljust(len(keys), b"\xff"), np.uint8, len(keys))
        return statuses, bool(answer.unmoved)

    def _stamp(
        self, keys: KeyArray, offered: Versions, fetched: Positions, is_unsure: Mask
    ) -> None:
        """Give blocks the offered stamps, and remove the fetched ones that get none.

        The checksum decides, but an NVMe value ``is_unsure`` unless it has just come.
        """
        own = self._own
        is_admitted = self._node.journal.floors.admit(keys, offered["stamp"]) & ~is_unsure
        own.adopt(keys[is_admitted], offered[is_admitted])
        # The holder's block may have changed since the offer, and must not replace a file's.
        came = own.versions(keys[fetched])
        is_wrong = (came["stamp"] == 0) & (came["checksum"] != offered["checksum"][fetched])
        own.store.delete(keys[fetched[is_wrong | ~is_admitted[fetched]]])

    def _statuses(self, keys: KeyArray, offered: Versions, is_value: Mask) -> Statuses:
        """Compare the blocks here with the offered ones. NO_SPACE marks those to fetch."""
        is_readable = self._own.is_readable(keys)
        ours, statuses = self._own.versions(keys), np.full(len(keys), _NO_SPACE, np.uint8)
        statuses[is_readable & (ours["stamp"] > offered["stamp"])] = SUPERSEDED
        statuses[is_readable & are_equal(ours, offered, is_value)] = OK
        statuses[~self._node.journal.floors.admit(keys, offered["stamp"])] = SUPERSEDED
        statuses[offered["stamp"] == ABSENT] = NOT_FOUND
        return statuses

    async def are_usable(self, keys: KeyArray, holder: Rumor | None = None) -> Mask:
        """Return for each block whether this agent has or gets its data key, if it needs one."""
        is_usable = np.ones(len(keys), np.bool_)
        rows = np.flatnonzero(~self._own.keeps(keys))
        ids = await self._own.data_key_ids(keys[rows])
        if lacking := await self.data_keys.secure(set(ids), holder):
            is_usable[rows] = [each not in lacking for each in ids]
        return is_usable

    async def persist(self, keys: KeyArray, *, spares_persistent: bool) -> Statuses:
        """Sync blocks, and if asked only as many as displace no persistent one."""
        own, statuses = self._own, np.full(len(keys), _NO_SPACE, np.uint8)
        fits = self._fitting(keys) if spares_persistent else np.ones(len(keys), np.bool_)
        if fits.any():
            async with self.turns.on(keys):  # a replacement would hide them
                statuses[fits] = await own.persist(keys[fits])
        return statuses

    def _fitting(self, keys: KeyArray) -> Mask:
        """A measurement serves for a while, so that the copies under way count against it."""
        own = self._own
        rooms = own.stores[-1].shape.rooms_of(own.lengths(keys)) * ~own.may_be_persistent(keys)
        lasts_s = _SHORT_FOR_S if rooms.sum() > self._spare_bytes else _MEASURED_FOR_S
        if self._edge.now_s() >= self._measured_at_s + lasts_s:
            self._spare_bytes = own.spare_persistent_bytes()
            self._measured_at_s = self._edge.now_s()
        count = fitting_count(rooms, self._spare_bytes)
        self._spare_bytes -= int(rooms[:count].sum())
        self._assert_invariants()
        fits: Mask = (np.arange(len(keys)) < count) | (rooms == 0)
        return fits

    async def take_newest(
        self, keys: KeyArray, owner: int, survey: Search, only: int | None = None
    ) -> Mask:
        """Take each block, or that of one position, from a member that has its newest version.

        Return which blocks some member has.
        """
        by_boot, floors = self._node.roster.by_boot, self._node.journal.floors
        stamps = {boot: surveyed_stamps(survey, boot) for boot in survey.holders}
        newest = np.max([np.full(len(keys), ABSENT), *stamps.values()], axis=0)
        is_known = floors.admit(keys, newest)
        is_left = is_known & (True if only is None else np.arange(len(keys)) == only)
        for boot in sorted(stamps):
            if len(rows := np.flatnonzero(is_left & (stamps[boot] == newest))):
                offered = survey.versions[boot][rows]
                with suppress(*PEER_ERRORS), self._own.sparing(keys[rows]):
                    statuses = await self.take(by_boot.get(boot), owner, keys[rows], offered)
                    is_left[rows] = (statuses != OK) & (statuses != SUPERSEDED)
        return is_known


def surveyed_stamps(survey: Search, boot: int) -> Stamps:
    """Return a holder's stamps, with ``ABSENT`` for the blocks that it lacks."""
    stamps, held = np.full(len(survey.statuses), ABSENT), survey.holders[boot]
    stamps[held] = survey.versions[boot]["stamp"][held]
    return stamps
