"""The one list of the agent's features, and the catalogue of metrics that follows from it."""

from __future__ import annotations

from pkgutil import resolve_name

from dpu_agent.config import AgentConfig
from dpu_agent.core.feature import Feature
from dpu_agent.telemetry.metrics.catalogue import sections_with

FEATURES: list[type[Feature]] = [
    resolve_name(name)
    for name in (
        "dpu_agent.conversations.feature:Conversations",
        "dpu_agent.upkeep.scrub.feature:Scrubbing",
        "dpu_agent.upkeep.traffic.feature:Traffic",
        "dpu_agent.upkeep.bench.feature:Bench",
        "dpu_agent.upkeep.clearing.feature:Clearing",
        "dpu_agent.nvmeof.values.feature:NvmeValues",
        "dpu_agent.upkeep.isolation.feature:Isolation",
        "dpu_agent.upkeep.expiry.feature:Expiry",
        "dpu_agent.backup.feature:Backups",
        "dpu_agent.upkeep.recoding.feature:Recoding",
        "dpu_agent.cluster.feature:Cluster",
        "dpu_agent.nvmeof.feature:Nvmeof",
    )
]
"""In the order of the start. NVMe hosts come last, because a member may withhold its blocks."""

SECTIONS = sections_with(feature.COUNTERS for feature in FEATURES)
CATALOGUE = tuple(metric for section in SECTIONS.values() for metric in section)


def features_of(config: AgentConfig) -> list[type[Feature]]:
    """Return the features that these settings turn on."""
    return [feature for feature in FEATURES if feature.is_on(config)]
