"""Tells the directory of the blocks that this agent gains and loses.

A look at the stores costs every home a datagram and its answer, however few blocks are new. So the
first change after a quiet time is announced at once, and further ones in batches.

Invariants:
- A look at the stores holds the turn, so no two overlap.
- No look begins while the member withholds, or with the counts from before a withdrawal.
"""

from __future__ import annotations

import asyncio

from dpu_agent.cluster.directory.block_changes import BlockChanges
from dpu_agent.cluster.protocol.limits import MS, SECOND
from dpu_agent.cluster.protocol.placement.homes import Words, fingerprints_of
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.core.local_blocks import OK, LocalBlocks
from kvlane.capsule import KeyArray

_CHECK_EVERY_S, _LOOK_AGAIN_S = 0.02, 0.001
_BATCH_CHANGES, _BATCH_NS = 256, 250 * MS
"""A batch ends when it has so many changes, or so long after the one before."""
_QUIET_NS = 80 * MS
"""It also ends after so long without a change, since a decode engine may wait for its blocks."""
_REST_FACTOR = 4
"""After a look at the stores the member rests so many times as long, up to a second."""
_LONGEST_WAIT_NS = 200 * MS
_SILENCE_NS = SECOND
"""A walk goes on without a home that has acknowledged nothing for so long."""


class BlockAnnouncer:
    """Announces nothing while the member withholds its blocks."""

    def __init__(self, edge: Edge, own: LocalBlocks) -> None:
        self._edge, self._node, self._own = edge, edge.node, own
        self._blocks = self._new_changes()
        self._turn = asyncio.Lock()
        self._looked_at = self._edge.now_ns()
        self._batch_ends_at = self._quiet_at = self._batch_changes = 0
        self._crowded_since: dict[tuple[int, int], int] = {}
        """The time at which each of the publisher's ``crowded_positions`` was first seen."""
        self._is_withdrawn = False
        """True if the node has withdrawn all blocks, so that the next look announces them anew."""
        self._node.publisher.note_announcing(self._looked_at, is_announcing=True)

    def _assert_invariants(self) -> None:
        assert self._turn.locked()
        assert not self._node.roster.me.member.withholds
        assert not self._is_withdrawn

    def lag_ns(self, now: int) -> int:
        """The age of the oldest change that some home lacks."""
        is_behind = self._blocks.has_changed or self._is_withdrawn or self._turn.locked()
        is_behind &= not self._node.roster.me.member.withholds
        return max(self._node.publisher.lag_ns(now), now - self._looked_at if is_behind else 0)

    async def keep_announcing(self) -> None:
        """Announce for ever."""
        while True:
            begin_s = self._edge.now_s()
            self._follow_batch()
            if not (self._blocks.has_changed or self._is_withdrawn):
                self._looked_at = self._edge.now_ns()
            elif self._edge.now_ns() >= self._batch_ends_at:
                await self.announce()
            rest_s = min(_REST_FACTOR * (self._edge.now_s() - begin_s), 1.0)
            await asyncio.sleep(max(_CHECK_EVERY_S, rest_s))

    def _follow_batch(self) -> None:
        now, changes = self._edge.now_ns(), self._blocks.unread_changes
        if changes > self._batch_changes:
            self._batch_changes, self._quiet_at = changes, now + _QUIET_NS
        must_walk = self._is_withdrawn or self._blocks.is_walking
        if must_walk or changes >= _BATCH_CHANGES or now >= self._quiet_at:
            self.end_batch()

    def end_batch(self) -> None:
        """Have the changes so far announced without waiting for more."""
        self._batch_ends_at = 0

    async def announce(self) -> None:
        """Queue the stores' changes. After a start this lasts until all blocks are queued."""
        publisher = self._node.publisher
        async with self._turn:
            self._looked_at = self._edge.now_ns()
            if self._blocks.unread_changes:  # counting out earlier losses ends no quiet time
                self._batch_changes, self._batch_ends_at = 0, self._looked_at + _BATCH_NS
            while not self._node.roster.me.member.withholds:
                if self._is_withdrawn:
                    self._is_withdrawn, self._blocks = False, self._new_changes()
                may_walk = self._blocks.is_walking and not self._awaits_homes()
                await self._look(may_walk=may_walk)
                if self._blocks.is_walking or self._is_withdrawn:
                    await asyncio.sleep(0 if may_walk else _LOOK_AGAIN_S)
                    continue
                if publisher.is_announcing:
                    publisher.note_announcing(self._edge.now_ns(), is_announcing=False)
                    self._edge.flush()
                return

    def note_withdrawal(self) -> None:
        """Note that the node has withdrawn all blocks."""
        self._is_withdrawn = True

    async def withdraw(self, keys: KeyArray) -> None:
        """Take deleted blocks out of the directory, and wait briefly for the homes."""
        publisher, fingerprints = self._node.publisher, fingerprints_of(keys)
        if not publisher.may_be_listed(fingerprints).any():
            return
        self._blocks.retract(fingerprints[self._own.exist(keys) != OK])
        until = self._hurry()
        while self._edge.now_ns() < until:
            await asyncio.sleep(_LOOK_AGAIN_S)
            self._blocks.retract(gone := fingerprints[self._own.exist(keys) != OK])
            if not publisher.may_be_listed(gone).any():
                return

    async def withdraw_losses(self) -> None:
        """Take all lost blocks out of the directory, and wait briefly for the homes."""
        await self.announce()
        await self.announce()  # a loss counts until the next look
        until = self._hurry()
        while (now := self._edge.now_ns()) < until and self._node.publisher.lag_ns(now):
            await asyncio.sleep(_LOOK_AGAIN_S)

    def _hurry(self) -> int:
        """Send the removals now, and return the end of the wait for their homes."""
        self._node.publisher.hurry(now := self._edge.now_ns())
        self._edge.flush()
        return now + min(self._node.answer_timeout_ns, _LONGEST_WAIT_NS)

    def _new_changes(self) -> BlockChanges:
        return BlockChanges(self._own.stores, self._node.publisher.holds, self._publish)

    def _publish(self, stored: Words, removed: Words) -> None:
        self._node.publisher.change(stored, removed, self._edge.now_ns())
        self._edge.flush()

    async def _look(self, *, may_walk: bool) -> None:
        self._assert_invariants()
        try:
            for _ in self._blocks.look(may_walk=may_walk):
                await asyncio.sleep(0)
                if self._is_withdrawn:
                    return
        except Exception:
            self._is_withdrawn = True  # the counts of copies may be wrong, so all is told again
            self._node.publisher.withdraw_all(self._edge.now_ns())
            raise

    def _awaits_homes(self) -> bool:
        """Whether some home that still acknowledges has a long backlog."""
        now, known = self._edge.now_ns(), self._crowded_since
        positions = self._node.publisher.crowded_positions()
        self._crowded_since = {each: known.get(each, now) for each in positions}
        return any(now < since + _SILENCE_NS for since in self._crowded_since.values())
