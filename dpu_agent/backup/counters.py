"""The figures of backups."""

import math

from dpu_agent.base.counters import FigureGroup, Gauge

COUNTERS = FigureGroup(
    "RAID and backups",
    "kvlane_",
    Gauge(
        "backup_age_s",
        "age of this agent's newest backup in `backup.target`; +Inf for none",
        metric="kvlane_backup_age_seconds",
        default=math.inf,
    ),
    Gauge(
        "backup_verified_age_s",
        "age of the newest verified backup; +Inf for none",
        metric="kvlane_backup_verified_age_seconds",
        default=math.inf,
    ),
)
