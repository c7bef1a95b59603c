"""Decides which NVMe values of a backup a restore brings back."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from enum import IntEnum

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.key_set import KeySet
from dpu_agent.cache.stamps import Stamps
from dpu_agent.cluster.protocol.deletions.value_marks import ValueMarks
from dpu_agent.cluster.protocol.stamps import OLDEST, RESTORED_SPAN_NS
from dpu_agent.core.block_entries import Entries, are_persistent, key_array, keys_in
from dpu_agent.core.feature import AgentParts
from dpu_agent.core.value_rules import HaveOvertaken
from dpu_agent.nvmeof.values.ties import restored_offsets
from dpu_agent.tiers.lower_tier import Mask
from kvlane.capsule import KeyStatus
from kvlane.errors import CapacityError


class Whereabouts(IntEnum):
    """The result of a search for an NVMe key's value. Of two results, the higher one counts."""

    ABSENT = 0
    """It was not found, and its last known change is no Store."""
    LOST = 1
    """It was stored, and the other members lack it. A forgotten one or a backup may have it."""
    UNHEARD = 2
    """It was not found, but members that do not answer may have stored or restored one."""
    UNLISTED = 3
    """The agent seems to have it, in a namespace that nothing has recorded."""
    PRESENT = 4


_REMEDIES: dict[int, str] = {
    Whereabouts.UNHEARD: "Nodes that have not answered may have newer values; bring back or "
    "forget those that `kvlane cluster status` shows as away or withholding, and restore again.",
    Whereabouts.LOST: "No node has the newer values; restore a newer backup, or give them up "
    "with --overwritten-values.",
    Whereabouts.UNLISTED: "This is judged by the form of their keys; add all former namespaces to "
    "nvmeof.namespaces, restart and restore again. Only then pass --overwritten-values for the "
    "rest, because it can turn values of unlisted namespaces back.",
}


class ValueSurvey:
    """The other members' values; an agent that works alone has none. On the agent's loop."""

    def position(self) -> tuple[int, int]:
        """Return this member's index among all members, and their number. Any thread may call."""
        return 0, 1

    async def whereabouts(self, places: NDArray[np.uint8]) -> NDArray[np.uint8]:
        """Return the ``Whereabouts`` of the value of each row of places."""
        return np.full(len(places), Whereabouts.ABSENT, np.uint8)

    async def persist_values(self, places: NDArray[np.uint8], owner: int) -> int:  # noqa: ARG002
        """Persist the values that members have only as cache; count those that fail."""
        return 0


