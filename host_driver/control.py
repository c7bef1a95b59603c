"""The blocking client of an agent's control plane; asynchronous code calls it in a thread."""

from __future__ import annotations

import re
import time
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, fields
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc

from host_driver.command_queue.interrupts import interruptibly
from host_driver.connection.channel import open_channel
from host_driver.connection.control_pause import calling, waits_inside
from host_driver.connection.session_watch import OnNews, SessionWatch
from host_driver.offload.capabilities import OfferedStep, OffloadCapabilities
from kvlane.cluster.v1.cluster_pb2 import ListMembersRequest, ListMembersResponse
from kvlane.cluster.v1.cluster_pb2_grpc import ClusterServiceStub
from kvlane.codecs.cache_layout import CacheLayout
from kvlane.control import convert
from kvlane.control.convert import offer_from_message
from kvlane.control.status import error_of
from kvlane.control.v1 import bench_pb2, control_pb2, control_pb2_grpc
from kvlane.control.v1.bench_pb2_grpc import BenchServiceStub
from kvlane.control.v1.conversations_pb2_grpc import ConversationServiceStub
from kvlane.control.v1.durability_pb2 import RunTaskRequest, RunTaskResponse
from kvlane.control.v1.durability_pb2_grpc import DurabilityServiceStub
from kvlane.control.v1.traffic_pb2 import RecordRequest, RecordResponse
from kvlane.control.v1.traffic_pb2_grpc import TrafficServiceStub
from kvlane.errors import (
    AgentUnreachableError,
    ConfigError,
    KvlaneError,
    SessionError,
    VersionMismatchError,
)
from kvlane.namespace import Namespace
from kvlane.transport.verbs.endpoint import QpEndpoint
from kvlane.transport.verbs.transports import TRANSPORTS, TransportOffer

if TYPE_CHECKING:
    from kvlane.transport.verbs.protocols import MemoryRegion


DEFAULT_TIMEOUT_MS = 5_000
_NAME_MISMATCH = re.compile("peer name|hostname verification", re.IGNORECASE)
"""The words of gRPC's releases for a certificate that lacks the name."""
_TOO_OLD = "is too old; upgrade it"


@dataclass(frozen=True, slots=True)
class AgentCapabilities:
    """Version, limits and features of an agent."""

    version: convert.Version
    features: frozenset[str]
    max_capsule_bytes: int
    max_keys_per_capsule: int
    max_queue_depth: int
    max_block_bytes: int
    device: str
    """The NIC's name, for display."""
    boot_id: bytes
    """16 bytes, new at every start of the agent."""
    offload: OffloadCapabilities = field(default_factory=OffloadCapabilities)
    transports: tuple[TransportOffer, ...] = ()
    """The preferred one comes first."""


@dataclass(frozen=True, slots=True)
class ControlSession:
    """A session as the agent opened it."""

    name: str
    """Resource name, for the other calls."""
    session_id: int
    """Number that goes into every capsule."""
    endpoint: QpEndpoint
    """The agent's queue pair, ready to receive."""
    queue_depth: int
    """Number of credits that the agent grants."""
    boot_id: bytes
    pipeline: str = ""
    """The steps that the session's blocks pass."""
    probe_regions: Sequence[control_pb2.MemoryRegion] = ()
    """A region to write and one to read, for a test of the path."""
    generation: int = 0
    clears: control_pb2.ClearTimes = field(default_factory=control_pb2.ClearTimes)
    lanes: int = 0
    """The agent's threads that can serve the session's flows."""


def _assumed_times(answer: control_pb2.OpenSessionResponse) -> control_pb2.ClearTimes:
    """An agent of 0.4.0 tells neither its clock nor the time of a clear."""
    now_ms = time.time_ns() // 1_000_000
    return control_pb2.ClearTimes(
        start_ms=answer.start_generation, cleared_ms=now_ms, now_ms=now_ms
    )


