"""The limit for persistent and held blocks, in the whole SSD tier and in each share.

Nothing evicts these blocks. So they must leave room for cache, for reclaiming and for the
tombstones of deletions, and must not take the shares of other tenants.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.report.units import bytes_text
from dpu_agent.cache._source_kernels import SHARE_MASK
from dpu_agent.tiers.lower_tier import Mask
from dpu_agent.tiers.ssd.medium import Space
from dpu_agent.tiers.ssd.retention import Retention, Situation
from dpu_agent.tiers.ssd.slots import SsdSlots
from dpu_agent.tiers.ssd.space_rules import LEAST_PROTECTED_SHARE

_LOW_ABOVE = 0.8
"""The part of a limit from which a condition warns."""


class Fill(NamedTuple):
    """The persistent and held blocks under one limit."""

    place: str
    taken_bytes: int
    most_bytes: int
    share: int | None = None
    """The row of the share; None for the whole tier."""

    @property
    def free_bytes(self) -> int:
        """The room for further blocks."""
        return max(self.most_bytes - self.taken_bytes, 0)


class PersistentRoom:
    """The tier thread admits blocks. Any thread may read the figures."""

    def __init__(self, slots: SsdSlots, space: Space, retention: Retention) -> None:
        self._slots, self._space, self._retention = slots, space, retention
        self._held_bytes: Callable[[], Sequence[int]] = lambda: [0]
        self._marking_bytes = np.zeros_like(slots.persistent_by_share)
        """The room of the admitted blocks whose marks are being written."""
        self._most_blocks = LEAST_PROTECTED_SHARE * slots.store.capacity_blocks
        self.refusals = np.zeros(1, np.int64)
        """The number of persistent blocks that have found no room. Lanes read it too."""

    @property
    def refused(self) -> int:
        """The same as a number."""
        return int(self.refusals[0])

    def follow_holds(self, held_bytes: Callable[[], Sequence[int]]) -> None:
        """Let a function give the room of the held blocks, with an element for each share."""
        self._held_bytes = held_bytes

    @property
    def has_blocks(self) -> bool:
        """Whether some block is persistent."""
        return self._slots.persistent_blocks > 0

    def fills(self) -> list[Fill]:
        """Return the limits that are in force, that of the whole tier first.

        A restore has none, because a backup may have more. With replicas no share has one, because
        the cluster chooses the nodes that keep a block.
        """
        most_bytes = self._space.most_persistent_bytes()
        if most_bytes is None or self._retention.holds(Situation.RESTORING):
            return []
        store = self._slots.store
        taken = (
            self._slots.persistent_by_share + self._marking_bytes + self._held_bytes()
        ).tolist()
        # With ``nvme.mean_block_bytes``, short blocks use the slots up before the bytes.
        slots_part = self._slots.persistent_blocks / self._most_blocks
        fills = [Fill("the SSD tier", max(sum(taken), int(slots_part * most_bytes)), most_bytes)]
        if not self._retention.holds(Situation.REPLICATED):
            for row, each in enumerate(store.owner_figures()):
                own_bytes = most_bytes * each.entitled // store.shape.units
                fills.append(Fill(f"the share of {each.name!r}", taken[row], own_bytes, row))
        return fills

    def free_bytes(self) -> int:
        """Return the room of the whole tier for further blocks."""
        fills = self.fills()
        return fills[0].free_bytes if fills else self._slots.store.shape.capacity_bytes

    def admit(self, lengths: NDArray[np.int64], owners: NDArray[np.int64]) -> Mask:
        """Return which of these new persistent blocks fit, and count the others."""
        rooms, fits = self._slots.file_rooms_of(lengths), np.ones(len(lengths), np.bool_)
        for fill in reversed(self.fills()):
            rows = fits if fill.share is None else fits & (owners & SHARE_MASK == fill.share)
            fits = fits & ~(rows & ((rooms * rows).cumsum() > fill.free_bytes))
        self.refusals += len(fits) - int(np.count_nonzero(fits))
        return fits

    def note_marks(self, lengths: NDArray[np.int64], owners: NDArray[np.int64], sign: int) -> None:
        """Count admitted blocks while their marks are written, and with ``sign`` -1 end that."""
        rooms = self._slots.file_rooms_of(lengths)
        np.add.at(self._marking_bytes, owners & SHARE_MASK, sign * rooms)

    def shortage(self) -> str:
        """Describe the limits that are nearly reached."""
        return ", ".join(
            f"{bytes_text(each.taken_bytes)} of the {bytes_text(each.most_bytes)} for persistent "
            f"and held blocks in {each.place} are taken"
            for each in self.fills()
            if each.taken_bytes > _LOW_ABOVE * each.most_bytes > 0
        )
