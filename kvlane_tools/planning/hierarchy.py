"""Set up simulated tiers, run a trace through them and return the counts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.rate_limiter import UNLIMITED
from dpu_agent.base.tier_sizes import NVME
from dpu_agent.cache._slot_kernels import new_slot_table
from dpu_agent.cache.index import new_index
from dpu_agent.cache.policy.base import EvictionPolicy
from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.data.tiering._guess_queue_kernels import GuessQueue
from dpu_agent.tiers.movers._next_turn_kernels import NEVER, new_conversations
from dpu_agent.tiers.movers._rule_kernels import most_open
from dpu_agent.tiers.movers.eviction import reserve_blocks
from dpu_agent.tiers.movers.prefetch import MAX_CONVERSATIONS, MAX_KEPT_KEYS, PrefetchMode
from dpu_agent.tiers.ssd._budget_kernels import DAY_S, LEAST_KEYS, BudgetState
from kvlane_tools.planning._log_kernels import VirtualLog
from kvlane_tools.planning._prefetch_kernels import BOOK, PrefetchState
from kvlane_tools.planning._tier_state_kernels import (
    BLOCK,
    COUNTS,
    HIERARCHY,
    MAX_TIERS,
    NONE,
    TIER,
    TOTALS,
)
from kvlane_tools.planning._walk_kernels import Windows, walk
from kvlane_tools.planning.accesses import Accesses
from kvlane_tools.planning.log_shape import LogShape, log_shape

_INSTANT_NS = 1_000_000_000
"""The windows span this time if all requests come at once."""
_BUDGET_KEYS_FACTOR = 16
"""A write budget gains nothing from more entries for each block of the trace."""


@dataclass(frozen=True, slots=True)
class VirtualPrefetch:
    """Prefetch settings. ``match`` has no effect: no time passes between MATCH and RETRIEVE."""

    mode: PrefetchMode = PrefetchMode.NONE
    bytes_per_s: int = UNLIMITED
    block_bytes: int = 1
    conversations: int = MAX_CONVERSATIONS
    kept_keys: int = MAX_KEPT_KEYS


NO_PREFETCH = VirtualPrefetch()


def new_guesses(
    prefetch: VirtualPrefetch, queue: GuessQueue, top_blocks: int
) -> PrefetchState | None:
    """Return empty prefetch state for a top tier of this size; None unless mode is next_turn."""
    if prefetch.mode is not PrefetchMode.NEXT_TURN:
        return None
    book = np.zeros(1, BOOK)
    book["block_bytes"] = prefetch.block_bytes
    book["most_open"] = most_open(top_blocks)
    book["most_kept_keys"] = prefetch.kept_keys
    book["queue"] = queue.address
    book["opens_ns"] = NEVER
    return PrefetchState(
        known=new_conversations(prefetch.conversations),
        prompts=np.full(prefetch.conversations, NONE, np.int64),
        book=book,
    )


@dataclass(frozen=True, slots=True)
class VirtualTier:
    """One tier of a hierarchy."""

    name: str
    capacity_blocks: int
    policy: str
    keeps_copies: bool
    """Whether a promoted block also stays here, as in nvme, where rewriting it is expensive."""
    drive_writes_per_day: float = 0.0
    """The write budget; 0 means none."""
    skips_at_random: bool = False
    """Whether that budget learns nothing, as a baseline."""
    block_bytes: int = 0
    """With a block's size, the tier loses the room that an agent's does. 0 makes it ideal."""

    @property
    def log(self) -> LogShape | None:
        """The segments of an SSD tier."""
        if self.name != NVME or not self.block_bytes:
            return None
        return log_shape(self.capacity_blocks * self.block_bytes, self.block_bytes)


def usable_blocks(tiers: Sequence[VirtualTier], number: int) -> int:
    """Return the blocks that one of the tiers holds when it is full."""
    tier = tiers[number]
    if log := tier.log:
        return log.usable_blocks
    if tier.block_bytes and number < len(tiers) - 1:
        return max(1, tier.capacity_blocks - reserve_blocks(tier.capacity_blocks))
    return tier.capacity_blocks


@dataclass(frozen=True, slots=True)
class Outcome:
    """The counts of one simulation; ``_tier_state_kernels`` defines their names."""

    tiers: tuple[VirtualTier, ...]
    counts: NDArray[np.void]
    """Shape (windows, tiers), dtype COUNTS: cumulative counts at the end of each window."""
    totals: NDArray[np.void]
    """Shape (windows,), dtype TOTALS: also cumulative."""
    window_ns: int
    served: NDArray[np.int32]
    """Shape (requests, tiers): prefix hits. Without ``detailed``, one row sums all requests."""
    duplicated_blocks: int = 0
    """The blocks that are in several tiers at the end."""

    def total(self, name: str) -> int:
        """Return a final count of all tiers together."""
        return int(self.totals[name][-1])

    def of_tier(self, tier: int, name: str) -> int:
        """Return a final count of one tier."""
        return int(self.counts[name][-1, tier])

    def written_blocks(self, tier: int) -> int:
        """Return all writes of one tier, including the copies of reclaiming."""
        return sum(self.of_tier(tier, name) for name in ("stored", "demoted", "copied"))

    @property
    def prefix_hits(self) -> int:
        """The number of hits before each request's first miss."""
        return int(self.counts["hits"][-1].sum())

    @property
    def prefix_hit_rate(self) -> float:
        """Prefix hits as a fraction of all accesses."""
        return self.prefix_hits / self.total("asked")

    @property
    def hit_rate(self) -> float:
        """Hits in any tier as a fraction of all accesses."""
        return (self.prefix_hits + self.total("stranded")) / self.total("asked")

    @property
    def prefetch_open(self) -> int:
        """The number of prefetched blocks that were neither hit nor evicted yet."""
        settled = self.total("prefetch_useful") + self.total("prefetch_wasted")
        return self.total("prefetched") - settled

    @property
    def prefetch_accuracy(self) -> float | None:
        """Useful prefetches as a fraction of useful and wasted ones; None if there are none."""
        useful = self.total("prefetch_useful")
        settled = useful + self.total("prefetch_wasted")
        return useful / settled if settled else None


