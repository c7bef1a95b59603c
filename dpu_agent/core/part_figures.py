"""Snapshots of an agent's lanes and tiers, for its metrics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from dpu_agent.base.interface import NamespaceStats
from dpu_agent.core.lane import Lane
from dpu_agent.telemetry.metrics.figures import (
    DataFigures,
    NvmeFigures,
    StoreFigures,
    TierBelowFigures,
)
from dpu_agent.tenants.traffic import TenantRows, traffic_of
from dpu_agent.tiers.memory.memory_below import MemoryBelow
from dpu_agent.tiers.ssd.nvme import NvmeTier
from kvlane.namespace import Namespace
from kvlane.verbs.health import WatchedDevice


def figures_of_lanes(lanes: Sequence[Lane]) -> DataFigures:
    """The sums of all lanes' counters."""
    commands: Counter[str] = Counter()
    nic_counters: Counter[str] = Counter()
    for lane in lanes:
        commands.update(lane.server.executed)
    for lane in one_for_each_port(lanes):
        nic_counters.update(lane.nic_counters())
    return DataFigures(
        commands=commands,
        latencies=np.sum([lane.server.counts.latencies for lane in lanes], axis=0),
        tenants=np.sum([lane.server.counts.tenants for lane in lanes], axis=0),
        in_flight=sum(lane.server.in_flight for lane in lanes),
        unread=sum(lane.server.unread for lane in lanes),
        nic_counters=nic_counters,
        busy_ns=[lane.server.busy_ns for lane in lanes],
    )


def one_for_each_port(lanes: Sequence[Lane]) -> list[Lane]:
    """Return one lane for each RDMA port, since its lanes all read the same counters."""
    by_port = {
        lane.device.port_name if isinstance(lane.device, WatchedDevice) else lane: lane
        for lane in lanes
    }
    return list(by_port.values())


def executed_by(lane: Lane) -> dict[str, int]:
    """Commands by opcode; call this in the lane's worker."""
    return lane.server.executed


def offload_counts(lanes: Sequence[Lane], own: Mapping[str, int]) -> Counter[str]:
    """The sums of the agent's and all lanes' counters of offload."""
    copies = (lane.offload.counts for lane in lanes if lane.offload)
    return sum(copies, Counter(dict(own)))


def namespace_stats(
    namespaces: Iterable[tuple[Namespace, int]], rows: TenantRows, words: Any
) -> list[NamespaceStats]:
    """Each namespace's sessions, and its traffic if it has a row in ``words``."""
    stats = []
    for namespace, sessions in namespaces:
        row = rows.own_row_of(namespace.name)
        traffic = None if row is None else traffic_of(words[row])
        stats.append(NamespaceStats(namespace, sessions, traffic))
    return stats


def figures_of_lower(tier: MemoryBelow | NvmeTier) -> TierBelowFigures:
    """The counters that every lower tier has."""
    return TierBelowFigures(StoreFigures.of(tier.store), tier.moves, tier.guesses)


def figures_of_nvme(tier: NvmeTier) -> NvmeFigures:
    """The counters of the files."""
    return NvmeFigures(figures_of_lower(tier), tier.compression, tier.usage())
