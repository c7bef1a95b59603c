"""A holder's side of peer sessions, over which it sends blocks to other members."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Mapping
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import NamedTuple

import numpy as np

from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.cache.stamps import UNDATED
from dpu_agent.cache.store import Statuses
from dpu_agent.cluster.fetching._sender_kernels import MOST_SESSIONS
from dpu_agent.cluster.fetching.fetcher import IDLE_S
from dpu_agent.cluster.fetching.peer_lanes import PeerLanes
from dpu_agent.cluster.fetching.sender import PeerQueues, Sender
from dpu_agent.cluster.protocol.limits import MS, SEARCH_FETCHES
from dpu_agent.cluster.protocol.placement.homes import rows_of
from dpu_agent.cluster.transport.edge import TCP_TIMEOUT_S, Edge
from dpu_agent.cluster.transport.sockets import Channel
from dpu_agent.core.local_blocks import NOT_FOUND, OK, LocalBlocks
from dpu_agent.core.replicas import MaySend
from dpu_agent.data.worker import DataWorker, WorkerDeadError
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.cluster.v1.gossip_pb2 import Attach, Packet
from kvlane.control.convert import endpoint_from_message, endpoint_message
from kvlane.control.v1.control_pb2 import MemoryRegion
from kvlane.errors import CapacityError
from kvlane.transport.verbs.protocols import Device
from kvlane.transport.verbs.transports import ROCE, SHM, memory_domain

_LOOK_AGAIN_S = 0.001


class SendingLane(NamedTuple):
    """A sender, with its thread and its device."""

    sender: Sender
    worker: DataWorker
    device: Device

    def stop(self) -> None:
        """Stop the thread; the device is not used afterwards."""
        self.worker.stop()
        self.sender.set_up.join()


class _Session(NamedTuple):
    number: int
    channel: Channel
    sender: Sender
    worker: DataWorker
    keeps_ages: bool
    senders: int
    """The most senders of its transport."""


class Holder:
    """A peer session lives as long as its TCP connection, and no pin outlasts a call's time."""

    def __init__(
        self, edge: Edge, own: LocalBlocks, lanes: Mapping[str, PeerLanes[SendingLane]]
    ) -> None:
        self._edge = edge
        self._own = own
        self._lanes = lanes
        self._senders: list[SendingLane] = []
        self._numbers = itertools.count(1)
        self._sessions: dict[int, _Session] = {}
        """The sessions of all transports, in the order of their last use."""
        self._answers: set[asyncio.Task[None]] = set()
        self._may_send: MaySend | None = None
        edge.serve("attach", self._on_attach)
        for each in lanes.values():
            each.watch(self._add_sender)

    def _add_sender(self, lane: SendingLane) -> None:
        sender, worker, _ = lane
        loop = asyncio.get_running_loop()
        sender.watch_closings(lambda at: loop.call_soon_threadsafe(self._close_channel, at))
        if len(self._own.stores) > 1:
            sender.promote_by(partial(self._promote, worker))
        sender.restrict_wants(self._may_send)
        self._senders.append(lane)

    def _promote(self, worker: DataWorker, keys: KeyArray, answer: Callable[[], None]) -> None:
        def send(release: Callable[[], None]) -> None:
            try:
                worker.call(answer).add_done_callback(lambda _: release())
            except WorkerDeadError:
                release()

        self._own.promote(keys, send)

    def _close_channel(self, number: int) -> None:
        if number in self._sessions:
            self._sessions[number].channel.close()

    def end_sessions(self) -> None:
        """End all peer sessions, whose wants are answered without a look at the member's state."""
        for session in list(self._sessions.values()):
            self._end(session)

    async def restrict_sends(self, may_send: MaySend | None) -> None:
        """Answer that the other blocks are missing, to searches and to wants; None ends that."""
        self._may_send = may_send
        calls = [
            worker.call(partial(sender.restrict_wants, may_send))
            for sender, worker, _ in self._senders
        ]
        await asyncio.gather(*map(asyncio.wrap_future, calls))

    async def await_sends(self) -> None:
        """Wait for the sends that have begun. Overdue ones are broken off after a call's time."""
        now_ns = self._edge.now_ns()
        if self._answers:
            await asyncio.wait(self._answers)
        busy = self._senders
        while busy := [each for each in busy if each.sender.has_sessions]:
            calls = [
                worker.call(partial(sender.has_wants_before, now_ns)) for sender, worker, _ in busy
            ]
            are_sending = await asyncio.gather(*map(asyncio.wrap_future, calls))
            if busy := list(itertools.compress(busy, are_sending)):
                await asyncio.sleep(_LOOK_AGAIN_S)

    def _lanes_for(self, asked: Attach) -> PeerLanes[SendingLane] | str:
        """Return the lanes of the transport that a member asks for, or the reason against it."""
        if asked.transport == SHM and asked.memory_domain != memory_domain():
            return "the holder has another machine, network namespace or user"
        if asked.is_further and len(self._sessions) >= MOST_SESSIONS // 2:
            return "the holder keeps its free sessions for other nodes"
        names: tuple[str, ...] = ROCE if asked.transport in ROCE else (asked.transport,)
        refusal = f"the holder serves only {' and '.join(self._lanes)}"
        return next((self._lanes[name] for name in names if name in self._lanes), refusal)

    async def _on_attach(self, packet: Packet, channel: Channel) -> None:
        asked = packet.attach
        if isinstance(lanes := self._lanes_for(asked), str):
            channel.send(Packet(attach=Attach(refusal=lanes)))
            return
        placing = nullcontext(lanes.first) if asked.is_probe else lanes.place(packet.boot)
        async with placing as (sender, worker, _):
            number = next(self._numbers)
            await self._serve(
                _Session(number, channel, sender, worker, asked.keeps_ages, lanes.most)
            )

    async def _serve(self, session: _Session) -> None:
        channel = session.channel
        room = asyncio.Semaphore(SEARCH_FETCHES)
        if len(self._sessions) >= MOST_SESSIONS:
            self._end(next(iter(self._sessions.values())))
        self._sessions[session.number] = session
        try:
            await asyncio.wait_for(self._attach(session), TCP_TIMEOUT_S)
            while True:
                session.sender.limit_wants(self._edge.node.settings.call_timeout_ms * MS)
                idle = asyncio.get_running_loop().call_later(2 * IDLE_S, channel.close)
                request = await channel.receive()
                idle.cancel()
                self._sessions[session.number] = self._sessions.pop(session.number, session)
                await room.acquire()
                sending = self._edge.spawn(self._answer(session, request))
                self._answers.add(sending)
                sending.add_done_callback(self._answers.discard)
                sending.add_done_callback(lambda _: room.release())
        finally:
            self._end(session)

    def _end(self, session: _Session) -> None:
        self._sessions.pop(session.number, None)
        session.channel.close()
        session.worker.call(partial(session.sender.close, session.number))

    async def _attach(self, session: _Session) -> None:
        """Make and connect the session's queues beside the sender, and then hand them over."""
        number, _, sender, worker, *_ = session
        worker.start()
        queues = await sender.set_up.run(sender.new_queues, PeerQueues.close)
        try:
            theirs = await self._exchange(session, queues)
            remote = endpoint_from_message(theirs.endpoint)
        except BaseException:
            worker.call(queues.close)
            raise

        def connect() -> PeerQueues:
            with ExitStack() as undo:
                undo.callback(queues.close)
                queues.qp.connect(remote)
                undo.pop_all()
            return queues

        try:
            await sender.set_up.run(connect, PeerQueues.close)
        except CapacityError:  # no thread has begun
            worker.call(queues.close)
            raise
        try:
            await asyncio.wrap_future(
                worker.call(partial(sender.open, number, queues, theirs.session))
            )
        except BaseException:
            worker.call(partial(sender.close, number))
            worker.call(queues.close)
            raise

    async def _exchange(self, session: _Session, queues: PeerQueues) -> Attach:
        """Tell the other member this end, and return its own."""
        slots, probe = queues.slots, session.sender.probe
        ours = Attach(
            endpoint=endpoint_message(queues.qp.endpoint),
            region=MemoryRegion(addr=slots.addr, length=slots.length, rkey=slots.rkey),
            probe=MemoryRegion(addr=probe.addr, length=probe.length, rkey=probe.rkey),
            takes_wants=not self._edge.node.roster.me.member.withholds,
            senders=session.senders,
        )
        session.channel.send(Packet(attach=ours))
        return (await session.channel.receive()).attach

    async def _answer(self, session: _Session, request: Packet) -> None:
        loop = asyncio.get_running_loop()
        channel = session.channel
        overdue = loop.call_later(self._edge.call_timeout_s, self._end, session)
        try:
            statuses = await self._send(session, rows_of(request.fetch))
        finally:
            overdue.cancel()
        if statuses is None:
            channel.close()
            return
        is_unmoved = statuses == int(KeyStatus.EXISTS)
        statuses[is_unmoved], unmoved = OK, int(is_unmoved.sum())
        channel.send(Packet(number=request.number, found=statuses.tobytes(), unmoved=unmoved))

    async def _send(self, session: _Session, keys: KeyArray) -> Statuses | None:
        """Send blocks in pieces, and return their statuses; None when the session has ended."""
        statuses = np.full(len(keys), NOT_FOUND, np.uint8)
        if self._edge.node.roster.me.member.withholds:
            return statuses
        is_left = self._may_send(keys) if self._may_send else np.ones(len(keys), np.bool_)
        if not session.keeps_ages:
            is_left &= self._own.ages.stored_s(keys) == UNDATED
        allowed = np.flatnonzero(is_left)
        async for places, slots in self._own.pinned_pieces(keys[allowed]):
            rows = allowed[places]
            if (stored := await self._store(session, keys[rows], slots)) is None:
                return None
            statuses[rows], is_left[rows] = stored, False
        statuses[is_left & self._own.is_readable(keys)] = KeyStatus.NO_SPACE
        return statuses

    async def _store(self, session: _Session, keys: KeyArray, slots: SlotArray) -> Statuses | None:
        loop = asyncio.get_running_loop()
        ended: asyncio.Queue[Statuses | None] = asyncio.Queue()

        def done(stored: Statuses | None) -> None:
            self._own.unpin(slots)
            loop.call_soon_threadsafe(ended.put_nowait, stored)

        session.worker.call(partial(session.sender.store, session.number, keys, slots, done))
        if (stored := await ended.get()) is None:
            return None
        self._edge.node.mail.counts["sent_blocks_total"] += int(np.count_nonzero(stored == OK))
        return stored
