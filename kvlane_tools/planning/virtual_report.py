"""The HTML report of a virtual replay."""

from __future__ import annotations

from typing import Any

from dpu_agent.base.report.page import (
    Section,
    Text,
    charts,
    facts,
    note,
    page,
    paragraph,
    run_line,
    run_section,
    table,
)
from dpu_agent.base.report.units import amount_text, bytes_text, ms_text, share_text
from dpu_agent.tiers.movers.prefetch import PrefetchMode
from kvlane_tools.planning import virtual_charts
from kvlane_tools.planning.sizing import LeastCapacity, WorthwhileCapacity
from kvlane_tools.planning.virtual_figures import as_figures, prefetch_figures, windows_of
from kvlane_tools.planning.virtual_replay import VirtualReplay, remarks
from kvlane_tools.planning.wear import wear_rows
from kvlane_tools.report.words import counted, tier_text

_WASTE = (
    (
        "stored, but after a miss",
        "stranded_hits",
        "Stored blocks that follow a miss and are recomputed.",
    ),
    (
        "evicted from within a prefix",
        "orphaning_evictions",
        "Blocks dropped while a successor stayed.",
    ),
    (
        "blocks left without their prefix",
        "orphaned_blocks_at_end",
        "Stored blocks that no prefix reaches.",
    ),
    ("mean share without a prefix", "orphaned_share", "Their share, over all windows."),
    (
        "blocks left in several tiers",
        "duplicated_blocks_at_end",
        "Blocks that are in several tiers.",
    ),
    ("dropped", "dropped_blocks", "Blocks whose last copy was evicted."),
    ("dropped unread", "dropped_unread_blocks", "Dropped blocks that were never a prefix hit."),
    ("refused", "refused_blocks", "New blocks that no tier admitted."),
)
"""Label, JSON key and explanation of each row of the waste table."""


def as_page(replay: VirtualReplay) -> str:
    """Return a self-contained HTML page."""
    figures = as_figures(replay)
    rates = [virtual_charts.capacity_chart(replay), virtual_charts.hits_chart(figures["windows"])]
    sections = [
        _summary(replay),
        Section("Hit rates", [charts(rates)]),
        _tiers(replay, figures),
        *_wear(replay),
        _prefill(replay),
        _waste(figures),
        _prefetch(replay),
        _sizing(replay),
        _profile(replay),
        *run_section(replay.job.run),
    ]
    return page(f"Replay in virtual time: {replay.job.trace}", sections)


def _summary(replay: VirtualReplay) -> Section:
    outcome, prefill = replay.outcome, replay.prefill
    tiers = ", ".join(
        f"{tier_text(tier.name)} {replay.job.size_text(tier)} "
        f"({counted(tier.capacity_blocks, 'block')}, {tier.policy})"
        for tier in replay.job.tiers
    )
    accesses = replay.accesses
    return Section(
        "In short",
        [
            *run_line(replay.job.run),
            paragraph(f"Tiers, top first: {tiers}."),
            paragraph(replay.job.assumptions()),
            facts(
                [
                    ("hit rate", share_text(outcome.hit_rate)),
                    ("prefix hit rate", share_text(outcome.prefix_hit_rate)),
                    ("prefill tokens saved", amount_text(prefill.tokens_saved, "")),
                    ("operations saved", amount_text(prefill.flops_saved, "FLOP")),
                    ("tokens left, P90", f"{prefill.tokens_left.p90 or 0:,.0f}"),
                    ("tokens left, P99", f"{prefill.tokens_left.p99 or 0:,.0f}"),
                ]
            ),
            note(
                f"{counted(len(accesses.request_ends), 'request')} for "
                f"{counted(outcome.total('asked'), 'block')}, "
                f"{len(accesses.keys):,} of them distinct, of "
                f"{bytes_text(replay.job.block_bytes)} each. The hit rate counts every block that "
                f"was in any tier; the prefix hit rate counts only hits before a request's first "
                f"miss. No payload was moved."
            ),
            *map(paragraph, remarks(replay)),
        ],
    )


