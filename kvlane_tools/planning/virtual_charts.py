"""The charts of a virtual replay's report."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from dpu_agent.base.report.line_chart import Chart, Line
from dpu_agent.base.report.over_time import (
    TimeAxis,
    bytes_figure,
    hits_figure,
    prefetch_figure,
    time_figure,
)
from dpu_agent.base.report.page import figure
from dpu_agent.base.report.units import bytes_text, drive_writes_text, ms_text, share_text
from kvlane_tools.planning.costs import tokens_left
from kvlane_tools.planning.planner import BOUNDS, UNBOUNDED, PlannedRate
from kvlane_tools.planning.sizing import total_blocks
from kvlane_tools.planning.virtual_replay import VirtualReplay
from kvlane_tools.planning.wear import Wear
from kvlane_tools.report.distributions import distribution_figure, spread_of
from kvlane_tools.report.words import by_tier_text, tier_text

_LEAST_MS, _LEAST_TOKENS = 1e-6, 1.0
_RATE = "% of the blocks asked for"
_MARKED_BYTES = tuple(float(1 << shift) for shift in range(10, 61, 4))
"""Axis labels: 1 KiB, 16 KiB and so on."""


def capacity_chart(replay: VirtualReplay) -> str:
    """Plot hit rate against capacity, highlighting the chosen policy, its best rival and bounds."""
    size, rates = replay.job.block_bytes, _rates_by_policy(replay)
    sizes = sorted({x for name, line in rates.items() if name != UNBOUNDED for x in line})
    if UNBOUNDED in rates and sizes:
        # The unbounded cache is a horizontal line.
        (rate,) = rates[UNBOUNDED].values()
        rates[UNBOUNDED] = dict.fromkeys((sizes[0], sizes[-1]), rate)
    chosen = replay.job.tiers[-1].policy
    named = {chosen, _best_other(replay, chosen), *BOUNDS}
    lines = [
        Line(
            name,
            list(line.items()),
            is_bound=name in BOUNDS,
            is_chosen=name == chosen,
            is_faint=name not in named,
        )
        for name, line in sorted(rates.items(), key=lambda each: -list(each[1].values())[-1])
    ]
    chart = Chart(
        title="Hit rate against capacity",
        x_name="capacity of all tiers (logarithmic)",
        y_name=_RATE,
        lines=lines,
        x_labels={x: bytes_text(x * size) for x in sizes},
        x_is_log=True,
        label_ends=True,
    )
    rows = [
        [line.name, *(_percent_text(rates[line.name].get(x, line.points[0][1])) for x in sizes)]
        for line in lines
    ]
    return figure(
        chart,
        f"Each policy runs in the lowest tier, and all tiers are scaled together. Policies other "
        f"than {chosen} and its best rival are grey. Belady's optimum knows the future and uses "
        f"one cache as large as all tiers; the unbounded cache never evicts.",
        ["policy", *(bytes_text(x * size) for x in sizes)],
        rows,
    )


def _rates_by_policy(replay: VirtualReplay) -> dict[str, dict[float, float]]:
    """Return each policy's hit rates in percent, by capacity in blocks."""
    rates: dict[str, dict[float, float]] = {}
    for point in replay.points:
        rates.setdefault(point.policy, {})[point.capacity_blocks] = 100 * point.hit_rate
    return rates


def _best_other(replay: VirtualReplay, chosen: str) -> str:
    """Return the best other policy at the capacity nearest to the job's."""
    others = [each for each in replay.points if each.policy not in {chosen, *BOUNDS}]
    given = total_blocks(replay.job.tiers)

    def merit(point: PlannedRate) -> tuple[int, float]:
        return -abs(point.capacity_blocks - given), point.hit_rate

    return max(others, key=merit).policy if others else chosen


def hits_chart(windows: Mapping[str, Any]) -> str:
    """Hits per tier over time."""
    return hits_figure(_time(windows), windows["asked"], by_tier_text(windows["hits"]))


def bytes_chart(windows: Mapping[str, Any], block_bytes: int) -> str:
    """Bytes moved over time."""
    names = {"stored": "stored", "hits": "retrieved", "promoted": "promoted", "demoted": "demoted"}
    moved = {
        shown: [sum(each) * block_bytes for each in zip(*windows[name].values(), strict=True)]
        for name, shown in names.items()
    }
    return bytes_figure(_time(windows), moved)


