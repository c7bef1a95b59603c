"""The fetching side of peer sessions: holders STORE blocks into lanes that serve only them."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial

from dpu_agent.cluster.limits import SEARCH_FETCHES, WANTS
from dpu_agent.cluster.membership.roster import Rumor
from dpu_agent.control.requests import regions_from_messages
from dpu_agent.core.lane import Lane
from dpu_agent.data.fairness.terms import SessionTerms
from dpu_agent.features.cluster.directory.routes import Routes
from dpu_agent.features.cluster.fetching.path_check import (
    ask_for_session,
    finish_opening,
    require_served,
)
from dpu_agent.features.cluster.fetching.transport_choice import TransportChoice
from dpu_agent.features.cluster.transport.edge import Edge
from dpu_agent.features.cluster.transport.sockets import PEER_ERRORS, Channel
from kvlane.cluster.v1.gossip_pb2 import Packet
from kvlane.control.convert import endpoint_from_message
from kvlane.errors import TransferError

DEPTH = SEARCH_FETCHES + WANTS
"""Commands in flight in one peer session."""
IDLE_S = 30.0
"""A session that was not used for so long is closed."""
_LOOK_FOR_ROOM_S = 0.002


@dataclass(eq=False)
class _FetchSession:
    key: tuple[int, int]
    """The holder's boot number, and the owner of the blocks."""
    session_id: int
    task: asyncio.Task[None] | None = None
    idle: asyncio.TimerHandle | None = None
    channel: Channel | None = None
    """None while the session opens."""
    transport: str = ""
    """Empty while it is being chosen."""
    is_superseded: bool = False
    """Whether another transport was chosen since; the session then ends with its requests."""
    fetched_at: int = 0
    """The time of the last ``fetch`` that had keys."""
    requests: dict[int, tuple[Packet, asyncio.Future[Packet]]] = field(default_factory=dict)