def _tiers(replay: VirtualReplay, figures: dict[str, Any]) -> Section:
    sizes, moved, times = [], [], []
    ways = "served", "stored", "promoted", "demoted", "copied"
    for tier, counts in zip(replay.job.tiers, figures["tiers"], strict=True):
        name, blocks = tier_text(tier.name), (tier.capacity_blocks, counts["usable_blocks"])
        hits, load_ms = share_text(counts["hit_rate"]), counts["load_ms"]
        sizes.append([name, replay.job.size_text(tier), *(f"{each:,}" for each in blocks), hits])
        moved.append([name, *(bytes_text(counts[f"{way}_bytes"]) for way in ways)])
        percentiles = (ms_text(load_ms[each]) for each in ("p50", "p90", "p99"))
        times.append([name, *percentiles, counts["latency_source"]])
    tables = (
        table(["tier", "capacity", "blocks", "usable", "hits"], sizes),
        table(["tier", "served", "stored here", "promoted from", "demoted to", "copied"], moved),
        table(["tier", "load P50", "load P90", "load P99", "latency is"], times),
    )
    loads = virtual_charts.load_chart(replay)
    moves = virtual_charts.bytes_chart(figures["windows"], replay.job.block_bytes)
    return Section("Tiers", [*tables, charts([loads, moves])])


def _wear(replay: VirtualReplay) -> list[Section]:
    if (wear := replay.wear) is None:
        return []
    parts = [facts(wear_rows(wear))]
    if wear.learnt:
        parts.append(charts([virtual_charts.wear_chart(wear)]))
    parts.append(
        note(
            "DWPD are drive writes a day, and include the blocks that reclaiming copies. "
            "A budget begins with 90 s of credit, so a short trace may exceed it."
        )
    )
    return [Section("SSD wear", parts)]


def _prefill(replay: VirtualReplay) -> Section:
    prefill = replay.prefill
    saved_s = prefill.seconds_saved
    rows = [
        [
            name,
            *(f"{value or 0:,.0f}" for value in (tokens.p50, tokens.p90, tokens.p99)),
            *(ms_text(value) for value in (first.p50, first.p90, first.p99)),
        ]
        for name, tokens, first in (
            ("with the tiers", prefill.tokens_left, replay.first_token_ms),
            (
                "without a cache",
                prefill.tokens_left_without_cache,
                replay.first_token_without_cache_ms,
            ),
        )
    ]
    headings = [
        "",
        *(f"{name} P{at}" for name in ("tokens left", "first token") for at in (50, 90, 99)),
    ]
    computed = "" if saved_s is None else f", or {saved_s:,.0f} s of the accelerator"
    return Section(
        "Prefill",
        [
            paragraph(
                f"{prefill.tokens_saved:,} of {prefill.tokens_asked:,} tokens "
                f"({share_text(prefill.tokens_saved / max(1, prefill.tokens_asked))}) need not be "
                f"computed: {amount_text(prefill.flops_saved, 'FLOP')}{computed}."
            ),
            table(headings, rows),
            note(
                "The time to the first token is estimated: loading from one tier after the other, "
                "then prefill of what is left, without waiting for other requests."
            ),
            charts([virtual_charts.tokens_chart(replay)]),
        ],
    )


def _waste(figures: dict[str, Any]) -> Section:
    texts = {key: f"{count:,}" for key, count in figures["waste"].items()}
    texts["orphaned_share"] = share_text(figures["waste"]["orphaned_share"])
    rows: list[list[str | Text]] = [[name, texts[key], Text(text)] for name, key, text in _WASTE]
    chart = virtual_charts.waste_chart(figures["windows"])
    return Section("Waste", [table(["what", "blocks", "meaning"], rows), charts([chart])])


def _prefetch(replay: VirtualReplay) -> Section:
    prefetch, guessing = replay.job.prefetch, replay.guessing
    guesses = prefetch_figures(guessing.outcome, replay.job.block_bytes)
    accuracy, limit = guesses["accuracy"], prefetch.bytes_per_s
    rate = f"up to {bytes_text(limit)} a second" if limit else "any rate"
    parts = [
        facts(
            [
                ("accuracy", "no data" if accuracy is None else share_text(accuracy)),
                ("wasted", bytes_text(guesses["wasted_bytes"])),
                ("hit rate with guesses", share_text(guessing.outcome.hit_rate)),
                ("without", share_text(guessing.hit_rate_without)),
            ]
        ),
        table(["what", "blocks", "bytes", "meaning"], _prefetch_rows(guesses)),
        charts([virtual_charts.prefetch_chart(windows_of(guessing.outcome))]),
        note(
            f"Half a think time after a prompt, its blocks are promoted to the top tier at "
            f"{rate}, unless that would drop another block. "
            f"Accuracy is useful / (useful + wasted)."
        ),
    ]
    if prefetch.mode is not PrefetchMode.NEXT_TURN:
        parts.insert(
            0,
            paragraph(
                f"This is what --prefetch next_turn would do. In the rest of this report prefetch "
                f"is {prefetch.mode.value}. Prefetch on a match gains nothing in virtual time, "
                f"because the blocks are retrieved at once."
            ),
        )
    return Section("Prefetch", parts)


