"""The benchmarks by name, in the order in which ``make bench`` runs them, and studies."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

from kvlane_tools.bench.report import Printable, Report
from kvlane_tools.bench.rounds import Progress
from tests.studies.data_path import (
    breakdown,
    charts,
    connections,
    first_start,
    host_cpu,
    idle,
    latency,
    lookup,
    moves,
    target,
    trace,
)
from tests.studies.features import cluster, conversations, lmcache_l2, nvmeof, security
from tests.studies.nic import fabric, perftest
from tests.studies.ranks import study as ranks
from tests.studies.steps import custom, offload
from tests.studies.storage import (
    durability,
    index,
    nvme,
    packing,
    policy,
    recovery,
    scale,
    ssd,
)

Run = Callable[[int, Progress, str], Report]
"""A benchmark's entry point: takes the number of rounds, a progress callback and a link."""


def _of_its_own_link(run: Callable[[int, Progress], Report]) -> Run:
    """Adapt a benchmark that takes no link argument."""
    return lambda rounds, progress, _link: run(rounds, progress)


BENCHES: Mapping[str, Run] = {
    **{move.name: _of_its_own_link(partial(moves.run, move)) for move in moves.MOVES},
    trace.NAME: _of_its_own_link(trace.run),
    "exist": lookup.run_exist,
    "match": lookup.run_match,
    latency.NAME: latency.run,
    host_cpu.NAME: host_cpu.run,
    connections.NAME: connections.run,
    idle.NAME: idle.run,
    index.NAME: index.run,
    packing.NAME: _of_its_own_link(packing.run),
    conversations.NAME: _of_its_own_link(conversations.run),
    fabric.NAME: _of_its_own_link(fabric.run),
    perftest.NAME: _of_its_own_link(perftest.run),
    policy.NAME: _of_its_own_link(policy.run),
    nvme.NAME: _of_its_own_link(nvme.run),
    ssd.NAME: _of_its_own_link(ssd.run),
    nvmeof.NAME: _of_its_own_link(nvmeof.run),
    recovery.NAME: _of_its_own_link(recovery.run),
    durability.NAME: _of_its_own_link(durability.run),
    offload.NAME: _of_its_own_link(offload.run),
    cluster.NAME: _of_its_own_link(cluster.run),
    security.NAME: security.run,
    lmcache_l2.NAME: _of_its_own_link(lmcache_l2.run),
}

STUDIES: Mapping[str, Callable[[int, Progress], Printable]] = {
    charts.NAME: charts.run,
    breakdown.BREAKDOWN: breakdown.run,
    first_start.NAME: first_start.run,
    custom.NAME: custom.run,
    ranks.NAME: ranks.run,
    scale.NAME: scale.run,
    target.NAME: target.run,
}
"""Measurements of their own kind, which ``all`` leaves out."""