class Fetcher:
    """Opens sessions as they are needed. Closing one frees the slots that it was filling."""

    def __init__(
        self,
        edge: Edge,
        lanes: Mapping[str, Lane],
        choice: TransportChoice,
        routes: Routes,
        most_sessions: int,
        terms_of: Callable[[str, int], SessionTerms],
    ) -> None:
        """``terms_of`` takes a session's transport and owner."""
        self._terms_of = terms_of
        self._routes = routes
        self._edge, self._lanes, self._most_sessions = edge, lanes, most_sessions
        self._sessions: dict[tuple[int, int], _FetchSession] = {}
        self._choice = choice
        choice.watch(self._follow_choice)

    def counts(self) -> Counter[str]:
        """Count the open sessions by transport."""
        opened = [each for each in self._sessions.values() if each.channel is not None]
        return Counter(f"{each.transport}_peer_sessions" for each in opened)

    async def fetch(self, holder: Rumor, owner: int, keys: bytes) -> Packet:
        """Have a holder store blocks here; a caller that gives up ends the whole session."""
        loop = asyncio.get_running_loop()
        request = Packet(fetch=keys, number=self._edge.node.mail.new_number())
        while (session := self._session_for(holder, owner)) is None:
            await asyncio.sleep(_LOOK_FOR_ROOM_S)
        if keys:
            session.fetched_at = self._edge.now_ns()
        answer: asyncio.Future[Packet] = loop.create_future()
        session.requests[request.number] = request, answer
        if session.channel is not None:
            session.channel.send(request)
        try:
            return await answer
        except asyncio.CancelledError:
            self._fail(session, "a fetch took too long")
            raise
        finally:
            del session.requests[request.number]
            if not session.requests:
                session.idle = loop.call_later(IDLE_S, self._end_idle, session, holder)
            self._end_superseded(session)

    def _follow_choice(self, boot: int, transport: str) -> None:
        for session in list(self._sessions.values()):
            if session.key[0] == boot and session.transport:
                session.is_superseded = session.transport != transport
                self._end_superseded(session)

    def _end_superseded(self, session: _FetchSession) -> None:
        if session.is_superseded and not session.requests:
            self._close(session, "another transport was chosen")

    def _used_at(self, session: _FetchSession) -> int:
        return max(session.fetched_at, self._routes.board.last_want_at(*session.key))

    def _end_idle(self, session: _FetchSession, holder: Rumor) -> None:
        """Close a session, or keep it open at both ends if wants have used it."""
        used_at = self._routes.board.last_want_at(*session.key)
        if (
            self._sessions.get(session.key) is session
            and self._edge.now_ns() - used_at < IDLE_S * 1e9
        ):
            self._edge.spawn(self._keep_open(session, holder))
        else:
            self._close(session, "it was idle")

    async def _keep_open(self, session: _FetchSession, holder: Rumor) -> None:
        with contextlib.suppress(*PEER_ERRORS):
            nothing = self.fetch(holder, session.key[1], b"")
            await asyncio.wait_for(nothing, self._edge.call_timeout_s)

    def _open_route(self, session: _FetchSession) -> None:
        """Let wants use a session. Call this when both ends are ready."""
        lane = self._lanes[session.transport]
        self._routes.open.add(session.key)
        lane.worker.call(partial(lane.server.open_route, session.session_id, session.key[0]))

    def note_failure(self, session_id: int, reason: str) -> None:
        """End a session whose queue pair has failed."""
        for session in list(self._sessions.values()):
            if session.session_id == session_id:
                self._fail(session, reason)

    def _fail(self, session: _FetchSession, reason: str) -> None:
        if self._sessions.get(session.key) is session:
            self._choice.doubt(session.key[0], session.transport)
            self._close(session, reason)

    def _session_for(self, holder: Rumor, owner: int) -> _FetchSession | None:
        """The open session or a new one; None while all sessions are busy with other holders."""
        session = self._sessions.get((holder.boot, owner))
        if session is None:
            if len(self._sessions) >= self._most_sessions:
                idle = [each for each in self._sessions.values() if not each.requests]
                if not idle:
                    return None
                self._close(min(idle, key=self._used_at), "it was idle")
            session = _FetchSession((holder.boot, owner), self._edge.node.mail.new_number())
            session.task = self._edge.spawn(self._run(session, holder, owner))
        elif session.idle is not None:
            session.idle.cancel()
        self._sessions[session.key] = session
        return session

    def _close(self, session: _FetchSession, reason: str) -> None:
        if self._sessions.get(session.key) is not session:
            return
        del self._sessions[session.key]
        self._routes.open.discard(session.key)
        assert session.task is not None
        session.task.cancel()
        for _, answer in session.requests.values():
            if not answer.done():
                answer.set_exception(TransferError(f"the peer session has ended: {reason}"))
        if (lane := self._lanes.get(session.transport)) is not None:
            lane.worker.call(partial(lane.server.close, session.session_id))

    async def _run(self, session: _FetchSession, holder: Rumor, owner: int) -> None:
        reason = "the agent stops"
        try:
            session.transport = await self._choice.transport_to(holder)
            channel = await self._edge.connect(holder.address)
            with contextlib.closing(channel):
                await self._attach(session, channel, holder, owner)
                while True:
                    packet = await channel.receive()
                    _, answer = session.requests.get(packet.number, (None, None))
                    if answer is not None and not answer.done():
                        answer.set_result(packet)
        except PEER_ERRORS as error:
            reason = repr(error)
        finally:
            self._fail(session, reason)

    async def _attach(
        self, session: _FetchSession, channel: Channel, holder: Rumor, owner: int
    ) -> None:
        theirs = (await ask_for_session(channel, session.transport, holder.boot)).attach
        require_served(theirs)
        lane = self._lanes[session.transport]
        remote = endpoint_from_message(theirs.endpoint)
        regions = regions_from_messages([theirs.region])
        terms, session_id = self._terms_of(session.transport, owner), session.session_id
        queues = await lane.connect(remote, DEPTH, protects=terms.protects, carries_wants=True)
        adopt = partial(
            lane.server.open,
            session_id,
            remote,
            regions,
            DEPTH,
            owner=owner,
            terms=terms,
            queues=queues,
        )
        await lane.open(session_id, queues, adopt)
        await finish_opening(channel, queues.qp, holder.address, session_id)
        session.channel = channel
        if theirs.takes_wants:
            self._open_route(session)
        for request, _ in session.requests.values():
            channel.send(request)
