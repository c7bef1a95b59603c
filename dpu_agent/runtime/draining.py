"""An orderly stop: let commands finish, end the sessions, and drain the features."""

from __future__ import annotations

from dpu_agent.config import AgentConfig
from dpu_agent.control.server import ControlServer
from dpu_agent.core.feature import AgentParts
from dpu_agent.runtime.features import features_of

_CLOSING_MS = 55_000
"""The time allowed for closing sessions, workers and files."""


def longest_stop_ms(config: AgentConfig) -> int:
    """Return the time that a service manager must allow between SIGTERM and SIGKILL."""
    features_ms = sum(feature.drain_ms(config) for feature in features_of(config))
    return config.control.drain_ms + features_ms + config.nvme.write_out_ms + _CLOSING_MS


async def drain(parts: AgentParts, control: ControlServer, *, hurries: bool) -> None:
    """Run the part of a stop that needs the lanes; ``Agent.stop`` then writes the files.

    An agent whose owner has left ``hurries``: it waits for no host and no other member.
    """
    if not _keeps_blocks(parts.config()):
        # No clear can follow, so engines need not doubt their own blocks at the next agent.
        parts.tasks.is_stopping = True
        parts.agent.announce_end()
    await control.drain()
    await parts.agent.await_quiet(0 if hurries else parts.config().control.drain_ms)
    await parts.agent.end_sessions("the agent is stopping")
    for feature in () if hurries else parts.features:
        await feature.drain()


def _keeps_blocks(config: AgentConfig) -> bool:
    """Whether a block may outlast the agent: on an SSD, at another node or in a backup."""
    backup = config.backup
    return any((config.nvme.directories, config.cluster.listen, backup.target, backup.restore_from))
