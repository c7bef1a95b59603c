"""Snapshots of the agent's counters, from which metrics are made."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime

from dpu_agent.base.counters import FigureGroup, Values
from dpu_agent.base.interface import StoreStats
from dpu_agent.cache.store import BlockStore, Guesses, ShareFigures
from dpu_agent.data.counting import Words
from dpu_agent.segments.requests import Usage
from dpu_agent.tiers.figures import TierFigures
from dpu_agent.tiers.ssd.compressed_medium import CompressionFigures


@dataclass(frozen=True, slots=True)
class DataFigures:
    """The data path's counters, summed over all lanes."""

    commands: Mapping[str, int]
    """Executed commands by opcode name."""
    latencies: Words
    """This array and ``tenants`` have the rows of ``LaneCounts``."""
    tenants: Words
    in_flight: int
    unread: int
    nic_counters: Mapping[str, int]
    """Empty when the lanes do not answer any more."""
    busy_ns: Sequence[int] = ()
    """The working time of each lane."""


@dataclass(frozen=True, slots=True)
class StoreFigures:
    """The counters of one tier's block store."""

    stats: StoreStats
    displaced: int
    """Blocks evicted at once for a new block; ``demoted`` counts those evicted ahead of need."""
    demoted: int
    owners: Sequence[ShareFigures] = ()
    """One entry per share and one for all other tenants; empty without shares."""

    @classmethod
    def of(cls, store: BlockStore) -> StoreFigures:
        """Take a snapshot of a store."""
        return cls(store.stats(), store.displaced_blocks, store.demoted_blocks, store.shares())


@dataclass(frozen=True, slots=True)
class TierBelowFigures:
    """The counters of a lower tier."""

    store: StoreFigures
    moves: TierFigures
    guesses: Guesses
    """The outcomes of prefetches from this tier."""


@dataclass(frozen=True, slots=True)
class NvmeFigures:
    """The counters of the nvme tier."""

    below: TierBelowFigures
    compression: CompressionFigures
    log: Usage


@dataclass(frozen=True, slots=True)
class AgentFigures:
    """A snapshot of the whole agent."""

    boot_id: bytes
    device: str
    uptime_ns: int
    sessions: int
    draining: bool
    tenants: Mapping[int, str]
    """The names of the used rows of ``data.tenants``. Rows may share a name."""
    data: DataFigures
    reached: StoreFigures
    """The top tier: hbm if the agent has it, else dram."""
    memory: TierBelowFigures | None
    """Memory below hbm."""
    nvme: NvmeFigures | None
    counters: Mapping[str, int] = field(default_factory=dict)
    """The values of ``CORE_COUNTERS``."""
    features: Mapping[FigureGroup, Values] = field(default_factory=dict)
    is_member: bool = False
    conditions: tuple[str, ...] = ()
    certificate_expires: datetime | None = None
    evicted_ages: Sequence[tuple[int, float]] = ()
    """The number of sampled evictions and the sum of their ages in seconds, from the top tier."""
    saved_tokens: Mapping[str, int] = field(default_factory=dict)
    """By name, for those of ``tenants`` that know them."""
    refused_commands: Mapping[str, int] = field(default_factory=dict)
    """For each entry of the section ``tenants``."""
    step_calls: Mapping[tuple[str, str], int] = field(default_factory=dict)
    """By the custom step's name and the outcome."""
    step_ns: Mapping[str, int] = field(default_factory=dict)
    transports: Mapping[tuple[str, str], int] = field(default_factory=dict)
    """The number of sessions by the name of their row and their transport."""
