"""Chooses one value of an NVMe key if several Stores have got the same stamp.

Their values would count as replicas of each other. The Stores were simultaneous, so either may win.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Protocol

from dpu_agent.core.feature import AgentParts
from dpu_agent.core.replicas import ValueKey
from dpu_agent.features.cluster.replication.intake import Intake
from dpu_agent.features.cluster.transport.edge import Edge
from kvlane.cluster.placement import rows_of
from kvlane.errors import KvlaneError

_RAISED_BY_NS = 1024
"""A raised stamp stays below that of any change which began after the Stores had ended."""
_PAUSE_S, _MOST_ROUNDS = 1.0, 8


class _Values(Protocol):
    async def locate(self, key: ValueKey, *, fetches: bool) -> int | None: ...

    async def finish(self, key: ValueKey, place: int, stamp: int) -> bool: ...


class TiedValues:
    """Lives on the agent's loop."""

    def __init__(self, parts: AgentParts, edge: Edge, intake: Intake, values: _Values) -> None:
        self._own, self._served = parts.blocks, parts.config().nvmeof.served()
        self._edge, self._journal = edge, edge.node.journal
        self._intake, self._values = intake, values
        self._task: asyncio.Task[None] | None = None

    def look(self) -> None:
        """Begin to settle the ties that the journal has found."""
        if self._journal.tied_keys and (self._task is None or self._task.done()):
            self._task = self._edge.spawn(self._settle_all())

    async def _settle_all(self) -> None:
        # The Stores come first, unless a partition has hidden them from each other.
        await asyncio.sleep(_PAUSE_S * (1 + self._edge.random.random()))
        if self._edge.node.roster.me.member.withholds:
            return
        for places in sorted(self._journal.tied_keys):
            with suppress(KvlaneError):  # it is logged, and the next look tries again
                if (key := self._served_key(places)) is None or await self.settle(key):
                    self._journal.tied_keys.discard(places)

    def _served_key(self, places: bytes) -> ValueKey | None:
        blocks = rows_of(places).copy()
        for each in self._intake.value_keys:
            if each.marks.are_places(blocks)[0]:
                return ValueKey(each.namespace, self._served[each.namespace].persistent, blocks)
        return None

    async def settle(self, key: ValueKey) -> bool:
        """Choose among tied values, and return whether the key has no tie any more.

        Two members may choose the same stamp again, which the journal shows as a new tie.
        """
        for _ in range(_MOST_ROUNDS):
            if not (tied := self._journal.tied_stamp(key.places.tobytes())):
                return True
            if (place := await self._values.locate(key, fetches=True)) is None:
                return True
            if self._journal.floors.of(key.places).max() > tied:  # a newer change has ended them
                return True
            if not await self.choose(key, place, tied):
                break
        return False

    async def choose(self, key: ValueKey, place: int, tied: int) -> bool:
        """Raise a block's stamp if that is still the tied one, which ends the other values.

        Return False if too few members have synced that.
        """
        block = key.places[place:][:1]
        async with self._intake.turns.on(block):
            ours = self._own.versions(block)["stamp"]
            if ours[0] != tied or not self._journal.floors.admit(block, ours)[0]:
                return True
            stamp = tied + self._edge.random.randrange(1, _RAISED_BY_NS)
            self._own.stamp(block, stamp)
        return await self._values.finish(key, place, stamp)
