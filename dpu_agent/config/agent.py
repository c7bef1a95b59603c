"""The agent's settings. The driver shares the sections of ``agent_settings``."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import PurePath
from typing import TYPE_CHECKING

from dpu_agent.config.cluster import ClusterConfig
from dpu_agent.config.nvmeof import NvmeofConfig
from dpu_agent.data.fairness.config import FairnessConfig
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.security.audit_config import AuditConfig
from dpu_agent.security.config import SecurityConfig
from dpu_agent.tenants.config import TenantConfig
from dpu_agent.tenants.sections import TenantSections
from kvlane.base.settings.agent_settings import (
    DataConfig,
    HbmConfig,
    MetricsConfig,
    NvmeConfig,
    StoreConfig,
)
from kvlane.base.settings.config import BYTES, parse_endpoint, setting
from kvlane.base.tracing import check_collector
from kvlane.errors import ConfigError
from kvlane.events.hashes import HASH_FORMS
from kvlane.limits import (
    DEEP_SESSIONS,
    DEFAULT_CONTROL_PORT,
    DEFAULT_SESSIONS,
    MAX_BACKUPS,
    MAX_CONVERSATION_VERSIONS,
    MAX_QUEUE_DEPTH,
    MAX_SESSIONS,
    SHALLOW_QUEUE_DEPTH,
)
from kvlane.transport.verbs.backends import BACKENDS
from kvlane.transport.verbs.transports import (
    RDMA,
    ROCE,
    SHM,
    TCP,
    TRANSPORTS,
    binding_option,
    named_transports,
    require_known,
    require_unbound,
    transport_of,
)

if TYPE_CHECKING:
    from dpu_agent.tenants.table import Tenants


@dataclass(frozen=True, slots=True)
class ControlConfig:
    """The gRPC control plane."""

    listen: str = setting(
        f"127.0.0.1:{DEFAULT_CONTROL_PORT}",
        "host:port or [ipv6]:port of the control plane and of blocks over TCP; port 0"
        " picks a free port.",
        rule="Beyond loopback, set security.tls_directory or security.trusted_networks.",
        check=parse_endpoint,
    )
    health_listen: str = setting(
        "",
        "host:port that answers only gRPC health checks, without TLS; empty turns it off.",
        rule="Kubernetes' probes have no certificate, so point them here.",
        check=lambda text: text and parse_endpoint(text),
    )
    drain_ms: int = setting(
        5000,
        "Longest time for which a stopping agent serves hosts that still send commands.",
        unit="milliseconds",
        minimum=0,
        maximum=3_600_000,
    )


@dataclass(frozen=True, slots=True)
class TracingConfig:
    """OpenTelemetry spans for the commands that hosts have sampled."""

    endpoint: str = setting(
        "",
        "URL of a collector's OTLP/HTTP port, such as http://127.0.0.1:4318; empty turns it off.",
        rule="It needs the extra kvlane[otel].",
        check=check_collector,
    )


@dataclass(frozen=True, slots=True)
class DeviceConfig:
    """The NIC and the other transports that carry blocks."""

    verbs: str = setting("emulator", "Verbs backend that serves the data path.", choices=BACKENDS)
    options: Mapping[str, object] = setting({}, "Options of the backend, which checks them itself.")
    transports: tuple[str, ...] = setting(
        (),
        "Transports of blocks, in the order in which hosts try them. Empty means shm,tcp; "
        "shm,rdma,tcp with an RDMA device; and shm,tcp,udp if the emulated NIC has options.",
        rule="rdma alone forbids a step down to TCP. With TLS, shm needs shared_directory.",
    )
    shared_directory: str = setting(
        "",
        "Folder through which other users and containers of this machine get shared memory.",
        rule="Whoever can write to it is trusted. Hosts mount it at the same path.",
    )

    def validate(self) -> None:
        """Raise ``ConfigError`` for a transport that this device rules out."""
        require_known(self.transports)
        require_unbound(self.transports, self.verbs, self.options)
        for name in set(self.transports) & set(ROCE) - {transport_of(self.verbs, self.options)}:
            needed = "ibverbs" if name == RDMA else "emulator"
            raise ConfigError(f"transports: {name} needs another device; set verbs to {needed}")
        if self.shared_directory and not self.shared_directory.startswith("/"):
            raise ConfigError("shared_directory is relative; write an absolute path")


@dataclass(frozen=True, slots=True)
class StateConfig:
    """State other than blocks that survives a restart."""

    directory: str = setting(
        "",
        "Directory for the record of clears, and for the reuse policy's model of up to 512 KiB per "
        "tier and tenant. If empty, the record is in ~/.local/state/kvlane, and the policy learns "
        "anew at each start.",
        rule="Use a persistent disk. The model is saved every five minutes and at shutdown.",
    )


@dataclass(frozen=True, slots=True)
class SessionsConfig:
    """Limits on the sessions of hosts."""

    max_sessions: int = setting(
        0,
        f"Most sessions open at once; further ones are refused. 0 means {DEFAULT_SESSIONS}, of "
        f"which all but {DEEP_SESSIONS} get {SHALLOW_QUEUE_DEPTH} credits.",
        rule="Allow one for each rank of each engine. vLLM's scheduler takes one more, or with "
        "TLS up to one for each rank.",
        minimum=0,
        maximum=MAX_SESSIONS,
    )
    max_queue_depth: int = setting(
        64,
        "Most commands in flight per session; a host that asks for more gets this many credits.",
        rule="Each credit costs a receive buffer of 64 KiB.",
        minimum=1,
        maximum=MAX_QUEUE_DEPTH,
    )
    watch_grace_ms: int = setting(
        10_000,
        "Time after which a new session is closed unless its host has called WatchSession.",
        unit="milliseconds",
        rule="Stay well above the time between a host's OpenSession and its WatchSession.",
        minimum=1,
        maximum=3_600_000,
    )

    def most_sessions(self) -> int:
        """Return ``max_sessions``, or the number that 0 stands for."""
        return self.max_sessions or DEFAULT_SESSIONS


@dataclass(frozen=True, slots=True)
class ConversationsConfig:
    """The versions, holds and expiry of conversations."""

    versions: int = setting(
        16,
        "Versions that each conversation keeps.",
        minimum=1,
        maximum=MAX_CONVERSATION_VERSIONS,
    )
    held_share: float = setting(
        0.5,
        "Fraction of a tenant's share of the lowest tier that its held conversations may take.",
        rule="Tenants without a share count together. Files need the rest to compact.",
        minimum=0.0,
        maximum=0.75,
    )
    idle_s: int = setting(
        30 * 86_400,
        "Time without use after which an unheld conversation expires; 0 means never.",
        unit="seconds",
        minimum=0,
        maximum=(1 << 32) - 1,
    )
    max_age_s: int = setting(
        0,
        "Age at which an unheld conversation expires; 0 means never.",
        unit="seconds",
        minimum=0,
        maximum=(1 << 32) - 1,
    )
    catalogue_bytes: int = setting(
        0,
        "Room for the names, tokens and lists of blocks: in a file with nvme.directories, else in "
        "memory. Near it, unheld conversations expire early. 0 is a 4096th of the SSD tier, and "
        "at least 256 MiB.",
        unit=BYTES,
        rule="Set at least 1 MiB. A block takes about 130 bytes, and 4 for each token.",
        minimum=0,
    )

    def validate(self) -> None:
        """Raise ``ConfigError`` for a catalogue that is too small."""
        if 0 < self.catalogue_bytes < 1 << 20:
            raise ConfigError(
                f"catalogue_bytes ({self.catalogue_bytes}) must be 0, or at least 1MiB"
            )


def _check_target(url: str) -> None:
    if url and not re.fullmatch(r"s3://[a-z0-9][a-z0-9._-]+(/[^\0]*)?|/[^\0]*", url):
        raise ConfigError(f"{url!r} is no target; write an absolute path, or s3://BUCKET/PREFIX")


def _check_s3_endpoint(url: str) -> None:
    if url and not re.fullmatch(r"https?://[\w.:\[\]-]+/?", url, re.ASCII):
        raise ConfigError("the endpoint is no URL of a server; write https://HOST:PORT")


@dataclass(frozen=True, slots=True)
class BackupConfig:
    """Backups of blocks, conversations and the policies' state."""

    target: str = setting(
        "",
        "Folder or s3://BUCKET/PREFIX for this agent's backups; {host} is the machine's name.",
        rule="The folder or bucket must exist. S3 needs the extra kvlane[s3].",
        check=_check_target,
    )
    restore_from: str = setting(
        "",
        "Target whose newest backup an agent restores before it serves, if its directories are "
        "new or it has none.",
        check=_check_target,
    )
    every_s: int = setting(
        0,
        "Longest time between two backups; 0 makes them only on command.",
        unit="seconds",
        minimum=0,
        maximum=(1 << 32) - 1,
    )
    verify_every_s: int = setting(
        86_400,
        "A scheduled backup is verified if the last verified one is so old; 0 means never.",
        unit="seconds",
        minimum=0,
        maximum=(1 << 32) - 1,
    )
    keep: int = setting(
        7, "Backups that pruning keeps; with 0 it keeps all.", minimum=0, maximum=MAX_BACKUPS
    )
    ordinary_blocks: bool = setting(
        True,
        "Whether a backup has the blocks that are neither persistent nor of a conversation.",
        rule="Turn it off where a large cache changes quickly.",
    )
    bytes_per_s: int = setting(
        0,
        "Rate limit for making, verifying and pruning backups; 0 means no limit.",
        unit=BYTES,
        minimum=0,
    )
    s3_endpoint: str = setting(
        "", "URL of the S3 server; empty means that of AWS.", check=_check_s3_endpoint
    )
    s3_region: str = setting("us-east-1", "Region of the bucket.")
    s3_key_file: str = setting(
        "", "File with the lines aws_access_key_id = ... and aws_secret_access_key = ..."
    )
    s3_ca_file: str = setting(
        "", "PEM file of a private authority that signs the S3 server's certificate."
    )

    def validate(self) -> None:
        """Raise ``ConfigError`` if a schedule has no target, or a bucket no keys."""
        if self.every_s and not self.target:
            raise ConfigError("every_s needs target; set both")
        if "s3://" in (self.target[:5], self.restore_from[:5]) and not self.s3_key_file:
            raise ConfigError("a bucket needs keys; set s3_key_file")
        if not re.fullmatch(r"[\w-]{1,64}", self.s3_region, re.ASCII):
            raise ConfigError("s3_region is no region; write one such as us-east-1")


