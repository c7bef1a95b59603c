"""The HTML report of a replay: the host's measurements and the agent's counts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dpu_agent.base.report.over_time import (
    TimeAxis,
    bytes_figure,
    hit_rates,
    hits_figure,
    prefetch_figure,
    time_figure,
)
from dpu_agent.base.report.page import (
    Section,
    Text,
    charts,
    facts,
    folded,
    note,
    page,
    paragraph,
    run_line,
    run_section,
    table,
)
from dpu_agent.base.report.units import amount_text, ms_text, share_text
from dpu_agent.base.tier_sizes import TIER_NAMES
from kvlane_tools.replay.report import ReplayResult
from kvlane_tools.replay.tier_watch import TierRecord
from kvlane_tools.report.distributions import SHARES, distribution_figure

_LEAST_MS = 1e-6
_WITHIN_FILES = "within files, to free room"
_NOT_READ = "The agent's metrics were not read; give their address with --metrics."
_SILENT = "The agent's metrics could not be read at the end, so the last window is missing."


def as_page(result: ReplayResult, workload: str) -> str:
    """Render the report as one self-contained HTML page."""
    sections = [_summary(result), _hit_rates(result), *_tier_sections(result), _commands(result)]
    return page(f"Replay: {workload}", [*sections, _counters(result), *run_section(result.run)])


def _summary(result: ReplayResult) -> Section:
    tokens = result.tokens
    values = [
        ("hit rate", f"{result.hit_rate:.2%}"),
        ("unbounded cache", f"{result.unbounded_hit_rate:.2%}"),
        ("wrong blocks", f"{result.verification_errors:,}"),
        ("payload both ways", f"{result.gigabytes_per_second:,.3f} GB/s"),
        ("prefill tokens saved", f"{tokens.saved:,}"),
        ("tokens left, P90", f"{tokens.left_p90:,.0f}"),
        ("tokens left, P99", f"{tokens.left_p99:,.0f}"),
    ]
    if result.flops_saved is not None:
        values.insert(5, ("operations saved", amount_text(result.flops_saved, "FLOP")))
    size = paragraph(
        f"{result.requests:,} requests for {result.blocks_asked:,} blocks and {tokens.asked:,} "
        f"tokens in {result.seconds:,.1f} s. Every retrieved block was verified."
    )
    terms = note(
        "Hits are retrieved blocks of unbroken prefixes. The unbounded cache never evicts. "
        "Operations assume a model of 70 billion parameters."
    )
    remarks = map(paragraph, result.remarks)
    return Section("In short", [*run_line(result.run), facts(values), size, terms, *remarks])


def _hit_rates(result: ReplayResult) -> Section:
    windows = result.windows
    if not windows.end_seconds:
        return Section("Hit rate", [note("There were no requests.")])
    whole = time_figure(
        "Hit rate over time",
        "hits by blocks asked for",
        TimeAxis("seconds of the replay", windows.end_seconds),
        {"hit rate": hit_rates(windows.blocks_hit, windows.blocks_asked)},
        "Each request counts in the window in which it ended.",
        lambda value: f"{value:.4f}",
    )
    figures, record = [whole], result.tiers
    if record.blocks_asked:
        figures.append(
            hits_figure(_time(record), record.blocks_asked, _top_first(record.groups["hits"]))
        )
    return Section("Hit rate", [charts(figures)])


def _commands(result: ReplayResult) -> Section:
    kinds = {"match": result.match, "retrieve": result.retrieve, "store": result.store}
    counts = ", ".join(f"{latency.commands:,} {kind}" for kind, latency in kinds.items())
    parts = [paragraph(f"Commands: {counts}.")]
    if result.latency_quantiles_us:
        spreads = {
            kind: [(max(us / 1e3, _LEAST_MS), at) for us, at in zip(times, SHARES, strict=True)]
            for kind, times in result.latency_quantiles_us.items()
        }
        chart = distribution_figure(
            "Time of commands",
            "milliseconds",
            spreads,
            "From the call to its end, all tiers together.",
            ms_text,
            of="commands",
        )
        parts.append(charts([chart]))
    return Section("Commands, as the host saw them", parts)


def _counters(result: ReplayResult) -> Section:
    rows = [
        ["stored by the host, bytes", f"{result.bytes_stored:,}"],
        ["retrieved by the host, bytes", f"{result.bytes_retrieved:,}"],
        ["blocks stored", f"{result.blocks_stored:,}"],
        ["blocks refused", f"{result.blocks_refused:,}"],
        ["blocks evicted from memory", f"{result.blocks_evicted:,}"],
        ["packets sent again", f"{result.retransmissions:,}"],
        *([name, f"{value:,}"] for name, value in result.tier_counters.items()),
    ]
    terms = note(
        "nvme_ figures describe the agent's files, and memory_ figures its dram below hbm. "
        "Counters show their increase during the replay, and gauges their last value."
    )
    return Section("Counters", [folded("All counters", table(["counter", "value"], rows)), terms])


def _tier_sections(result: ReplayResult) -> list[Section]:
    record = result.tiers
    if not record.end_seconds:
        return [Section("Tiers", [note(_SILENT if record.lacks_end else _NOT_READ)])]
    return [_table_and_moves(result), _waste(record), _prefetch(record)]


def _table_and_moves(result: ReplayResult) -> Section:
    record = result.tiers
    rows = []
    for tier in _top_first(record.groups["hits"]):
        found, blocks = record.total("hits", tier), result.tier_blocks.get(tier)
        size = "-" if blocks is None else f"{blocks:,}"
        share = share_text(found / result.blocks_asked if result.blocks_asked else 0.0)
        rows.append([tier, size, f"{found:,}", share, f"{record.total('evicted', tier):,}"])
    ways = {"stored by hosts": record.groups["host_bytes"]["stored"]}
    for way, nbytes in record.groups.get("moved_bytes", {}).items():
        ways[_WITHIN_FILES if way == "compacted" else way] = nbytes
    return Section(
        "Tiers",
        [
            table(["tier", "blocks it holds", "hits", "of all asked for", "evicted"], rows),
            note(
                "A hit counts for the tier where MATCH found the block. Under concurrency, some "
                "blocks are evicted before they are read."
            ),
            *([note(_SILENT)] if record.lacks_end else []),
            charts([_latency_chart(record), bytes_figure(_time(record), ways)]),
        ],
    )


def _latency_chart(record: TierRecord) -> str:
    return distribution_figure(
        "Time of a RETRIEVE, per tier",
        "milliseconds",
        {
            tier: [(us / 1e3, share) for us, share in record.retrieve_us[tier]]
            for tier in _top_first(record.retrieve_us)
        },
        "Upper bounds of the agent's histogram, by the lowest tier that a command waited for.",
        ms_text,
        of="commands",
    )


def _waste(record: TierRecord) -> Section:
    lost = sum(record.total("lost", tier) for tier in record.groups.get("lost", {}))
    wasted = record.total("prefetch", "wasted")
    rows: list[list[str | Text]] = [
        ["lost", f"{lost:,}", Text("Blocks that were dropped instead of demoted.")],
        ["prefetched in vain", f"{wasted:,}", Text("Prefetched blocks that were evicted unused.")],
    ]
    return Section("Waste", [table(["what", "blocks", "meaning"], rows)])


def _prefetch(record: TierRecord) -> Section:
    started = record.groups.get("prefetched", {})
    if not started:
        return Section("Prefetch", [note("With one tier there is nothing to prefetch from.")])
    useful, wasted = (record.total("prefetch", name) for name in ("useful", "wasted"))
    accuracy = share_text(useful / (useful + wasted)) if useful + wasted else "unknown"
    outcomes = record.groups["prefetch"]
    blocks = {
        "prefetched": [sum(each) for each in zip(*started.values(), strict=True)],
        "found useful": outcomes["useful"],
        "wasted": outcomes["wasted"],
    }
    wasted_bytes = amount_text(record.total("prefetch_bytes", "wasted"), "B")
    totals = facts([("accuracy", accuracy), ("wasted", wasted_bytes)])
    return Section("Prefetch", [totals, charts([prefetch_figure(_time(record), blocks)])])


def _time(record: TierRecord) -> TimeAxis:
    return TimeAxis("seconds of the replay", record.end_seconds)


def _top_first(by_tier: Mapping[str, Any]) -> dict[str, Any]:
    return {tier: by_tier[tier] for tier in sorted(by_tier, key=TIER_NAMES.index)}
