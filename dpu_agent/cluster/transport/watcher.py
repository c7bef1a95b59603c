"""Both ends of the idle connections that ``protocol.membership.watches`` describes.

Nothing is sent after a watch is accepted: Linux would answer unread bytes with a reset.
"""

from __future__ import annotations

import asyncio
import contextlib

from dpu_agent.cluster.protocol.membership.watches import WATCHED_MEMBERS
from dpu_agent.cluster.transport.edge import TCP_TIMEOUT_S, Edge
from dpu_agent.cluster.transport.sockets import PEER_ERRORS, Channel
from kvlane.cluster.v1.gossip_pb2 import Packet

MOST_ACCEPTED_WATCHES = 8 * WATCHED_MEMBERS
"""This leaves room for members whose lists differ, and for those that have lost power."""
_RETRY_S = 1.0
_RETRY_DECLINED_S = 10.0


class Watcher:
    """Keeps this member's watches open, and accepts those of others."""

    def __init__(self, edge: Edge) -> None:
        self._edge, self._watches = edge, edge.node.watches
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._accepted = 0
        self.watched_members = 0
        """The members that have accepted a watch of this one."""
        self._changed = asyncio.Event()
        self._watches.tell_changes(self._changed.set)
        edge.serve("watch", self._accept)

    async def keep_watching(self) -> None:
        """Begin and end watches as the members change."""
        while True:
            self._changed.clear()
            wanted = self._watches.wanted()
            for boot in [each for each in self._tasks if each not in wanted]:
                self._tasks.pop(boot).cancel()
            for boot, address in wanted.items():
                if boot not in self._tasks:
                    self._tasks[boot] = self._edge.spawn(self._keep_watch(address, boot))
            await self._changed.wait()

    async def _keep_watch(self, address: str, boot: int) -> None:
        edge = self._edge
        while True:
            pause_s = _RETRY_S
            try:
                await self._watch(address, boot)
            except ConnectionRefusedError:
                edge.node.note_refusal(address, edge.now_ns())
                edge.flush()
            except EOFError:  # it is of an earlier release, or has too many watches
                pause_s = _RETRY_DECLINED_S
            except PEER_ERRORS:
                pass
            await asyncio.sleep(pause_s)

    async def _watch(self, address: str, boot: int) -> None:
        channel = await asyncio.wait_for(self._edge.connect(address), TCP_TIMEOUT_S)
        with contextlib.closing(channel):
            channel.keep_alive()
            channel.send(Packet(watch=True, receiver=boot))
            answer = await asyncio.wait_for(channel.receive(), TCP_TIMEOUT_S)
            if answer.watch and answer.boot == boot:
                self._watches.note_accepted(address)
                self.watched_members += 1
                try:
                    if await channel.await_end():
                        self._watches.note_end(address, boot)
                finally:
                    self.watched_members -= 1

    async def _accept(self, _packet: Packet, channel: Channel) -> None:
        """Only the other member, the network or ``Edge.stop`` ends an accepted watch."""
        with contextlib.closing(channel):
            if self._accepted >= MOST_ACCEPTED_WATCHES:
                return
            channel.keep_alive()
            channel.send(Packet(watch=True))
            self._accepted += 1
            try:
                await channel.await_end()
            finally:
                self._accepted -= 1
