"""A holder's side of peer sessions, over which it sends blocks to other members."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

import numpy as np

from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.cache.stamps import UNDATED
from dpu_agent.cache.store import Statuses
from dpu_agent.cluster.limits import MS, SEARCH_FETCHES
from dpu_agent.cluster.placement.homes import rows_of
from dpu_agent.core.local_blocks import NOT_FOUND, OK, LocalBlocks
from dpu_agent.core.replicas import MaySend
from dpu_agent.data.worker import DataWorker, WorkerDeadError
from dpu_agent.features.cluster.fetching._sender_kernels import MOST_SESSIONS
from dpu_agent.features.cluster.fetching.fetcher import IDLE_S
from dpu_agent.features.cluster.fetching.sender import PeerQueues, Sender
from dpu_agent.features.cluster.transport.edge import TCP_TIMEOUT_S, Edge
from dpu_agent.features.cluster.transport.sockets import Channel
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.cluster.v1.gossip_pb2 import Attach, Packet
from kvlane.control.convert import endpoint_from_message, endpoint_message
from kvlane.control.v1.control_pb2 import MemoryRegion
from kvlane.errors import CapacityError
from kvlane.transport.verbs.transports import ROCE, SHM, memory_domain

_LOOK_AGAIN_S = 0.001


class SendingPort(NamedTuple):
    """The sender of one transport, and its thread."""

    sender: Sender
    worker: DataWorker


class _Session(NamedTuple):
    number: int
    channel: Channel
    sender: Sender
    worker: DataWorker
    keeps_ages: bool


class Holder:
    """A peer session lives as long as its TCP connection, and no pin outlasts a call's time."""

    def __init__(self, edge: Edge, own: LocalBlocks, ports: Mapping[str, SendingPort]) -> None:
        self._edge = edge
        self._own = own
        self._ports = ports
        self._numbers = itertools.count(1)
        self._sessions: dict[int, _Session] = {}
        """The sessions of all transports, in the order of their last use."""
        self._answers: set[asyncio.Task[None]] = set()
        self._may_send: MaySend | None = None
        edge.serve("attach", self._on_attach)
        loop = asyncio.get_running_loop()
        for sender, worker in ports.values():
            sender.watch_closings(lambda at: loop.call_soon_threadsafe(self._close_channel, at))
            if len(own.stores) > 1:
                sender.promote_by(partial(self._promote, worker))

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
        for sender, worker in self._ports.values():
            await asyncio.wrap_future(worker.call(partial(sender.restrict_wants, may_send)))

    async def await_sends(self) -> None:
        """Wait for the sends that have begun. Overdue ones are broken off after a call's time."""
        now_ns = self._edge.now_ns()
        if self._answers:
            await asyncio.wait(self._answers)
        for sender, worker in self._ports.values():
            is_sending = partial(sender.has_wants_before, now_ns)
            while self._sessions:
                if not await asyncio.wrap_future(worker.call(is_sending)):
                    break
                await asyncio.sleep(_LOOK_AGAIN_S)

    def _port_for(self, asked: Attach) -> SendingPort | str:
        """Return the port of the transport that a member asks for, or the reason against it."""
        if asked.transport == SHM and asked.memory_domain != memory_domain():
            return "the holder has another machine, network namespace or user"
        names: tuple[str, ...] = ROCE if asked.transport in ROCE else (asked.transport,)
        refusal = f"the holder serves only {' and '.join(self._ports)}"
        return next((self._ports[name] for name in names if name in self._ports), refusal)

    async def _on_attach(self, packet: Packet, channel: Channel) -> None:
        if isinstance(port := self._port_for(packet.attach), str):
            channel.send(Packet(attach=Attach(refusal=port)))
            return
        session = _Session(next(self._numbers), channel, *port, packet.attach.keeps_ages)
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
        number, _, sender, worker, _ = session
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
