"""An orderly stop: let commands finish, end the sessions, and hand the blocks over."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from dpu_agent.config import AgentConfig
from dpu_agent.control.server import ControlServer
from dpu_agent.core.agent import Agent

if TYPE_CHECKING:
    from dpu_agent.features.cluster.member import ClusterMember

_CLOSING_MS = 55_000
"""The time allowed for closing sessions, workers and files."""
_log = logging.getLogger(__name__)


def _handover_ms(config: AgentConfig) -> int:
    """A member with files writes its memory there, and serves it again after its restart."""
    return (
        config.cluster.handover_ms if config.cluster.listen and not config.nvme.directories else 0
    )


def longest_stop_ms(config: AgentConfig) -> int:
    """Return the time that a service manager must allow between SIGTERM and SIGKILL."""
    return config.control.drain_ms + _handover_ms(config) + config.nvme.write_out_ms + _CLOSING_MS


async def drain(
    config: AgentConfig,
    agent: Agent,
    control: ControlServer,
    member: ClusterMember | None,
    hurries: bool,
) -> None:
    """Run the part of a stop that needs the lanes; ``Agent.stop`` then writes the files.

    An agent whose owner has left ``hurries``: it waits for no host and no other member.
    """
    await control.drain()
    await agent.await_quiet(0 if hurries else config.control.drain_ms)
    await agent.end_sessions("the agent is stopping")
    if hurries or member is None or not _handover_ms(config) or member.node.journal.has_left:
        return
    try:
        # Copies that evicted would cost the other members their persistent blocks.
        counts = await asyncio.wait_for(
            member.hand_over(may_evict=False), _handover_ms(config) / 1000
        )
        _log.info("other members have taken %d blocks, and %d are lost", counts.taken, counts.left)
    except asyncio.TimeoutError:
        _log.warning("the handover has not ended in time; raise cluster.handover_ms")
