"""The settings and the report of a connection with a fallback."""

from __future__ import annotations

from dataclasses import dataclass

from host_driver.config import require_whole
from kvlane.errors import ConfigError

POLICIES = ("pool", "bypass", "fail")


@dataclass(frozen=True, slots=True, kw_only=True)
class FallbackConfig:
    """How a connection notices an outage, and answers calls during it.

    ``policy``: "pool" keeps new blocks in ``pool_bytes`` of the host's memory, "bypass" keeps none,
    and "fail" raises ``AgentUnreachableError`` at once.

    ``heartbeat_ms``: the length of a beat. The agent misses a beat if it answers nothing in it.

    ``missed_beats``: an outage begins when the agent has missed this many of twice as many beats.

    ``good_beats``: an outage ends after this many answered beats in a row.
    """

    policy: str = "pool"
    pool_bytes: int = 256 << 20
    heartbeat_ms: int = 1000
    missed_beats: int = 3
    good_beats: int = 3

    def __post_init__(self) -> None:
        if self.policy not in POLICIES:
            raise ConfigError(f"policy is {self.policy!r}; use one of {', '.join(POLICIES)}")
        for name in ("pool_bytes", "heartbeat_ms", "missed_beats", "good_beats"):
            require_whole(name, value := getattr(self, name))
            if value < 1:
                raise ConfigError(f"{name} is {value}; pass 1 or more")


@dataclass(slots=True)
class FallbackHealth:
    """A connection's state and counters."""

    uses_agent: bool = False
    reason: str = ""
    """The cause of the last outage, or of the last failure to end it."""
    outages: int = 0
    host_calls: int = 0
    """Calls that the policy has answered."""
    pool_blocks: int = 0
    handed_blocks: int = 0
    refused_changes: int = 0
    """Blocks and deletions that the agent has refused in a handover."""
    moves: int = 0
    """Changes to another member of a cluster without an outage."""
    agent: str = ""
    """``host:port`` of the agent in use."""
