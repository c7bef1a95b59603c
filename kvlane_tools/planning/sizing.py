"""Size tiers by simulation: sweeps, the least capacity for a hit rate, and diminishing returns.

Under some policies the hit rate can fall as capacity grows. So the search finds a sufficient
capacity within 1 % of an insufficient one, but a smaller sufficient capacity may exist.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise

from kvlane_tools.planning.accesses import Accesses
from kvlane_tools.planning.hierarchy import (
    NO_PREFETCH,
    VirtualPrefetch,
    VirtualTier,
    run_hierarchy,
    usable_blocks,
)
from kvlane_tools.planning.planner import (
    BOUNDS,
    UNBOUNDED,
    Done,
    PlannedRate,
    on_all_processors,
    planned_rate,
)

PRECISION = 0.01
CURVE_POINTS = 24
GIB = 1 << 30

HitRate = Callable[[int], float]
"""Maps a capacity in blocks to a hit rate."""


@dataclass(frozen=True, slots=True)
class CurvePoint:
    """The hit rate at one capacity of the tier being sized."""

    capacity_blocks: int
    hit_rate: float


@dataclass(frozen=True, slots=True)
class LeastCapacity:
    """The least capacity of one tier that reaches a hit rate, with the other tiers fixed."""

    tier: str
    wanted_hit_rate: float
    reached: CurvePoint | None
    """None if even room for all blocks falls short."""
    below: CurvePoint | None
    """An insufficient capacity at most 1 % smaller; None if one block is enough."""
    most_hit_rate: float
    """The hit rate with room for all blocks of the trace."""


@dataclass(frozen=True, slots=True)
class WorthwhileCapacity:
    """The capacity beyond which growing one tier gains too little, with the other tiers fixed."""

    tier: str
    least_gain_per_gib: float
    capacity_blocks: int | None
    """None if no capacity gains enough."""
    hit_rate: float | None
    curve: tuple[CurvePoint, ...]


def hit_rate_by_size(
    accesses: Accesses,
    tiers: Sequence[VirtualTier],
    tier: int,
    prefetch: VirtualPrefetch = NO_PREFETCH,
) -> HitRate:
    """Return the overall hit rate as a function of one tier's capacity."""

    def hit_rate(capacity_blocks: int) -> float:
        resized = list(tiers)
        resized[tier] = replace(resized[tier], capacity_blocks=capacity_blocks)
        return run_hierarchy(accesses, resized, prefetch=prefetch).hit_rate

    return hit_rate


def capacity_for(blocks: int, tiers: Sequence[VirtualTier], tier: int) -> int:
    """Return a capacity with which one of the tiers has so many usable blocks."""
    resized = list(tiers)
    capacity_blocks = 0
    lacking = blocks
    while lacking > 0:
        capacity_blocks += lacking
        resized[tier] = replace(tiers[tier], capacity_blocks=capacity_blocks)
        lacking = blocks - usable_blocks(resized, tier)
    return capacity_blocks


def least_capacity(tier: str, hit_rate: HitRate, wanted: float, all_blocks: int) -> LeastCapacity:
    """Bisect between one block and ``all_blocks``, to within ``PRECISION``."""
    most = CurvePoint(all_blocks, hit_rate(all_blocks))
    if most.hit_rate < wanted:
        return LeastCapacity(tier, wanted, None, None, most.hit_rate)
    enough, below = most, CurvePoint(1, hit_rate(1))
    if below.hit_rate >= wanted:
        return LeastCapacity(tier, wanted, below, None, most.hit_rate)
    while not _are_close(below.capacity_blocks, enough.capacity_blocks):
        middle = math.isqrt(below.capacity_blocks * enough.capacity_blocks)
        capacity = min(max(middle, below.capacity_blocks + 1), enough.capacity_blocks - 1)
        point = CurvePoint(capacity, hit_rate(capacity))
        if point.hit_rate >= wanted:
            enough = point
        else:
            below = point
    return LeastCapacity(tier, wanted, enough, below, most.hit_rate)


def _are_close(below: int, enough: int) -> bool:
    return enough - below <= max(1, math.floor(PRECISION * enough))


