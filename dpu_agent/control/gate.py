"""The gate that every call passes: it identifies the caller, authorises, counts and audits.

The gate takes each request as a stream and reads it itself. gRPC would otherwise wait for a slow
request without a limit, and drop an oversized or malformed one unseen.
"""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from typing import Any

import grpc
from google.protobuf.message import DecodeError
from grpc import aio

from dpu_agent.control.health import SERVICE_NAME
from dpu_agent.control.strangers import Arrival
from dpu_agent.security.guard import ANONYMOUS, OK, Guard
from dpu_agent.security.trust import identity_of
from kvlane.control.convert import parse_session_name
from kvlane.control.status import status_of
from kvlane.errors import DeadlineError, KvlaneError, PermissionDeniedError, ProtocolError

_OPEN_SESSION = f"/{SERVICE_NAME}/OpenSession"
_FOR_OWNERS = {
    f"/{SERVICE_NAME}/{name}"
    for name in (
        "WatchSession",
        "RegisterMemory",
        "DeregisterMemory",
        "ReplaceFlow",
        "ReportDrops",
        "CloseSession",
    )
}
_CONVERSATIONS = {
    f"/kvlane.control.v1.ConversationService/{name}"
    for name in (
        "ReadConversation",
        "FetchConversation",
        "WriteConversation",
        "FindConversations",
        "ChangeConversation",
    )
}
"""Their service checks the permissions for each namespace."""
_HEALTH = {"/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"}
_OPEN_WITHOUT_POLICY = {
    "/kvlane.cluster.v1.ClusterService/GetCluster",
    "/kvlane.cluster.v1.ClusterService/Locate",
    "/kvlane.control.v1.DurabilityService/GetStorage",
    "/kvlane.control.v1.DurabilityService/ListBackups",
    "/kvlane.control.v1.BenchService/HoldBench",
    "/kvlane.control.v1.BenchService/StepBench",
}
"""They show all tenants, or escape a tenant's figures, so under a policy they administer."""
_FOR_ALL_KNOWN = {
    *_HEALTH,
    *_CONVERSATIONS,
    *_FOR_OWNERS,
    _OPEN_SESSION,
    f"/{SERVICE_NAME}/GetCapabilities",
    f"/{SERVICE_NAME}/GetStats",
    "/kvlane.cluster.v1.ClusterService/ListMembers",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/opi_api.lifecycle.v1.HeartbeatService/Ping",
    "/opi_api.lifecycle.v1alpha1.HeartbeatService/Ping",
}
"""Every other method, a future one too, needs ``administer``."""
_SPIFFE_ID = re.compile(rb"spiffe://[a-z0-9._-]+(/(?!\.\.?(/|$))[\w.-]+)+")
_caller = ContextVar("caller", default=ANONYMOUS)
_caller_address = ContextVar("caller_address", default="")


def caller_identity() -> str:
    """Return the identity that has made the present call."""
    return _caller.get()


def caller_address() -> str:
    """Return the address, without its port, from which the present call has come."""
    return _caller_address.get()


def _certified_identity(context: aio.ServicerContext[Any, Any]) -> str:
    """Return the SPIFFE identity of the caller's certificate, or ``ANONYMOUS``."""
    found = next(iter(context.auth_context().get("peer_spiffe_id", ())), b"")
    return found.decode() if _SPIFFE_ID.fullmatch(found) else ANONYMOUS


class CallGate(aio.ServerInterceptor):  # type: ignore[type-arg]
    """Wraps the methods of all services."""

    def __init__(self, guard: Guard, identify: Callable[[str], Arrival | None]) -> None:
        """``identify`` returns the real connection of the peer that gRPC names."""
        self._guard = guard
        self._identify = identify

    async def intercept_service(
        self, continuation: Callable[[Any], Awaitable[Any]], handler_call_details: Any
    ) -> Any:
        """Return the guarded handler of a method."""
        inner = await continuation(handler_call_details)
        serve = partial(self._serve, handler_call_details.method, inner)
        if inner is None:
            return grpc.stream_unary_rpc_method_handler(serve)
        if inner.response_streaming:
            return grpc.stream_stream_rpc_method_handler(serve, None, inner.response_serializer)
        return grpc.stream_unary_rpc_method_handler(serve, None, inner.response_serializer)

    async def _serve(self, method: str, inner: Any, stream: Any, context: Any) -> Any:
        call = _GuardedCall(self._guard, method, context, self._identify(context.peer()))
        try:
            call.authorise()
            _caller.set(call.identity)
            _caller_address.set(call.address)
            if inner is None:
                await context.abort(grpc.StatusCode.UNIMPLEMENTED, "the agent has no such method")
            return await call.run(inner, stream)
        except KvlaneError as error:
            code, text, metadata = status_of(error)
            call.note(code.name.lower())
            await context.abort(code, text, metadata)
        except BaseException:
            if isinstance(code := context.code(), grpc.StatusCode):
                call.note(code.name.lower())
            elif not call.is_noted:
                call.note("incomplete")
            raise


