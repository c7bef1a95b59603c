"""The control API over the agent's core: checks requests, turns errors into statuses."""

# The names and arguments of the methods are those of the generated base class.
# ruff: noqa: N802, ARG002

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from dataclasses import asdict
from typing import Any

from grpc import aio

from dpu_agent.base.environment import THIS_MACHINE
from dpu_agent.base.interface import AgentCore, Applicant, SessionNews
from dpu_agent.control.gate import caller_address, caller_identity
from dpu_agent.control.health import AgentHealth
from dpu_agent.control.requests import (
    regions_from_messages,
    require_compatible_client,
    require_complete,
)
from dpu_agent.control.stats_message import stats_message
from dpu_agent.security.guard import Guard
from kvlane import limits
from kvlane.codecs.cache_layout import CacheLayout
from kvlane.control import convert
from kvlane.control.status import status_of
from kvlane.control.v1 import control_pb2, control_pb2_grpc
from kvlane.customers import CUSTOMERS
from kvlane.errors import DrainingError, KvlaneError, ProtocolError

Context = aio.ServicerContext[Any, Any]

_STATES = {
    SessionNews.OPEN: control_pb2.SESSION_STATE_OPEN,
    SessionNews.VANISHING: control_pb2.SESSION_STATE_VANISHING,
    SessionNews.DRAINING: control_pb2.SESSION_STATE_DRAINING,
    SessionNews.CLOSED: control_pb2.SESSION_STATE_CLOSED,
    SessionNews.FLOW_ENDED: control_pb2.SESSION_STATE_FLOW_ENDED,
}


@asynccontextmanager
async def errors_as_status(context: Context) -> AsyncIterator[None]:
    """Answer a ``KvlaneError`` with its status; any other exception is a fault of the agent,
    which gRPC logs and answers with UNKNOWN."""
    try:
        yield
    except KvlaneError as error:
        code, text, metadata = status_of(error)
        await context.abort(code, text, metadata)


def _applicant_of(request: control_pb2.OpenSessionRequest) -> Applicant:
    return Applicant(
        caller_identity(),
        request.namespace.name,
        request.service_class,
        offers_psp=bool(request.endpoint.psp),
        client_name=request.client_name,
        transport_reason=request.transport_reason,
        lacks_rdma=request.lacks_rdma,
        lacks_shm=request.lacks_shm,
        follows_clears=request.follows_clears,
        arrived_s=THIS_MACHINE.wall_ms() // 1000,
        address=caller_address(),
    )


def _layout_of(request: control_pb2.OpenSessionRequest) -> CacheLayout | None:
    if not request.HasField("cache_layout"):
        return None
    told = request.cache_layout
    return CacheLayout.of_numbers(list(told.numbers), told.model, told.rotation)


