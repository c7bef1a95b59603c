"""The fetching side of peer sessions: holders STORE blocks into lanes that serve only them.

The first fetch from a holder opens one session. A busy holder gets further ones, each in another
lane. These take only free room, and are the first to give it up.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial

from dpu_agent.cluster.directory.routes import Routes
from dpu_agent.cluster.fetching.path_check import (
    ask_for_session,
    finish_opening,
    require_served,
)
from dpu_agent.cluster.fetching.peer_lanes import PeerLanes
from dpu_agent.cluster.fetching.transport_choice import TransportChoice
from dpu_agent.cluster.protocol.limits import SEARCH_FETCHES, SECOND, WANTS
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.cluster.transport.sockets import PEER_ERRORS, Channel
from dpu_agent.control.requests import regions_from_messages
from dpu_agent.core.lane import Lane
from dpu_agent.data.fairness.terms import SessionTerms
from kvlane.capsule import KeyStatus
from kvlane.cluster.v1.gossip_pb2 import Attach, Packet
from kvlane.control.convert import endpoint_from_message
from kvlane.errors import TransferError
from kvlane.limits import KEY_BYTES

DEPTH = SEARCH_FETCHES + WANTS
"""Commands in flight in one peer session."""
IDLE_S = 30.0
"""A session that was not used for so long is closed."""
_LOOK_FOR_ROOM_S = 0.002

MayFetch = Callable[[Rumor, int], bool]
"""Takes a holder and the owner of the blocks."""


@dataclass(eq=False)
class _FetchSession:
    holder: Rumor
    owner: int
    """The owner of the blocks."""
    session_id: int
    is_further: bool
    lane: Lane | None = None
    width: int = 1
    """The number of sessions that can each have a thread of their own at both ends."""
    widens_at: int = 0
    """The time before which it opens no further sessions, so that a refusal is not repeated."""
    task: asyncio.Task[None] | None = None
    idle: asyncio.TimerHandle | None = None
    channel: Channel | None = None
    """None while the session opens."""
    transport: str = ""
    """Empty while it is being chosen."""
    is_superseded: bool = False
    """Whether another transport was chosen since; the session then ends with its requests."""
    fetched_at: int = 0
    """The time of the last ``fetch``."""
    requests: dict[int, tuple[Packet, asyncio.Future[Packet]]] = field(default_factory=dict)

    @property
    def key(self) -> tuple[int, int]:
        """The holder's boot number and the owner, which its siblings have too."""
        return self.holder.boot, self.owner


