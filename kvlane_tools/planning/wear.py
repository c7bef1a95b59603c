"""The wear of a simulated nvme tier, and the hits that write budgets leave."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

from dpu_agent.base.report.units import drive_writes_text, share_text
from dpu_agent.base.tier_sizes import NVME
from dpu_agent.tiers.ssd._budget_kernels import DAY_S
from kvlane_tools.planning.accesses import Accesses
from kvlane_tools.planning.hierarchy import Outcome, VirtualPrefetch, VirtualTier, run_hierarchy
from kvlane_tools.planning.planner import on_all_processors

_SHARES = (0.125, 0.25, 0.5, 0.75)
"""The compared budgets, as shares of the wear without one."""
_NS_PER_S = 1e9


@dataclass(frozen=True, slots=True)
class WearPoint:
    """One simulation. Wear is in drive writes a day, with the copies of reclaiming."""

    budget: float
    """0 means none."""
    drive_writes_per_day: float
    skipped_blocks: int
    prefix_hit_rate: float


@dataclass(frozen=True, slots=True)
class Wear:
    """The wear of a replay, and of the same tiers under other budgets."""

    replayed: WearPoint
    unlimited: WearPoint
    learnt: tuple[WearPoint, ...]
    at_random: tuple[WearPoint, ...]
    """The same budgets, if they skipped blocks at random."""


def wear_of(accesses: Accesses, outcome: Outcome, prefetch: VirtualPrefetch) -> Wear | None:
    """Return None unless an nvme tier lies below another, and the trace takes time."""
    names, days = (
        [tier.name for tier in outcome.tiers],
        accesses.arrivals_ns.max() / _NS_PER_S / DAY_S,
    )
    if NVME not in names[1:] or not days:
        return None
    files = outcome.tiers[number := names.index(NVME)]

    def point_of(found: Outcome) -> WearPoint:
        wear = float(found.written_blocks(number) / files.capacity_blocks / days)
        budget, skipped = found.tiers[number].drive_writes_per_day, found.of_tier(number, "skipped")
        return WearPoint(budget, wear, skipped, found.prefix_hit_rate)

    def simulate(budget: float, *, at_random: bool = False) -> WearPoint:
        tiers: list[VirtualTier] = list(outcome.tiers)
        tiers[number] = replace(files, drive_writes_per_day=budget, skips_at_random=at_random)
        return point_of(run_hierarchy(accesses, tiers, prefetch=prefetch))

    def compared(budgets: Sequence[float], *, at_random: bool) -> tuple[WearPoint, ...]:
        runs = [partial(simulate, each, at_random=at_random) for each in budgets]
        return tuple(on_all_processors(runs))

    unlimited = simulate(0) if files.drive_writes_per_day else point_of(outcome)
    most = unlimited.drive_writes_per_day
    budgets = [share * most for share in _SHARES if most]
    both = (compared(budgets, at_random=each) for each in (False, True))
    return Wear(point_of(outcome), unlimited, *both)


def wear_rows(wear: Wear) -> list[tuple[str, str]]:
    """Return labels and texts for a report."""
    rows = [("SSD wear", drive_writes_text(wear.replayed.drive_writes_per_day))]
    if wear.replayed.budget:
        rows += [
            ("write budget", drive_writes_text(wear.replayed.budget)),
            ("blocks skipped", f"{wear.replayed.skipped_blocks:,}"),
            ("wear without it", drive_writes_text(wear.unlimited.drive_writes_per_day)),
            ("prefix hit rate without it", share_text(wear.unlimited.prefix_hit_rate)),
        ]
    return rows
