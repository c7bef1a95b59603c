"""Shows a run: in a terminal, as JSON, and as a page with charts."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from itertools import pairwise

import numpy as np

from emulator.fabric.state import PS_PER_MS
from kvlane.report import page
from kvlane.report.line_chart import Chart, Line, Points, tick_text
from kvlane.report.terminal import cell, figures_table, pairs_table, terminal_text
from kvlane.report.units import bytes_text, ms_text
from kvlane_tools.fabric.findings import findings
from kvlane_tools.fabric.playing import FabricRun

_PORT_COLUMNS = ["port", "peak queue", "drops", "marks", "XOFFs sent", "paused"]
_PORTS_IN_A_TERMINAL, _PORTS_IN_A_PAGE, _ROWS_OF_A_CHART = 6, 100, 20
_FLOW_COLUMNS, _FLOWS_IN_A_TERMINAL = ["from", "to", "time"], 10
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


def _own_flows(run: FabricRun) -> list[tuple[str, str, float | None]]:
    """Return both hosts and the time in ms of each flow of the scenario, if it has completed."""
    nodes, own = run.network.nodes, run.is_own_write
    return [
        (nodes[f.host], nodes[f.peer], float(f.end - f.start) / PS_PER_MS if is_done else None)
        for f, is_done in zip(run.flows[own], run.is_done[own], strict=True)
    ]


def _flow_rows(run: FabricRun, most: int) -> list[list[str]]:
    slowest = sorted(_own_flows(run), key=lambda flow: -(flow[2] or math.inf))[:most]
    return [[source, target, ms_text(took_ms)] for source, target, took_ms in slowest]


def as_text(run: FabricRun) -> str:
    """Return the figures, the slowest flows, the busiest ports and the findings."""
    flows = figures_table("the slowest flows", _FLOW_COLUMNS[:2], _FLOW_COLUMNS[2:])
    for row in _flow_rows(run, _FLOWS_IN_A_TERMINAL):
        flows.add_row(*map(cell, row))
    ports = figures_table("the busiest ports", _PORT_COLUMNS[:1], _PORT_COLUMNS[1:])
    for row in _port_rows(run, _PORTS_IN_A_TERMINAL):
        ports.add_row(*map(cell, row))
    told = [cell(f"{each.name.replace('_', ' ')}: {each.text}") for each in findings(run)]
    figures = pairs_table("in virtual time", figure_rows(run.figures()))
    tables = [each for each in (figures, flows, ports) if each.row_count]
    return terminal_text(*tables, *(told or [cell("No fault was found.")])).rstrip()


def as_json(run: FabricRun) -> str:
    """Return the figures, findings, flows and counters."""
    flows = [{"source": a, "target": b, "completion_ms": ms} for a, b, ms in _own_flows(run)]
    facts = {"figures": run.figures(), "findings": [each._asdict() for each in findings(run)]}
    counters = {"ports": run.network.counters(), "nics": dict(run.simulation.nic_counters())}
    return json.dumps({**facts, "flows": flows, "counters": counters}, indent=2)


def _figure(title: str, x_name: str, y_name: str, points: Points, caption: str) -> str:
    rows = [[*map(tick_text, each)] for each in points[:: len(points) // _ROWS_OF_A_CHART + 1]]
    chart = Chart(title, x_name, y_name, [Line(y_name, points)])
    return page.figure(chart, caption, [x_name, y_name], rows)


def _charts(run: FabricRun) -> Sequence[str]:
    queue = [(at / PS_PER_MS, queued) for at, queued, *_ in run.samples]
    paused = [(at / PS_PER_MS, count) for at, _, count, _ in run.samples]
    rate = [
        (b[0] / PS_PER_MS, 8e3 * (b[3] - a[3]) / (b[0] - a[0]))
        for a, b in pairwise(run.samples)
        if b[0] > a[0]
    ]
    figures = [
        _figure("Longest queue", "ms", "bytes", queue, "Among all ports of switches."),
        _figure("Paused ports", "ms", "ports", paused, "At switches and NICs."),
        _figure("Delivered data", "ms", "Gb/s", rate, "At all hosts, with repeated packets."),
    ]
    for title, times in ("Flows", run.flow_times_ms()), ("RETRIEVEs", run.retrieve_times_ms()):
        if len(times):
            points = list(enumerate(np.percentile(times, range(101)).tolist()))
            figures.append(_figure(title, "percentile", "ms", points, "Time to complete."))
    return figures


def as_page(run: FabricRun) -> str:
    """Return the HTML report."""
    figures = run.figures()
    told = [page.paragraph(each.text) for each in findings(run)]
    headlines = page.facts(figure_rows({name: figures[name] for name in _HEADLINES}))
    sections = [
        page.Section("Findings", [headlines, *(told or [page.paragraph("No fault was found.")])]),
        page.Section("In virtual time", [page.charts(_charts(run))]),
        page.Section("Figures", [page.table(["figure", "value"], figure_rows(figures))]),
        page.Section("Ports", [page.table(_PORT_COLUMNS, _port_rows(run, _PORTS_IN_A_PAGE))]),
    ]
    if rows := _flow_rows(run, _PORTS_IN_A_PAGE):
        sections.append(page.Section("The slowest flows", [page.table(_FLOW_COLUMNS, rows)]))
    return page.page(f"Fabric: {run.scenario.title}", sections)
