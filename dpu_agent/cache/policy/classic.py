"""The policies from the literature. Each class lays out the state that its kernel module uses.

``planned_blocks`` is the number of blocks that a policy expects to hold; by default all slots. The
module's ``planned`` derives the sizes of the policy's parts from it.
"""

from __future__ import annotations

from types import ModuleType
from typing import Any

import numpy as np

from dpu_agent.cache.policy import _arc_kernels as arc
from dpu_agent.cache.policy import _clock_age_kernels as clock_age
from dpu_agent.cache.policy import _clock_kernels as clock
from dpu_agent.cache.policy import _lfu_decay_kernels as lfu_decay
from dpu_agent.cache.policy import _lfu_kernels as lfu
from dpu_agent.cache.policy import _lru_k_kernels as lru_k
from dpu_agent.cache.policy import _lru_kernels as lru
from dpu_agent.cache.policy import _mq_kernels as mq
from dpu_agent.cache.policy import _s3_fifo_kernels as s3_fifo
from dpu_agent.cache.policy import _sieve_kernels as sieve
from dpu_agent.cache.policy import _two_q_kernels as two_q
from dpu_agent.cache.policy import _w_tinylfu_kernels as w_tinylfu
from dpu_agent.cache.policy._frequency_sketch_kernels import FrequencySketch
from dpu_agent.cache.policy._ghost_kernels import ABSENT, GhostMemory
from dpu_agent.cache.policy._heap_kernels import SlotHeap
from dpu_agent.cache.policy._list_kernels import listed, new_links
from dpu_agent.cache.policy.base import NO_VICTIM, CompiledPolicy, SlotArray
from kvlane.kernels.native.calls import PROTOTYPE


class _ClassicPolicy(CompiledPolicy):
    """Allocates the standard parts that the module's ``STATE`` names: ``links`` for ``lists`` lists
    whose heads begin at row ``head``, a ``heap``, and ``slots`` with one ``SLOT`` for each slot."""

    def __init__(
        self, kernels: ModuleType, slots: int, lists: int = 1, planned: int = 0, **parts: Any
    ) -> None:
        self._heads = range(slots, slots + lists)
        if "links" in kernels.STATE.names:
            parts.update(links=new_links(slots, lists), head=slots)
        if "heap" in kernels.STATE.names:
            parts["heap"] = SlotHeap(slots)
        if "slots" in kernels.STATE.names:
            parts["slots"] = np.zeros(slots, kernels.SLOT)
        super().__init__(kernels, kernels.STATE, **parts)
        if planned:
            PROTOTYPE(self.calls.planned)(self.address, planned, 0, 0)

    def ordered(self) -> SlotArray:
        """Return the slots of each list, oldest first, and then the heap's, least first."""
        slots = [slot for head in self._heads for slot in listed(self._parts["links"], head)]
        if "heap" in self._parts:
            slots.extend(self._parts["heap"].ordered())
        return np.array(slots, np.int64)


class LruPolicy(_ClassicPolicy):
    """Evicts the block that was stored or read least recently, by the order of calls."""

    def __init__(self, capacity_blocks: int) -> None:
        super().__init__(lru, capacity_blocks)


class ClockPolicy(_ClassicPolicy):
    """Evicts the oldest block that was not read since the hand last passed it."""

    def __init__(self, capacity_blocks: int, *, counter_bits: int = 1) -> None:
        super().__init__(clock, capacity_blocks, max_reads=(1 << counter_bits) - 1)


class ClockAgePolicy(_ClassicPolicy):
    """CLOCK in which an older block must be read more often to stay."""

    def __init__(
        self, capacity_blocks: int, *, planned_blocks: int | None = None, max_reads: int = 7
    ) -> None:
        planned = planned_blocks or capacity_blocks
        super().__init__(clock_age, capacity_blocks, capacity=planned, max_reads=max_reads)


class SievePolicy(_ClassicPolicy):
    """Evicts unread new blocks early. A read only sets a flag."""

    def __init__(self, capacity_blocks: int) -> None:
        super().__init__(sieve, capacity_blocks, hand=capacity_blocks)


