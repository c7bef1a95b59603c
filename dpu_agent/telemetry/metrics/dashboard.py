"""The page that a browser gets at the metrics port.

The port has no TLS and knows no certificates. So the page is made of a scrape's samples and their
history, and has ``Details`` only for a caller who could get them by ``kvlane status``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime

from prometheus_client.core import Metric

from dpu_agent.base.conditions import REMEDIES
from dpu_agent.base.environment import THIS_MACHINE
from dpu_agent.base.hit_rate import hit_rate_of
from dpu_agent.base.report import page as html
from dpu_agent.base.report.hit_curve import MISS_CAUSES, UNBOUNDED, capacity_text
from dpu_agent.base.report.line_chart import Chart, Line
from dpu_agent.base.report.over_time import TimeAxis, time_figure, unit_of_bytes
from dpu_agent.base.report.page import Cell, Section, Text
from dpu_agent.base.report.units import bytes_text, duration_text, rate_quotas_text
from dpu_agent.base.tier_sizes import REMOTE
from dpu_agent.telemetry.metrics.collector import NVME
from dpu_agent.telemetry.metrics.figures import Details
from dpu_agent.telemetry.metrics.history import Window
from dpu_agent.telemetry.metrics.live_page import HEAD, NOTICE
from dpu_agent.tenants.traffic import OTHER

_TIER_NAMES = {NVME: "SSD"}
_MEMBER_STATES = ("alive", "suspect", "dead", "left")
_REMEDIES_OF_MISSES = {
    "never_seen": "The agent does not remember the block. No capacity helps a new prompt.",
    "evicted": "The block was stored before. More capacity or another policy helps.",
    "deleted": "A host or a clear has removed the block. No capacity helps.",
    "not_admitted": "A quota, the policy, the SSD write budget or a lack of room has refused it.",
    "not_loaded": "Computing was faster, an earlier block was missing, or a quota refused it.",
}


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

    def hit_rate_text(self, **wanted: str) -> str:
        rate = hit_rate_of(
            self.total("retrieved_blocks_total", **wanted),
            self.total("lacked_blocks_total", **wanted),
        )
        return "-" if rate is None else f"{rate:.1%}"


def dashboard(
    address: str, metrics: Iterable[Metric], windows: Sequence[Window], details: Details | None
) -> str:
    """Render the whole page of the agent that the browser knows by ``address``."""
    scrape = _Scrape(metrics)
    sections = [
        Section("Conditions", _conditions(scrape, details)),
        Section("Since the start", [_headline(scrape), *_capacity(scrape)]),
        Section("The last hour", [html.charts(list(_over_time(windows)))]),
        Section("Tiers", [_tiers(scrape)]),
        Section("Tenants", [*_quotas(details), *_shares(scrape)]),
        Section("Hosts", list(_hosts(scrape, details))),
        Section("Nodes", _members(scrape)),
        Section("Namespaces", list(_namespaces(scrape))),
    ]
    version = next(iter(scrape.by("build_info", "version")))
    title = f"kvlane agent at {address}" + ", draining" * bool(scrape.total("draining"))
    now = datetime.fromtimestamp(THIS_MACHINE.wall_ms() // 1000, UTC)
    told = f"Figures of {now:%Y-%m-%d %H:%M:%S} UTC, from kvlane {version}."
    if details is None:
        told += (
            " With TLS, only kvlane status shows quotas, hosts' addresses and"
            " the causes of conditions."
        )
    shown = [each for each in sections if each.parts]
    return html.page(title, shown, head=HEAD, lead=NOTICE + html.note(told))


def _conditions(scrape: _Scrape, details: Details | None) -> list[str]:
    if details is not None:
        return [html.fault(name, f"{text}.") for name, text in details.conditions.items()]
    names = [name for name, value in scrape.by("condition", "condition").items() if value]
    return [
        html.fault(name, f"`kvlane status` has the cause. Remedy: {REMEDIES[name]}.")
        for name in names
    ]


def _tokens_text(scrape: _Scrape, **wanted: str) -> str:
    counted = scrape.by("saved_tokens_total", "namespace")
    retrieved = scrape.rows("retrieved_blocks_total", **wanted)
    tokens = scrape.total("saved_tokens_total", **wanted)
    if all(labels["namespace"] in counted for labels, blocks in retrieved if blocks):
        return f"{tokens:,.0f}"
    return f"at least {tokens:,.0f}" if tokens else "not counted"


def _headline(scrape: _Scrape) -> str:
    facts = [
        ("prefill tokens saved", _tokens_text(scrape)),
        ("hit rate", scrape.hit_rate_text()),
        ("retrieved", bytes_text(scrape.total("host_bytes_total", direction="retrieved"))),
        ("stored", bytes_text(scrape.total("host_bytes_total", direction="stored"))),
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
        label_ends=True,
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


def _quotas(details: Details | None) -> Iterator[str]:
    rows: list[list[Cell]] = []
    for tenant in details.tenants if details else ():
        rates = rate_quotas_text(tenant.gb_per_s, tenant.in_flight, tenant.offload_cores)
        sizes = tenant.stored_bytes, tenant.most_stored_bytes
        stored = map(bytes_text, sizes) if tenant.most_stored_bytes else ("-", "none")
        if tenant.most_stored_bytes or rates:
            rows.append([Text(tenant.name), *stored, Text(rates or "none")])
    if rows:
        yield html.table(["tenant", "used", "quota", "quotas of traffic"], rows)


def _shares(scrape: _Scrape) -> Iterator[str]:
    rows: list[list[Cell]] = [
        [
            Text(_name_in(labels, rest="all without a share")),
            _TIER_NAMES.get(labels["tier"], labels["tier"]),
            bytes_text(scrape.total("tenant_used_bytes", **labels)),
            bytes_text(share_bytes),
            f"{scrape.total('tenant_evicted_blocks_total', **labels):,.0f}",
        ]
        for labels, share_bytes in scrape.rows("tenant_share_bytes")
    ]
    if rows:
        yield html.table(["tenant", "tier", "used", "share", "evicted"], rows)


def _name_in(labels: Mapping[str, str], rest: str = "all further namespaces") -> str:
    return f"({rest})" if labels["namespace"] == OTHER else labels["namespace"]


def _namespaces(scrape: _Scrape) -> Iterator[str]:
    rows: list[list[Cell]] = [
        [
            Text(_name_in(labels)),
            scrape.hit_rate_text(**labels),
            _tokens_text(scrape, **labels),
            bytes_text(scrape.total("host_bytes_total", **labels, direction="retrieved")),
            bytes_text(scrape.total("host_bytes_total", **labels, direction="stored")),
        ]
        for labels, _ in scrape.rows("retrieved_blocks_total")
    ]
    if rows:
        yield html.table(["namespace", "hit rate", "tokens saved", "retrieved", "stored"], rows)


def _hosts(scrape: _Scrape, details: Details | None) -> Iterator[str]:
    rows: list[list[Cell]] = [
        [Text(_name_in(labels)), labels["transport"], f"{count:,.0f}"]
        for labels, count in scrape.rows("namespace_sessions")
    ]
    if not rows:
        yield html.paragraph("No host is connected.")
        return
    if details is not None:
        hosts: list[list[Cell]] = [
            [Text(each.address or "(NVMe hosts)"), each.transport, f"{each.sessions:,}"]
            for each in details.hosts
        ]
        yield html.table(["address", "transport", "sessions"], hosts)
    yield html.table(["namespace", "transport", "sessions"], rows)


def _members(scrape: _Scrape) -> list[str]:
    if not scrape.rows("cluster_alive_members"):
        return []
    counts = [(each, f"{scrape.total(f'cluster_{each}_members'):,.0f}") for each in _MEMBER_STATES]
    return [html.facts(counts), html.note("The command kvlane cluster members lists them.")]
