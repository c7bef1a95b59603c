"""Snapshots of an agent's namespaces and tiers, for its status and metrics."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from dpu_agent.base.interface import NamespaceStats
from dpu_agent.telemetry.metrics.figures import (
    NvmeFigures,
    StoreFigures,
    TierBelowFigures,
)
from dpu_agent.tenants.traffic import TenantRows, traffic_of
from dpu_agent.tiers.memory.memory_below import MemoryBelow
from dpu_agent.tiers.ssd.nvme import NvmeTier
from kvlane.namespace import Namespace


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