@dataclass(frozen=True, slots=True)
class EventsConfig:
    """KV events, which tell routers the agent's blocks over ZMQ in vLLM's format."""

    endpoint: str = setting(
        "",
        "ZMQ endpoint for subscribers, such as tcp://*:5557; empty turns events off.",
        rule="Only trusted callers may subscribe. Events need the extra kvlane[events].",
    )
    replay_endpoint: str = setting(
        "",
        "ZMQ endpoint that serves missed batches and snapshots; empty turns it off.",
        rule="Set one, such as tcp://*:5558, or late subscribers never learn of earlier blocks.",
    )
    topic: str = setting("", "Topic of the batches, by which a subscriber can tell agents apart.")
    medium: str = setting("KVLANE", "Value of the events' medium field, the same for all tiers.")
    buffer_steps: int = setting(
        10_000,
        "Batches kept for replay. A subscriber that missed more gets a snapshot.",
        minimum=1,
        maximum=1_000_000,
    )
    interval_ms: int = setting(
        100,
        "Pause between two looks at the changed blocks.",
        unit="milliseconds",
        rule="A slow look lengthens the pause, up to a second.",
        minimum=1,
        maximum=60_000,
    )
    hashes: str = setting(
        "integers",
        "How events name a block: by its last 8 bytes as an integer, or by its 32-byte key.",
        rule="With the key, a subscriber can read and delete the block.",
        choices=HASH_FORMS,
    )

    def endpoints(self) -> dict[str, str]:
        """Return the endpoints that are set, by the name of their setting."""
        named = {"events.endpoint": self.endpoint, "events.replay_endpoint": self.replay_endpoint}
        return {name: endpoint for name, endpoint in named.items() if endpoint}

    def tcp_addresses(self) -> dict[str, str]:
        """Return ``host:port`` by the name of each setting that names a TCP endpoint."""
        return {
            name: text.replace("//*:", "//0.0.0.0:").replace(":*", ":0").removeprefix("tcp://")
            for name, text in self.endpoints().items()
            if text.startswith("tcp://")
        }

    def validate(self) -> None:
        """Raise ``ConfigError`` for a faulty endpoint, or if only the replay's is set."""
        for name, endpoint in self.endpoints().items():
            if not re.fullmatch(r"tcp://\S+:(\*|\d+)|ipc://.+", endpoint):
                raise ConfigError(
                    f"{name.partition('.')[2]} is not ZMQ's tcp or ipc; write tcp://*:PORT or ipc://PATH"
                )
        if self.replay_endpoint and not self.endpoint:
            raise ConfigError("replay_endpoint needs endpoint; set both")


