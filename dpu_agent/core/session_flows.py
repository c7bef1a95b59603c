"""The flows of each session: its queue pairs, of which it may have several on TCP.

A lane serves each flow as a connection with an id of its own. The first has the session's id.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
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
from kvlane.transport.verbs.transports import TCP


class SessionFacts(NamedTuple):
    """The facts that all flows of a session share."""

    who: Applicant
    pipeline: Pipeline
    queue_depth: int
    tenant: int
    owner: int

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
        facts = self.tenant, self.owner, steps.frame_bound if steps.text else None, terms
        return lane.server.open(flow_id, host, regions, self.queue_depth, *facts, queues=queues)


class SessionFlows:
    """Lives on the agent's loop. A session lasts while it has a flow."""

    def __init__(
        self, lanes: SessionLanes, guard: Guard, fairness: Fairness | None, limits: SessionsConfig
    ) -> None:
        self._lanes, self._guard, self._fairness = lanes, guard, fairness
        self._limits, self._most_flows = limits, limits.most_sessions()
        self._facts: dict[int, SessionFacts] = {}
        self._ids: dict[int, dict[int, int]] = {}
        """The ids of each session's flows, by the numbers that its host has given them."""
        self._session_of: dict[int, int] = {}
        """The session of each flow."""
        self._further: dict[int, None] = {}
        """The flows that are not the oldest of their session, oldest first."""

    def depth_for(self, who: Applicant, asked: int) -> int:
        """Return the credits of a new session. They bound the memory that its host can fill."""
        depth, flows = min(asked, self._limits.max_queue_depth), self._deep_flows()
        has_room = len(flows) < DEEP_SESSIONS and sum(flows) < DEEP_FLOWS
        return depth if has_room or who.is_nvme_host else min(depth, SHALLOW_QUEUE_DEPTH)

    def _is_deep(self, session_id: int) -> bool:
        """Return whether a session counts towards the limits of sessions with all credits."""
        facts = self._facts[session_id]
        is_exempt = self._limits.max_sessions or facts.who.is_nvme_host
        return facts.queue_depth > SHALLOW_QUEUE_DEPTH and not is_exempt

    def _deep_flows(self) -> list[int]:
        return [len(ids) for session_id, ids in self._ids.items() if self._is_deep(session_id)]

    def begin(self, session_id: int, facts: SessionFacts) -> None:
        """Note a new session. If it needs the room of another's further flow, that is closed."""
        self._facts[session_id], self._ids[session_id] = facts, {0: session_id}
        self._session_of[session_id] = session_id
        if len(self._session_of) > self._most_flows and self._further:
            self.drop(self._further.popitem()[0])

    def end(self, session_id: int) -> list[int]:
        """Forget a session, and return the ids of the flows that its lane must close."""
        self._facts.pop(session_id, None)
        ids = list(self._ids.pop(session_id, {}).values())
        for flow_id in ids:
            del self._session_of[flow_id]
            self._further.pop(flow_id, None)
        return ids

    def facts_of(self, session_id: int) -> SessionFacts:
        """Return the facts of an open session."""
        return self._facts[session_id]

    def may_add(self, session_id: int) -> bool:
        """Return whether a session gets a further flow now."""
        if self._is_deep(session_id) and sum(self._deep_flows()) >= DEEP_FLOWS:
            return False
        return len(self._session_of) < self._most_flows and not self._has_rate_quota(session_id)

    async def add(self, session_id: int, number: int, flow_id: int, host: QpEndpoint) -> QpEndpoint:
        """Open a flow under a free number, and return the agent's endpoint."""
        facts, lane = self._facts[session_id], self._lanes.of[session_id]
        if bool(host.psp) != facts.who.offers_psp:
            raise VerbsError("the flows of a session differ in protection; protect all or none")
        assert number not in self._ids[session_id]
        self._ids[session_id][number], self._session_of[flow_id] = flow_id, session_id
        self._further[flow_id] = None

        def join() -> QpEndpoint:
            own = facts.serve(lane, flow_id, host, (), terms, queues)
            lane.server.add_to_session(flow_id, session_id)
            return own

        with ExitStack() as undo:
            undo.callback(self.drop, flow_id)
            protects = self._guard.terms_of(facts.who).protects
            queues = await lane.connect(host, facts.queue_depth, protects=protects)
            with ExitStack() as unopened:
                unopened.callback(queues.close)
                terms = self._guard.terms_of(facts.who)  # the policy may have changed meanwhile
                if flow_id not in self._session_of:
                    raise VerbsError("the flow was closed while it connected; open it again")
                unopened.pop_all()
            own = await lane.open(flow_id, queues, join)
            undo.pop_all()
        return own

    def drop(self, flow_id: int) -> int | None:
        """Have a flow closed. For a last flow, return its session instead, which must end."""
        if (session_id := self._session_of.get(flow_id)) is None:
            return None
        ids = self._ids[session_id]
        if len(ids) == 1:
            return session_id
        self._ids[session_id] = {number: each for number, each in ids.items() if each != flow_id}
        del self._session_of[flow_id]
        self._further.pop(flow_id, None)
        self._further.pop(next(iter(self._ids[session_id].values())), None)
        self._lanes.close_soon(self._lanes.of[session_id], flow_id)
        return None

    def drop_number(self, session_id: int, number: int) -> int | None:
        """Do as ``drop`` for the flow that a host names, if there is one."""
        if self._facts[session_id].who.transport != TCP:
            raise SessionError("only a session over TCP has flows; use its one queue pair")
        flow_id = self._ids[session_id].get(number)
        return None if flow_id is None else self.drop(flow_id)

    def apply_quota(self, session_id: int) -> None:
        """Close a session's further flows, if its tenant's quota allows none."""
        if self._has_rate_quota(session_id):
            for flow_id in list(self._ids[session_id].values())[1:]:
                self.drop(flow_id)

    def _has_rate_quota(self, session_id: int) -> bool:
        """Such a quota could refuse some pieces of a call that it takes as one command."""
        if self._fairness is None:
            return False
        tenant = tenant_of(self._facts[session_id].who.namespace, self._fairness.tenants)
        limits = self._fairness.limits_of(tenant)
        return bool(limits.in_flight or limits.gb_per_s)
