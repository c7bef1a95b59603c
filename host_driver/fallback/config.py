"""The settings and the report of a connection with a fallback."""

from __future__ import annotations

from dataclasses import dataclass

from host_driver.config import require_whole
from kvlane.errors import ConfigError

POLICIES = ("pool", "bypass", "fail")


@dataclass(frozen=True, slots=True, kw_only=True)
class FallbackConfig:
    """How a connection notices an outage, and answers calls during it."""

    policy: str = "pool"
    """``pool`` keeps new blocks in the host's memory, ``bypass`` keeps none, and ``fail`` raises
    ``AgentUnreachableError`` at once."""
    pool_bytes: int = 256 << 20
    """The host's memory for blocks, evicted by LRU."""
    heartbeat_ms: int = 1000
    """The length of a beat. The agent misses a beat if it answers nothing in it."""
    missed_beats: int = 3
    """An outage begins when the agent misses so many of twice as many beats, or when the session
    breaks or drains."""
    good_beats: int = 3
    """An outage ends after so many answered beats in a row, and more after a relapse."""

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