class RestoredValues:
    """Implements ``ValueRestore``."""

    def __init__(
        self,
        parts: AgentParts,
        *,
        marks: ValueMarks,
        unlisted: KeySet,
        survey: Callable[[], ValueSurvey],
        adopt_namespaces: Callable[[], None],
        undoes_stores: bool,
    ) -> None:
        """``unlisted`` has the blocks that look like overwritten values of unknown namespaces."""
        self._parts = parts
        self._marks = marks
        self._unlisted = unlisted
        self._survey = survey
        self.adopt_namespaces = adopt_namespaces
        self._undoes_stores = undoes_stores
        self.only_cached = 0
        self._left_out = Counter[int]()
        """The values that stay out, by the ``Whereabouts`` of their keys' present values."""

    @property
    def present(self) -> int:
        """See ``ValueRestore``."""
        return self._left_out[Whereabouts.PRESENT]

    @property
    def outdated(self) -> int:
        """See ``ValueRestore``."""
        return self._left_out.total() - self.present

    @property
    def remedy(self) -> str:
        """See ``ValueRestore``."""
        return _REMEDIES[max(self._left_out.keys() - {Whereabouts.PRESENT})]

    def begin_walk(self) -> None:
        """See ``ValueRestore``."""
        self._left_out.clear()

    def choose(
        self, saved: Entries, stamps_of: Callable[[Entries], Stamps], *, persists: bool
    ) -> Entries:
        """See ``ValueRestore``."""
        if persists:  # before the survey, because a cached value that it counts may be evicted
            self.only_cached += self._persist(saved[are_persistent(saved)])
        # The stamps come first, so that a Store which the survey misses has a higher one.
        entries = saved.copy()
        entries["stamp"] = self._ranked(saved, stamps_of(saved))
        found = self._whereabouts(entries)
        found[self._unlisted.has(key_array(saved))] = Whereabouts.UNLISTED
        if (entries["stamp"] > saved["stamp"]).any():
            self._require_marks()
            # The journal may have forgotten a Store meanwhile, whose floor must then not count.
            entries["stamp"] = np.minimum(entries["stamp"], self._ranked(saved, stamps_of(saved)))
        may_return = found == Whereabouts.UNHEARD
        if not self._undoes_stores:
            may_return |= found == Whereabouts.LOST
        is_raised = entries["stamp"] > np.maximum(saved["stamp"], OLDEST + RESTORED_SPAN_NS)
        outdated = np.flatnonzero(may_return & is_raised)
        stays_out = np.isin(found, (Whereabouts.UNLISTED, Whereabouts.PRESENT))
        stays_out[outdated] = True
        is_here = self._parts.blocks.is_readable(key_array(entries[outdated]))
        found[outdated[is_here]] = Whereabouts.PRESENT
        self._left_out.update(found[stays_out].tolist())
        return entries[~stays_out]

    def watch(self, entries: Entries) -> HaveOvertaken:
        """A backup from the middle of an overwrite has two values of a key, and both come back."""
        saved = keys_in(entries)
        is_twin = self._marks.are_superseded(
            key_array(entries), lambda keys: np.isin(keys.view(saved.dtype).ravel(), saved)
        )
        twins = saved[is_twin]
        return lambda some: self._are_superseded(some) & ~np.isin(keys_in(some), twins)

    def _ranked(self, saved: Entries, stamps: Stamps) -> Stamps:
        """Two members may restore different values of a key at once, so each gets its own stamp."""
        if not (is_raised := stamps > saved["stamp"]).any():
            return stamps
        offsets = restored_offsets(saved, self._marks, self._survey().position())
        ranked: Stamps = stamps + offsets * is_raised
        return ranked

    def _require_marks(self) -> None:
        if self._marks.is_full:
            raise CapacityError(
                "the cluster has had too many NVMe namespaces to tell deleted blocks from "
                "overwritten values; restore into a new cluster"
            )

    def _are_superseded(self, entries: Entries) -> Mask:
        """Return which values have another in the agent, even one whose last read has failed."""
        return self._marks.are_superseded(
            key_array(entries), lambda keys: self._parts.blocks.exist(keys) == KeyStatus.OK
        )

    def _whereabouts(self, entries: Entries) -> NDArray[np.uint8]:
        """Return the ``Whereabouts`` of each key's value. Other blocks are ``ABSENT``."""
        found = np.full(len(entries), Whereabouts.ABSENT, np.uint8)
        found[self._are_superseded(entries)] = Whereabouts.PRESENT
        rows, places = self._marks.places_among(key_array(entries))
        if len(rows):
            surveyed = self._parts.on_loop(self._survey().whereabouts(places))
            found[rows] = np.maximum(found[rows], surveyed)
        return found

    def _persist(self, entries: Entries) -> int:
        """Persist the present values of these keys if they are only cache; count failures."""

        async def persist_for(tenant: int, places: NDArray[np.uint8]) -> int:
            owner = self._parts.sources.owner_of_id(tenant)
            return await self._survey().persist_values(places, owner)

        rows, places = self._marks.places_among(key_array(entries))
        tenants = entries["tenant"][rows]
        return sum(
            self._parts.on_loop(persist_for(int(tenant), places[tenants == tenant]))
            for tenant in np.unique(tenants)
        )
