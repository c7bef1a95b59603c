"""Frees the blocks and conversations of the periods that have ended.

The data path alone makes them unreadable, so a sweep may be late or fail.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress

import numpy as np

from dpu_agent.base.counters import Count, FigureGroup, Values
from dpu_agent.base.interface import Applicant
from dpu_agent.base.supervisor import Loop
from dpu_agent.base.tenant_names import names_of
from dpu_agent.cache.cursor import Piece, pieces
from dpu_agent.config import AgentConfig
from dpu_agent.core.feature import AgentParts, Feature
from dpu_agent.core.value_rules import ValueRules
from dpu_agent.data.fairness._period_kernels import TAG_MASK
from dpu_agent.features.conversations.catalogue import OWN
from dpu_agent.features.conversations.feature import Conversations
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.control.v1.conversations_pb2 import ChangeConversationRequest
from kvlane.errors import ConversationUnavailableError
from kvlane.limits import CONVERSATIONS_PER_PAGE, MAX_KEYS_PER_CAPSULE

_LOOK_EVERY_S = 0.1
_REST_FACTOR = 9
"""After choosing from a piece, the sweep rests so many times as long."""


class Expiry(Feature):
    """Sweeps at the start, and whenever a tenant's period has ended."""

    COUNTERS = FigureGroup(
        "Maximum age",
        "kvlane_",
        Count("expired_blocks", "blocks that were deleted because of a tenant's max_age_s"),
    )

    @staticmethod
    def is_on(config: AgentConfig) -> bool:
        return bool(config.max_ages_s())

    def __init__(self, parts: AgentParts) -> None:
        super().__init__(parts)
        self._ages_s = parts.config().max_ages_s()
        self._keeper = parts.feature(Conversations).keeper
        self._expired_blocks = 0

    def loops(self) -> Mapping[str, Loop]:
        return {
            "sweep of expired blocks": self._keep_sweeping,
            "renewal of engines' sessions": self._keep_renewing,
        }

    def counters(self) -> Values:
        return {"expired_blocks": self._expired_blocks}

    def _period_of(self, tenant: str) -> int:
        return self.parts.environment.wall_ms() // 1000 // self._ages_s[tenant]

    async def _keep_renewing(self) -> None:
        """An engine connects again, sees another generation, and drops the blocks that it has."""
        while True:
            await self.parts.agent.close_sessions(
                "its tenant's max_age_s has passed", self._is_stale
            )
            await asyncio.sleep(_LOOK_EVERY_S)

    def _is_stale(self, who: Applicant) -> bool:
        if not who.follows_clears or (tenant := names_of(who.namespace)[-1]) not in self._ages_s:
            return False
        return who.arrived_s // self._ages_s[tenant] != self._period_of(tenant)

    async def _keep_sweeping(self) -> None:
        swept: dict[str, int] = {}
        while True:
            periods = {tenant: self._period_of(tenant) for tenant in self._ages_s}
            if due := {name: each for name, each in periods.items() if each != swept.get(name)}:
                await self._drop_conversations(due)
                await self._delete_blocks(list(due))
                swept = periods
            await asyncio.sleep(_LOOK_EVERY_S)

    async def _drop_conversations(self, periods: Mapping[str, int]) -> None:
        """Their ids depend on their period, so no later conversation has one of them."""
        keeper, after, drop = self._keeper, b"", ChangeConversationRequest(drop=True)
        starts_ms = {name: 1000 * self._ages_s[name] * each for name, each in periods.items()}
        page = (
            f"SELECT id, namespace, created_ms FROM conversations WHERE {OWN} AND id > ? "
            f"ORDER BY id LIMIT {CONVERSATIONS_PER_PAGE}"
        )
        while rows := await keeper.run(keeper.ledger.catalogue.run, page, after):
            for conversation, namespace, created_ms in rows:
                if created_ms < starts_ms.get(names_of(namespace)[-1], 0):
                    with suppress(ConversationUnavailableError):  # each member sweeps by itself
                        await keeper.change(conversation, drop)
            after = rows[-1][0]

    async def _delete_blocks(self, tenants: list[str]) -> None:
        blocks, loop = self.parts.blocks, self.parts.loop
        tenant_of_id = {
            each: name for name in tenants for each in self.parts.sources.ids_under([name]).tolist()
        }
        began_s = loop.time()
        for piece in pieces(blocks.stores, once=False):
            keys = self._expired(piece, tenant_of_id)
            rest_s = _REST_FACTOR * (loop.time() - began_s)
            for first in range(0, len(keys), MAX_KEYS_PER_CAPSULE):
                statuses = await blocks.delete(keys[first : first + MAX_KEYS_PER_CAPSULE])
                self._expired_blocks += int(np.count_nonzero(statuses == KeyStatus.OK))
            await asyncio.sleep(rest_s)
            began_s = loop.time()

    def _expired(self, piece: Piece, tenant_of_id: Mapping[int, str]) -> KeyArray:
        """Spare the next period too, which the clock of another member may have reached."""
        ids, places = np.unique(self.parts.sources.ids_of(piece.owners), return_inverse=True)
        tenants = map(tenant_of_id.get, ids.tolist())
        periods = np.array([self._period_of(each) if each else 0 for each in tenants], np.int64)
        words = np.ascontiguousarray(piece.keys).view(np.int64)
        ahead = ((words[:, 0] >> 32 ^ words[:, 1]) & TAG_MASK) - periods[places] & TAG_MASK
        is_expired = (periods[places] != 0) & (ahead > 1)
        is_expired[self.parts.feature(ValueRules).known().places_among(piece.keys)[0]] = False
        expired: KeyArray = piece.keys[is_expired]
        return expired
