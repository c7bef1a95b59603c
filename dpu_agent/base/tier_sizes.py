"""Parsers for ``--tier`` (``dram=64GiB``, ``nvme=1TiB:/mnt/nvme0``) and ``--policy``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from kvlane.base.settings.config import parse_bytes
from kvlane.errors import ConfigError

HBM, DRAM, NVME, REMOTE = "hbm", "dram", "nvme", "remote"
TIER_NAMES = (HBM, DRAM, NVME, REMOTE)
"""Tiers from top to bottom: GPU memory, the agent's memory, its files, remote storage."""

HOTTER_POLICY = "lru"
"""Default policy of a tier. Only the lowest tier decides which blocks are lost, so a policy that
weighs blocks belongs there; two such policies in a row break chains apart."""


@dataclass(frozen=True, slots=True)
class TierSize:
    """A tier's name, capacity and optional directories."""

    name: str
    capacity_bytes: int
    place: str = ""


def parse_tiers(texts: Sequence[str]) -> list[TierSize]:
    """Parse ``NAME=SIZE[:PLACE]`` arguments, top tier first, or raise ``ConfigError``."""
    tiers = [_parse_tier(text) for text in texts]
    names = [tier.name for tier in tiers]
    for name in names:
        if names.count(name) > 1:
            raise ConfigError(f"--tier {name} appears twice; give each tier one size")
    in_order = sorted(names, key=TIER_NAMES.index)
    if names != in_order:
        raise ConfigError(
            f"--tier: {', '.join(names)} is not from top to bottom; write {', '.join(in_order)}"
        )
    return tiers


def _parse_tier(text: str) -> TierSize:
    name, equals, rest = text.partition("=")
    if not equals:
        raise ConfigError(f"--tier {text!r}: write NAME=SIZE, such as dram=64GiB")
    if name not in TIER_NAMES:
        raise ConfigError(f"--tier {text!r}: unknown tier {name!r}; one of {', '.join(TIER_NAMES)}")
    size, _, place = rest.partition(":")
    try:
        capacity_bytes = parse_bytes(size)
    except ConfigError as error:
        raise ConfigError(f"--tier {text!r}: {error}") from error
    return TierSize(name, capacity_bytes, place)


def parse_policies(texts: Sequence[str], tiers: Sequence[str]) -> Mapping[str, str]:
    """Return each tier's policy: ``NAME`` sets the lowest tier's, ``TIER=NAME`` any tier's.

    Later arguments win; the default is ``HOTTER_POLICY``. The caller checks that policies exist.
    """
    policies = dict.fromkeys(tiers, HOTTER_POLICY)
    for text in texts:
        if "=" not in text:
            policies[tiers[-1]] = text
    for text in texts:
        tier, equals, policy = text.partition("=")
        if equals and tier not in policies:
            raise ConfigError(
                f"--policy {text!r}: there is no tier {tier!r} here; one of {', '.join(tiers)}"
            )
        if equals:
            policies[tier] = policy
    return policies
