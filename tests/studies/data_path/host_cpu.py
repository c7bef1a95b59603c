"""``host-cpu``: processor time of the host that retrieves, against the client of Redis."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial

from kvlane_tools.bench.peers.interface import turn
from kvlane_tools.bench.report import Better, Goal, Report
from kvlane_tools.bench.rounds import Measure, Progress, alternate, cpu_seconds_per_gb
from tests.studies.data_path.lookup import against_best
from tests.studies.data_path.transfer import OURS, Size, StoreTurns, open_host
from tests.studies.peers.redis import REDIS
from tests.studies.peers.registry import PeerLoad, start_stores

NAME = "host-cpu"
GOAL = Goal(0.15, Better.LOWER)
SIZE = Size()


def run(rounds: int, progress: Progress, link: str, size: Size = SIZE) -> Report:
    """Run the benchmark."""
    report = Report()
    with ExitStack() as undo:
        host = open_host(link, size, undo)
        batches = host.stored_keys(size.stored)
        sides: dict[str, Measure] = {
            OURS: lambda: cpu_seconds_per_gb(lambda: host.retrieve(batches, size.repeat))
        }
        for store in start_stores(PeerLoad(size.block_bytes, size.depth), undo, report, (REDIS,)):
            sides[store.name] = turn(
                store, partial(cpu_seconds_per_gb, StoreTurns(store, size).get)
            )
        values = alternate(rounds, sides, progress, report)
    report.results += against_best(f"{NAME}-{link}", "CPU s/GB", values, [REDIS], GOAL)
    return report
