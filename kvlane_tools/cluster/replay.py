"""A workload over several agents in turn, with faults on the way and every byte verified."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field

import numpy as np
from rich.table import Table

import host_driver
from dpu_agent.base.report.line_chart import Chart, Line
from kvlane.limits import KEY_BYTES
from kvlane_tools.cluster.local import LocalAgent
from kvlane_tools.replay.payload import fill, verify
from kvlane_tools.replay.workload import Workload

BLOCK_BYTES = 4096
DEADLINE_MS = 3000
"""The deadline of hosts: that of the engines' integrations."""
PARTS = 20


@dataclass
class Part:
    """The figures of one twentieth of a replay."""

    event: str = ""
    end_s: float = 0.0
    blocks: int = 0
    hits: int = 0
    hits_alone: int = 0
    """Hits that agents without a cluster would have had, with endless room."""
    hits_at_best: int = 0
    """Hits of one agent that never fails, with endless room."""
    wrong: int = 0
    calls_ms: list[float] = field(default_factory=list)

    def rates(self) -> list[float]:
        """The three hit rates in percent."""
        counts = (self.hits, self.hits_alone, self.hits_at_best)
        return [100 * count / max(self.blocks, 1) for count in counts]

    def latencies_ms(self) -> list[float]:
        """Median, p99 and longest time of a call."""
        return [float(each) for each in np.percentile(self.calls_ms or [0], (50, 99, 100))]


class ClusterReplay:
    """One host for each agent. Requests go round, so that most hits are on another agent."""

    def __init__(self, agents: Sequence[LocalAgent], undo: ExitStack) -> None:
        config = host_driver.DriverConfig(operation_timeout_ms=DEADLINE_MS, staging_bytes=8 << 20)
        self.hosts = {
            agent: undo.enter_context(host_driver.connect_sync(agent.control, config=config))
            for agent in agents
        }
        self._seen_by: dict[LocalAgent, set[int]] = {agent: set() for agent in agents}
        self._seen: set[int] = set()
        self.parts: list[Part] = []

    def retire(self, agent: LocalAgent) -> None:
        """Send no more requests to an agent, as a load balancer would."""
        self.hosts.pop(agent).close()

    def run(
        self, workload: Workload, seconds: float, events: Mapping[int, Callable[[], str]]
    ) -> None:
        """Replay evenly over at least ``seconds``; each event happens before its part."""
        begin_s, total = time.monotonic(), workload.total
        numbered = enumerate(workload.requests())
        for index, requests in itertools.groupby(numbered, lambda each: each[0] * PARTS // total):
            self.parts.append(part := Part(events[index]() if index in events else ""))
            for number, request in requests:
                time.sleep(max(0, begin_s + seconds * number / total - time.monotonic()))
                if request.block_ids:
                    self._serve(list(self.hosts)[number % len(self.hosts)], request.block_ids, part)
            part.end_s = time.monotonic() - begin_s

    def _serve(self, agent: LocalAgent, names: Sequence[int], part: Part) -> None:
        dpu = self.hosts[agent]
        keys = (
            np.array(names, np.uint64).repeat(KEY_BYTES // 8).view(np.uint8).reshape(-1, KEY_BYTES)
        )
        blocks = np.zeros((len(keys), BLOCK_BYTES), np.uint8)
        found = _timed(part, lambda: dpu.match(keys))
        if found:
            came = _timed(part, lambda: dpu.retrieve(keys[:found], blocks[:found])).ok
            part.wrong += verify(blocks[:found][came], keys[:found][came]) if came.any() else 0
            found = int(np.cumprod(came).sum())
        if found < len(keys):
            fill(blocks[found:], keys[found:])
            _timed(part, lambda: dpu.store(keys[found:], blocks[found:]))
        part.blocks += len(keys)
        part.hits += found
        part.hits_alone += _prefix(names, self._seen_by[agent])
        part.hits_at_best += _prefix(names, self._seen)

    def verdict(self) -> tuple[bool, str]:
        """True when every byte and every deadline was right, and one line that says so."""
        calls_ms = [each for part in self.parts for each in part.calls_ms]
        hits, wrong = sum(p.hits for p in self.parts), sum(p.wrong for p in self.parts)
        late = sum(each > DEADLINE_MS for each in calls_ms)
        line = (
            f"{hits:,} hits, {wrong} wrong; {len(calls_ms):,} calls, {late} beyond {DEADLINE_MS} ms"
        )
        return not wrong and not late, line

    def table(self) -> Table:
        """The parts, one a row."""
        table = Table(box=None, pad_edge=False)
        for name in ("s", "hit %", "alone %", "ideal %", "median ms", "p99 ms", "max ms"):
            table.add_column(name, justify="right")
        for part in self.parts:
            figures = (part.end_s, *part.rates(), *part.latencies_ms())
            table.add_row(*(f"{figure:.1f}" for figure in figures), part.event)
        return table

    def charts(self) -> Iterator[tuple[str, Chart]]:
        """Hit rate and latency over time, by a name for their file; events label the time axis."""
        events = {a.end_s: b.event for a, b in itertools.pairwise(self.parts) if b.event}
        end_s = self.parts[-1].end_s
        labels = {0.0: "0", **events, end_s: f"{end_s:.0f} s"}
        for name, title, unit, names, values in (
            ("hits", "Hit rate", "%", ("cluster", "agents alone", "ideal"), Part.rates),
            ("latency", "Time of a call", "ms", ("median", "p99", "longest"), Part.latencies_ms),
        ):
            lines = [
                Line(each, [(part.end_s, values(part)[column]) for part in self.parts])
                for column, each in enumerate(names)
            ]
            yield name, Chart(title, "time", unit, lines, labels)


def _timed[T](part: Part, call: Callable[[], T]) -> T:
    begin_s = time.monotonic()
    result = call()
    part.calls_ms.append(1000 * (time.monotonic() - begin_s))
    return result


def _prefix(names: Sequence[int], seen: set[int]) -> int:
    """The number of leading blocks that were seen; afterwards all are."""
    length = sum(1 for _ in itertools.takewhile(seen.__contains__, names))
    seen.update(names)
    return length
