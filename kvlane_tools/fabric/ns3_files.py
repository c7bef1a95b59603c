"""Reads the topologies, flows and size distributions of HPCC's and SimAI's ns-3.

A file begins with its counts, and has one entry on each line. As in ns-3, whatever follows the
counted entries is ignored. So are empty lines, lines that begin with #, and words behind an entry.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from decimal import Decimal
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from emulator.fabric.network import Cable
from emulator.fabric.state import PS_PER_S
from emulator.wire.frames import PRIORITIES
from kvlane import limits
from kvlane.base.text.saved_files import UnreadableFileError, cause_of, read_text
from kvlane.errors import ConfigError
from kvlane_tools.fabric.topologies import MOST_DELAY_NS, MOST_GBPS, Topology

_NUMBER = r"((?:\d{1,15}(?:\.\d{0,30})?|\.\d{1,30})(?:[eE][-+]?\d{1,2})?)"
_AMOUNT = re.compile(_NUMBER + r"([A-Za-z/]*)", re.ASCII)
_PREFIXES = {"": 1, "k": 10**3, "K": 10**3, "M": 10**6, "G": 10**9}
_BPS = {
    prefix + unit: factor * bits
    for prefix, factor in _PREFIXES.items()
    for unit, bits in {"bps": 1, "b/s": 1, "Bps": 8, "B/s": 8}.items()
}
_PS = {"s": 10**12, "ms": 10**9, "us": 10**6, "ns": 10**3, "ps": 1}
_NO_UNIT = {"": 1}
_LATEST_START_S = 1000


class FabricFileError(ConfigError):
    """A mistake in one of these files. The message begins with the file and the line."""


class ListedFlow(NamedTuple):
    """One line of a flow file. Hosts are the nodes' numbers."""

    line: int
    source: int
    target: int
    priority: int
    nbytes: int
    start_ps: int


class _Lines:
    """The words of each line that has some. ``error`` names the line that was taken last."""

    def __init__(self, path: Path) -> None:
        try:
            text = read_text(path, limits.MAX_FABRIC_FILE_BYTES)
        except (OSError, UnreadableFileError, ValueError) as error:
            raise FabricFileError(f"{path}: {cause_of(error)}; name another file") from error
        numbered = ((n, line.split()) for n, line in enumerate(text.split("\n"), 1))
        self._rest = ((n, words) for n, words in numbered if words and words[0][0] != "#")
        self._path, self.number = path, 1

    def error(self, text: str, line: int = 0) -> FabricFileError:
        return FabricFileError(f"{self._path}: line {line or self.number}: {text}")

    def entry(self) -> list[str]:
        """Return the next line, or nothing at the end or at a line of prose."""
        self.number, words = next(self._rest, (self.number, []))
        return words if words and re.match(r"[-+.]?\d", words[0], re.ASCII) else []

    def counted(self, count: int, counted_at: int, what: str, layout: str) -> Iterator[list[str]]:
        """Yield so many entries, each with a word for each column of ``layout``."""
        width = layout.count(",") + 1
        for found in range(count):
            if not (words := self.entry()):
                raise self.error(
                    f"it counts {count:,} {what}, and the list ends at line {self.number} after "
                    f"{found:,}; correct the count",
                    counted_at,
                )
            if len(words) < width:
                raise self.error(f"it has {len(words)} of {width} values; write {layout}")
            yield words[:width]

    def surplus(self, counted_at: int, what: str) -> list[str]:
        """Return a note if more entries follow the counted ones."""
        text = f"the {what} from here on are ignored, because line {counted_at} does not count them"
        return [str(self.error(text))] if self.entry() else []

    def whole(self, word: str, what: str, least: int, most: int) -> int:
        if not (re.fullmatch("[0-9]{1,18}", word) and least <= int(word) <= most):
            raise self.error(f"{what} is {word[:40]!r}; write a number of {least:,} to {most:,}")
        return int(word)

    def amount(self, word: str, units: dict[str, int], what: str, example: str) -> Decimal:
        if not (found := _AMOUNT.fullmatch(word)) or found[2] not in units:
            raise self.error(f"{what} is {word[:40]!r}; write one such as {example}")
        return Decimal(found[1]) * units[found[2]]


def read_topology(path: Path) -> Topology:
    """Read HPCC's or SimAI's format. Node 7 is called h7, or s7 if it is a switch."""
    lines = _Lines(path)
    nodes, switch_count, link_count = _counts_of_topology(lines)
    counted_at, listed = lines.number, list(takewhile(str.isdecimal, lines.entry()))
    switches = {lines.whole(word, "a switch", 0, nodes - 1) for word in listed}
    if len(switches) != switch_count:
        raise lines.error(
            f"it lists {len(switches):,} switches, and line {counted_at} counts {switch_count:,}; "
            f"correct one of them"
        )
    cables, hosts = [], set[int]()
    for words in lines.counted(link_count, counted_at, "links", "node, node, rate, delay, loss"):
        ends = [lines.whole(word, "a node", 0, nodes - 1) for word in words[:2]]
        if ends[0] == ends[1] or switches.isdisjoint(ends):
            raise lines.error("the link joins no switch to another node; correct its nodes")
        hosts.update(set(ends) - switches)
        a, b = (f"s{node}" if node in switches else f"h{node}" for node in ends)
        cables.append(Cable(a, b, *_link_values(lines, *words[2:])))
    notes = lines.surplus(counted_at, "links")
    return Topology([f"h{n}" for n in sorted(hosts)], cables, notes, [path])


