"""The flows of each session: its queue pairs, which several lanes serve.

A lane serves each flow as a connection with an id of its own. The first has the session's id.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

from dpu_agent.base.interface import Applicant, RemoteRegion
from dpu_agent.base.tenant_names import tenant_of
from dpu_agent.config import SessionsConfig
from dpu_agent.core.lane import Lane
from dpu_agent.core.session_lanes import SessionLanes
from dpu_agent.data.fairness.shares import Fairness
from dpu_agent.data.fairness.terms import SessionTerms
from dpu_agent.data.set_up import SessionQueues
from dpu_agent.offload.pipelines import Pipeline
from dpu_agent.security.guard import Guard
from kvlane.errors import SessionError, VerbsError
from kvlane.limits import DEEP_FLOWS, DEEP_SESSIONS, SHALLOW_QUEUE_DEPTH
from kvlane.transport.verbs.protocols import QpEndpoint


class SessionFacts(NamedTuple):
    """The facts that all flows of a session share."""

    who: Applicant
    pipeline: Pipeline
    queue_depth: int
    tenant: int
    owner: int
    is_sampled: bool = True

    def serve(
        self,
        lane: Lane,
        flow_id: int,
        host: QpEndpoint,
        regions: Sequence[RemoteRegion],
        terms: SessionTerms,
        queues: SessionQueues | None,
    ) -> QpEndpoint:
        """Open a flow in the lane's thread, and return the agent's endpoint."""
        assert lane.offload is not None
        lane.offload.pipelines[flow_id] = steps = self.pipeline
        terms = replace(terms, is_sampled=self.is_sampled)
        facts = self.tenant, self.owner, steps.frame_bound if steps.text else None, terms
        return lane.server.open(flow_id, host, regions, self.queue_depth, *facts, queues=queues)


class _Flow(NamedTuple):
    session_id: int
    number: int
    """The host's name for it."""
    lane: Lane