@dataclass(frozen=True, slots=True)
class AgentConfig:
    """All settings of an agent."""

    control: ControlConfig = ControlConfig()
    device: DeviceConfig = DeviceConfig()
    hbm: HbmConfig = HbmConfig()  # noqa: RUF009 - it is frozen
    store: StoreConfig = StoreConfig()  # noqa: RUF009 - it is frozen
    nvme: NvmeConfig = NvmeConfig()  # noqa: RUF009 - it is frozen
    tenants: Mapping[str, TenantConfig] = setting(
        {},
        "Shares, eviction policies, pipelines, weights and quotas, by the name of a tenant or a "
        "namespace.",
        rule="Name up to 1,024 tenants, and give up to 16 of them a share.",
    )
    state: StateConfig = StateConfig()
    sessions: SessionsConfig = SessionsConfig()
    data: DataConfig = DataConfig()  # noqa: RUF009 - it is frozen
    metrics: MetricsConfig = MetricsConfig()  # noqa: RUF009 - it is frozen
    events: EventsConfig = EventsConfig()
    offload: OffloadConfig = OffloadConfig()  # noqa: RUF009 - it is frozen
    cluster: ClusterConfig = ClusterConfig()  # noqa: RUF009 - it is frozen
    security: SecurityConfig = SecurityConfig()  # noqa: RUF009 - it is frozen
    audit: AuditConfig = AuditConfig()  # noqa: RUF009 - it is frozen
    fairness: FairnessConfig = FairnessConfig()  # noqa: RUF009 - it is frozen
    tracing: TracingConfig = TracingConfig()
    conversations: ConversationsConfig = ConversationsConfig()
    backup: BackupConfig = BackupConfig()
    nvmeof: NvmeofConfig = NvmeofConfig()  # noqa: RUF009 - it is frozen

    def transports(self) -> tuple[str, ...]:
        """Return the transports that the agent serves, the preferred one first."""
        device = self.device
        own = transport_of(device.verbs, device.options)
        if device.transports:
            return tuple(dict.fromkeys(device.transports))
        if binding_option(device.verbs, device.options) or self._is_on_gpu():
            return (own,)
        served = {TCP, *named_transports(device.verbs, device.options)}
        if device.shared_directory or not self.security.tls_directory:
            served.add(SHM)
        return tuple(name for name in TRANSPORTS if name in served)

    def hosts_for_callers(self) -> dict[str, str]:
        """Return the host of each setting that listens for data or status, unless it has keys."""
        listens = {
            "control.listen": self.control.listen,
            "cluster.listen": self.cluster.listen,
            "metrics.listen": self.metrics.listen,
            **self.events.tcp_addresses(),
        }
        hosts = {name: parse_endpoint(listen)[0] for name, listen in listens.items() if listen}
        for at, port in enumerate(() if self.nvmeof.keys_file else self.nvmeof.ports()):
            hosts[f"nvmeof.listen[{at}]"] = port.host
        return hosts

    def _is_on_gpu(self) -> bool:
        return self.hbm.capacity_bytes > 0 and self.hbm.memory == "cuda"

    def tenant_table(self) -> Tenants:
        """Return the table of tenants, or raise ``ConfigError``."""
        from dpu_agent.tenants.table import Tenants  # it loads numba, which only an agent needs

        return Tenants(self.tenants, self.offload)

    def max_ages_s(self) -> dict[str, int]:
        """Return the ``max_age_s`` of each tenant that has one."""
        return {name: entry.max_age_s for name, entry in self.tenants.items() if entry.max_age_s}

    def validate(self) -> None:
        """Raise ``ConfigError`` if sections contradict each other."""
        if self.hbm.capacity_bytes > 0:
            self.store.require_one_block("hbm.capacity_bytes", self.hbm.capacity_bytes)
        self._check_transports()
        TenantSections(self.tenants, self.offload)  # it checks the entries
        self._check_nvmeof()
        for directory in filter(None, self.nvme.directories.split(":")):
            if self.backup.target and PurePath(self.backup.target).is_relative_to(directory):
                raise ConfigError(
                    f"backup.target lies in {directory}, and would be lost with it; name a folder "
                    f"on another device"
                )

    def _check_transports(self) -> None:
        device = self.device
        if self._is_on_gpu() and {SHM, TCP} & {device.verbs, *device.transports}:
            raise ConfigError(
                "hbm.memory is cuda, which only an RDMA device reaches; leave device.transports "
                "empty, and set device.verbs to ibverbs"
            )
        if device.shared_directory and SHM not in self.transports():
            raise ConfigError(
                f"device.shared_directory is for shm, and this agent serves "
                f"{', '.join(self.transports())}; add shm to device.transports"
            )
        if self.security.tls_directory and SHM in device.transports and not device.shared_directory:
            raise ConfigError("with TLS, shm needs a folder; set device.shared_directory")

    def _check_nvmeof(self) -> None:
        nvmeof = self.nvmeof
        demands_tls = self.security.tls_directory or self.security.require_tls
        if nvmeof.listen and demands_tls and not (nvmeof.keys_file or nvmeof.allow_unauthenticated):
            raise ConfigError(
                "nvmeof.listen would open a port without authentication on an agent with TLS; set "
                "nvmeof.keys_file, or nvmeof.allow_unauthenticated"
            )
        for name, namespace in nvmeof.served().items():
            if namespace.persistent and not self.nvme.directories:
                raise ConfigError(f"nvmeof.namespaces.{name} is persistent; set nvme.directories")
            if (tenant := name.partition("/")[0]) in self.max_ages_s():
                raise ConfigError(
                    f"tenants.{tenant}.max_age_s cannot bound the NVMe values of {name!r}; give "
                    f"that namespace another tenant"
                )
