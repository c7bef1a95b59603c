"""The three cures for equal stamps, with which different values would count as replicas.

A stamp has no writer's id. So:
1. ``separate_stamps`` gives each member a remainder of its own, which prevents most ties.
2. ``TiedValues`` raises one of the stamps that two Stores have chosen all the same. The Stores were
   simultaneous, so either may win.
3. ``restored_offsets`` keeps apart the values that several members restore at once.

Invariants:
- A tied stamp rises by less than ``_RAISED_BY_NS``, so that later changes still outrank it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Protocol

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cluster.protocol.deletions.value_marks import PLACE_COUNT, ValueMarks
from dpu_agent.core.block_entries import Entries, key_array
from dpu_agent.core.feature import AgentParts
from dpu_agent.nvmeof.values.keys import KeyMap
from dpu_agent.nvmeof.values.shared import ValueKey
from kvlane.errors import KvlaneError
from kvlane.limits import KEY_BYTES

if TYPE_CHECKING:
    from dpu_agent.cluster.protocol.node import Node
    from dpu_agent.cluster.replication.value_protocol import MemberParts

_RAISED_BY_NS = 1024
_PAUSE_S = 1.0
_MOST_ROUNDS = 8
_OFFSETS_PER_PLACE = 21_841
"""A prime. The offsets of all places stay below ``RESTORED_SPAN_NS``."""


def separate_stamps(node: Node) -> None:
    """Have a member choose only stamps whose remainder is its position among all members."""
    node.clock.take_position(node.roster.position())


def restored_offsets(
    entries: Entries, marks: ValueMarks, position: tuple[int, int]
) -> NDArray[np.int64]:
    """Return numbers that order the restored values of one key, and 0 for other blocks.

    The first place ranks highest, as it does among equal stamps. Each member has numbers of its
    own, and chooses among them by a hash of the value.
    """
    offsets = np.zeros(len(entries), np.int64)
    keys = key_array(entries)
    hashes = (entries["stamp"] ^ entries["checksum"]) % _OFFSETS_PER_PLACE
    index, members = position
    ranks = hashes % (_OFFSETS_PER_PLACE // members) * members + index
    rows, places = marks.places_among(keys)
    place = (places == keys[rows, np.newaxis]).all(axis=2).argmax(axis=1)
    offsets[rows] = (PLACE_COUNT - place) * _OFFSETS_PER_PLACE - ranks[rows]
    return offsets


class _Values(Protocol):
    async def locate(self, key: ValueKey, *, fetches: bool) -> int | None: ...

    async def finish(self, key: ValueKey, place: int, stamp: int) -> bool: ...


class TiedValues:
    """Lives on the agent's loop."""

    def __init__(
        self, parts: AgentParts, member: MemberParts, *, served: Sequence[KeyMap], values: _Values
    ) -> None:
        self._own = parts.blocks
        self._settings = parts.config().nvmeof.served()
        self._served = served
        self._edge = member.edge
        self._index = member.edge.node.journal.values
        self._floors = member.edge.node.journal.floors
        self._intake = member.intake
        self._values = values
        self._task: asyncio.Task[None] | None = None

    def _assert_invariants(self, tied: int, stamp: int) -> None:
        assert tied < stamp < tied + _RAISED_BY_NS

    def look(self) -> None:
        """Begin to settle the ties that the journal has found."""
        if self._index.tied_keys and (self._task is None or self._task.done()):
            self._task = self._edge.spawn(self._settle_all())

    async def _settle_all(self) -> None:
        # The Stores come first, unless a partition has hidden them from each other.
        await asyncio.sleep(_PAUSE_S * (1 + self._edge.random.random()))
        if self._edge.node.roster.me.member.withholds:
            return
        for places in sorted(self._index.tied_keys):
            with suppress(KvlaneError):  # it is logged, and the next look tries again
                if (key := self._served_key(places)) is None or await self.settle(key):
                    self._index.note_settled(places)

    def _served_key(self, places: bytes) -> ValueKey | None:
        blocks = np.frombuffer(places, np.uint8).reshape(-1, KEY_BYTES).copy()
        for each in self._served:
            if each.marks.are_places(blocks)[0]:
                return ValueKey(each.namespace, self._settings[each.namespace].persistent, blocks)
        return None

    async def settle(self, key: ValueKey) -> bool:
        """Choose among tied values, and return whether the key has no tie any more.

        Two members may choose the same stamp again, which the journal shows as a new tie.
        """
        for _ in range(_MOST_ROUNDS):
            if not (tied := self._index.tied_stamp(key.places.tobytes())):
                return True
            if (place := await self._values.locate(key, fetches=True)) is None:
                return True
            if self._floors.of(key.places).max() > tied:  # a newer change has ended them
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
            if ours[0] != tied or not self._floors.admit(block, ours)[0]:
                return True
            stamp = tied + self._edge.random.randrange(1, _RAISED_BY_NS)
            self._assert_invariants(tied, stamp)
            self._own.stamp(block, stamp)
        return await self._values.finish(key, place, stamp)
