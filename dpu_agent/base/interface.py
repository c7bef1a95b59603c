"""The agent's interface to the gRPC service, and the records that pass through it."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass, field
from enum import Enum
from typing import NamedTuple, Protocol

from kvlane.codecs.cache_layout import CacheLayout
from kvlane.control.v1.control_pb2 import ClearTimes, HitCurve
from kvlane.namespace import Namespace
from kvlane.transport.verbs.protocols import QpEndpoint


class SessionNews(Enum):
    """A session's state, as its watchers receive it."""

    OPEN = "open"
    VANISHING = "vanishing"
    DRAINING = "draining"
    CLOSED = "closed"
    FLOW_ENDED = "flow ended"
    """The state stays as it is, and the reason is the flow's number."""


@dataclass(frozen=True, slots=True)
class RemoteRegion:
    """Host memory that a session's commands may name."""

    addr: int
    length: int
    rkey: int


@dataclass(frozen=True, slots=True)
class Applicant:
    """The identity that opens a session, and what it asks for."""

    identity: str
    namespace: str
    service_class: str = ""
    offers_psp: bool = False
    is_nvme_host: bool = False
    """The NVMe target has admitted it by its own lists, and makes its keys."""
    transport: str = ""
    """The agent finds it from the endpoint. The next four fields are the host's words."""
    client_name: str = ""
    transport_reason: str = ""
    lacks_rdma: bool = False
    lacks_shm: bool = False
    follows_clears: bool = False
    """An engine, whose session a clear ends."""
    arrived_s: int = 0
    """The Unix time of its request. An engine's session belongs to that period of ``max_age_s``."""
    address: str = ""
    """The address of its control connection, without the port."""


@dataclass(frozen=True, slots=True)
class OpenedSession:
    """The agent's side of a new session."""

    session_id: int
    endpoint: QpEndpoint
    queue_depth: int
    pipeline: str = ""
    probe_regions: Sequence[RemoteRegion] = ()
    lanes: int = 1
    """The lanes that can serve its flows."""
    generation: int = 0
    start_generation: int = 0
    clears: ClearTimes | None = None


class TransportUse(NamedTuple):
    """The sessions of one transport and reason; the fields of the message of that name."""

    name: str
    reason: str
    sessions: int


class HostSessions(NamedTuple):
    """The sessions of one machine and transport; the fields of the message of that name."""

    address: str
    transport: str
    sessions: int


@dataclass(frozen=True, slots=True)
class StoreStats:
    """The block store's gauges and counters; the fields of the message of that name."""

    capacity_blocks: int = 0
    block_bytes: int = 0
    blocks: int = 0
    bytes: int = 0
    hits: int = 0
    misses: int = 0
    stored: int = 0
    already_stored: int = 0
    evicted: int = 0
    deleted: int = 0
    aborted: int = 0
    refused: int = 0
    pinned: int = 0
    writing: int = 0
    policy_faults: int = 0
    capacity_bytes: int = 0
    used_bytes: int = 0
    moved_bytes: int = 0


@dataclass(frozen=True, slots=True)
class NamespaceTraffic:
    """The traffic of a namespace's sessions; the fields of the message of that name."""

    keys_looked_up: int = 0
    keys_found: int = 0
    stored_bytes: int = 0
    retrieved_bytes: int = 0
    keys_requested: int = 0
    keys_retrieved: int = 0
    keys_lacked: int = 0

    @classmethod
    def sum_of(cls, parts: Iterable[NamespaceTraffic]) -> NamespaceTraffic:
        """Add traffic up."""
        return cls(*map(sum, zip(*map(astuple, (cls(), *parts)), strict=True)))


@dataclass(frozen=True, slots=True)
class TenantStats:
    """A tenant of the settings; the fields of the message of that name."""

    name: str
    blocks: Sequence[int]
    share_blocks: Sequence[int]
    stored_bytes: int
    most_stored_bytes: int
    pipeline: str
    used_bytes: Sequence[int] = ()
    share_bytes: Sequence[int] = ()
    gb_per_s: float = 0.0
    in_flight: int = 0
    offload_cores: float = 0.0
    settings: Mapping[str, str] = field(default_factory=dict)
    traffic: NamespaceTraffic = field(default_factory=NamespaceTraffic)
    refused_commands: int = 0