@dataclass(slots=True)
class _Session:
    facts: SessionFacts
    flows: dict[int, _Flow] = field(default_factory=dict)
    """By their ids, oldest first."""
    lanes: dict[Lane, None] = field(default_factory=dict)
    """All that have had one of its flows, because a dropped one may still be closing."""
    regions_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Keeps the regions unchanged while a new flow gets them."""


class SessionFlows:
    """Lives on the agent's loop. A session lasts while it has a flow.

    All but its oldest are further flows. They have only room that no session needs.
    """

    def __init__(
        self,
        lanes: SessionLanes,
        guard: Guard,
        fairness: Fairness | None,
        limits: SessionsConfig,
        tell_end: Callable[[int, int], None],
    ) -> None:
        """``tell_end(session id, number)`` tells a host that the agent has ended a flow."""
        self._lanes, self._guard, self._fairness = lanes, guard, fairness
        self._limits, self._tell_end = limits, tell_end
        self._sessions: dict[int, _Session] = {}
        self._flows: dict[int, _Flow] = {}

    def depth_for(self, who: Applicant, asked: int) -> int:
        """Return the credits of a new session. They bound the memory that its host can fill."""
        depth = min(asked, self._limits.max_queue_depth)
        has_room = sum(map(self._is_deep, self._sessions)) < DEEP_SESSIONS
        return depth if has_room or who.is_nvme_host else min(depth, SHALLOW_QUEUE_DEPTH)

    def _is_deep(self, session_id: int) -> bool:
        """Return whether a session counts towards the limits of sessions with all credits."""
        facts = self._sessions[session_id].facts
        is_exempt = self._limits.max_sessions or facts.who.is_nvme_host
        return facts.queue_depth > SHALLOW_QUEUE_DEPTH and not is_exempt

    def begin(self, session_id: int, facts: SessionFacts) -> None:
        """Note a new session; ``place`` must follow."""
        self._sessions[session_id] = _Session(facts)

    def place(self, session_id: int, lane: Lane) -> None:
        """Note the lane of a new session's flow, and close further flows whose room it needs."""
        self._flows.pop(session_id, None)  # another port may have failed
        self._make_room(session_id, lane, least_flows=2)
        self._note(session_id, _Flow(session_id, 0, lane))

    def _note(self, flow_id: int, flow: _Flow) -> None:
        session = self._sessions[flow.session_id]
        self._flows[flow_id] = session.flows[flow_id] = flow
        session.lanes |= dict.fromkeys(self._lanes.sharing(flow.lane))

    def _make_room(self, session_id: int, lane: Lane, least_flows: int) -> bool:
        """Close further flows until a session may open one more in a lane; False if none gives way.

        Idle ones go first, and then those of the session with the most, if it has ``least_flows``.
        """
        while rivals := self._rivals(session_id, lane):
            ranked = []
            for flow_id in rivals:
                flow = self._flows[flow_id]
                its = self._sessions[flow.session_id].flows
                if flow.session_id != session_id and flow_id != next(iter(its)):
                    is_idle = flow.lane.server.is_idle(flow_id, self._lanes.clock())
                    ranked += [(is_idle, len(its), flow_id)] * (is_idle or len(its) >= least_flows)
            if not ranked:
                return False
            self.take_back(max(ranked)[-1])
        return True

    def _rivals(self, session_id: int, lane: Lane) -> list[int]:
        """Return the flows that fill a limit which a session's new flow would exceed."""
        in_lane = [flow_id for flow_id, flow in self._flows.items() if flow.lane is lane]
        if len(in_lane) >= lane.most_flows:
            return in_lane
        if self._is_deep(session_id):
            deep = [each for each, flow in self._flows.items() if self._is_deep(flow.session_id)]
            if len(deep) >= DEEP_FLOWS:
                return deep
        return list(self._flows) if len(self._flows) >= self._limits.most_sessions() else []

    def forget(self, session_id: int) -> None:
        """Forget a session whose flows are closed, unless it has ended."""
        if (session := self._sessions.pop(session_id, None)) is not None:
            for flow_id in session.flows:
                del self._flows[flow_id]

    def end(self, session_id: int) -> Awaitable[list[int]]:
        """Forget a session, and have its flows closed. Await each lane's count of commands."""
        session = self._sessions[session_id]
        self.forget(session_id)
        return _in_each(session.lanes, lambda lane: sum(map(lane.server.close, session.flows)))

    def facts_of(self, session_id: int) -> SessionFacts:
        """Return the facts of an open session."""
        return self._sessions[session_id].facts

    async def await_closed(self, session_id: int) -> None:
        """Wait until the dropped flows of a session are closed."""
        await _in_each(self._sessions[session_id].lanes, lambda _: None)

    async def set_terms(self, session_id: int, terms: SessionTerms) -> None:
        """Change the terms of all flows of a session."""
        lanes = self._sessions[session_id].lanes
        await _in_each(lanes, lambda lane: lane.server.set_terms(session_id, terms))

    async def register(self, session_id: int, regions: Sequence[RemoteRegion]) -> None:
        """Add regions to all flows of a session."""
        session = self._sessions[session_id]
        async with session.regions_lock:
            await _in_each(session.lanes, lambda lane: lane.server.register(session_id, regions))

    async def deregister(self, session_id: int, rkeys: Sequence[int]) -> None:
        """Remove regions from all flows, and wait until no transfer uses them."""
        session, loop = self._sessions[session_id], asyncio.get_running_loop()

        def remove(lane: Lane) -> asyncio.Event:
            ended = asyncio.Event()
            lane.server.deregister(session_id, rkeys, partial(loop.call_soon_threadsafe, ended.set))
            return ended

        async with session.regions_lock:
            ends = await _in_each(session.lanes, remove)
        for ended in ends:
            await ended.wait()

    async def add(
        self, session_id: int, number: int, flow_id: int, host: QpEndpoint
    ) -> QpEndpoint | None:
        """Open a flow under a free number; return the agent's endpoint, or None without room."""
        session = self._sessions[session_id]
        facts = session.facts
        if bool(host.psp) != facts.who.offers_psp:
            raise VerbsError("the flows of a session differ in protection; protect all or none")
        lane = self._lane_for(session_id)
        if self._has_rate_quota(session_id) or not self._make_room(
            session_id, lane, len(session.flows) + 2
        ):
            await self.await_closed(session_id)
            return None
        self._note(flow_id, _Flow(session_id, number, lane))

        def join() -> QpEndpoint:
            own = facts.serve(lane, flow_id, host, max(known, key=len), terms, queues)
            lane.server.add_to_session(flow_id, session_id, self._lanes.clock())
            return own

        with ExitStack() as undo:
            undo.callback(self.drop, flow_id)
            protects = self._guard.terms_of(facts.who).protects
            queues = await lane.connect(host, facts.queue_depth, protects=protects)
            with ExitStack() as unopened:
                unopened.callback(queues.close)
                async with session.regions_lock:
                    known = await _in_each(session.lanes, lambda at: at.server.regions(session_id))
                    terms = self._guard.terms_of(facts.who)  # the policy may have changed meanwhile
                    if flow_id not in self._flows or not any(known):
                        raise VerbsError("the flow was closed while it connected; open it again")
                    unopened.pop_all()
                    own = await lane.open(flow_id, queues, join)
            undo.pop_all()
        return own

    def _lane_for(self, session_id: int) -> Lane:
        """Return the lane of the session's port that has the fewest of its further flows."""
        first, *further = (flow.lane for flow in self._sessions[session_id].flows.values())
        counts = Counter(flow.lane for flow in self._flows.values())
        lanes = self._lanes.beside(first)
        return min(lanes, key=lambda lane: (further.count(lane), lane is first, counts[lane]))

    def drop(self, flow_id: int) -> int | None:
        """Have a flow closed. For a last flow, return its session instead, which must end."""
        if (flow := self._flows.get(flow_id)) is None:
            return None
        its = self._sessions[flow.session_id].flows
        if len(its) == 1:
            return flow.session_id
        del self._flows[flow_id], its[flow_id]
        self._lanes.close_soon(flow.lane, flow_id)
        self._lanes.move(flow.session_id, next(iter(its.values())).lane)
        return None

    def take_back(self, flow_id: int) -> int | None:
        """Do as ``drop``, and tell the host: an RDMA device notices only after its retries."""
        flow = self._flows.get(flow_id)
        if (ended := self.drop(flow_id)) is None and flow is not None:
            self._tell_end(flow.session_id, flow.number)
        return ended

    def drop_number(self, session_id: int, number: int) -> int | None:
        """Do as ``drop`` for the flow that a host names, if there is one."""
        session = self._sessions[session_id]
        if session.facts.who.is_nvme_host:
            raise SessionError("the session of an NVMe host has no flows; name one of a driver")
        named = [flow_id for flow_id, flow in session.flows.items() if flow.number == number]
        return self.drop(named[0]) if named else None

    def apply_quota(self, session_id: int) -> None:
        """Close a session's further flows, if its tenant's quota allows none."""
        if self._has_rate_quota(session_id):
            for flow_id in list(self._sessions[session_id].flows)[1:]:
                self.take_back(flow_id)

    def _has_rate_quota(self, session_id: int) -> bool:
        """Such a quota could refuse some pieces of a call that it takes as one command."""
        if self._fairness is None:
            return False
        tenant = tenant_of(self.facts_of(session_id).who.namespace, self._fairness.tenants)
        limits = self._fairness.limits_of(tenant)
        return bool(limits.in_flight or limits.gb_per_s)


def _in_each[T](lanes: Iterable[Lane], function: Callable[[Lane], T]) -> Awaitable[list[T]]:
    """Run a function in each lane, before any later one. A cancellation leaves no lane out."""
    calls = [lane.worker.call(partial(function, lane)) for lane in lanes]
    return asyncio.shield(asyncio.gather(*map(asyncio.wrap_future, calls)))
