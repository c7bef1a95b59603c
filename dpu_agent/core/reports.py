"""Snapshots of an agent, for its status and its metrics."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from dpu_agent.base.conditions import Conditions
from dpu_agent.base.hit_rate import REPLAY, are_replays
from dpu_agent.base.interface import AgentStats, NamespaceStats, NamespaceTraffic
from dpu_agent.core.lanes import Lanes
from dpu_agent.core.load_meter import LoadMeter
from dpu_agent.core.refused_commands import RefusedCommands
from dpu_agent.core.session_transports import SessionTransports
from dpu_agent.core.sessions import SessionTable
from dpu_agent.data.blocks import Blocks
from dpu_agent.data.fairness.shares import Fairness
from dpu_agent.offload.custom_steps import CustomSteps
from dpu_agent.security.guard import Guard
from dpu_agent.telemetry.metrics.core_counters import CORE_COUNTERS
from dpu_agent.telemetry.metrics.figures import (
    AgentFigures,
    NvmeFigures,
    StoreFigures,
    TierBelowFigures,
)
from dpu_agent.tenants.table import Tenants
from dpu_agent.tenants.traffic import TenantRows, traffic_of
from dpu_agent.tiers.lower_tiers import LowerTiers
from dpu_agent.tiers.memory.memory_below import MemoryBelow
from dpu_agent.tiers.ssd.nvme import NvmeTier
from kvlane.base.seams import Clock

_OF_TOOLS = "kvlane-bench", "kvlane-doctor"
"""Namespaces that a status lists only while they have sessions."""


@dataclass(kw_only=True, eq=False)
class Reports:
    """Reads the agent's parts, and changes none."""

    boot_id: bytes
    device_name: Callable[[], str]
    clock: Clock
    blocks: Blocks
    lower: LowerTiers | None
    lanes: Lanes
    load: LoadMeter
    sessions: SessionTable
    transports: SessionTransports
    refused: RefusedCommands
    rows: TenantRows
    guard: Guard
    fairness: Fairness | None
    conditions: Conditions
    customs: CustomSteps

    def __post_init__(self) -> None:
        self._started_at = self.clock()
        self.tenants = Tenants({})
        """Those of the settings."""
        self.drops = Counter[str]()
        """The engines' reports of blocks that they have not saved."""
        self.status_sources: list[Callable[[AgentStats], Awaitable[None]]] = []
        """The features, each of which adds its figures to a status."""

    async def stats(self) -> AgentStats:
        """Return the statistics; the store's counters in them are consistent."""
        commands = await self.lanes.executed()
        counters = await self.lanes.nic_counters()
        # The tiers' counters wait for the log's lock.
        counters.update(await asyncio.to_thread(self.counters) if self.lower else self.counters())
        words = self.lanes.tenant_counts()
        traffic = self.rows.traffic(words)
        stats = AgentStats(
            uptime_ms=(self.clock() - self._started_at) // 1_000_000,
            sessions=len(self.sessions),
            max_sessions=self.sessions.max_sessions,
            draining=self.sessions.draining,
            store=self.blocks.store.stats(),
            namespaces=[
                NamespaceStats(namespace, sessions, traffic.get(namespace.name))
                for namespace, sessions in self.sessions.namespaces()
                if sessions or namespace.name.rpartition("/")[2] not in _OF_TOOLS
            ],
            traffic=traffic_of(words),
            commands=dict(commands),
            device_counters=dict(counters),
            starting=[] if self.conditions.has_reading else ["conditions"],
            conditions=self.conditions.present,
            tenants=self.tenants.stats(
                self.blocks.stores, self.fairness, traffic, self.refused.by_tenant()
            ),
            transports=self.transports.uses(),
            hosts=self.transports.hosts(),
            trouble_counters=[name for group in CORE_COUNTERS for name in group.troubles()],
        )
        for add_to in self.status_sources:
            await add_to(stats)
        return stats

    def counters(self) -> dict[str, int]:
        """Return the counters of tiers, offload, security and fairness. Any thread may call."""
        counters = self.lower.counters() if self.lower is not None else {}
        offloaded = self.lanes.offload_counts()
        counters |= {f"offload_{name}": count for name, count in offloaded.items()}
        counters |= self.guard.counters()
        if self.fairness is not None:
            counters |= self.fairness.counters()
        counters["refused_sessions"] = self.guard.refused_sessions.count
        return counters | self.refused.counters() | self.drops

    def figures(self) -> AgentFigures:
        """Return a snapshot for metrics. Call it before the agent stops, and not on its loop."""
        memory = self.lower.memory if self.lower is not None else None
        nvme = self.lower.nvme if self.lower is not None else None
        tenants, data = self.rows.names(), self.lanes.figures()
        steps, refused = self.customs.by_name.values(), self.refused.by_tenant()
        return AgentFigures(
            boot_id=self.boot_id,
            device=self.device_name(),
            uptime_ns=self.clock() - self._started_at,
            sessions=len(self.sessions),
            draining=self.sessions.draining,
            tenants=tenants,
            data=data,
            counters=self.counters(),
            conditions=tuple(self.conditions.present),
            certificate_expires=self.guard.tls.files.expires if self.guard.tls else None,
            reached=StoreFigures.of(self.blocks.store),
            memory=_figures_of_lower(memory) if memory is not None else None,
            nvme=_figures_of_nvme(nvme) if nvme is not None else None,
            evicted_ages=self.load.evicted_ages(),
            saved_tokens=self.rows.saved_tokens(data.tenants),
            refused_commands={name: refused.get(name, 0) for name in self.tenants.entries},
            step_calls={(e.name, outcome): n for e in steps for outcome, n in e.calls.items()},
            step_ns={each.name: each.spent_ns for each in steps},
            transports=Counter(
                (self.rows.label_of(who.namespace), who.transport or "nvme")
                for who in list(self.guard.sessions.values())
            ),
        )

    def headline(self) -> tuple[NamespaceTraffic, bool]:
        """Return the traffic that totals show, and whether it is replays'. Any thread may call."""
        words, names = self.lanes.tenant_counts(), self.rows.names()
        of_replays = are_replays(name for row, name in names.items() if words[row].any())
        rows = [row for row, name in names.items() if name.startswith(REPLAY) == of_replays]
        return traffic_of(words[rows]), of_replays

    def includes(self, namespace: str) -> bool:
        """Whether totals and predictions include a namespace: a replay only until others come."""
        if not namespace.startswith(REPLAY):
            return True
        traffic, of_replays = self.headline()
        return of_replays or traffic == NamespaceTraffic()


def _figures_of_lower(tier: MemoryBelow | NvmeTier) -> TierBelowFigures:
    return TierBelowFigures(StoreFigures.of(tier.store), tier.moves, tier.guesses)


def _figures_of_nvme(tier: NvmeTier) -> NvmeFigures:
    return NvmeFigures(_figures_of_lower(tier), tier.compression, tier.usage())