def _prefetch_rows(guesses: dict[str, Any]) -> list[list[str | Text]]:
    meanings = {
        "prefetched": "Blocks promoted to the top tier before they were requested.",
        "useful": "Prefetched blocks that were then hit there.",
        "wasted": "Prefetched blocks that were evicted without a hit.",
        "open": "Prefetched blocks that were neither hit nor evicted by the end of the trace.",
    }
    rows: list[list[str | Text]] = [
        [
            name,
            f"{guesses[f'{name}_blocks']:,}",
            bytes_text(guesses[f"{name}_bytes"]),
            Text(meaning),
        ]
        for name, meaning in meanings.items()
    ]
    skipped = Text("Guesses that were not followed: too late, too many, or no room without loss.")
    return [*rows, ["skipped", f"{guesses['skipped_blocks']:,}", "-", skipped]]


def _sizing(replay: VirtualReplay) -> Section:
    parts = []
    if replay.least:
        parts += [
            table(
                ["tier", "wanted", "least capacity", "blocks", "hit rate there", "just below"],
                [_least_row(answer, replay.job.block_bytes) for answer in replay.least],
            ),
            note(
                "One tier is sized while the others stay fixed. Each capacity shown reached the "
                "target in a simulation, and one at most 1 % smaller did not. "
                "Under some policies the hit rate can fall as capacity grows, "
                "so a smaller capacity may reach it as well."
            ),
        ]
    if replay.worthwhile:
        parts += [
            table(
                ["tier", "gain wanted for a GiB", "worth it up to", "blocks", "hit rate there"],
                [_worth_row(answer, replay.job.block_bytes) for answer in replay.worthwhile],
            ),
            note("Larger capacities gain less per GiB. Gains that vanish again do not count."),
            charts([virtual_charts.sizing_chart(replay)]),
        ]
    if not parts:
        parts = [note("To size the tiers, pass --want-hit-rate or --worth-per-gib.")]
    return Section("Sizing", parts)


def _least_row(answer: LeastCapacity, block_bytes: int) -> list[str]:
    asked = [tier_text(answer.tier), share_text(answer.wanted_hit_rate)]
    if answer.reached is None:
        return [*asked, "none", "-", f"at most {share_text(answer.most_hit_rate)}", "-"]
    blocks = answer.reached.capacity_blocks
    below = share_text(answer.below.hit_rate) if answer.below else "-"
    found = share_text(answer.reached.hit_rate)
    return [*asked, bytes_text(blocks * block_bytes), f"{blocks:,}", found, below]


def _worth_row(answer: WorthwhileCapacity, block_bytes: int) -> list[str]:
    asked = [tier_text(answer.tier), f"{100 * answer.least_gain_per_gib:g}%"]
    blocks = answer.capacity_blocks
    if blocks is None or answer.hit_rate is None:
        return [*asked, "nothing", "-", "-"]
    return [*asked, bytes_text(blocks * block_bytes), f"{blocks:,}", share_text(answer.hit_rate)]


def _profile(replay: VirtualReplay) -> Section:
    profile = replay.job.profile
    model, accelerator = profile.model, profile.accelerator
    rows: list[list[str | Text]] = []
    for tier in replay.job.tiers:
        figures = profile.of(tier.name)
        speed = f"{figures.latency_us:g} us, {bytes_text(figures.gigabytes_per_second * 1e9)}/s"
        rows.append([tier_text(tier.name), speed, figures.source, Text(figures.basis)])
    rate = f"{accelerator.prefill_tflops:,g} TFLOP/s"
    rows.append(["prefill", rate, accelerator.source, Text(accelerator.basis)])
    cost = (
        f"{bytes_text(model.kv_bytes_per_token)} and {amount_text(model.flops_per_token, 'FLOP')}"
    )
    rows.append(["a token", cost, "stated", Text(model.basis)])
    return Section(
        "Figures that this rests on",
        [
            paragraph(f"Profile {replay.job.profile_name}: {model.name}."),
            table(["of", "figures", "they are", "basis"], rows),
            note(
                f"The sweep simulated {replay.simulated_accesses:,} block accesses in "
                f"{replay.seconds:,.2f} s."
            ),
        ],
    )
