"""Snapshots of agents that do not run."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from dpu_agent.base.interface import StoreStats
from dpu_agent.cache.store import Guesses, ShareFigures
from dpu_agent.data.counting import LATENCY_ROWS, LATENCY_WORDS, MAX_TENANTS, TENANT_WORDS
from dpu_agent.segments.requests import Usage
from dpu_agent.telemetry.metrics.figures import (
    AgentFigures,
    DataFigures,
    NvmeFigures,
    StoreFigures,
    TierBelowFigures,
)
from dpu_agent.tiers.figures import TierFigures
from dpu_agent.tiers.ssd.compressed_medium import CompressionFigures

IDLE = AgentFigures(
    boot_id=bytes(16),
    device="a NIC",
    uptime_ns=0,
    sessions=0,
    draining=False,
    tenants={},
    data=DataFigures(
        commands={},
        latencies=np.zeros((LATENCY_ROWS, LATENCY_WORDS), np.int64),
        tenants=np.zeros((MAX_TENANTS + 1, TENANT_WORDS), np.int64),
        in_flight=0,
        unread=0,
        nic_counters={},
    ),
    reached=StoreFigures(StoreStats(), 0, 0),
    memory=None,
    nvme=None,
)
"""An idle agent without a tier below memory."""

BELOW = TierBelowFigures(StoreFigures(StoreStats(), 0, 0), TierFigures(), Guesses(0, 0, 0, 0, 0, 0))

BUSY = replace(
    IDLE,
    tenants={0: "a tenant"},
    conditions=("quota_reached",),
    refused_commands={"a tenant": 1},
    data=replace(IDLE.data, nic_counters={"rx_frames": 7}),
    reached=StoreFigures(StoreStats(), 0, 0, [ShareFigures("a tenant", 8, 4, 1, 8000, 4000)]),
    nvme=NvmeFigures(
        BELOW,
        CompressionFigures(),
        Usage(0, 0, 0, 0, 0, 0, 0, 0, 0, 0, ()),
    ),
)
"""One that has something to say of every metric."""