def _counts_of_topology(lines: _Lines) -> tuple[int, int, int]:
    """SimAI has nodes, GPUs of a server, NVSwitches, other switches and links."""
    counts = list(takewhile(str.isdecimal, lines.entry()))
    if len(counts) not in (3, 5):
        raise lines.error(
            "it lacks the counts of a topology; write those of nodes, switches and links, or "
            "SimAI's five"
        )
    most_switches = limits.MAX_FABRIC_SWITCHES
    nodes = lines.whole(counts[0], "the count of nodes", 3, limits.MAX_FABRIC_HOSTS + most_switches)
    kinds = counts[1:2] if len(counts) == 3 else counts[2:4]
    switches = sum(lines.whole(each, "the count of switches", 0, most_switches) for each in kinds)
    if not switches:
        raise lines.error("it counts no switch; add one")
    return (
        nodes,
        switches,
        lines.whole(counts[-1], "the count of links", 2, limits.MAX_FABRIC_CABLES),
    )


def _link_values(lines: _Lines, rate: str, delay: str, loss: str) -> tuple[int, int, float]:
    rate_bps = round(lines.amount(rate, _BPS, "the rate", "100Gbps"))
    delay_ns = round(lines.amount(delay, _PS, "the delay", "0.001ms") / _PS["ns"])
    lost_part = float(lines.amount(loss, _NO_UNIT, "the error rate", "0"))
    if not 10**6 <= rate_bps <= MOST_GBPS * 10**9:
        raise lines.error(f"the rate is {rate}; write one of 1Mbps to {MOST_GBPS}Gbps")
    if delay_ns > MOST_DELAY_NS or lost_part > 1:
        raise lines.error("its delay exceeds 1ms, or its error rate 1; lower it")
    return rate_bps, delay_ns, lost_part


def read_flows(path: Path) -> tuple[list[ListedFlow], list[str]]:
    """Return the flows, and notes on what is ignored. Their port numbers have no meaning here."""
    lines, flows = _Lines(path), []
    counts = list(takewhile(str.isdecimal, lines.entry()))
    if len(counts) != 1:
        raise lines.error("it lacks the count of flows; begin the file with that number alone")
    count = lines.whole(counts[0], "the count of flows", 1, limits.MAX_FABRIC_FLOWS)
    layout, counted_at = "source, target, priority, port, bytes, start in seconds", lines.number
    for source, target, priority, _, size, start in lines.counted(
        count, counted_at, "flows", layout
    ):
        host, peer = (lines.whole(each, "a node", 0, 10**6) for each in (source, target))
        queue = lines.whole(priority, "the priority", 0, PRIORITIES - 1)
        nbytes = lines.whole(size, "the size", 1, limits.MAX_FLOW_BYTES)
        if (start_s := lines.amount(start, _NO_UNIT, "the start", "2.0001")) > _LATEST_START_S:
            raise lines.error(f"it starts after {_LATEST_START_S:,} s; write the start in seconds")
        flows.append(ListedFlow(lines.number, host, peer, queue, nbytes, round(start_s * PS_PER_S)))
    return flows, lines.surplus(counted_at, "flows")


def read_sizes(path: Path) -> list[tuple[float, float]]:
    """Return the points of a distribution: a size, and the part of all flows up to that size."""
    lines, points, last_at = _Lines(path), list[tuple[float, float]](), 1
    while words := lines.entry():
        if len(words) < 2 or (words[2:] and _AMOUNT.fullmatch(words[2])):
            raise lines.error("it is no point of a distribution; write bytes and a percentage")
        nbytes = float(lines.amount(words[0], _NO_UNIT, "the size", "10000"))
        share, last_at = float(lines.amount(words[1], _NO_UNIT, "the share", "15")), lines.number
        if points and (nbytes < points[-1][0] or share < points[-1][1]):
            raise lines.error("its size or percentage falls; sort the lines")
        if nbytes > limits.MAX_FLOW_BYTES:
            raise lines.error(f"its size exceeds {limits.MAX_FLOW_BYTES:,} bytes; lower it")
        points.append((nbytes, share))
    if not points or points[-1][1] not in (1, 100) or points[-1][0] < 1:
        raise lines.error("the distribution does not end at 100 or 1; complete it", last_at)
    return [(nbytes, share / points[-1][1]) for nbytes, share in points]
