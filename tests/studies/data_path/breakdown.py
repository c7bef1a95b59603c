"""``breakdown``: the time of each stage of a one-block Retrieve, over each link.

Both ends timestamp their requests and completions (see ``stamps``). Calls run back to back. An end
that waits longer than its ``spin_us`` still sleeps; its wake-up time counts towards the stage in
which it notices the message.
"""

from __future__ import annotations

import itertools
import json
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from rich.table import Table

import host_driver
from kvlane.errors import KvlaneError
from kvlane.transport.verbs.enums import WcOpcode, WrOpcode
from kvlane_tools.bench.report import markdown_table
from kvlane_tools.bench.rounds import Progress
from kvlane_tools.bench.workload import LINKS, MIB, BenchHost
from kvlane_tools.report.terminal import terminal_text
from tests.studies.data_path.stamps import (
    LOG_OPTION,
    NAME,
    Moment,
    StampLog,
    completed,
    posted,
    stamped_backend,
    start_stamped_agent,
)

BREAKDOWN = "breakdown"
_WARM_UP_CALLS = 20
_HEADS = ("link", "stage", "us", "percent")

STAGES = (
    "driver: Python, capsule formed",
    "driver: capsule posted",
    "capsule on its way, agent notices",
    "agent: look-up, pin, requests formed",
    "payload moved: WRITE posted to completed",
    "agent: checks, response formed",
    "response on its way, driver notices",
    "driver: wake-up, Python",
)


@dataclass(frozen=True, slots=True)
class BreakdownSize:
    """The size of the workload."""

    block_bytes: int = MIB
    stored: int = 64
    calls: int = 50
    """Calls per round."""


SIZE = BreakdownSize()


@dataclass(frozen=True, slots=True)
class Stage:
    """The median time of one stage over all calls."""

    link: str
    name: str
    microseconds: float
    share: float
    """This stage's fraction of the sum of all stages."""


@dataclass(slots=True)
class Breakdown:
    """The stages, in order, of each link."""

    stages: list[Stage] = field(default_factory=list)
    totals_us: dict[str, float] = field(default_factory=dict)
    """By link: the median of whole calls, which differs a little from the sum of medians."""

    def as_json(self) -> str:
        """Format as one JSON object."""
        stages = [asdict(stage) for stage in self.stages]
        return json.dumps({"stages": stages, "totals_us": self.totals_us})

    def as_markdown(self) -> str:
        """Format as a Markdown table."""
        return markdown_table(_HEADS, self._rows())

    def as_text(self) -> str:
        """Format as a table for a terminal."""
        table = Table(title="one Retrieve")
        for heading in _HEADS:
            table.add_column(heading, justify="right" if heading in _HEADS[2:] else "left")
        for row in self._rows():
            table.add_row(*row)
        return terminal_text(table)

    def _rows(self) -> list[tuple[str, ...]]:
        rows: list[tuple[str, ...]] = []
        for link, total_us in self.totals_us.items():
            rows += [
                (link, stage.name, f"{stage.microseconds:.1f}", f"{stage.share:.1%}")
                for stage in self.stages
                if stage.link == link
            ]
            rows.append((link, "whole call", f"{total_us:.1f}", ""))
        return rows


def run(rounds: int, progress: Progress, size: BreakdownSize = SIZE) -> Breakdown:
    """Run the benchmark."""
    result = Breakdown()
    for link in LINKS:
        progress(f"{BREAKDOWN} over {link}")
        calls_ns = np.array(_calls(link, rounds, size))
        medians = [float(value) / 1000 for value in np.median(calls_ns, axis=0)]
        result.totals_us[link] = float(np.median(calls_ns.sum(axis=1))) / 1000
        for name, us in zip(STAGES, medians, strict=True):
            result.stages.append(Stage(link, name, us, us / sum(medians)))
    return result


def _calls(link: str, rounds: int, size: BreakdownSize) -> list[list[int]]:
    """Return the nanoseconds of every stage, for each call."""
    with ExitStack() as undo:
        undo.enter_context(stamped_backend())
        folder = Path(undo.enter_context(tempfile.TemporaryDirectory(prefix="kvlane-stamps-")))
        ours, theirs = folder / "driver", folder / "agent"
        control = start_stamped_agent(link, theirs, 2 * size.stored, size.block_bytes, undo)
        config = host_driver.DriverConfig(
            verbs=NAME, device_options={"link": link, LOG_OPTION: str(ours)}
        )
        with host_driver.connect_sync(control, config=config) as dpu:
            spans = _retrieve_singly(BenchHost(dpu, size.block_bytes, 1), rounds, size)
        # Read the logs last: the agent stamps a response after the host may have received it.
        logs = [StampLog(path).stamps for path in (ours, theirs)]
    return [stage_times(span, *(_within(log, span) for log in logs)) for span in spans]


def _retrieve_singly(host: BenchHost, rounds: int, size: BreakdownSize) -> list[Moment]:
    """Retrieve one block at a time; return the start and end of each call."""
    host.store(host.new_keys(size.stored))
    batches = host.stored_keys(size.stored)
    spans = []
    for number in range(_WARM_UP_CALLS + rounds * size.calls):
        keys = batches[number % len(batches)]
        begin_ns = time.monotonic_ns()
        host.retrieve([keys], 1)
        spans.append(Moment(begin_ns, time.monotonic_ns()))
    return spans[_WARM_UP_CALLS:]


def _within(stamps: np.ndarray[Any, Any], span: Moment) -> np.ndarray[Any, Any]:
    """The stamps of calls that began in a span."""
    return stamps[(stamps["begin_ns"] >= span.begin_ns) & (stamps["begin_ns"] < span.end_ns)]


def stage_times(
    span: Moment, driver: np.ndarray[Any, Any], agent: np.ndarray[Any, Any]
) -> list[int]:
    """Return the nanoseconds of each stage of one call; a missing stamp raises ``KvlaneError``."""
    sent = _first("posted its command", posted(driver, WrOpcode.SEND))
    arrived = _first("got the command", completed(agent, WcOpcode.RECV))
    writes = _first("posted a WRITE", posted(agent, WrOpcode.RDMA_WRITE))
    written = _first("completed a WRITE", completed(agent, WcOpcode.RDMA_WRITE)[-1:])
    answer = _first("posted its response", posted(agent, WrOpcode.SEND)[-1:])
    answered = _first("got the response", completed(driver, WcOpcode.RECV)[-1:])
    moments = [
        span.begin_ns,
        sent.begin_ns,
        sent.end_ns,
        arrived.end_ns,
        writes.begin_ns,
        written.end_ns,
        answer.begin_ns,
        answered.end_ns,
        span.end_ns,
    ]
    # A stage counts as 0 if its message arrived before the posting call returned.
    in_order = list(itertools.accumulate(moments, max))
    return [later - earlier for earlier, later in itertools.pairwise(in_order)]


def _first(what: str, moments: Sequence[Moment]) -> Moment:
    if not moments:
        raise KvlaneError(f"breakdown: a call was answered, but no end {what}")
    return moments[0]
