"""The page that a browser gets at the metrics port.

The port has no TLS and knows no certificates. So the page shows a scrape's samples, their history
and counters. Causes, settings and addresses are only for a caller who could run ``kvlane status``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from typing import NamedTuple

from prometheus_client.core import Metric

from dpu_agent.base.environment import THIS_MACHINE
from dpu_agent.base.hit_rate import NAMESPACE_ROWS, REPLAY, are_replays, hit_rate_of
from dpu_agent.base.interface import AgentStats
from dpu_agent.base.report import page as html
from dpu_agent.base.report.hit_curve import MISS_CAUSES, UNBOUNDED, capacity_text
from dpu_agent.base.report.line_chart import Chart, Line
from dpu_agent.base.report.over_time import TimeAxis, time_figure, unit_of_bytes
from dpu_agent.base.report.page import Cell, Section, Text
from dpu_agent.base.report.tenants import settings_text
from dpu_agent.base.report.trouble import trouble_among
from dpu_agent.base.report.units import bytes_text, duration_text
from dpu_agent.base.tier_sizes import REMOTE
from dpu_agent.telemetry.metrics.collector import NVME
from dpu_agent.telemetry.metrics.history import Window
from dpu_agent.telemetry.metrics.live_page import HEAD, NOTICE
from dpu_agent.tenants.traffic import OTHER

_TIER_NAMES = {NVME: "SSD"}
_MEMBER_STATES = ("alive", "suspect", "dead", "left")
_REMEDIES_OF_MISSES = {
    "never_seen": "The block is new, very old, or from before a restart. No capacity helps.",
    "evicted": "The block was stored before. More capacity or another policy helps.",
    "deleted": "A host, a clear or the maximum age has removed the block. No capacity helps.",
    "not_admitted": "A quota, the policy, the SSD write budget or a lack of room has refused it.",
    "not_loaded": "Computing was faster, an earlier block was missing, or a quota refused it.",
}


class Details(NamedTuple):
    """The agent's status, and whether the caller may see all of it."""

    stats: AgentStats
    is_whole: bool


class _Scrape:
    """The samples of one scrape, by name without ``kvlane_``."""

    def __init__(self, metrics: Iterable[Metric]) -> None:
        self._samples: dict[str, list[tuple[Mapping[str, str], float]]] = defaultdict(list)
        for sample in (sample for metric in metrics for sample in metric.samples):
            self._samples[sample.name.removeprefix("kvlane_")].append((sample.labels, sample.value))

    def rows(self, name: str, **wanted: str) -> list[tuple[Mapping[str, str], float]]:
        return [row for row in self._samples[name] if wanted.items() <= row[0].items()]

    def total(self, name: str, **wanted: str) -> float:
        return sum(value for _, value in self.rows(name, **wanted))

    def by(self, name: str, label: str) -> dict[str, float]:
        totals: dict[str, float] = defaultdict(float)
        for labels, value in self.rows(name):
            totals[labels[label]] += value
        return dict(totals)

    def of(self, namespaces: Iterable[str], name: str, **wanted: str) -> float:
        return sum(self.total(name, namespace=each, **wanted) for each in namespaces)