class ControlClient:
    """One gRPC channel to one agent.

    Every call without a stream ends within ``timeout_ms``. A failed call raises the
    agent's ``KvlaneError``, ``AgentUnreachableError`` if no agent listens, or ``DeadlineError``.
    """

    def __init__(
        self,
        target: str,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
        tls_directory: str | Path = "",
        tls_name: str = "",
    ) -> None:
        self.target = target
        """``host:port`` of the agent."""
        self.timeout_ms = timeout_ms
        with calling():
            self._channel = open_channel(target, tls_directory, tls_name)
        self._stub = control_pb2_grpc.AgentServiceStub(self._channel)  # type: ignore[no-untyped-call]
        self._conversations = ConversationServiceStub(self._channel)  # type: ignore[no-untyped-call]
        self._cluster = ClusterServiceStub(self._channel)  # type: ignore[no-untyped-call]
        self._durability = DurabilityServiceStub(self._channel)  # type: ignore[no-untyped-call]
        self._traffic = TrafficServiceStub(self._channel)  # type: ignore[no-untyped-call]
        self._bench = BenchServiceStub(self._channel)  # type: ignore[no-untyped-call]
        self._watches: list[SessionWatch] = []
        self._closed = False

    def get_capabilities(self) -> AgentCapabilities:
        """Return the agent's limits; raise ``VersionMismatchError`` if it is incompatible."""
        request = control_pb2.GetCapabilitiesRequest(client_version=convert.version_message())
        answer: control_pb2.GetCapabilitiesResponse = self._call_in_handshake(
            self._stub.GetCapabilities, request
        )
        version = convert.version_from_message(answer.version)
        convert.require_compatible(version, f"the agent at {self.target}")
        offered = tuple(
            OfferedStep(*(getattr(message, each.name) for each in fields(OfferedStep)))
            for message in answer.offload
        )
        return AgentCapabilities(
            version=version,
            features=frozenset(answer.features),
            max_capsule_bytes=answer.max_capsule_bytes,
            max_keys_per_capsule=answer.max_keys_per_capsule,
            max_queue_depth=answer.max_queue_depth,
            max_block_bytes=answer.max_block_bytes,
            device=answer.device,
            offload=OffloadCapabilities(answer.offload_profile, offered),
            transports=tuple(
                offer_from_message(each) for each in answer.transports if each.name in TRANSPORTS
            ),
            boot_id=answer.boot_id,
        )

    def list_members(self) -> ListMembersResponse:
        """Return the members that take sessions; the agent must have the feature ``members``."""
        answer: ListMembersResponse = self._call_in_handshake(
            self._cluster.ListMembers, ListMembersRequest()
        )
        return answer

    def open_session(  # noqa: PLR0913 - most are optional
        self,
        client_name: str,
        namespace: Namespace,
        endpoint: QpEndpoint,
        regions: Sequence[MemoryRegion],
        queue_depth: int,
        pipeline: str = "",
        service_class: str = "",
        layout: CacheLayout | None = None,
        *,
        transport_reason: str = "",
        lacks_rdma: bool = False,
        lacks_shm: bool = False,
        follows_clears: bool = False,
    ) -> ControlSession:
        """Attach to a namespace and connect; ``watch`` then holds the session open.

        ``NamespaceMismatchError``, ``CapacityError``, ``DrainingError``.
        """
        request = control_pb2.OpenSessionRequest(
            client_version=convert.version_message(),
            client_name=client_name,
            namespace=convert.namespace_message(namespace),
            endpoint=convert.endpoint_message(endpoint),
            regions=_region_messages(regions),
            queue_depth=queue_depth,
            pipeline=pipeline,
            service_class=service_class,
            transport_reason=transport_reason,
            lacks_rdma=lacks_rdma,
            lacks_shm=lacks_shm,
            follows_clears=follows_clears,
        )
        if layout is not None:
            told = request.cache_layout
            told.model, told.rotation, told.numbers[:] = (
                layout.model,
                layout.rotation,
                layout.numbers,
            )
        answer: control_pb2.OpenSessionResponse = self._call_in_handshake(
            self._stub.OpenSession, request
        )
        return ControlSession(
            name=answer.name,
            session_id=answer.session_id,
            endpoint=convert.endpoint_from_message(answer.endpoint),
            queue_depth=answer.queue_depth,
            pipeline=answer.pipeline,
            probe_regions=tuple(answer.probe_regions),
            generation=answer.generation,
            lanes=answer.lanes,
            clears=answer.clears if answer.HasField("clears") else _assumed_times(answer),
            boot_id=answer.boot_id,
        )

    def close_session(self, name: str) -> None:
        """End a session; no transfer of it runs when this returns."""
        self._call(self._stub.CloseSession, control_pb2.CloseSessionRequest(name=name))

    def register_memory(self, name: str, regions: Sequence[MemoryRegion]) -> None:
        """Let the session's commands name more host memory."""
        request = control_pb2.RegisterMemoryRequest(name=name, regions=_region_messages(regions))
        self._call(self._stub.RegisterMemory, request)

    def deregister_memory(self, name: str, rkeys: Sequence[int]) -> None:
        """Deregister regions; no transfer touches them after this returns."""
        request = control_pb2.DeregisterMemoryRequest(name=name, rkeys=rkeys)
        self._call(self._stub.DeregisterMemory, request)

    def replace_flow(self, name: str, number: int, own: QpEndpoint | None) -> QpEndpoint | None:
        """End a session's flow with all its commands. Ask for a new one to ``own``, and return the
        agent's end if it grants that."""
        endpoint = None if own is None else convert.endpoint_message(own)
        request = control_pb2.ReplaceFlowRequest(name=name, number=number, endpoint=endpoint)
        answer: control_pb2.ReplaceFlowResponse = self._call(self._stub.ReplaceFlow, request)
        is_granted = answer.HasField("endpoint")
        return convert.endpoint_from_message(answer.endpoint) if is_granted else None

    def report_drops(self, name: str, drops: Mapping[str, int]) -> None:
        """Have the agent count blocks that were not stored, by the counter's name."""
        request = control_pb2.ReportDropsRequest(name=name, **drops)
        self._call(self._stub.ReportDrops, request)

    def stats(self) -> control_pb2.GetStatsResponse:
        """The agent's counters and gauges."""
        answer: control_pb2.GetStatsResponse = self._call(
            self._stub.GetStats, control_pb2.GetStatsRequest()
        )
        return answer

    def drain(self) -> int:
        """Have the agent refuse new sessions; return how many are open."""
        answer: control_pb2.DrainResponse = self._call(self._stub.Drain, control_pb2.DrainRequest())
        return answer.sessions

    def cancel_drain(self) -> None:
        """Have the agent take new sessions again, and end its handover to other members."""
        self._call(self._stub.CancelDrain, control_pb2.CancelDrainRequest())

    def conversations(self, method: str, request: object, least_ms: int = 0) -> Any:
        """Call a method of ``ConversationService``, which may take ``least_ms`` or the timeout."""
        with self._if_unknown(VersionMismatchError, "keeps no conversations; upgrade it"):
            return self._call(getattr(self._conversations, method), request, least_ms)

    def cluster(self, method: str, request: object, least_ms: int = 0) -> Any:
        """Call a method of ``ClusterService``, which may take ``least_ms`` or the timeout."""
        lack = "is in no cluster; set its cluster.listen"
        if method == "Admit":  # the first members lack it too
            lack += ", or upgrade it"
        with self._if_unknown(ConfigError, lack):
            return self._call(getattr(self._cluster, method), request, least_ms)

    def durability(self, method: str, request: object) -> Any:
        """Call a method of ``DurabilityService`` that has one response."""
        with self._if_unknown(VersionMismatchError, _TOO_OLD):
            return self._call(getattr(self._durability, method), request)

    def run_task(self, request: RunTaskRequest) -> Iterator[RunTaskResponse]:
        """Begin a task, and yield its progress and then its outcome; ``close`` leaves the task."""
        return self._stream(self._durability.RunTask, request)

    def record(self, request: RecordRequest) -> Iterator[RecordResponse]:
        """Yield the agent's lookups for a time; ``close`` ends the recording."""
        return self._stream(self._traffic.Record, request)

    def hold_bench(self, tenant: str) -> Generator[bench_pb2.HoldBenchResponse]:
        """Open a benchmark, and yield its description; ``close`` ends it."""
        return self._stream(self._bench.HoldBench, bench_pb2.HoldBenchRequest(tenant=tenant))

    def step_bench(
        self, move: bench_pb2.BenchMove, block_bytes: int
    ) -> bench_pb2.StepBenchResponse:
        """Move the open benchmark's blocks, and return the agent's room and work."""
        request = bench_pb2.StepBenchRequest(move=move, block_bytes=block_bytes)
        state: bench_pb2.StepBenchResponse = self._call(self._bench.StepBench, request)
        return state

    def _stream(self, method: Any, request: object) -> Generator[Any]:
        self._require_open()
        with calling():
            waits_inside(self, has_nic=False)
            call = method(request)
        with self._if_unknown(VersionMismatchError, _TOO_OLD):
            try:
                yield from call
            except grpc.RpcError as failure:
                raise self._error_of(failure) from failure

    def watch(self, name: str, on_news: OnNews) -> SessionWatch:
        """Hold a session open from a new thread; ending the watch ends the session.

        ``on_news`` receives every change of state, and exactly one terminal state: CLOSED, or LOST
        when the agent dies or never answers.
        """
        self._require_open()
        with calling():
            call = self._stub.WatchSession(control_pb2.WatchSessionRequest(name=name))
        waits_inside(self)
        watch = SessionWatch(call, on_news, self._error_of)
        self._watches = [*(known for known in self._watches if known.running), watch]
        return watch

    def close(self) -> None:
        """End all watches and the connection. Calling it again does nothing."""
        self._closed = True
        for watch in self._watches:
            watch.close(self.timeout_ms)
        self._watches.clear()
        with calling():
            self._channel.close()

    def call_in_vain(self) -> grpc.Future[control_pb2.GetStatsResponse]:
        """Start a call that times out before it is sent; see ``connection.control_pause``."""
        call: grpc.Future[control_pb2.GetStatsResponse] = self._stub.GetStats.future(
            control_pb2.GetStatsRequest(), timeout=0
        )
        return call

    def _call[Request, Response](
        self,
        method: grpc.UnaryUnaryMultiCallable[Request, Response],
        request: Request,
        least_ms: int = 0,
    ) -> Response:
        self._require_open()
        timeout_ms = max(self.timeout_ms, least_ms)
        try:
            call = partial(method, request, timeout=timeout_ms / 1000, wait_for_ready=False)
            with calling():
                return interruptibly(call) if least_ms else call()
        except grpc.RpcError as failure:
            self._require_open()  # another thread may have closed the channel under this call
            raise error_of(failure, self.target, timeout_ms) from failure

    def _call_in_handshake[Request, Response](
        self, method: grpc.UnaryUnaryMultiCallable[Request, Response], request: Request
    ) -> Response:
        """Call, but wait outside gRPC: a program may fork while a thread tries a frozen agent."""
        self._require_open()
        with calling():
            waits_inside(self, has_nic=False)
            call = method.future(request, timeout=self.timeout_ms / 1000, wait_for_ready=False)
        try:
            return call.result()
        except grpc.RpcError as failure:
            raise self._error_of(failure) from failure

    @contextmanager
    def _if_unknown(self, error: type[KvlaneError], lack: str) -> Iterator[None]:
        """Raise ``error`` with the agent's ``lack`` if the agent does not know a method."""
        try:
            yield
        except VersionMismatchError:
            raise error(f"the agent at {self.target} {lack}") from None

    def _error_of(self, failure: grpc.RpcError) -> KvlaneError:
        return error_of(failure, self.target, self.timeout_ms)

    def _require_open(self) -> None:
        if self._closed:
            raise SessionError(f"this client of {self.target} is closed; make a new one")


def reach_agent(
    address: str, timeout_ms: int, tls_directory: str | Path, tls_names: Sequence[str] = ()
) -> tuple[ControlClient, AgentCapabilities]:
    """Return a client, and its agent's capabilities.

    The agent's certificate may have one of ``tls_names`` instead of its address: the pods of a
    cluster share one, which names only their service.
    """
    control = ControlClient(address, timeout_ms, tls_directory)
    for name in tls_names if tls_directory else ():
        try:
            return _with_capabilities(control)
        except AgentUnreachableError as error:
            if not _NAME_MISMATCH.search(str(error.__cause__)):
                raise
        control = ControlClient(address, timeout_ms, tls_directory, name)
    return _with_capabilities(control)


def _with_capabilities(control: ControlClient) -> tuple[ControlClient, AgentCapabilities]:
    try:
        return control, control.get_capabilities()
    except BaseException:
        control.close()
        raise


def _region_messages(regions: Sequence[MemoryRegion]) -> list[control_pb2.MemoryRegion]:
    return [
        control_pb2.MemoryRegion(addr=region.addr, length=region.length, rkey=region.rkey)
        for region in regions
    ]