class Fetcher:
    """Opens sessions as they are needed. Closing one frees the slots that it was filling."""

    def __init__(
        self,
        edge: Edge,
        lanes: Mapping[str, PeerLanes[Lane]],
        choice: TransportChoice,
        routes: Routes,
        most_sessions: int,
        terms_of: Callable[[str, int], SessionTerms],
    ) -> None:
        """``terms_of`` takes a session's transport and owner."""
        self._terms_of = terms_of
        self._routes = routes
        self._edge, self._lanes, self._most_sessions = edge, lanes, most_sessions
        self._sessions: dict[int, _FetchSession] = {}
        self._choice = choice
        self._may_fetch: MayFetch = lambda _holder, _owner: True
        choice.watch(self._follow_choice)
        edge.call_before_flush(self._widen_busy)  # fetched blocks are announced, which flushes

    def counts(self) -> Counter[str]:
        """Count the open sessions by transport."""
        opened = [each for each in self._sessions.values() if each.channel is not None]
        return Counter(f"{each.transport}_peer_sessions" for each in opened)

    def restrict(self, may_fetch: MayFetch) -> None:
        """End the other sessions with their wants, and answer such fetches as misses."""
        self._may_fetch = may_fetch
        for session in list(self._sessions.values()):
            if not may_fetch(session.holder, session.owner):
                self._close(session, "the holder has missed a clear")

    async def fetch(self, holder: Rumor, owner: int, keys: bytes) -> Packet:
        """Have a holder store blocks here; a caller that gives up ends all its sessions."""
        while True:
            if not self._may_fetch(holder, owner):
                return Packet(found=bytes([KeyStatus.NOT_FOUND]) * (len(keys) // KEY_BYTES))
            if (session := self._session_for(holder, owner)) is not None:
                break
            await asyncio.sleep(_LOOK_FOR_ROOM_S)
        session.fetched_at = self._edge.now_ns()
        try:
            return await self._ask(session, keys)
        except asyncio.CancelledError:
            for sibling in self._siblings(session.key):  # their wants hold slots too
                self._fail(sibling, "a fetch took too long")
            raise

    async def _ask(self, session: _FetchSession, keys: bytes) -> Packet:
        loop = asyncio.get_running_loop()
        request = Packet(fetch=keys, number=self._edge.node.mail.new_number())
        answer: asyncio.Future[Packet] = loop.create_future()
        session.requests[request.number] = request, answer
        if session.idle is not None:
            session.idle.cancel()
        if session.channel is not None:
            session.channel.send(request)
        try:
            return await answer
        finally:
            del session.requests[request.number]
            if not session.requests:
                session.idle = loop.call_later(IDLE_S, self._end_idle, session)
            self._end_superseded(session)

    def _siblings(self, key: tuple[int, int]) -> list[_FetchSession]:
        return [each for each in self._sessions.values() if each.key == key]

    def _widen_busy(self) -> None:
        """Open further sessions with each busy holder."""
        now = self._edge.now_ns()
        for key in self._routes.take_busy(now) if self._sessions else ():
            if not (siblings := self._siblings(key)):
                continue
            if (oldest := siblings[0]).is_superseded or now < oldest.widens_at:
                continue
            room = self._most_sessions - len(self._sessions)
            for _ in range(min(oldest.width - len(siblings), room)):
                oldest.widens_at = now + int(IDLE_S * SECOND)
                further = self._open(oldest.holder, oldest.owner, oldest.transport)
                self._edge.spawn(self._keep_open(further))

    def _follow_choice(self, boot: int, transport: str) -> None:
        for session in list(self._sessions.values()):
            if session.holder.boot == boot and session.transport:
                session.is_superseded = session.transport != transport
                self._end_superseded(session)

    def _end_superseded(self, session: _FetchSession) -> None:
        if session.is_superseded and not session.requests:
            self._close(session, "another transport was chosen")

    def _used_at(self, session: _FetchSession) -> int:
        return max(session.fetched_at, self._routes.board.last_want_at(*session.key))

    def _end_idle(self, session: _FetchSession) -> None:
        """Close a session, or keep it open at both ends if wants have used it."""
        if self._edge.now_ns() - self._routes.board.last_want_at(*session.key) < IDLE_S * SECOND:
            self._edge.spawn(self._keep_open(session))
        else:
            self._close(session, "it was idle")

    async def _keep_open(self, session: _FetchSession) -> None:
        if session.session_id in self._sessions:
            try:
                await asyncio.wait_for(self._ask(session, b""), self._edge.call_timeout_s)
            except PEER_ERRORS:
                self._fail(session, "the holder is silent")

    def note_failure(self, session_id: int, reason: str) -> None:
        """End a session whose queue pair has failed."""
        if (session := self._sessions.get(session_id)) is not None:
            self._fail(session, reason)

    def _fail(self, session: _FetchSession, reason: str) -> None:
        if session.session_id in self._sessions:
            self._choice.doubt(session.holder.boot, session.transport)
            self._close(session, reason)

    def _session_for(self, holder: Rumor, owner: int) -> _FetchSession | None:
        """The least busy session or a new one; None while all are busy with other holders."""
        siblings = self._siblings((holder.boot, owner))
        # A further session may be refused while it opens.
        if usable := [each for each in siblings if each.channel or not each.is_further]:
            return min(usable, key=lambda each: len(each.requests))
        if len(self._sessions) >= self._most_sessions:
            idle = [each for each in self._sessions.values() if not each.requests]
            if not idle:
                return None
            widths = Counter(each.key for each in self._sessions.values())
            spare = min(idle, key=lambda each: (-widths[each.key], self._used_at(each)))
            self._close(spare, "it was idle")
        return self._open(holder, owner)

    def _open(self, holder: Rumor, owner: int, transport: str = "") -> _FetchSession:
        """Begin a first session, or a further one over the transport of its siblings."""
        number = self._edge.node.mail.new_number()
        session = _FetchSession(holder, owner, number, bool(transport), transport=transport)
        self._sessions[number] = session
        session.task = self._edge.spawn(self._run(session))
        return session

    def _close(self, session: _FetchSession, reason: str) -> None:
        if self._sessions.pop(session.session_id, None) is None:
            return
        assert session.task is not None
        session.task.cancel()
        for _, answer in session.requests.values():
            if not answer.done():
                answer.set_exception(TransferError(f"the peer session has ended: {reason}"))
        if (lane := session.lane) is not None:
            lane.worker.call(partial(lane.server.close, session.session_id))

    async def _run(self, session: _FetchSession) -> None:
        reason = "the agent stops"
        try:
            session.transport = session.transport or await self._choice.transport_to(session.holder)
            channel = await self._edge.connect(session.holder.address)
            with contextlib.closing(channel):
                await self._follow(session, channel)
        except PEER_ERRORS as error:
            reason = repr(error)
        finally:
            self._fail(session, reason)

    async def _follow(self, session: _FetchSession, channel: Channel) -> None:
        """Open a session in a lane, and deliver its answers."""
        boot, lanes = session.holder.boot, self._lanes[session.transport]
        answer = await ask_for_session(
            channel, session.transport, boot, is_further=session.is_further
        )
        require_served(answer.attach)
        async with lanes.place(session.key) as lane:
            session.lane = lane
            await self._attach(session, lane, channel, answer.attach)
            session.width = min(lanes.most, answer.attach.senders)
            while True:
                packet = await channel.receive()
                _, awaited = session.requests.get(packet.number, (None, None))
                if awaited is not None and not awaited.done():
                    awaited.set_result(packet)

    async def _attach(
        self, session: _FetchSession, lane: Lane, channel: Channel, theirs: Attach
    ) -> None:
        remote = endpoint_from_message(theirs.endpoint)
        regions = regions_from_messages([theirs.region])
        terms, session_id = self._terms_of(session.transport, session.owner), session.session_id
        queues = await lane.connect(remote, DEPTH, protects=terms.protects, carries_wants=True)
        adopt = partial(
            lane.server.open,
            session_id,
            remote,
            regions,
            DEPTH,
            owner=session.owner,
            terms=terms,
            queues=queues,
        )
        await lane.open(session_id, queues, adopt)
        await finish_opening(channel, queues.qp, session.holder.address, session_id)
        session.channel = channel
        if theirs.takes_wants:  # only now, when both ends are ready
            lane.worker.call(partial(lane.server.open_route, session_id, session.holder.boot))
        for request, _ in session.requests.values():
            channel.send(request)
