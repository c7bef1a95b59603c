"""Shows a run: in a terminal, as JSON, and as a page with charts."""

from __future__ import annotations

import heapq
import json
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import fields
from itertools import pairwise
from typing import Any

import numpy as np

from dpu_agent.base.report import page
from dpu_agent.base.report.line_chart import Chart, Line, Points, tick_text
from dpu_agent.base.report.run import Run
from dpu_agent.base.report.units import bytes_text, ms_text
from emulator.fabric.state import PS_PER_MS
from kvlane.base.text.byte_sizes import format_bytes
from kvlane_tools.fabric.findings import findings
from kvlane_tools.fabric.picture import topology_figure
from kvlane_tools.fabric.playing import FabricRun, Sample
from kvlane_tools.fabric.scenario import FabricScenario
from kvlane_tools.report.terminal import cell, figures_table, pairs_table, terminal_text

_PORT_COLUMNS = ["port", "peak queue", "drops", "marks", "XOFFs sent", "paused"]
_PORTS_IN_A_TERMINAL, _PORTS_IN_A_PAGE, _ROWS_OF_A_CHART = 6, 100, 20
_FLOW_COLUMNS, _FLOWS_IN_A_TERMINAL = ["from", "to", "size", "time", "slowdown"], 10
_PERCENTILES = {"median": 50, "p95": 95, "p99": 99}
_SIZE_COLUMNS, _SIZES_IN_A_TERMINAL = ["size up to", "flows", *_PERCENTILES], 5
_SINCE = "ms since the first flow's start"
_HEADLINES = ("end_ms", "drops", "xoffs", "marks", "peak_queue_bytes")


def figure_rows(figures: Mapping[str, float]) -> list[tuple[str, str]]:
    """Return the name and text of each figure, by the unit in its name."""

    def text(name: str, value: float) -> str:
        if name.endswith(("_ms", "_bytes")):
            return ms_text(value) if name.endswith("_ms") else bytes_text(value)
        return f"{value:,}" if isinstance(value, int) else f"{value:.3f}"

    names = (name.removesuffix("_ms").removesuffix("_bytes").replace("_", " ") for name in figures)
    return list(zip(names, map(text, figures, figures.values()), strict=True))