def curve_capacities(all_blocks: int) -> list[int]:
    """Return geometrically spaced capacities from one block to ``all_blocks``."""
    steps = max(1, CURVE_POINTS - 1)
    ratio = all_blocks ** (1 / steps)
    return sorted({min(all_blocks, round(ratio**step)) for step in range(CURVE_POINTS)})


def worthwhile_capacity(
    tier: str, curve: Sequence[CurvePoint], least_gain_per_gib: float, block_bytes: int
) -> WorthwhileCapacity:
    """Find the largest capacity at which the curve's upper hull still gains enough per GiB. The
    total gain must also exceed the curve's largest dip, which measures its noise."""
    found: CurvePoint | None = None
    least_gain, kept = least_gain_per_gib * block_bytes / GIB, _kept_gains(curve)
    luck = max(point.hit_rate - sure.hit_rate for point, sure in zip(curve, kept, strict=True))
    for before, after in pairwise(_upper_hull(kept)):
        if _slope(before, after) >= least_gain and after.hit_rate - kept[0].hit_rate > luck:
            found = after
    blocks = found.capacity_blocks if found else None
    rate = next((point.hit_rate for point in curve if point.capacity_blocks == blocks), None)
    return WorthwhileCapacity(tier, least_gain_per_gib, blocks, rate, tuple(curve))


def _kept_gains(curve: Sequence[CurvePoint]) -> list[CurvePoint]:
    """Lower each hit rate to the minimum at any larger capacity, to remove accidental peaks."""
    rates = [point.hit_rate for point in curve]
    return [replace(point, hit_rate=min(rates[at:])) for at, point in enumerate(curve)]


def _upper_hull(curve: Sequence[CurvePoint]) -> list[CurvePoint]:
    """Return the points on the curve's upper convex hull."""
    hull: list[CurvePoint] = []
    for point in curve:
        while len(hull) > 1 and _slope(hull[-2], hull[-1]) <= _slope(hull[-1], point):
            hull.pop()
        hull.append(point)
    return hull


def _slope(before: CurvePoint, after: CurvePoint) -> float:
    blocks = after.capacity_blocks - before.capacity_blocks
    return (after.hit_rate - before.hit_rate) / blocks


def scaled(tiers: Sequence[VirtualTier], scale: float) -> list[VirtualTier]:
    """Scale all tiers by a factor, to at least one block each."""
    return [
        replace(tier, capacity_blocks=max(1, round(tier.capacity_blocks * scale))) for tier in tiers
    ]


def total_blocks(tiers: Sequence[VirtualTier]) -> int:
    """Return the capacity of all tiers together."""
    return sum(tier.capacity_blocks for tier in tiers)


def sweep(
    accesses: Accesses,
    tiers: Sequence[VirtualTier],
    policies: Sequence[str],
    scales: Sequence[float],
    done: Done = lambda _point, _total: None,
    prefetch: VirtualPrefetch = NO_PREFETCH,
) -> list[PlannedRate]:
    """Simulate each policy in the lowest tier at each scale, ordered by policy, then scale. The
    bounds use a single cache as large as all tiers; ``unbounded`` yields only one point."""
    hierarchies = [scaled(tiers, scale) for scale in sorted(scales)]
    return compare_policies(accesses, hierarchies, policies, done, prefetch)


def compare_policies(
    accesses: Accesses,
    hierarchies: Sequence[Sequence[VirtualTier]],
    policies: Sequence[str],
    done: Done,
    prefetch: VirtualPrefetch = NO_PREFETCH,
) -> list[PlannedRate]:
    """Simulate each policy in the lowest tier of each hierarchy, as ``sweep`` describes."""

    def run(policy: str, sized: list[VirtualTier]) -> PlannedRate:
        blocks = len(accesses.keys) if policy == UNBOUNDED else total_blocks(sized)
        if policy in BOUNDS:
            return planned_rate(policy, blocks, accesses)
        sized[-1] = replace(sized[-1], policy=policy)
        outcome = run_hierarchy(accesses, sized, prefetch=prefetch)
        return PlannedRate(policy, blocks, outcome.hit_rate, outcome.prefix_hit_rate)

    tasks = [
        partial(run, policy, list(tiers))
        for policy in policies
        for tiers in ([()] if policy == UNBOUNDED else hierarchies)
    ]
    return on_all_processors(tasks, lambda point: done(point, len(tasks)))
