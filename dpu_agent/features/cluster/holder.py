"""A holder's side of peer sessions, over which it sends blocks to other members."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

import numpy as np

from dpu_agent.cache._store_kernels import Statuses
from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.core.local_blocks import LocalBlocks
from dpu_agent.data.worker import DataWorker, WorkerDeadError
from dpu_agent.features.cluster.edge import TCP_TIMEOUT_S, Edge
from dpu_agent.features.cluster.fetcher import IDLE_S
from dpu_agent.features.cluster.sender import MOST_SESSIONS, Sender
from dpu_agent.features.cluster.sockets import Channel
from dpu_agent.tiers.access import NOT_FOUND, OK
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.cluster.limits import MS, SEARCH_FETCHES
from kvlane.cluster.placement import rows_of
from kvlane.cluster.v1.gossip_pb2 import Attach, Packet
from kvlane.control.convert import endpoint_from_message, endpoint_message
from kvlane.control.v1.control_pb2 import MemoryRegion

_LOOK_AGAIN_S = 0.001


class Holder:
    """A peer session lives as long as its TCP connection, and no pin outlasts a call's time."""

    def __init__(self, edge: Edge, own: LocalBlocks, sender: Sender, worker: DataWorker) -> None:
        self._edge, self._own, self._sender, self._worker = edge, own, sender, worker
        self._channels: dict[int, Channel] = {}
        """The sessions' connections, in the order of their last use."""
        self._answers: set[asyncio.Task[None]] = set()
        edge.handlers["attach"] = self._on_attach
        loop = asyncio.get_running_loop()
        sender.on_closed = lambda number: loop.call_soon_threadsafe(self._close_channel, number)
        if len(own.stores) > 1:
            sender.promote_by(self._promote)

    def _promote(self, keys: KeyArray, answer: Callable[[], None]) -> None:
        def send(release: Callable[[], None]) -> None:
            try:
                self._worker.call(answer).add_done_callback(lambda _: release())
            except WorkerDeadError:
                release()

        self._own.promote(keys, send)

    def _close_channel(self, number: int) -> None:
        if number in self._channels:
            self._channels[number].close()

    def end_sessions(self) -> None:
        """End all peer sessions, whose wants are answered without a look at the member's state."""
        for number, channel in list(self._channels.items()):
            self._end(number, channel)

    async def await_sends(self) -> None:
        """Wait for the sends that have begun. Overdue ones are broken off after a call's time."""
        is_sending = partial(self._sender.has_wants_before, self._edge.now_ns())
        if self._answers:
            await asyncio.wait(self._answers)
        while self._channels:
            if not await asyncio.wrap_future(self._worker.call(is_sending)):
                break
            await asyncio.sleep(_LOOK_AGAIN_S)

    async def _on_attach(self, _packet: Packet, channel: Channel) -> None:
        number, room = self._sender.new_number(), asyncio.Semaphore(SEARCH_FETCHES)
        if len(self._channels) >= MOST_SESSIONS:
            self._end(*next(iter(self._channels.items())))
        self._channels[number] = channel
        try:
            await asyncio.wait_for(self._attach(number, channel), TCP_TIMEOUT_S)
            while True:
                self._sender.overdue_ns = self._edge.node.settings.call_timeout_ms * MS
                idle = asyncio.get_running_loop().call_later(2 * IDLE_S, channel.close)
                request = await channel.receive()
                idle.cancel()
                self._channels[number] = self._channels.pop(number, channel)
                await room.acquire()
                sending = self._edge.spawn(self._answer(number, request, channel))
                self._answers.add(sending)
                sending.add_done_callback(self._answers.discard)
                sending.add_done_callback(lambda _: room.release())
        finally:
            self._end(number, channel)

    def _end(self, number: int, channel: Channel) -> None:
        self._channels.pop(number, None)
        channel.close()
        self._worker.call(partial(self._sender.close, number))

    async def _attach(self, number: int, channel: Channel) -> None:
        sender = self._sender
        endpoint, slots = await asyncio.wrap_future(self._worker.call(partial(sender.open, number)))
        region = MemoryRegion(addr=slots.addr, length=slots.length, rkey=slots.rkey)
        ours = Attach(endpoint=endpoint_message(endpoint), region=region)
        ours.takes_wants = not self._edge.node.roster.me.member.withholds
        channel.send(Packet(attach=ours))
        theirs = (await channel.receive()).attach
        remote = endpoint_from_message(theirs.endpoint)
        connect = partial(sender.connect, number, remote, theirs.session)
        await asyncio.wrap_future(self._worker.call(connect))

    async def _answer(self, number: int, request: Packet, channel: Channel) -> None:
        loop = asyncio.get_running_loop()
        overdue = loop.call_later(self._edge.call_timeout_s, self._end, number, channel)
        try:
            statuses = await self._send(number, rows_of(request.fetch))
        finally:
            overdue.cancel()
        if statuses is None:
            channel.close()
            return
        is_unmoved = statuses == int(KeyStatus.EXISTS)
        statuses[is_unmoved], unmoved = OK, int(is_unmoved.sum())
        channel.send(Packet(number=request.number, found=statuses.tobytes(), unmoved=unmoved))

    async def _send(self, number: int, keys: KeyArray) -> Statuses | None:
        """Send blocks in pieces, and return their statuses; None when the session has ended."""
        statuses, is_left = np.full(len(keys), NOT_FOUND, np.uint8), np.ones(len(keys), np.bool_)
        if self._edge.node.roster.me.member.withholds:
            return statuses
        async for rows, slots in self._own.pinned_pieces(keys):
            if (stored := await self._store(number, keys[rows], slots)) is None:
                return None
            statuses[rows], is_left[rows] = stored, False
        statuses[is_left & self._own.is_readable(keys)] = KeyStatus.NO_SPACE
        return statuses

    async def _store(self, number: int, keys: KeyArray, slots: SlotArray) -> Statuses | None:
        loop = asyncio.get_running_loop()
        ended: asyncio.Queue[Statuses | None] = asyncio.Queue()

        def done(stored: Statuses | None) -> None:
            self._own.unpin(slots)
            loop.call_soon_threadsafe(ended.put_nowait, stored)

        self._worker.call(partial(self._sender.store, number, keys, slots, done))
        if (stored := await ended.get()) is None:
            return None
        self._edge.node.mail.counts["sent_blocks_total"] += int(np.count_nonzero(stored == OK))
        return stored