def waste_chart(windows: Mapping[str, Any]) -> str:
    """Orphaned blocks over time."""
    pairs = zip(windows["orphaned_blocks"], windows["present_blocks"], strict=True)
    return time_figure(
        "Blocks without their prefix over time",
        "% of the stored blocks",
        _time(windows),
        {"blocks": [100 * orphaned / present if present else 0.0 for orphaned, present in pairs]},
        "No request can use these stored blocks, because an earlier block is missing.",
        _percent_text,
    )


def prefetch_chart(windows: Mapping[str, Any]) -> str:
    """Prefetched, useful and wasted blocks over time."""
    names = {
        "prefetched": "prefetched",
        "prefetch_useful": "found useful",
        "prefetch_wasted": "wasted",
    }
    return prefetch_figure(_time(windows), {shown: windows[name] for name, shown in names.items()})


def wear_chart(wear: Wear) -> str:
    """Prefix hits against the wear of the SSDs."""
    sides = {"write budget": wear.learnt, "random admission": wear.at_random}
    lines = [
        Line(
            name,
            [(p.drive_writes_per_day, 100 * p.prefix_hit_rate) for p in (*points, wear.unlimited)],
        )
        for name, points in sides.items()
    ]
    most = wear.unlimited.drive_writes_per_day
    chart = Chart(
        title="Prefix hit rate against SSD wear",
        x_name="drive writes a day",
        y_name=_RATE,
        lines=lines,
        x_labels={most * step / 4: drive_writes_text(most * step / 4) for step in range(5)},
    )
    rows = [[e.name, drive_writes_text(x), _percent_text(y)] for e in lines for x, y in e.points]
    return figure(
        chart,
        "Each point is one budget. Both lines end at the wear without a budget.",
        ["admission", "wear", "prefix hit rate"],
        rows,
    )


def load_chart(replay: VirtualReplay) -> str:
    """The distribution of load times for each tier."""
    sources = ", ".join(
        f"{tier_text(loads.tier)} {replay.job.profile.of(loads.tier).source}"
        for loads in replay.loads
    )
    return distribution_figure(
        "Time to load, per tier",
        "milliseconds",
        {tier_text(each.tier): spread_of(each.times_ms, _LEAST_MS) for each in replay.loads},
        f"Requests with hits in the tier, estimated from the profile ({sources}).",
        ms_text,
    )


def tokens_chart(replay: VirtualReplay) -> str:
    """Tokens that each request has left to prefill."""
    served, accesses = replay.outcome.served, replay.accesses
    left = tokens_left(accesses, served, replay.job.profile.model.block_tokens)
    return distribution_figure(
        "Tokens left to prefill",
        "tokens of a request",
        {
            "with the tiers": spread_of(left, _LEAST_TOKENS),
            "without a cache": spread_of(accesses.input_tokens, _LEAST_TOKENS),
        },
        "Fully cached requests are drawn at one token.",
        lambda value: f"{value:,.0f}",
    )


def sizing_chart(replay: VirtualReplay) -> str:
    """Hit rate against the capacity of each tier alone."""
    size = replay.job.block_bytes
    lines = [
        Line(
            tier_text(answer.tier),
            [(point.capacity_blocks * size, 100 * point.hit_rate) for point in answer.curve],
        )
        for answer in replay.worthwhile
    ]
    chart = Chart(
        title="Hit rate against one tier's capacity",
        x_name="capacity of that tier (logarithmic)",
        y_name=_RATE,
        lines=lines,
        x_labels=_marks([x for line in lines for x, _ in line.points]),
        x_is_log=True,
        label_ends=True,
    )
    rows = [[line.name, bytes_text(x), _percent_text(y)] for line in lines for x, y in line.points]
    return figure(
        chart,
        "One tier grows, the others stay as they are.",
        ["tier", "capacity", "hit rate"],
        rows,
    )


def _percent_text(percent: float) -> str:
    return share_text(percent / 100)


def _marks(sizes: Sequence[float]) -> dict[float, str]:
    """Return labels for a byte axis that spans these sizes."""
    marks = {each: bytes_text(each) for each in _MARKED_BYTES if min(sizes) <= each <= max(sizes)}
    return marks or {each: bytes_text(each) for each in (min(sizes), max(sizes))}


def _time(windows: Mapping[str, Any]) -> TimeAxis:
    return TimeAxis.over("trace", windows["end_seconds"])