def _port_rows(run: FabricRun, most: int) -> list[list[str]]:
    """Describe the ports with the most drops, and then with the longest queues."""
    network, queues = run.network, run.network.settled_queues()
    drops = (queues.refused_frames + queues.dropped_frames).sum(axis=1) + network.ports.lost_frames
    marks, xoffs = queues.marked_frames.sum(axis=1), queues.tx_xoffs.sum(axis=1)
    peak, paused = queues.peak_bytes.max(axis=1), queues.rx_pause_ps.max(axis=1)
    order = np.lexsort((-paused, -xoffs, -peak * (peak > peak.max() // 8), -drops))
    return [
        [
            network.name(port),
            bytes_text(peak[port]),
            *(f"{column[port]:,}" for column in (drops, marks, xoffs)),
            ms_text(paused[port] / PS_PER_MS),
        ]
        for port in order[:most]
    ]


def _own_flows(run: FabricRun) -> list[dict[str, Any]]:
    """Describe each flow of the scenario. One that has not completed has no time."""
    nodes, own = run.network.nodes, run.is_own_write
    rows = run.flows.view(np.ndarray)[own][["host", "peer", "length", "start", "end"]].tolist()
    facts = zip(rows, run.is_done[own].tolist(), run.paths.ideal_ps[own].tolist(), strict=True)
    return [
        {
            "source": nodes[host],
            "target": nodes[peer],
            "size_bytes": nbytes,
            "start_ms": start / PS_PER_MS,
            "completion_ms": (end - start) / PS_PER_MS if is_done else None,
            "slowdown": (end - start) / ideal_ps if is_done else None,
        }
        for (host, peer, nbytes, start, end), is_done, ideal_ps in facts
    ]


def _flow_rows(run: FabricRun, most: int) -> list[list[str]]:
    slowest = heapq.nlargest(most, _own_flows(run), lambda e: e["completion_ms"] or math.inf)
    return [
        [
            each["source"],
            each["target"],
            bytes_text(each["size_bytes"]),
            ms_text(each["completion_ms"]),
            "-" if each["slowdown"] is None else f"{each['slowdown']:,.2f}",
        ]
        for each in slowest
    ]


def _slowdowns_by_size(run: FabricRun, most: int) -> list[tuple[int, int, list[float]]]:
    """Sort the flows into groups of like counts; return each one's top size, count and figures."""
    sizes, slowdowns = run.flows.length[run.is_own_write & run.is_done], run.slowdowns()
    if not len(sizes):
        return []
    tops = np.unique(np.quantile(sizes, np.arange(1, most + 1) / most, method="inverted_cdf"))
    groups = (slowdowns[np.searchsorted(tops, sizes) == at] for at in range(len(tops)))
    return [
        (int(top), len(own), np.percentile(own, list(_PERCENTILES.values())).tolist())
        for top, own in zip(tops, groups, strict=True)
    ]


def _size_rows(groups: Sequence[tuple[int, int, list[float]]]) -> list[list[str]]:
    return [[bytes_text(top), f"{n:,}", *(f"{e:,.2f}" for e in own)] for top, n, own in groups]


def as_text(run: FabricRun) -> str:
    """Return the figures, the slowest flows, the busiest ports and the findings."""
    flows = figures_table("the slowest flows", _FLOW_COLUMNS[:2], _FLOW_COLUMNS[2:])
    for row in _flow_rows(run, _FLOWS_IN_A_TERMINAL):
        flows.add_row(*map(cell, row))
    sizes = figures_table("slowdown by flow size", _SIZE_COLUMNS[:1], _SIZE_COLUMNS[1:])
    if len(rows := _size_rows(_slowdowns_by_size(run, _SIZES_IN_A_TERMINAL))) > 1:
        for row in rows:
            sizes.add_row(*map(cell, row))
    ports = figures_table("the busiest ports", _PORT_COLUMNS[:1], _PORT_COLUMNS[1:])
    for row in _port_rows(run, _PORTS_IN_A_TERMINAL):
        ports.add_row(*map(cell, row))
    told = [cell(f"{each.name.replace('_', ' ')}: {each.text}") for each in findings(run)]
    figures = pairs_table("in virtual time", figure_rows(run.figures()))
    tables = [each for each in (figures, sizes, flows, ports) if each.row_count]
    return terminal_text(*tables, *(told or [cell("No fault was found.")])).rstrip()


def as_json(run: FabricRun) -> str:
    """Return the figures, findings, notes, flows and counters."""
    facts = {"figures": run.figures(), "findings": [each._asdict() for each in findings(run)]}
    facts["notes"] = run.scenario.flows.notes
    counters = {"ports": run.network.counters(), "nics": dict(run.simulation.nic_counters())}
    return json.dumps({**facts, "flows": _own_flows(run), "counters": counters}, indent=2)


def _figure(title: str, x_name: str, y_name: str, points: Points, caption: str) -> str:
    rows = [[*map(tick_text, each)] for each in points[:: len(points) // _ROWS_OF_A_CHART + 1]]
    chart = Chart(title, x_name, y_name, [Line(y_name, points)])
    return page.figure(chart, caption, [x_name, y_name], rows)


def _charts(run: FabricRun) -> Sequence[str]:
    def since_ms(sample: Sample) -> float:
        return max(sample.at_ps - run.first_start_ps, 0) / PS_PER_MS

    queue = [(since_ms(each), each.peak_queue_bytes) for each in run.samples]
    paused = [(since_ms(each), each.paused_ports) for each in run.samples]
    rate = [
        (since_ms(b), 8e3 * (b.delivered_bytes - a.delivered_bytes) / (b.at_ps - a.at_ps))
        for a, b in pairwise(run.samples)
        if b.at_ps > a.at_ps
    ]
    figures = [
        _figure(
            "Longest queue",
            _SINCE,
            "bytes",
            queue,
            "The peak of each interval, among all ports of switches.",
        ),
        _figure("Paused ports", _SINCE, "ports", paused, "At switches and NICs."),
        _figure("Delivered data", _SINCE, "Gb/s", rate, "At all hosts, with repeated packets."),
    ]
    for title, times in ("Flows", run.flow_times_ms()), ("RETRIEVEs", run.retrieve_times_ms()):
        if len(times):
            points = list(enumerate(np.percentile(times, range(101)).tolist()))
            figures.append(_figure(title, "percentile", "ms", points, "Time to complete."))
    return figures


def _slowdown_sections(run: FabricRun) -> list[page.Section]:
    if not (groups := _slowdowns_by_size(run, _ROWS_OF_A_CHART)):
        return []
    caption = "A flow's completion time, divided by its time in an idle network."
    if len(groups) == 1:
        parts = [page.note(caption), page.table(_SIZE_COLUMNS, _size_rows(groups))]
    else:
        lines = [
            Line(name, [(top, own[at]) for top, _, own in groups])
            for at, name in enumerate(_PERCENTILES)
        ]
        chart = Chart("Slowdown", "flow size in bytes", "slowdown", lines, x_is_log=True)
        parts = [page.figure(chart, caption, _SIZE_COLUMNS, _size_rows(groups))]
    return [page.Section("Slowdown by flow size", parts)]


def _setting_rows(scenario: FabricScenario) -> list[list[page.Cell]]:
    def text(name: str, value: object) -> str:
        if isinstance(value, Mapping):
            return "; ".join(f"{gbps}: {described(ecn)}" for gbps, ecn in value.items())
        if isinstance(value, int) and name.endswith("_bytes"):
            return str(format_bytes(value))
        return ",".join(value) if isinstance(value, tuple) else str(value)

    def described(settings: Any) -> str:
        texts = {
            each.name: text(each.name, getattr(settings, each.name)) for each in fields(settings)
        }
        return ", ".join(f"{name} {value or 'none'}" for name, value in texts.items())

    network, cables = scenario.network, scenario.topology.cables
    kinds = Counter(f"{c.rate_bps / 1e9:g} Gb/s and {c.delay_ns:,} ns" for c in cables)
    rows = {
        "run": described(scenario.run),
        "topology": f"{len(network.ports_of):,} hosts, {len(network.switches):,} switches",
        "links": "; ".join(f"{count:,} of {kind}" for kind, count in kinds.most_common(8)),
        "switch": described(network.settings),
        "nic": described(scenario.nic),
        "failures": "; ".join(map(described, scenario.failures[:_PORTS_IN_A_PAGE])),
    }
    return [[name, page.Text(value)] for name, value in rows.items() if value]


def as_page(run: FabricRun, called: Run | None = None) -> str:
    """Return the HTML report."""
    figures, span_ps = run.figures(), run.network.now_ps - run.first_start_ps
    told = [page.fault(each.name.replace("_", " "), each.text) for each in findings(run)]
    told = told or [page.paragraph("No fault was found.")]
    told += map(page.note, run.scenario.flows.notes)
    headlines = page.facts(figure_rows({name: figures[name] for name in _HEADLINES}))
    settings = page.table(["section", "values"], _setting_rows(run.scenario))
    sections = [
        page.Section("Findings", [*told, headlines]),
        page.Section("Topology", [topology_figure(run.network, span_ps)]),
        *_slowdown_sections(run),
        page.Section("In virtual time", [page.charts(_charts(run))]),
        page.Section("Settings", [settings]),
        *page.run_section(called or Run()),
        page.Section("Figures", [page.table(["figure", "value"], figure_rows(figures))]),
        page.Section("Ports", [_long_table(_PORT_COLUMNS, _port_rows(run, _PORTS_IN_A_PAGE))]),
    ]
    if rows := _flow_rows(run, _PORTS_IN_A_PAGE):
        sections.append(page.Section("The slowest flows", [_long_table(_FLOW_COLUMNS, rows)]))
    return page.page(f"Fabric: {run.scenario.title}", sections)


def _long_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    first, rest = rows[:_FLOWS_IN_A_TERMINAL], rows[_FLOWS_IN_A_TERMINAL:]
    more = page.folded(f"{len(rest)} more", page.table(columns, rest)) if rest else ""
    return page.table(columns, first) + more
