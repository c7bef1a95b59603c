"""The nodes that miss a clear, as the others treat them.

The record of clears names them, and each gossips up to which of these entries it has caught up.
Until then it may have cleared blocks, so no other node fetches blocks of those names from it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping

from dpu_agent.cluster.fetching.rdma_path import RdmaPath
from dpu_agent.cluster.protocol.limits import MS
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.core.feature import AgentParts
from dpu_agent.core.generations import is_covered
from dpu_agent.upkeep.clearing.scope import Absent, Miss, Taken, misses_in
from kvlane.customers import labelled_customer
from kvlane.errors import CapacityError
from kvlane.limits import MAX_UNREPEATED_NAMES


class AbsentNodes:
    """Lives on the agent's loop."""

    def __init__(self, parts: AgentParts, edge: Edge, path: RdmaPath) -> None:
        self._generations, self._sources = parts.agent.generations, parts.sources
        self._roster, self._clock, self._path = edge.node.roster, edge.node.clock, path
        self._followed: Mapping[str, int] = {}
        self._misses: Mapping[int, list[Miss]] = {}

    def require_room(self, taken: Taken, unreached: Collection[str]) -> None:
        """See ``Absences``."""
        self.follow_record()
        added = self._entries(taken, unreached)
        nodes = self._roster.members.values()
        behind = {miss.stamp_ms: e.address for e in nodes for miss in self._unrepeated(e)}
        behind |= dict.fromkeys(added.values(), min(self._absent(unreached), default=""))
        if not behind:
            return
        oldest_ms = min(behind)
        since = {text for text, end_ms in self._followed.items() if end_ms >= oldest_ms}
        if len(since.union(added, taken.texts())) > MAX_UNREPEATED_NAMES:
            raise CapacityError(
                f"the record of clears has no room for what node {behind[oldest_ms]} misses; "
                f"wait until that node runs and has caught up, or run `kvlane cluster forget`"
            )

    async def note_misses(self, taken: Taken, unreached: Collection[str]) -> None:
        """See ``Absences``."""
        await asyncio.to_thread(self._generations.add, self._entries(taken, unreached))
        self.follow_record()

    def follow_record(self) -> None:
        """End the fetches that new entries of the record forbid."""
        if (removals := self._generations.record.removals) is not self._followed:
            self._followed, self._misses = removals, misses_in(removals)
            self._path.restrict_fetches(self._may_fetch)

    def _absent(self, unreached: Collection[str]) -> set[str]:
        return self._roster.members.keys() & {*self._roster.away(), *unreached}

    def _entries(self, taken: Taken, unreached: Collection[str]) -> dict[str, int]:
        """Their time is on the clock of stamps, which may lead the wall's."""
        stamp_ms, entries = self._clock.read() // MS + 1, dict[str, int]()
        for node in (self._roster.members[each] for each in self._absent(unreached)):
            is_earlier = not node.member.clears_digest
            entries |= dict.fromkeys(taken.texts(Absent(node.identity, is_earlier)), stamp_ms)
        return entries

    def _unrepeated(self, node: Rumor) -> list[Miss]:
        misses, repeated_ms = self._misses.get(node.identity, []), node.member.repeated_ms
        if not misses or misses[-1].stamp_ms <= repeated_ms:
            return []
        return [each for each in misses if each.stamp_ms > repeated_ms]

    def _may_fetch(self, holder: Rumor, owner: int) -> bool:
        """A node of 0.4.0 stays a source, since it catches up only after its upgrade."""
        holder = self._roster.by_boot.get(holder.boot, holder)
        if not (holder.member.clears_digest and (misses := self._unrepeated(holder))):
            return True
        names = {name for each in misses for name in each.taken.scope.fenced_names}
        whose = self._sources.names.get(self._sources.id_of(owner))
        if not (whose and whose.is_namespace) or any(map(labelled_customer, names)):
            return False
        return not is_covered(whose.name, names)
