"""The words that reports share with the dashboard."""

from __future__ import annotations

from collections.abc import Mapping

from dpu_agent.base.tier_sizes import DRAM, NVME, TIER_NAMES

_TIERS = {DRAM: "memory", NVME: "SSD"}


def tier_text(tier: str) -> str:
    """Return the word for a tier's name in ``--tier``."""
    return _TIERS.get(tier, tier)


def by_tier_text[T](by_name: Mapping[str, T]) -> dict[str, T]:
    """Return the values under their tiers' words, top first."""
    return {tier_text(tier): by_name[tier] for tier in sorted(by_name, key=TIER_NAMES.index)}


def counted(count: int, noun: str) -> str:
    """Return a count with its noun, such as ``1 block`` or ``2,000 blocks``."""
    return f"{count:,} {noun}{'s' * (count != 1)}"
