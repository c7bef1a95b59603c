"""The HTML report of a replay: the host's measurements and the agent's counts."""

from __future__ import annotations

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
    charts,
    facts,
    fault,
    folded,
    note,
    page,
    paragraph,
    run_line,
    run_section,
    table,
)
from dpu_agent.base.report.units import amount_text, bytes_text, ms_text, share_text
from kvlane_tools.replay.report import WHOLE_AGENT, ReplayResult
from kvlane_tools.replay.tier_watch import TierRecord
from kvlane_tools.report.distributions import SHARES, distribution_figure
from kvlane_tools.report.words import by_tier_text, counted

_LEAST_MS = 1e-6
_NOT_READ = "The agent's metrics were not read; give their address with --metrics."


def as_page(result: ReplayResult, workload: str) -> str:
    """Render the report as one self-contained HTML page."""
    sections = [_summary(result), _hit_rates(result), *_tiers(result), _commands(result)]
    wrong = result.verification_errors
    title = f"{counted(wrong, 'wrong block')} in the replay" if wrong else "Replay"
    return page(f"{title}: {workload}", [*sections, _agent(result), *run_section(result.run)])


def _summary(result: ReplayResult) -> Section:
    tokens = result.tokens
    values = [
        ("hit rate", share_text(result.hit_rate)),
        ("unbounded cache", share_text(result.unbounded_hit_rate)),
        ("wrong blocks", f"{result.verification_errors:,}"),
        ("retrieved", bytes_text(result.bytes_retrieved)),
        ("stored", bytes_text(result.bytes_stored)),
        ("throughput", result.throughput_text),
        ("prefill tokens saved", amount_text(tokens.saved, "")),
        ("tokens left, P90", f"{tokens.left_p90:,.0f}"),
        ("tokens left, P99", f"{tokens.left_p99:,.0f}"),
    ]
    if result.flops_saved is not None:
        values.append(("operations saved", amount_text(result.flops_saved, "FLOP")))
    size = paragraph(
        f"{counted(result.requests, 'request')} for {counted(result.blocks_asked, 'block')} and "
        f"{counted(tokens.asked, 'token')} in {ms_text(result.seconds * 1e3)}. "
        f"Hits saved {counted(tokens.saved, 'token')}. "
        f"The agent took {counted(result.blocks_stored, 'new block')} and refused "
        f"{result.blocks_refused:,}." + " Every byte came back right." * (not result.fault)
    )
    terms = note(
        "Hits are retrieved blocks of unbroken prefixes. The unbounded cache never evicts. "
        "Operations assume a model of 70 billion parameters."
    )
    first = [fault("wrong blocks", result.fault)] if result.fault else []
    remarks = map(paragraph, [*result.explanations(), *result.remarks])
    return Section(
        "In short", [*first, *run_line(result.run), facts(values), *remarks, size, terms]
    )


def _hit_rates(result: ReplayResult) -> Section:
    windows = result.windows
    if not windows.end_seconds:
        return Section("Hit rate", [note("There were no requests.")])
    rates = hit_rates(windows.blocks_hit, windows.blocks_asked)
    whole = time_figure(
        "Hit rate over time",
        "% of the blocks asked for",
        TimeAxis.over("replay", windows.end_seconds),
        {"hit rate": [rate and 100 * rate for rate in rates]},
        "Each request counts in the window in which it ended.",
        lambda value: share_text(value / 100),
    )
    figures, record = [whole], result.tiers
    if record.blocks_asked:
        figures.append(
            hits_figure(_time(record), record.blocks_asked, by_tier_text(record.groups["hits"]))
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


def _tiers(result: ReplayResult) -> list[Section]:
    record = result.tiers
    if not record.end_seconds and not record.lacks_end:
        return [Section("Tiers", [note(_NOT_READ)])]
    if not record.blocks_asked:
        return []
    rows = [
        [tier, f"{sum(hits):,}", share_text(sum(hits) / max(1, result.blocks_asked))]
        for tier, hits in by_tier_text(record.groups["hits"]).items()
    ]
    terms = note(
        "A hit counts for the tier where MATCH found the block. Under concurrency, some "
        "blocks are evicted before they are read."
    )
    ways = dict(record.groups["host_bytes"])
    for way, nbytes in record.groups.get("moved_bytes", {}).items():
        ways[f"{way} for all hosts"] = nbytes
    moves = charts([bytes_figure(_time(record), ways)])
    return [Section("Tiers", [table(["tier", "hits", "of all asked for"], rows), terms, moves])]


def _agent(result: ReplayResult) -> Section:
    record = result.tiers
    parts = [
        note("The agent counted these during the replay, and does not tell its hosts apart."),
        table(["what", "value"], result.agent_rows()),
    ]
    if record.end_seconds:
        lost = by_tier_text(record.groups.get("lost", {}))
        rows = [
            [tier, f"{sum(evicted):,}", f"{sum(lost.get(tier, ())):,}"]
            for tier, evicted in by_tier_text(record.groups["evicted"]).items()
        ]
        parts += [
            table(["tier", "blocks evicted", "blocks lost"], rows),
            note("Lost blocks were damaged, or dropped on their way to the tier."),
            charts([_latency_chart(record)]),
            *_prefetch(record),
        ]
    if result.tier_counters:
        rows = [[name, f"{value:,}"] for name, value in result.tier_counters.items()]
        terms = note(
            "nvme_ figures describe the SSD, and memory_ figures the memory below hbm. "
            "Counters show their increase during the replay, and gauges their last value."
        )
        parts.append(folded("All counters", terms + table(["counter", "value"], rows)))
    return Section(WHOLE_AGENT, parts)


def _latency_chart(record: TierRecord) -> str:
    return distribution_figure(
        "Time of a RETRIEVE, per tier",
        "milliseconds",
        {
            tier: [(us / 1e3, share) for us, share in times]
            for tier, times in by_tier_text(record.retrieve_us).items()
        },
        "Upper bounds of the agent's histogram, by the lowest tier that a command waited for.",
        ms_text,
        of="commands",
    )


def _prefetch(record: TierRecord) -> list[str]:
    started = record.groups.get("prefetched", {})
    if not started:
        return []
    useful, wasted = (record.total("prefetch", name) for name in ("useful", "wasted"))
    accuracy = share_text(useful / (useful + wasted)) if useful + wasted else "unknown"
    outcomes = record.groups["prefetch"]
    blocks = {
        "prefetched": [sum(each) for each in zip(*started.values(), strict=True)],
        "found useful": outcomes["useful"],
        "wasted": outcomes["wasted"],
    }
    wasted_bytes = bytes_text(record.total("prefetch_bytes", "wasted"))
    totals = facts([("prefetch accuracy", accuracy), ("prefetched in vain", wasted_bytes)])
    return [totals, charts([prefetch_figure(_time(record), blocks)])]


def _time(record: TierRecord) -> TimeAxis:
    return TimeAxis.over("replay", record.end_seconds)
