"""The words for an agent's hit curve, which its status and its page share."""

from __future__ import annotations

from dpu_agent.base.report.units import bytes_text

UNBOUNDED = "unbounded"
"""The name of the largest capacity in a ``HitCurve``. The others are multiples of the agent's."""
MISS_CAUSES = {
    "never_seen": "new or forgotten",
    "evicted": "evicted",
    "deleted": "deleted",
    "not_admitted": "not admitted",
    "not_loaded": "not loaded",
}


def capacity_text(factor: str, capacity_bytes: float, before: str = "") -> str:
    """Name a capacity of the curve by its size, which follows ``before``."""
    return factor if factor == UNBOUNDED else before + bytes_text(float(factor) * capacity_bytes)
