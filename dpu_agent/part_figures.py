"""Snapshots of an agent's lanes and tiers, for its metrics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import numpy as np

from dpu_agent.lane import Lane
from dpu_agent.metrics.figures import DataFigures, NvmeFigures, StoreFigures, TierBelowFigures
from dpu_agent.tiers.memory_below import MemoryBelow
from dpu_agent.tiers.nvme import NvmeTier


def figures_of_lanes(lanes: Sequence[Lane]) -> DataFigures:
    """The sums of all lanes' counters."""
    commands: Counter[str] = Counter()
    nic_counters: Counter[str] = Counter()
    for lane in lanes:
        commands.update(lane.server.executed)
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


def counts_of(lane: Lane) -> tuple[dict[str, int], dict[str, int]]:
    """Commands by opcode and counters of the port; call this in the lane's worker."""
    return lane.server.executed, lane.device.counters()


def figures_of_lower(tier: MemoryBelow | NvmeTier) -> TierBelowFigures:
    """The counters that every lower tier has."""
    return TierBelowFigures(StoreFigures.of(tier.store), tier.moves, tier.guesses)


def figures_of_nvme(tier: NvmeTier) -> NvmeFigures:
    """The counters of the files."""
    below = figures_of_lower(tier)
    return NvmeFigures(
        below, tier.compression, tier.usage(), tier.evicted_persistent, tier.parity_figures()
    )
