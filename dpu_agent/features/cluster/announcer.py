"""Tells the directory of the blocks that this agent gains and loses."""

from __future__ import annotations

import asyncio

import numpy as np

from dpu_agent.core.local_blocks import LocalBlocks
from dpu_agent.features.cluster.block_changes import BlockChanges
from dpu_agent.features.cluster.edge import Edge
from dpu_agent.tiers.access import OK
from kvlane.capsule import KeyArray
from kvlane.cluster.limits import MS
from kvlane.cluster.placement import fingerprints_of
from kvlane.limits import KEY_BYTES

_LOOK_EVERY_S, _LOOK_AGAIN_S = 0.02, 0.001
_REST_FACTOR = 4
"""After a look at the stores the member rests so many times as long, up to a second."""
_PUBLISHED_AT_ONCE = 4096
_LONGEST_WAIT_NS = 200 * MS


class BlockAnnouncer:
    """Announces nothing while the member withholds its blocks."""

    def __init__(self, edge: Edge, own: LocalBlocks) -> None:
        self._edge, self._node, self._own = edge, edge.node, own
        self.blocks = BlockChanges(own.stores, edge.random)
        self._turn = asyncio.Lock()
        self._looked_at = self._edge.now_ns()
        self._vanished: KeyArray = np.zeros((0, KEY_BYTES), np.uint8)
        """Keys that the last look saw, and that were gone before their announcement."""
        self.is_withdrawn = False
        """True if the node has withdrawn all blocks, so that the next look announces them anew."""
        self._node.publisher.note_announcing(self._looked_at, is_announcing=True)

    def lag_ns(self, now: int) -> int:
        """The age of the oldest change that some home lacks."""
        is_behind = self.blocks.has_changed or self.is_withdrawn or self._turn.locked()
        is_behind &= not self._node.roster.me.member.withholds
        return max(self._node.publisher.lag_ns(now), now - self._looked_at if is_behind else 0)

    async def keep_announcing(self) -> None:
        """Announce for ever."""
        while True:
            begin_s = self._edge.now_s()
            try:
                await self.announce()
            except Exception:
                self.is_withdrawn = True  # the changes of this look are lost, so all is told again
                raise
            rest_s = min(_REST_FACTOR * (self._edge.now_s() - begin_s), 1.0)
            await asyncio.sleep(max(_LOOK_EVERY_S, rest_s))

    async def announce(self) -> None:
        """Look at the stores, and queue their changes."""
        async with self._turn:
            self._looked_at = self._edge.now_ns()
            if self._node.roster.me.member.withholds:
                return
            changes, again = await self.blocks.changes(), self._vanished
            if self.is_withdrawn and not self._node.roster.me.member.withholds:
                self.is_withdrawn = False
                changes = [await self.blocks.everything()]
            self._vanished = none = again[:0]
            for each in changes:
                stored, removed = each.stored.view(np.uint8), each.removed.view(np.uint8)
                for start in range(0, max(len(stored), len(removed)), _PUBLISHED_AT_ONCE):
                    part = slice(start, start + _PUBLISHED_AT_ONCE)
                    gone = self._publish(stored[part], removed[part])
                    self._vanished = np.concatenate([self._vanished, gone])
                    await asyncio.sleep(0)
            if len(again):  # if they are back, no look has seen a change
                self._publish(again, none)
            if self._node.publisher.is_announcing and not self.is_withdrawn:
                self._node.publisher.note_announcing(self._edge.now_ns(), is_announcing=False)
                self._edge.flush()

    def _publish(self, stored: KeyArray, removed: KeyArray) -> KeyArray:
        """Return the stored keys that are gone by now: a DELETE of them may be confirmed."""
        is_there = self._own.exist(stored) == OK
        self._node.publish(stored[is_there], removed, self._edge.now_ns())
        self._edge.flush()
        gone: KeyArray = stored[~is_there]
        return gone

    async def withdraw(self, keys: KeyArray) -> None:
        """Take deleted blocks out of the directory, and wait briefly for the homes."""
        publisher, fingerprints = self._node.publisher, fingerprints_of(keys)
        if not publisher.may_be_listed(fingerprints).any():
            return
        await self.announce()
        publisher.hurry(now := self._edge.now_ns())
        self._edge.flush()
        until = now + min(self._node.answer_timeout_ns, _LONGEST_WAIT_NS)
        while self._edge.now_ns() < until:
            await asyncio.sleep(_LOOK_AGAIN_S)
            if not (publisher.may_be_listed(fingerprints) & (self._own.exist(keys) != OK)).any():
                return