def dashboard(
    address: str, metrics: Iterable[Metric], windows: Sequence[Window], details: Details | None
) -> str:
    """Render the whole page of the agent that the browser knows by ``address``."""
    scrape = _Scrape(metrics)
    moved, lacked = (scrape.by(f"{n}_total", "namespace") for n in ("host_bytes", "lacked_blocks"))
    used = [name for name in moved if moved[name] or lacked[name]]
    of_replays = are_replays(used)
    counted = [name for name in used if name.startswith(REPLAY) == of_replays]
    since = [_headline(scrape, counted), *_capacity(scrape)]
    if counted != used:
        since.insert(1, html.note("These totals leave replays out."))
    whose = " (replay)" * of_replays
    sections = [
        Section("Conditions", _conditions(scrape, details)),
        Section("Trouble", list(_trouble(details))),
        Section(f"Since the start{whose}", since),
        Section(f"The last hour{whose}", [html.charts(list(_over_time(windows)))]),
        Section("Tiers", [_tiers(scrape)]),
        Section("Tenants", [*_tenants(details), *_shares(scrape)]),
        Section("Hosts", list(_hosts(scrape, details))),
        Section("Nodes", _members(scrape)),
        Section("Namespaces", list(_namespaces(scrape, details))),
    ]
    version = next(iter(scrape.by("build_info", "version")))
    title = f"kvlane agent at {address}" + ", draining" * bool(scrape.total("draining"))
    now = datetime.fromtimestamp(THIS_MACHINE.wall_ms() // 1000, UTC)
    told = f"Figures of {now:%Y-%m-%d %H:%M:%S} UTC, from kvlane {version}."
    if details is None:
        told += " The agent's status is late, so causes, trouble and tenants are missing."
    elif not details.is_whole:
        told += (
            " With TLS, only kvlane status shows quotas, hosts' addresses and"
            " the causes of conditions."
        )
    shown = [each for each in sections if each.parts]
    return html.page(title, shown, head=HEAD, lead=NOTICE + html.note(told))


def _conditions(scrape: _Scrape, details: Details | None) -> list[str]:
    if details is not None and details.is_whole:
        return [html.fault(name, f"{text}.") for name, text in details.stats.conditions.items()]
    return [
        html.fault(each["condition"], f"`kvlane status` has the cause. Remedy: {each['remedy']}.")
        for each, _ in scrape.rows("condition_info")
    ]


def _trouble(details: Details | None) -> Iterator[str]:
    if details is None:
        return
    stats = details.stats
    found = trouble_among(asdict(stats.store) | stats.device_counters, stats.trouble_counters)
    if found:
        rows = [[name, f"{count:,}"] for name, count in sorted(found.items())]
        yield html.table(["counter", "since the start"], rows)


def _traffic(scrape: _Scrape, namespaces: Sequence[str]) -> dict[str, str]:
    """Format the totals of some namespaces."""
    tokens, retrieved, lacked = (
        scrape.of(namespaces, f"{name}_total")
        for name in ("saved_tokens", "retrieved_blocks", "lacked_blocks")
    )
    saved = f"{tokens:,.0f}"
    unknown = set(namespaces).difference(scrape.by("saved_tokens_total", "namespace"))
    if scrape.of(unknown, "retrieved_blocks_total"):
        saved = f"at least {saved}" if tokens else "not counted"
    rate = hit_rate_of(retrieved, lacked)
    return {"tokens saved": saved, "hit rate": "-" if rate is None else f"{rate:.1%}"} | {
        way: bytes_text(scrape.of(namespaces, "host_bytes_total", direction=way))
        for way in ("retrieved", "stored")
    }


def _headline(scrape: _Scrape, namespaces: Sequence[str]) -> str:
    traffic = _traffic(scrape, namespaces)
    facts = [
        ("prefill tokens saved", traffic.pop("tokens saved")),
        *traffic.items(),
        ("conditions", f"{scrape.total('condition'):.0f}"),
        ("uptime", duration_text(int(1000 * scrape.total("uptime_seconds")))),
    ]
    return html.facts(facts)


def _over_time(windows: Sequence[Window]) -> Iterator[str]:
    is_long = bool(windows) and windows[0].age_s > 300
    unit, unit_s = ("minutes", 60) if is_long else ("seconds", 1)
    time = TimeAxis(f"{unit} from now", [-round(each.age_s / unit_s, 1) or 0.0 for each in windows])
    rates = [None if each.hit_rate is None else 100 * each.hit_rate for each in windows]
    yield time_figure(
        "Hit rate",
        "% of the lacked blocks",
        time,
        {"hits": rates},
        "An interval without lookups has no point.",
        lambda value: f"{value:.1f}%",
        folds=True,
    )
    throughput = {
        "retrieved": [each.retrieved_bytes_per_s for each in windows],
        "stored": [each.stored_bytes_per_s for each in windows],
    }
    unit, size = unit_of_bytes(throughput)
    yield time_figure(
        "Throughput",
        f"{unit}/s",
        time,
        {name: [value / size for value in values] for name, values in throughput.items()},
        "The blocks that hosts have moved.",
        lambda value: f"{bytes_text(value * size)}/s",
        folds=True,
    )


def _capacity(scrape: _Scrape) -> list[str]:
    rates = scrape.by("predicted_hit_ratio", "capacity")
    if not rates:
        return [html.paragraph("There is too little traffic to predict other capacities.")]
    capacity_bytes = scrape.total("hit_curve_capacity_bytes")
    names = {factor: capacity_text(factor, capacity_bytes) for factor in rates}
    points = [(float(factor), 100 * rate) for factor, rate in rates.items() if factor != UNBOUNDED]
    bound = [(factor, 100 * rates[UNBOUNDED]) for factor, _ in points]
    chart = Chart(
        title="Hit rate by capacity",
        x_name="capacity",
        y_name="% of the lacked blocks",
        lines=[Line("predicted", points, is_chosen=True), Line(UNBOUNDED, bound, is_bound=True)],
        x_labels={float(factor): name for factor, name in names.items() if factor != UNBOUNDED},
        x_is_log=True,
    )
    rows = [[names[each] + " (now)" * (each == "1"), f"{rate:.1%}"] for each, rate in rates.items()]
    curve = html.figure(chart, "From a sample of the keys.", ["capacity", "hit rate"], rows)
    misses = scrape.by("miss_cause_ratio", "cause")
    causes: list[list[Cell]] = [
        [name, f"{misses[cause]:.1%}", Text(_REMEDIES_OF_MISSES[cause])]
        for cause, name in MISS_CAUSES.items()
    ]
    return [
        html.charts([curve, html.table(["cause of a miss", "of lacked blocks", "meaning"], causes)])
    ]


def _tiers(scrape: _Scrape) -> str:
    rows = [
        [
            _TIER_NAMES.get(tier, tier),
            bytes_text(scrape.total("tier_used_bytes", tier=tier)),
            bytes_text(scrape.total("tier_capacity_bytes", tier=tier)),
            f"{blocks:,.0f}",
            f"{scrape.total('lookup_hits_total', tier=tier, operation='retrieve'):,.0f}",
            f"{scrape.total('evicted_blocks_total', tier=tier):,.0f}",
        ]
        for tier, blocks in scrape.by("tier_blocks", "tier").items()
        if tier != REMOTE
    ]
    return html.table(["tier", "used", "capacity", "blocks", "retrieved", "evicted"], rows)


def _tenants(details: Details | None) -> Iterator[str]:
    if details is None or not details.stats.tenants:
        return
    rows: list[list[Cell]] = [
        [
            Text(each.name),
            Text(settings_text(each.settings) if details.is_whole else "see kvlane status"),
            bytes_text(each.stored_bytes) if each.most_stored_bytes and details.is_whole else "-",
            bytes_text(each.traffic.retrieved_bytes),
            bytes_text(each.traffic.stored_bytes),
            f"{each.refused_commands:,}",
        ]
        for each in details.stats.tenants
    ]
    titles = ["tenant", "settings", "quota used", "retrieved", "stored", "refused commands"]
    yield html.table(titles, rows)


def _shares(scrape: _Scrape) -> Iterator[str]:
    rows: list[list[Cell]] = [
        [
            Text("(all without a share)" if labels["namespace"] == OTHER else labels["namespace"]),
            _TIER_NAMES.get(labels["tier"], labels["tier"]),
            bytes_text(scrape.total("tenant_used_bytes", **labels)),
            bytes_text(share_bytes),
            f"{scrape.total('tenant_evicted_blocks_total', **labels):,.0f}",
        ]
        for labels, share_bytes in scrape.rows("tenant_share_bytes")
    ]
    if rows:
        yield html.table(["tenant", "tier", "used", "share", "evicted"], rows)


def _name_of(namespace: str, details: Details | None) -> Text:
    """Name a row of counters. That of ``OTHER`` may belong to a namespace of this name alone."""
    known = details.stats.namespaces if details else ()
    is_own = namespace != OTHER or any(e.traffic and e.namespace.name == OTHER for e in known)
    return Text(namespace if is_own else "(all further namespaces)")


def _namespaces(scrape: _Scrape, details: Details | None) -> Iterator[str]:
    traffic = {n: _traffic(scrape, [n]) for n in scrape.by("retrieved_blocks_total", "namespace")}
    if not traffic:
        return
    rows: list[list[Cell]] = [[_name_of(n, details), *own.values()] for n, own in traffic.items()]
    yield html.table(["namespace", *_traffic(scrape, [])], rows)
    if len(traffic) > NAMESPACE_ROWS:
        known = details.stats.namespaces if details and details.is_whole else ()
        present = [e.namespace.name for e in known if e.sessions and not e.traffic]
        named = ", ".join(present[:NAMESPACE_ROWS])
        yield html.note(
            f"Until the agent restarts, only the first {NAMESPACE_ROWS} namespaces have rows of "
            "their own. The command kvlane status --all lists all."
            + f" Connected now, without a row: {named}."
            * bool(named)
        )


def _hosts(scrape: _Scrape, details: Details | None) -> Iterator[str]:
    rows: list[list[Cell]] = [
        [_name_of(labels["namespace"], details), labels["transport"], f"{count:,.0f}"]
        for labels, count in scrape.rows("namespace_sessions")
    ]
    if not rows:
        yield html.paragraph("No host is connected.")
        return
    if details is not None and details.is_whole:
        hosts: list[list[Cell]] = [
            [Text(each.address or "(NVMe hosts)"), each.transport, f"{each.sessions:,}"]
            for each in details.stats.hosts
        ]
        yield html.table(["address", "transport", "sessions"], hosts)
    yield html.table(["namespace", "transport", "sessions"], rows)


def _members(scrape: _Scrape) -> list[str]:
    if not scrape.rows("cluster_alive_members"):
        return []
    counts = [(each, f"{scrape.total(f'cluster_{each}_members'):,.0f}") for each in _MEMBER_STATES]
    return [html.facts(counts), html.note("The command kvlane cluster members lists them.")]