class NamespaceStats(NamedTuple):
    """A namespace with its number of sessions and their traffic."""

    namespace: Namespace
    sessions: int
    traffic: NamespaceTraffic | None
    """None if the namespace shares its counters with others."""


@dataclass(frozen=True, slots=True)
class AgentStats:
    """A snapshot of the agent's state."""

    uptime_ms: int
    sessions: int
    draining: bool
    store: StoreStats
    namespaces: Sequence[NamespaceStats] = ()
    max_sessions: int = 0
    commands: dict[str, int] = field(default_factory=dict)
    device_counters: dict[str, int] = field(default_factory=dict)
    traffic: NamespaceTraffic | None = None
    """Traffic of all namespaces together; None from a core that does not count."""
    conditions: dict[str, str] = field(default_factory=dict)
    members: dict[str, int] = field(default_factory=dict)
    tenants: Sequence[TenantStats] = ()
    conversations: dict[str, int] = field(default_factory=dict)
    away_members: list[str] = field(default_factory=list)
    trouble_counters: list[str] = field(default_factory=list)
    """The names of the ``device_counters`` that are declared to count errors."""
    transports: Sequence[TransportUse] = ()
    hosts: Sequence[HostSessions] = ()
    hit_curve: HitCurve = field(default_factory=HitCurve)
    starting: list[str] = field(default_factory=list)
    """The parts whose start has not ended."""


class AgentCore(Protocol):
    """The agent behind its control plane. Methods raise ``kvlane.errors``."""

    @property
    def boot_id(self) -> bytes:
        """16 random bytes, new at every start."""

    @property
    def device_name(self) -> str:
        """The NIC's display name."""

    @property
    def max_queue_depth(self) -> int:
        """The most commands that a session may have in flight."""

    @property
    def max_block_bytes(self) -> int:
        """The size of a slot."""

    async def open_session(
        self,
        client_name: str,
        namespace: Namespace,
        endpoint: QpEndpoint,
        regions: Sequence[RemoteRegion],
        queue_depth: int,
        pipeline: str = "",
        applicant: Applicant | None = None,
        layout: CacheLayout | None = None,
    ) -> OpenedSession:
        """Open a session, or raise one of the errors of ``SessionTable.attach``."""

    async def close_session(self, session_id: int, reason: str) -> None:
        """End a session and all its transfers, or raise ``SessionNotFoundError``."""

    async def register_memory(self, session_id: int, regions: Sequence[RemoteRegion]) -> None:
        """Add regions to a session; an exact repetition is accepted."""

    def count_drops(self, session_id: int, drops: Mapping[str, int]) -> None:
        """Count blocks that a session's engine has not stored, by the counter's name."""

    def count_tokens(self, session_id: int, tokens: int) -> None:
        """Count the tokens that a session has saved, unless its blocks tell them."""

    async def deregister_memory(self, session_id: int, rkeys: Sequence[int]) -> None:
        """Remove regions, and wait for the commands that use them."""

    async def replace_flow(
        self, session_id: int, number: int, host: QpEndpoint | None
    ) -> QpEndpoint | None:
        """End a session's flow with its commands. Then connect a new one to ``host``, and return
        the agent's endpoint; or None if the agent grants none now."""

    def watch_session(self, session_id: int) -> AsyncGenerator[tuple[SessionNews, str], None]:
        """Yield a session's states, OPEN to CLOSED. Closing the generator closes the session."""

    async def stats(self) -> AgentStats:
        """A consistent snapshot."""

    async def drain(self) -> int:
        """Refuse new sessions from now on; return how many are open."""

    async def cancel_drain(self) -> None:
        """Take new sessions again."""