class LfuPolicy(_ClassicPolicy):
    """Evicts the block with the fewest uses since it was stored."""

    def __init__(self, capacity_blocks: int) -> None:
        super().__init__(lfu, capacity_blocks)


class LfuDecayPolicy(_ClassicPolicy):
    """LFU in which reads lose weight over time, so that finished conversations are evicted."""

    def __init__(self, capacity_blocks: int, *, half_life_s: int = 600) -> None:
        super().__init__(lfu_decay, capacity_blocks, lists=0, half_life_ns=half_life_s * 10**9)


class LruKPolicy(_ClassicPolicy):
    """Evicts by the K-th latest use. Keeps ``retained_per_block`` ghosts for each planned block."""

    def __init__(
        self,
        capacity_blocks: int,
        *,
        planned_blocks: int | None = None,
        k: int = 2,
        retained_per_block: int = 4,
    ) -> None:
        planned = planned_blocks or capacity_blocks
        ghosts = GhostMemory(retained_per_block * planned, capacity_blocks)
        times = np.zeros(capacity_blocks * k, np.int64)
        past = np.zeros(ghosts.row_count * k, np.int64)
        parts = {"k": k, "times": times, "ghosts": ghosts, "ghost_times": past}
        super().__init__(lru_k, capacity_blocks, 1, planned, retained=retained_per_block, **parts)


class MqPolicy(_ClassicPolicy):
    """Multi-Queue: eight LRU queues by frequency, and four ghosts for each planned block."""

    def __init__(
        self,
        capacity_blocks: int,
        *,
        planned_blocks: int | None = None,
        lifetime_accesses: int = 10_000,
    ) -> None:
        ghosts = GhostMemory(
            mq.GHOSTS_PER_BLOCK * (planned_blocks or capacity_blocks), capacity_blocks
        )
        super().__init__(mq, capacity_blocks, mq.QUEUES, ghosts=ghosts, lifetime=lifetime_accesses)


class ArcPolicy(_ClassicPolicy):
    """Adaptive Replacement Cache: learns how much room to give to blocks that were used once."""

    def __init__(self, capacity_blocks: int, *, planned_blocks: int | None = None) -> None:
        planned = planned_blocks or capacity_blocks
        ghosts = GhostMemory(2 * planned, capacity_blocks)
        super().__init__(arc, capacity_blocks, arc.LISTS, ghosts=ghosts, capacity=planned)
        self._state["missed_in"], self._state["unremembered"] = ABSENT, NO_VICTIM


class TwoQPolicy(_ClassicPolicy):
    """2Q with the paper's sizes: a quarter of the blocks on trial, and ghosts for half."""

    def __init__(self, capacity_blocks: int, *, planned_blocks: int | None = None) -> None:
        planned = planned_blocks or capacity_blocks
        ghosts = GhostMemory(planned // 2, capacity_blocks)
        super().__init__(two_q, capacity_blocks, two_q.QUEUES, planned, ghosts=ghosts)


class S3FifoPolicy(_ClassicPolicy):
    """S3-FIFO with the paper's sizes: a tenth of the blocks on trial, and ghosts for the rest."""

    def __init__(self, capacity_blocks: int, *, planned_blocks: int | None = None) -> None:
        planned = planned_blocks or capacity_blocks
        ghosts = GhostMemory(int(0.9 * planned), capacity_blocks)
        super().__init__(s3_fifo, capacity_blocks, s3_fifo.QUEUES, planned, ghosts=ghosts)


class WTinyLfuPolicy(_ClassicPolicy):
    """W-TinyLFU with the paper's sizes: a window of 1 %, and 80 % of the main cache protected."""

    def __init__(self, capacity_blocks: int, *, planned_blocks: int | None = None) -> None:
        planned = planned_blocks or capacity_blocks
        sketch = FrequencySketch(planned)
        super().__init__(w_tinylfu, capacity_blocks, w_tinylfu.SEGMENTS, planned, sketch=sketch)
