"""The ``Replicas`` of a member, which restores and scrubs use."""

from __future__ import annotations

from collections.abc import Collection

import numpy as np

from dpu_agent.cache.stamps import Stamps
from dpu_agent.cluster.directory.announcer import BlockAnnouncer
from dpu_agent.cluster.fetching.data_path import DataPath
from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.limits import KEYS_PER_QUESTION
from dpu_agent.cluster.protocol.membership.roster import Roster
from dpu_agent.cluster.replication.intake import Intake
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.core.local_blocks import LocalBlocks
from dpu_agent.core.replicas import MaySend, Replicas
from dpu_agent.tiers.lower_tier import Mask
from kvlane.capsule import KeyArray

SURVEYED_AT_ONCE = 4 * KEYS_PER_QUESTION


class MemberReplicas(Replicas):
    """Lives on the agent's loop."""

    def __init__(
        self,
        *,
        edge: Edge,
        own: LocalBlocks,
        intake: Intake,
        path: DataPath,
        announcer: BlockAnnouncer,
    ) -> None:
        self._edge = edge
        self._node = edge.node
        self._own = own
        self._intake = intake
        self._path = path
        self._announcer = announcer
        self._floors = edge.node.journal.floors

    def latest_stamp(self) -> int:
        """Ask the member's clock."""
        return self._node.clock.read()

    def restored_stamps(self, keys: KeyArray, stamps: Stamps, began: int) -> Stamps:
        """They undo the deletions up to ``began``, and no write, not even one under way."""
        floors = self._floors.of(keys)
        return np.maximum(stamps, floors * (floors <= began))

    def admit(self, keys: KeyArray, stamps: Stamps) -> Mask:
        """Apply the journal's floors."""
        return self._floors.admit(keys, stamps)

    async def rescue(
        self, keys: KeyArray, owners: Stamps, are_persistent: Mask, discarding: Collection[int] = ()
    ) -> int:
        """Return the number of blocks that others may have, and that the files still lack."""
        own = self._own
        lacking = 0
        size = min(SURVEYED_AT_ONCE, own.piece_blocks)
        is_lost = ~own.is_in_files(keys)
        for owner in np.unique(owners[is_lost]).tolist():
            rows = np.flatnonzero((owners == owner) & is_lost)
            for some in (rows[first : first + size] for first in range(0, len(rows), size)):
                asked = set(self._node.roster.by_boot)
                survey = await self._edge.search(Search.survey, keys[some])
                is_known = await self._intake.take_newest(keys[some], owner, survey)
                is_known |= lacks_answer(self._node.roster, survey)
                is_known |= not (asked - survey.unheard).issuperset(discarding)
                await own.persist(keys[some[are_persistent[some]]])
                await own.try_to_keep(keys[some])
                lacking += int((is_known & ~own.is_in_files(keys[some])).sum())
        return lacking

    async def restrict_sends(self, may_send: MaySend | None) -> None:
        """Tell the data path, and wait for the sends that it had begun."""
        await self._path.restrict_sends(may_send)
        if may_send is not None:
            await self._path.await_sends()

    async def withdraw_losses(self) -> None:
        """Announce the losses without waiting for their batch."""
        await self._announcer.withdraw_losses()

    def ask_for_repair(self) -> None:
        """Schedule a repair."""
        self._node.repairs.ask(self._edge.now_ns())


def lacks_answer(roster: Roster, survey: Search) -> bool:
    """Return whether a member that serves has not answered."""
    silent = filter(None, map(roster.by_boot.get, survey.unheard))
    return any(not each.member.withholds for each in silent)
