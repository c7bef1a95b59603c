"""Draws a network as SVG: hosts at the bottom, switches by their distance, links by their load."""

from __future__ import annotations

from collections import defaultdict
from statistics import fmean
from typing import NamedTuple

import numpy as np

from dpu_agent.base.report.line_chart import escape
from emulator.fabric.network import FabricNetwork
from emulator.fabric.state import PS_PER_S

_WIDTH, _MARGIN, _ROW_HEIGHT, _LETTER_WIDTH = 1120, 30, 110, 6.8
_BUSY, _PAUSED = 0.5, 0.01
"""Parts of the run."""
_MOST_NAMED = 6


class _Look(NamedTuple):
    meaning: str
    style: str


_LOOKS = (
    _Look("idle", "stroke:var(--grey);stroke-width:1;stroke-dasharray:3 3"),
    _Look("in use", "stroke:var(--grey);stroke-width:1"),
    _Look("busy for half of the run", "stroke:var(--line-0);stroke-width:2.2"),
    _Look(
        "paused for 1 % of the run", "stroke:var(--warning);stroke-width:2.6;stroke-dasharray:7 3"
    ),
    _Look("lost frames", "stroke:var(--fault);stroke-width:3.4"),
)
"""Later ones are drawn on top."""


def _neighbours(network: FabricNetwork) -> dict[str, list[str]]:
    found = defaultdict(list)
    for node, peer in zip(network.nodes, network.ports.peer.tolist(), strict=True):
        found[node].append(network.nodes[peer])
    return found


def _rows(network: FabricNetwork) -> list[list[str]]:
    """Return the nodes from the top row down. Switches that join only hosts lie below them."""
    neighbours, rows = _neighbours(network), [list(network.ports_of)]
    seen = set(rows[0])
    while row := list(dict.fromkeys(n for e in rows[-1] for n in neighbours[e] if n not in seen)):
        place = {node: at for at, node in enumerate(rows[-1])}
        middles = {node: fmean(place[n] for n in neighbours[node] if n in place) for node in row}
        rows.append(sorted(row, key=middles.__getitem__))
        seen.update(row)
    local = [node for node in rows[1] if network.ports_of.keys() >= set(neighbours[node])]
    if all(len(neighbours[host]) == 1 for host in rows[0]):
        rows[0].sort(key=lambda host: rows[1].index(neighbours[host][0]))
    elif len(local) < len(rows[1]):
        rows[:2] = local, rows[0], [node for node in rows[1] if node not in local]
    return [row for row in (*rows, [n for n in neighbours if n not in seen]) if row][::-1]


def _link(a: tuple[float, float], b: tuple[float, float], look: _Look, title: str) -> str:
    """A link within a row is an arc."""
    bend = min(abs(a[0] - b[0]) / 3, _ROW_HEIGHT * 0.9) * (a[1] == b[1])
    middle = (a[0] + b[0]) / 2, (a[1] + b[1]) / 2 - bend
    start, control, end = (f"{x:.1f},{y:.1f}" for x, y in (a, middle, b))
    way = f'd="M{start}Q{control} {end}" fill="none"'
    return f'<path {way} style="{look.style}"><title>{escape(title)}</title></path>'


def _node(name: str, x: float, y: float, room: float, *, is_host: bool) -> str:
    half, title = min(room * 0.35, 5 if is_host else 8), f"<title>{escape(name)}</title>"
    box = f'x="{x - half:.1f}" y="{y - half:.1f}" width="{2 * half:.1f}" height="{2 * half:.1f}"'
    return f'<rect {box} rx="{half * is_host:.1f}" style="fill:var(--ink)">{title}</rect>'


def _label(name: str, x: float, y: float) -> str:
    halo = "fill:var(--ink);stroke:var(--ground);stroke-width:4;paint-order:stroke"
    x = min(max(x, reach := _LETTER_WIDTH * len(name) / 2), _WIDTH - reach)
    return f'<text x="{x:.1f}" y="{y + 21:.1f}" style="{halo}">{escape(name)}</text>'


def _links(network: FabricNetwork, span_ps: int) -> list[tuple[int, float, str, str, str]]:
    """Return the look, the weight, both nodes and the title of each link, the gravest last."""
    queues, ports, found = network.settled_queues(), network.ports, []
    busy = queues.tx_bytes.sum(axis=1) * (8 * PS_PER_S / span_ps) / ports.rate_bps
    paused = queues.rx_pause_ps.max(axis=1) / span_ps
    drops = (queues.refused_frames + queues.dropped_frames).sum(axis=1) + ports.lost_frames
    looks = np.select([drops > 0, paused >= _PAUSED, busy >= _BUSY, busy > 0], [4, 3, 2, 1])
    for port, peer in enumerate(ports.peer.tolist()):
        if port < peer:
            title = "; ".join(
                f"{network.name(e)}: busy {busy[e]:.0%}, paused {paused[e]:.0%}, {drops[e]:,} drops"
                for e in (port, peer)
            )
            weight = float(sum(each[port] + each[peer] for each in (drops, paused, busy)))
            ends = network.nodes[port], network.nodes[peer]
            found.append((int(max(looks[port], looks[peer])), weight, *ends, title))
    return sorted(found)


def topology_figure(network: FabricNetwork, span_ps: int) -> str:
    """Return the picture with its legend. ``span_ps`` is the time in which there was traffic."""
    rows, links = _rows(network), _links(network, max(span_ps, 1))
    places, nodes, labels = dict[str, tuple[float, float]](), [], []
    gravest = [name for look, _, *ends, _ in links[::-1] if look > 1 for name in ends]
    for number, row in enumerate(rows):
        room, y = (_WIDTH - 2 * _MARGIN) / len(row), _ROW_HEIGHT * (number + 0.5)
        places |= {name: (_MARGIN + room * (at + 0.5), y) for at, name in enumerate(row)}
        nodes += [_node(n, *places[n], room, is_host=n in network.ports_of) for n in row]
        width = _LETTER_WIDTH * (max(map(len, row)) + 1)
        named: list[str] = []
        for name in [*[n for n in gravest if n in row][:_MOST_NAMED], row[0], row[-1], *row]:
            if all(abs(places[name][0] - places[other][0]) >= width for other in named):
                named.append(name)
        labels += [_label(name, *places[name]) for name in named]
    drawn = [_link(places[a], places[b], _LOOKS[look], title) for look, _, a, b, title in links]
    legend = (
        f'<li><svg viewBox="0 0 22 10" aria-hidden="true"><path d="M1,5h20" style="{style}"/></svg>'
        f"{escape(meaning)}</li>"
        for meaning, style in _LOOKS
    )
    return (
        f'<figure class="wide"><svg viewBox="0 0 {_WIDTH} {_ROW_HEIGHT * len(rows)}" role="img" '
        f'aria-label="The topology" font-family="sans-serif" font-size="12" text-anchor="middle">'
        f'{"".join([*drawn, *nodes, *labels])}</svg><ul class="legend">{"".join(legend)}</ul>'
        f"<figcaption>Circles are hosts, and squares switches. A link shows its graver direction; "
        f"point at it for its figures.</figcaption></figure>"
    )
