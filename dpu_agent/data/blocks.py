"""An agent's blocks as one lane sees them."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.store import BlockStore
from dpu_agent.data.counting import Depth
from dpu_agent.data.pool import PayloadPool


@dataclass(frozen=True, slots=True)
class Blocks:
    """The top tier's index (``store``) and bytes (``pool``), and the lower tiers' indexes."""

    store: BlockStore
    pool: PayloadPool
    warm: BlockStore | None = None
    """The index of dram, if hbm is the top tier."""
    cold: BlockStore | None = None
    """The index of nvme, if the agent has that tier."""
    unreadable: NDArray[np.bool_] | None = None
    """Marks the slots of ``cold`` whose last read has failed."""
    classes: NDArray[np.uint8] | None = None
    """The retention class of each slot of ``cold``."""

    @property
    def stores(self) -> list[BlockStore]:
        """The indexes of all tiers, from the top."""
        return [store for store in (self.store, self.warm, self.cold) if store is not None]

    @property
    def lowest(self) -> Depth:
        """The depth of the lowest tier."""
        if self.cold is not None:
            return Depth.COLD
        return Depth.HOT if self.warm is None else Depth.WARM
