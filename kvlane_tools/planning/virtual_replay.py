"""A virtual replay: one detailed simulation, a sweep over policies, and optional sizing."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import numpy as np

from dpu_agent.base.report.run import Run
from dpu_agent.base.report.units import bytes_text, share_text
from dpu_agent.tiers.movers.prefetch import PrefetchMode
from kvlane_tools.planning.accesses import Accesses
from kvlane_tools.planning.costs import Prefill, Spread, Values, first_token_ms, load_ms, prefill_of
from kvlane_tools.planning.hierarchy import (
    NO_PREFETCH,
    Outcome,
    VirtualPrefetch,
    VirtualTier,
    run_hierarchy,
)
from kvlane_tools.planning.planner import PlannedRate, on_all_processors
from kvlane_tools.planning.profile import LatencyProfile
from kvlane_tools.planning.sizing import (
    CurvePoint,
    LeastCapacity,
    WorthwhileCapacity,
    capacity_for,
    curve_capacities,
    hit_rate_by_size,
    least_capacity,
    sweep,
    worthwhile_capacity,
)
from kvlane_tools.planning.wear import Wear, wear_of
from kvlane_tools.report.tier_remarks import small_tiers
from kvlane_tools.report.words import tier_text

WINDOWS = 60
"""The number of time windows in reports."""

Say = Callable[[str], object]
"""A callback for progress messages."""


@dataclass(frozen=True, slots=True)
class VirtualJob:
    """The inputs of a virtual replay."""

    trace: str
    """The trace's name in reports."""
    tiers: tuple[VirtualTier, ...]
    block_bytes: int
    profile: LatencyProfile
    profile_name: str
    policies: tuple[str, ...]
    """The policies and bounds of the sweep."""
    scales: tuple[float, ...]
    prefetch: VirtualPrefetch = NO_PREFETCH
    """Applies to all simulations except the bounds."""
    wanted_hit_rate: float | None = None
    least_gain_per_gib: float | None = None
    given_bytes: Mapping[str, int] = field(default_factory=dict)
    """Tier sizes as the user gave them, before rounding down to whole blocks."""
    run: Run = field(default_factory=Run)
    trace_remarks: tuple[str, ...] = ()
    """Remarks on how the trace was read."""
    size_origin: str = ""
    """Whether ``block_bytes`` was "given" or "recorded"; empty if it is the model's."""

    def assumptions(self) -> str:
        """Name the model, and the figures that rest on it."""
        model, size = self.profile.model.name or self.profile_name, bytes_text(self.block_bytes)
        if self.size_origin:
            return (
                f"A block has {size}, as {self.size_origin}. Times and operations assume {model}; "
                f"--profile sets another model."
            )
        return (
            f"This plan assumes {model}, and so blocks of {size}. For another model, give "
            f"--block-bytes or --profile."
        )

    def size_text(self, tier: VirtualTier) -> str:
        """Format a tier's size, such as 4.0 GiB."""
        return bytes_text(self.given_bytes.get(tier.name, tier.capacity_blocks * self.block_bytes))


@dataclass(frozen=True, slots=True)
class TierLoads:
    """The load times of the requests that have hits in one tier."""

    tier: str
    times_ms: Values
    spread: Spread


@dataclass(frozen=True, slots=True)
class Guessing:
    """The outcome with next-turn prefetching and the hit rate without, whatever the job's mode."""

    outcome: Outcome
    hit_rate_without: float


@dataclass(frozen=True, slots=True)
class VirtualReplay:
    """The results of a virtual replay."""

    job: VirtualJob
    accesses: Accesses
    outcome: Outcome
    guessing: Guessing
    coldest_alone: float | None
    """The hit rate of the lowest tier alone; None if there is only one tier."""
    wear: Wear | None
    prefill: Prefill
    loads: tuple[TierLoads, ...]
    first_token_ms: Spread
    """An estimate that ignores queueing."""
    first_token_without_cache_ms: Spread
    points: tuple[PlannedRate, ...]
    least: tuple[LeastCapacity, ...]
    worthwhile: tuple[WorthwhileCapacity, ...]
    simulated_accesses: int
    """Block accesses of the sweep."""
    seconds: float
    """The wall-clock time of the sweep."""


