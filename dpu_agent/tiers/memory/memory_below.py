"""The dram tier below an hbm tier, with the mover between them."""

from __future__ import annotations

from dataclasses import asdict

from dpu_agent.cache.store import BlockStore, Guesses
from dpu_agent.data.arena import SEEN, Arena
from dpu_agent.tiers.figures import TierFigures
from dpu_agent.tiers.memory._block_copy_kernels import WITHIN_HOST
from dpu_agent.tiers.memory.memory_tier import BlockCopies, MemoryTier
from dpu_agent.tiers.movers.mover import Pace, TierMover


class MemoryBelow:
    """Owns the dram tier's store, copy thread and mover when hosts reach ``hbm``."""

    def __init__(
        self, upper: BlockStore, above: Arena, store: BlockStore, arena: Arena, pace: Pace
    ) -> None:
        """``above`` is the memory of ``upper``, and ``arena`` is the memory of ``store``."""
        self.store = store
        self.arena = arena
        self._upper = upper
        copier = WITHIN_HOST.address if above.copier == SEEN else above.copier
        self.copies = BlockCopies(copier)
        self.mode = pace.prefetch
        self.tier = MemoryTier(store, arena.address, self.copies)
        self.mover = TierMover(upper, self.tier, above.address, pace)

    @property
    def moves(self) -> TierFigures:
        """A copy of the mover's counters. Thread-safe."""
        return self.mover.moves

    @property
    def guesses(self) -> Guesses:
        """The outcomes of prefetches into the upper tier. Thread-safe."""
        return self._upper.guesses()

    def counters(self) -> dict[str, int]:
        """Return the counters, prefixed with ``memory_``."""
        stats, guesses = self.store.stats(), self.guesses
        figures = asdict(self.moves) | {"blocks": stats.blocks, "evicted": stats.evicted}
        figures |= guesses.outcomes()
        return {f"memory_{name}": int(value) for name, value in figures.items()}

    def close(self) -> None:
        """Stop the copy thread; the mover must have stopped."""
        self.copies.close()
