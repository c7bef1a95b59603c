"""NVMe values as a feature. An agent that works alone imports nothing of the cluster's edge."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING

from dpu_agent.base.key_set import KeySet
from dpu_agent.cache.stamps import Stamps
from dpu_agent.cluster.protocol.deletions.value_marks import ValueMarks
from dpu_agent.core.feature import AgentParts, Feature
from dpu_agent.nvmeof.values.keys import KeyMap
from dpu_agent.nvmeof.values.known_namespaces import KnownNamespaces, marks_of_names
from dpu_agent.nvmeof.values.listing import Listings
from dpu_agent.nvmeof.values.restoring import RestoredValues, ValueSurvey
from dpu_agent.segments.requests import Advance
from dpu_agent.tiers.lower_tier import Mask
from dpu_agent.tiers.ssd.nvme import readable_directories
from kvlane.capsule import KeyArray, KeyStatus

if TYPE_CHECKING:
    from dpu_agent.cluster.replication.value_protocol import MemberParts
    from dpu_agent.nvmeof.values.cluster_values import ClusterValues


class NvmeValues(Feature):
    """Implements ``ValueRules`` and ``ReplicatedValues``.

    It is on also without an NVMe target, because any agent may hold or restore values.
    """

    def __init__(self, parts: AgentParts, namespaces: KnownNamespaces | None = None) -> None:
        """Without ``namespaces``, they are kept in the agent's directories."""
        super().__init__(parts)
        if namespaces is None:
            config = parts.config()
            namespaces = KnownNamespaces(readable_directories(config.nvme).split(":"))
            namespaces.add(marks_of_names(config.nvmeof.served()))
            parts.agent.mirrored.each.append(namespaces.file)
        self._namespaces = namespaces
        self._listings = Listings(parts.blocks.stores)
        self._listing = asyncio.Lock()
        self.member: ClusterValues | None = None
        """None in an agent that works alone, and until a member joins."""

    def join(self, member: MemberParts) -> ClusterValues:
        from dpu_agent.nvmeof.values.cluster_values import ClusterValues

        self.member = ClusterValues(self.parts, member, own_page=self._own_page)
        return self.member

    async def page(
        self, keys: KeyMap, first: bytes, most: int, *, is_persistent: bool
    ) -> list[bytes]:
        """Return up to ``most`` NVMe keys from ``first`` on, or raise a ``KvlaneError``."""
        if self.member is None:
            return await self._own_page(keys, first, most)
        return await self.member.page(keys, first, most, is_persistent=is_persistent)

    async def _own_page(self, keys: KeyMap, first: bytes, most: int) -> list[bytes]:
        async with self._listing:
            return await asyncio.to_thread(self._listings.page, keys, first, most)

    def are_values(self, keys: KeyArray) -> Mask:
        assert self.member is not None
        return self.member.marks.are_places(keys)

    def known(self) -> ValueMarks:
        own = marks_of_names(self.parts.config().nvmeof.listed()) + self._namespaces.marks
        return (self.member.marks if self.member else ValueMarks()).joined(own)

    def newest_of(self, stamps: Stamps) -> int:
        return int(stamps.argmax())  # among equal stamps, the first place

    def begin_restore(
        self, known: bytes, blocks: Iterable[KeyArray], advance: Advance, *, undoes_stores: bool
    ) -> RestoredValues:
        marks = self.known().joined(known)
        has_marks = known and not self._namespaces.has_gaps
        return RestoredValues(
            self.parts,
            marks=marks,
            unlisted=KeySet()
            if has_marks or undoes_stores
            else self._guess(marks, blocks, advance),
            survey=lambda: self.member.survey if self.member else ValueSurvey(),
            adopt_namespaces=partial(self._namespaces.add, known),
            undoes_stores=undoes_stores,
        )

    def _guess(self, marks: ValueMarks, blocks: Iterable[KeyArray], advance: Advance) -> KeySet:
        from dpu_agent.nvmeof.values.earlier_releases import find_overwritten

        own = self.parts.blocks
        absent = (
            keys[(own.exist(keys) != KeyStatus.OK) & ~marks.are_places(keys)] for keys in blocks
        )
        return find_overwritten(absent, own.stores, advance)