class AgentService(control_pb2_grpc.AgentServiceServicer):
    """``kvlane.control.v1.AgentService``; control.proto says what each method does."""

    def __init__(self, core: AgentCore, health: AgentHealth, guard: Guard) -> None:
        self._guard = guard
        self._core = core
        self._health = health
        self.is_stopping = False
        self.on_cancelled_drain: Callable[[], None] = lambda: None
        self.is_member = False
        self._is_draining = self._withholds = False

    def join(self, *, on_cancelled_drain: Callable[[], None]) -> None:
        """Answer as a member of a cluster from now on."""
        self.on_cancelled_drain = on_cancelled_drain
        self.is_member = True

    def _require_compatible(
        self, request: control_pb2.GetCapabilitiesRequest | control_pb2.OpenSessionRequest
    ) -> None:
        try:
            require_compatible_client(request)
        except KvlaneError as error:
            self._guard.refused_sessions.note(f"the host {caller_address()}", f"({error})")
            raise

    async def GetCapabilities(
        self, request: control_pb2.GetCapabilitiesRequest, context: Context
    ) -> control_pb2.GetCapabilitiesResponse:
        """Tell what the agent can do."""
        async with errors_as_status(context):
            self._require_compatible(request)
        offered = getattr(self._core, "accelerators", None)  # a core need not offload
        more = ["conversations"] if getattr(self._core, "count_conversations", None) else []
        more += ["members"] if self.is_member else []
        protections = self._guard.features()
        transports = getattr(self._core, "transports", None)
        offers = transports.offers() if transports else []
        more += ["flows"] if offers else []
        return control_pb2.GetCapabilitiesResponse(
            transports=[convert.offer_message(each) for each in offers],
            features=(["offload", "pipelines", CUSTOMERS] if offered else []) + more + protections,
            offload=offered.operations() if offered else [],
            offload_profile=offered.name if offered else "",
            version=convert.version_message(),
            max_capsule_bytes=limits.MAX_CAPSULE_BYTES,
            max_keys_per_capsule=limits.MAX_KEYS_PER_CAPSULE,
            max_queue_depth=self._core.max_queue_depth,
            max_block_bytes=self._core.max_block_bytes,
            device=self._core.device_name,
            boot_id=self._core.boot_id,
        )

    async def OpenSession(
        self, request: control_pb2.OpenSessionRequest, context: Context
    ) -> control_pb2.OpenSessionResponse:
        """Attach and connect."""
        async with errors_as_status(context):
            self._require_compatible(request)
            require_complete(request)
            opened = await self._core.open_session(
                request.client_name,
                convert.namespace_from_message(request.namespace),
                convert.endpoint_from_message(request.endpoint),
                regions_from_messages(request.regions),
                request.queue_depth,
                request.pipeline,
                _applicant_of(request),
                _layout_of(request),
            )
        return control_pb2.OpenSessionResponse(
            name=convert.session_name(opened.session_id),
            session_id=opened.session_id,
            endpoint=convert.endpoint_message(opened.endpoint),
            queue_depth=opened.queue_depth,
            pipeline=opened.pipeline,
            probe_regions=[asdict(each) for each in opened.probe_regions],
            generation=opened.generation,
            start_generation=opened.start_generation,
            clears=opened.clears,
            lanes=opened.lanes,
            boot_id=self._core.boot_id,
        )

    async def WatchSession(
        self, request: control_pb2.WatchSessionRequest, context: Context
    ) -> None:
        """Stream the session's states until the session or the client ends.

        This is a coroutine that writes, not a generator. gRPC cancels it when the client leaves,
        which ends the session at once; a suspended generator would wait for garbage collection.
        """
        async with errors_as_status(context):
            session_id = convert.parse_session_name(request.name)
            async with aclosing(self._core.watch_session(session_id)) as news:
                async for state, reason in news:
                    await context.write(
                        control_pb2.WatchSessionResponse(state=_STATES[state], reason=reason)
                    )

    async def RegisterMemory(
        self, request: control_pb2.RegisterMemoryRequest, context: Context
    ) -> control_pb2.RegisterMemoryResponse:
        """Add regions to a session."""
        async with errors_as_status(context):
            session_id = convert.parse_session_name(request.name)
            await self._core.register_memory(session_id, regions_from_messages(request.regions))
        return control_pb2.RegisterMemoryResponse()

    async def DeregisterMemory(
        self, request: control_pb2.DeregisterMemoryRequest, context: Context
    ) -> control_pb2.DeregisterMemoryResponse:
        """Take regions away from a session."""
        async with errors_as_status(context):
            session_id = convert.parse_session_name(request.name)
            await self._core.deregister_memory(session_id, list(request.rkeys))
        return control_pb2.DeregisterMemoryResponse()

    async def ReplaceFlow(
        self, request: control_pb2.ReplaceFlowRequest, context: Context
    ) -> control_pb2.ReplaceFlowResponse:
        """End a flow of a session, and open another if that is asked for."""
        async with errors_as_status(context):
            session_id = convert.parse_session_name(request.name)
            if request.number >= limits.MAX_FLOWS:
                raise ProtocolError(f"a flow's number is too high; stay below {limits.MAX_FLOWS}")
            opens = request.HasField("endpoint")
            host = convert.endpoint_from_message(request.endpoint) if opens else None
            own = await self._core.replace_flow(session_id, request.number, host)
        return control_pb2.ReplaceFlowResponse(
            endpoint=None if own is None else convert.endpoint_message(own)
        )

    async def ReportDrops(
        self, request: control_pb2.ReportDropsRequest, context: Context
    ) -> control_pb2.ReportDropsResponse:
        """Count the blocks that an engine has not stored, and the tokens that a host has saved."""
        drops = {
            "nonfinite_blocks": request.nonfinite_blocks,
            "refused_without_plugin": request.refused_without_plugin,
            "sessions_in_doubt": request.sessions_in_doubt,
        }
        async with errors_as_status(context):
            session_id = convert.parse_session_name(request.name)
            self._core.count_drops(session_id, drops)
            if request.saved_tokens:
                self._core.count_tokens(session_id, request.saved_tokens)
        return control_pb2.ReportDropsResponse()

    async def CloseSession(
        self, request: control_pb2.CloseSessionRequest, context: Context
    ) -> control_pb2.CloseSessionResponse:
        """End a session."""
        async with errors_as_status(context):
            session_id = convert.parse_session_name(request.name)
            await self._core.close_session(session_id, "closed by the host")
        return control_pb2.CloseSessionResponse()

    async def GetStats(
        self, request: control_pb2.GetStatsRequest, context: Context
    ) -> control_pb2.GetStatsResponse:
        """Counters and gauges."""
        async with errors_as_status(context):
            stats = await self._core.stats()
        stats = self._guard.visible(stats, caller_identity())
        return stats_message(stats, self._core.boot_id, self._core.device_name)

    async def Drain(
        self, request: control_pb2.DrainRequest, context: Context
    ) -> control_pb2.DrainResponse:
        """Refuse new sessions from now on."""
        async with errors_as_status(context):
            return control_pb2.DrainResponse(sessions=await self.drain())

    async def CancelDrain(
        self, request: control_pb2.CancelDrainRequest, context: Context
    ) -> control_pb2.CancelDrainResponse:
        """Take new sessions again."""
        async with errors_as_status(context):
            if self.is_stopping:
                raise DrainingError("the agent is stopping; start it again when it has ended")
        self.on_cancelled_drain()
        await self._core.cancel_drain()
        self._is_draining = False
        await self.withhold(self._withholds)
        return control_pb2.CancelDrainResponse()

    async def withhold(self, withholds: bool) -> None:
        """Say in health whether the agent withholds its blocks."""
        self._withholds = withholds
        await self._health.set_serving(not (withholds or self._is_draining))

    async def drain(self) -> int:
        """Drain the core and say so in health; return how many sessions are open."""
        sessions = await self._core.drain()
        self._is_draining = True
        await self.withhold(self._withholds)
        return sessions