class _GuardedCall:
    def __init__(self, guard: Guard, method: str, context: Any, arrival: Arrival | None) -> None:
        self._arrival = arrival
        self.address = arrival.host.strip("[]") if arrival else ""
        self._guard, self._method, self._context = guard, method, context
        self.identity, self._target = ANONYMOUS, ""
        if guard.tls is not None:
            self.identity = _certified_identity(context)
        elif arrival is not None:
            self.identity = identity_of(arrival.peer)
        self._action = method.rpartition("/")[2][:64]
        self._numbers: dict[str, int] = {}
        self.is_noted = False

    def note(self, outcome: str) -> None:
        counter = "calls" if outcome == OK else "refused_calls"
        self._guard.note(
            counter,
            self.identity,
            self._action,
            self._target,
            outcome,
            self._arrival.address if self._arrival else "unknown",
            **self._numbers,
        )
        self.is_noted = True

    def authorise(self) -> None:
        guard, who = self._guard, self.identity
        if self._arrival is None:
            raise PermissionDeniedError("the call has not passed the agent's port; connect there")
        if guard.tls is None and self._method not in _HEALTH:
            guard.trust.admit(self._arrival.peer, "control.listen", takes_tls=True)
        if who == ANONYMOUS:
            raise PermissionDeniedError(
                "the certificate names no valid identity; give it one URI, spiffe://DOMAIN/PATH"
            )
        if not guard.policy.knows(who):
            guard.trust.refusals.note(who, "(the policy has no rule for it)")
            raise PermissionDeniedError(
                f"the agent's policy has no rule for {who}; add one, or use the TLS directory "
                "of an identity that it lists"
            )
        is_open = self._method in _OPEN_WITHOUT_POLICY and not guard.config.policy_file
        if not (self._method in _FOR_ALL_KNOWN or is_open or guard.policy.administers(who)):
            raise PermissionDeniedError(
                f"{who} may not call {self._action!r}; {_way_to_administer(guard)}"
            )

    async def run(self, inner: Any, stream: Any) -> Any:
        if inner.request_streaming:
            request: Any = (inner.request_deserializer(each) async for each in stream)
        else:
            request = await self._read(inner.request_deserializer)
            self._check_target(request)
        if not inner.response_streaming:
            response = await (inner.unary_unary or inner.stream_unary)(request, self._context)
            if self._method == _OPEN_SESSION:
                self._numbers["session"] = response.session_id
            # The STOREs of an increment are sampled, and hosts list the members every other second.
            if self._action not in ("WriteConversation", "ListMembers"):
                self.note(OK)
            return response
        self.note(OK)  # now, because a watch may last for days
        responses = (inner.unary_stream or inner.stream_stream)(request, self._context)
        if not inspect.isasyncgen(responses):
            return await responses
        async for response in responses:
            await self._context.write(response)
        return None

    async def _read(self, parse: Callable[[bytes], Any]) -> Any:
        timeout_ms = self._guard.config.request_timeout_ms
        try:
            raw = await asyncio.wait_for(self._context.read(), timeout_ms / 1000)
            if not isinstance(raw, bytes):
                raise ProtocolError("the request is missing or too large; send at most 4 MiB")
            self.authorise()  # the policy may have changed meanwhile
            return parse(raw)
        except TimeoutError:
            raise DeadlineError(f"no request came in {timeout_ms} ms; send it at once") from None
        except DecodeError:
            raise ProtocolError("the request is malformed; follow control.proto") from None

    def _check_target(self, request: Any) -> None:
        if self._method == _OPEN_SESSION:
            self._target = request.namespace.name
        elif self._method in _FOR_OWNERS:
            self._target = request.name
            self._require_own(request.name)
        elif self._action == "RunTask":
            words = request.task, request.backup, request.tenant, *request.namespaces
            self._target = " ".join(filter(None, words))
        elif self._action == "Record":
            self._target = request.tenant
        elif self._method in _CONVERSATIONS:
            named = request.conversation
            self._target = f"{named.tenant}: {named.name}"
            if named.session:
                self._target = f"{self._require_own(named.session)}: {named.name}"
            if self._action == "ChangeConversation" and (kind := request.WhichOneof("change")):
                self._action = f"{kind.title()}Conversation"
            elif self._action == "WriteConversation" and request.commits:
                self._action = "CommitConversation"

    def _require_own(self, session: str) -> str:
        """Return the namespace of a session, unless it is another identity's."""
        owner = self._guard.sessions.get(parse_session_name(session))
        if owner is not None and owner.identity != self.identity:
            raise PermissionDeniedError(
                f"{session} belongs to another identity; open a session of your own"
            )
        return owner.namespace if owner else session


def _way_to_administer(guard: Guard) -> str:
    if guard.config.policy_file:
        return "grant it administer in the agent's policy"
    if guard.tls is not None:
        return "administer with a certificate from `kvlane certs --operator NAME`"
    return (
        "administer as root or as the agent's user on its machine, or set security.tls_directory "
        "and use a certificate from `kvlane certs --operator NAME`"
    )