def replay_virtually(
    accesses: Accesses, job: VirtualJob, say: Say = lambda _text: None
) -> VirtualReplay:
    """Simulate everything that the job asks for."""
    names = [tier.name for tier in job.tiers]
    for name in names:
        job.profile.of(name)  # fail early if the profile lacks a tier
    say("replaying")
    outcome = run_hierarchy(
        accesses, job.tiers, windows=WINDOWS, detailed=True, prefetch=job.prefetch
    )
    times = load_ms(outcome.served, names, job.profile, job.block_bytes)
    first, without = (
        first_token_ms(accesses, served, names, job.profile, job.block_bytes)
        for served in (outcome.served, outcome.served * 0)
    )

    def progress(point: PlannedRate, total: int) -> None:
        say(f"simulating {total} caches: {point.policy}, {point.capacity_blocks:,} blocks")

    start_s = time.monotonic()
    points = sweep(accesses, job.tiers, job.policies, job.scales, progress, job.prefetch)
    seconds = time.monotonic() - start_s
    coldest = replace(job.tiers[-1], drive_writes_per_day=0)
    if log := coldest.log:
        # A lone tier has no log, so its policy would choose among more blocks than it does here.
        protected_blocks = max(1, min(log.protected_blocks, log.usable_blocks))
        coldest = replace(coldest, capacity_blocks=protected_blocks, block_bytes=0)
    return VirtualReplay(
        job=job,
        accesses=accesses,
        outcome=outcome,
        guessing=_guessing(accesses, job, outcome),
        coldest_alone=run_hierarchy(accesses, [coldest]).hit_rate if len(names) > 1 else None,
        wear=wear_of(accesses, outcome, job.prefetch),
        prefill=prefill_of(accesses, outcome.served, job.profile),
        loads=tuple(TierLoads(name, times[name], Spread.of(times[name])) for name in names),
        first_token_ms=Spread.of(first),
        first_token_without_cache_ms=Spread.of(without),
        points=tuple(points),
        least=tuple(_least(accesses, job, say)),
        worthwhile=tuple(_worthwhile(accesses, job, say)),
        simulated_accesses=len(points) * len(accesses.blocks),
        seconds=seconds,
    )


def _guessing(accesses: Accesses, job: VirtualJob, outcome: Outcome) -> Guessing:
    if job.prefetch.mode is PrefetchMode.NEXT_TURN:
        return Guessing(outcome, run_hierarchy(accesses, job.tiers).hit_rate)
    prefetch = replace(job.prefetch, mode=PrefetchMode.NEXT_TURN)
    guessed = run_hierarchy(accesses, job.tiers, windows=WINDOWS, prefetch=prefetch)
    return Guessing(guessed, outcome.hit_rate)


def _least(accesses: Accesses, job: VirtualJob, say: Say) -> Sequence[LeastCapacity]:
    wanted = job.wanted_hit_rate
    if wanted is None:
        return []

    def size(tier: int) -> LeastCapacity:
        hit_rate = hit_rate_by_size(accesses, job.tiers, tier, job.prefetch)
        all_blocks = capacity_for(len(accesses.keys), job.tiers, tier)
        return least_capacity(job.tiers[tier].name, hit_rate, wanted, all_blocks)

    say(f"looking for a hit rate of {wanted:g}")
    return on_all_processors([partial(size, tier) for tier in range(len(job.tiers))])


def _worthwhile(accesses: Accesses, job: VirtualJob, say: Say) -> Sequence[WorthwhileCapacity]:
    least_gain = job.least_gain_per_gib
    if least_gain is None:
        return []
    say(f"looking where another GiB gains less than {least_gain:g}")
    answers = []
    for number, tier in enumerate(job.tiers):
        hit_rate = hit_rate_by_size(accesses, job.tiers, number, job.prefetch)
        capacities = curve_capacities(capacity_for(len(accesses.keys), job.tiers, number))
        rates = on_all_processors([partial(hit_rate, blocks) for blocks in capacities])
        curve = list(map(CurvePoint, capacities, rates))
        answers.append(worthwhile_capacity(tier.name, curve, least_gain, job.block_bytes))
    return answers


def remarks(replay: VirtualReplay) -> list[str]:
    """Return explanations of results that may surprise the reader."""
    job = replay.job
    prompt_blocks = np.diff(replay.accesses.request_ends, prepend=0)
    found = small_tiers({tier.name: tier.capacity_blocks for tier in job.tiers}, prompt_blocks)
    alone, together = replay.coldest_alone, replay.outcome.hit_rate
    has_budget = any(tier.drive_writes_per_day for tier in job.tiers)
    if alone is not None and round(alone, 4) > round(together, 4) and not has_budget:
        lowest = job.tiers[-1]
        found.append(
            f"The {tier_text(lowest.name)} tier alone would hit {share_text(alone)}, more than all "
            f"tiers together ({share_text(together)}): {lowest.policy} decides worse when it sees "
            f"blocks only after their demotion. The upper tiers make hits faster, not more "
            f"frequent."
        )
    return [*job.trace_remarks, *found]
