"""Tells holders of frames that were unreadable here, so that they stop handing them out.

A holder with a frame of a destroyed key would otherwise hide another member's new block for good.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.placement.homes import rows_of
from dpu_agent.cluster.transport.edge import TCP_TIMEOUT_S, Edge
from dpu_agent.cluster.transport.sockets import PEER_ERRORS, Channel
from kvlane.capsule import KeyArray
from kvlane.cluster.v1.gossip_pb2 import Packet


class Purges:
    """Each holder judges its own frames, since another may have a readable block of the key."""

    def __init__(self, edge: Edge, purge: Callable[[KeyArray], Awaitable[bool]] | None) -> None:
        """``purge`` is ``FramePurge.purge``, if the agent has keys."""
        self._edge, self._purge = edge, purge
        edge.serve("purge", self._on_purge)

    async def ask_holders(self, keys: KeyArray) -> None:
        """Ask once; a holder that fails is asked again after the next unreadable fetch."""
        edge = self._edge
        for boot, positions in (await edge.search(Search.locate, keys)).holders.items():
            if (holder := edge.node.roster.by_boot.get(boot)) is not None:
                packet = Packet(purge=keys[positions].tobytes(), receiver=boot)
                with contextlib.suppress(*PEER_ERRORS):
                    await asyncio.wait_for(edge.ask(holder.address, packet), TCP_TIMEOUT_S)

    async def _on_purge(self, packet: Packet, channel: Channel) -> None:
        if self._purge is not None:
            await self._purge(rows_of(packet.purge))
        channel.send(Packet(ack=True))