MakePolicy = Callable[[str, int], EvictionPolicy]
"""Creates a policy from its name and a number of slots."""


class _Tables:
    """Owns the arrays of empty simulated tiers; ``address`` is valid while this object lives."""

    def __init__(self, accesses: Accesses, tiers: Sequence[VirtualTier], make: MakePolicy) -> None:
        distinct = len(accesses.keys)
        self._make = make
        self.tiers = np.zeros(len(tiers), TIER)
        self.counts = np.zeros(len(tiers), COUNTS)
        self.totals = np.zeros(1, TOTALS)
        self.blocks = np.zeros(distinct, BLOCK)
        for name in ("parent", "asked_in", "slots"):
            self.blocks[name] = NONE
        self._kept: list[object] = [accesses]
        for number, (row, tier) in enumerate(zip(self.tiers, tiers, strict=True)):
            # Slots beyond the number of distinct blocks would only waste memory.
            slots = min(usable_blocks(tiers, number), distinct)
            # As in an agent, only the lowest of several tiers can have a log.
            may_have_log = 0 < number == len(tiers) - 1 and tier.keeps_copies
            if may_have_log and slots < distinct and (shape := tier.log):
                slots = min(tier.capacity_blocks, distinct)
                self._kept.append(log := VirtualLog(shape, slots))
                row["log"] = log.address
            self._fill(row, tier, slots)
        self._state = np.zeros(1, HIERARCHY)
        self._state["tiers"] = self.tiers.ctypes.data
        self._state["tier_count"] = len(tiers)
        self._state["counts"] = self.counts.ctypes.data
        self._state["totals"] = self.totals.ctypes.data
        self._state["blocks"] = self.blocks.ctypes.data
        self._state["block_count"] = distinct
        self._state["keys"] = accesses.keys.ctypes.data
        self.address = int(self._state.ctypes.data)

    def _fill(self, row: np.void, tier: VirtualTier, slots: int) -> None:
        policy, table = self._make(tier.policy, slots), new_slot_table(slots)
        block_in = np.full(slots, NONE, np.int32)
        # The first slot is on top of the stack.
        free_slots = np.arange(slots - 1, -1, -1, dtype=np.int32)
        self._kept += [policy, table, block_in, free_slots]
        for name, value in policy.calls._asdict().items():
            row[name] = value
        row["slot_table"] = table.ctypes.data
        row["block_in"] = block_in.ctypes.data
        row["free_slots"] = free_slots.ctypes.data
        row["capacity"] = row["free"] = slots
        row["keeps_copies"] = tier.keeps_copies
        if tier.drive_writes_per_day:
            blocks_per_s = tier.drive_writes_per_day * tier.capacity_blocks / DAY_S
            keys = min(2 * tier.capacity_blocks, _BUDGET_KEYS_FACTOR * len(self.blocks))
            keys = 1 if tier.skips_at_random else max(keys, LEAST_KEYS)
            self._kept.append(budget := BudgetState(blocks_per_s, keys, 0))
            row["budget"] = budget.address


def run_hierarchy(
    accesses: Accesses,
    tiers: Sequence[VirtualTier],
    *,
    windows: int = 1,
    detailed: bool = False,
    prefetch: VirtualPrefetch = NO_PREFETCH,
    make: MakePolicy = make_policy,
) -> Outcome:
    """Serve a trace from empty tiers, listed top first, without holding the GIL. ``detailed``
    records each request's hits and counts orphans at the end of each window."""
    assert 1 <= len(tiers) <= MAX_TIERS
    tables = _Tables(accesses, tiers, make)
    window_ns = (int(accesses.arrivals_ns.max()) or _INSTANT_NS) // windows + 1
    counts = np.zeros((windows, len(tiers)), COUNTS)
    totals = np.zeros(windows, TOTALS)
    rows = len(accesses.request_ends) if detailed else 1
    served = np.zeros((rows, len(tiers)), np.int32)
    over = Windows(window_ns, counts, totals, detailed)
    queue = GuessQueue(prefetch.bytes_per_s, new_index(1, seed=0).secrets)
    guesses = new_guesses(prefetch, queue, tiers[0].capacity_blocks)
    if not walk(tables.address, accesses, over, guesses, served):
        names = ", ".join(tier.policy for tier in tiers)
        raise AssertionError(f"a policy of {names} found nothing to evict")
    in_window = np.maximum.accumulate(accesses.arrivals_ns) // window_ns
    answers = np.bincount(in_window, accesses.answer_blocks, windows)
    totals["asked"] -= np.cumsum(answers).astype(np.int64)
    duplicated = int(np.count_nonzero(tables.blocks["copies"] > 1))
    return Outcome(tuple(tiers), counts, totals, window_ns, served, duplicated)
