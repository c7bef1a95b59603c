"""The driver's settings: NIC, queue depth and timeouts."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from numbers import Real
from operator import index
from pathlib import Path

from host_driver.frozen_options import FrozenOptions
from kvlane.base.system.processors import usable_processors
from kvlane.base.text.listed_values import joined
from kvlane.base.tracing import check_collector
from kvlane.codecs.cache_layout import CacheLayout
from kvlane.codecs.steps import parse_pipeline
from kvlane.control.choices import SERVICE_CLASSES, wants_psp
from kvlane.errors import ConfigError
from kvlane.limits import (
    DEFAULT_QUEUE_DEPTH,
    DEFAULT_TRANSFER_THREADS,
    MAX_QUEUE_DEPTH,
    MAX_TRANSFER_THREADS,
)
from kvlane.transport.verbs.transports import require_known, require_unbound

MIN_STAGING_BYTES = 4096
MAX_SPIN_US = 1_000_000
_TIMES = ("operation_timeout_ms", "control_timeout_ms", "emulated_start_timeout_ms")

EMULATED_START_TIMEOUT_MS = 30 * 60_000


@dataclass(frozen=True, slots=True, kw_only=True)
class DriverConfig:
    """Settings of one connection; ``ConfigError`` names the field that cannot be used.

    ``transports``: the ways of blocks that may be tried, in their order, such as "rdma" or
    "shm,tcp". By default the first of the agent's that works is taken.

    ``verbs``: the NIC. "emulator" is a software NIC, "ibverbs" and "pyverbs" are an RDMA device,
    which is set up through the library of that name.

    ``device_options``: options of that NIC, such as ``{"link": "pcie"}`` for shared memory with an
    agent in the same host, or ``{"device": "mlx5_0"}``. An unknown one is an error that lists them
    all. ``listen`` of the emulator is by default the local address of the route to the agent, with
    a free port.

    ``near``: a GPU's PCI address, or "cpu". If blocks go over RDMA, the nearest device is taken,
    unless ``device_options`` has a ``near``. Engines set it for each rank.

    ``queue_depth``: commands in flight that are asked for; the agent may grant fewer.

    ``staging_bytes``: registered memory through which buffers that are not registered are copied.
    As a rule of thumb, four batches of such blocks; with memory of ``alloc`` it can be small. Over
    TCP only offload jobs use it.

    ``operation_timeout_ms``: time for one store, retrieve, match, exist, delete or offload job.

    ``control_timeout_ms``: time for one call of the control plane, as at ``connect``.

    ``emulated_start_timeout_ms``: time for the agent of a target ``emulated:`` to start.
    Compiling kernels does not count. An agent that dies is noticed at once.

    ``spin_us``: time to poll for a response before sleeping. It trades processor time for latency,
    and stops while other threads keep the core busy. 0 sleeps at once.

    ``threads``: the threads at each end that move a large call. 0 takes as many as this process
    has processors, up to 8, while that measures faster. 1 to 16 fixes their number.

    ``verify_checksums``: sum every block (CRC-32) before a store and after a retrieve, and compare
    with the agent.

    ``pipeline``: steps that the agent applies to stored blocks, such as ``"int8,aes-256-gcm"``.

    ``cache_layout``: the model and the order of a block's elements, for the steps "fast" and
    "strong". Engines set it themselves.

    ``follows_clears``: a clear of the namespace ends the session. Engines set it themselves.

    ``tls_directory``: a directory with ca.pem, cert.pem and key.pem, which turns mutual TLS on.

    ``data_path``: "psp" encrypts RoCEv2, and is the default with TLS. "plain" does not,
    and an agent with TLS must allow it too. With TLS, TCP is always encrypted.

    ``service_class``: "realtime", "batch" or "background". The agent's policy may lower it.

    ``tracing_endpoint``: URL of a collector's OTLP/HTTP port; it needs the extra ``otel``.

    ``tracing_ratio``: the share of calls that are traced. A call inside a span of the program is
    traced if that span is sampled.
    """

    verbs: str = "emulator"
    device_options: Mapping[str, object] = field(default_factory=dict)
    queue_depth: int = DEFAULT_QUEUE_DEPTH
    staging_bytes: int = 64 << 20
    operation_timeout_ms: int = 30_000
    control_timeout_ms: int = 5_000
    emulated_start_timeout_ms: int = EMULATED_START_TIMEOUT_MS
    spin_us: int = 50
    verify_checksums: bool = False
    pipeline: str = ""
    cache_layout: CacheLayout | None = None
    tls_directory: str | Path = ""
    data_path: str = ""
    service_class: str = "batch"
    tracing_endpoint: str = ""
    tracing_ratio: float = 0.01
    transports: str = ""
    near: str = ""
    follows_clears: bool = False
    threads: int = 0

    def __post_init__(self) -> None:
        self._require_kinds()
        self._require_choices()
        object.__setattr__(self, "pipeline", joined(self.pipeline, "pipeline"))
        if not isinstance(self.pipeline, str):
            raise ConfigError(f"pipeline is {self.pipeline!r}; pass a text such as 'int8,zstd'")
        parse_pipeline(self.pipeline)
        if not isinstance(self.cache_layout, CacheLayout | None):
            raise ConfigError("cache_layout is no CacheLayout; see CacheLayout.of_model")
        if not 1 <= self.queue_depth <= MAX_QUEUE_DEPTH:
            raise ConfigError(f"queue_depth must be 1 to {MAX_QUEUE_DEPTH}, not {self.queue_depth}")
        if self.staging_bytes < MIN_STAGING_BYTES:
            raise ConfigError(
                f"staging_bytes must be at least {MIN_STAGING_BYTES}, not {self.staging_bytes}"
            )
        if not 0 <= self.spin_us <= MAX_SPIN_US:
            raise ConfigError(f"spin_us must be 0 to {MAX_SPIN_US}, not {self.spin_us}")
        if not 0 <= self.threads <= MAX_TRANSFER_THREADS:
            raise ConfigError(f"threads must be 0 to {MAX_TRANSFER_THREADS}, not {self.threads}")
        for name in _TIMES:
            if getattr(self, name) <= 0:
                raise ConfigError(f"{name} must be positive, not {getattr(self, name)}")

    def wants_psp(self) -> bool:
        """Return whether the data path must be encrypted."""
        return wants_psp(self.data_path, has_tls=bool(self.tls_directory))

    def usable_threads(self) -> int:
        """Return ``threads``, or its default on this machine."""
        return self.threads or min(usable_processors(), DEFAULT_TRANSFER_THREADS)

    def transport_names(self) -> tuple[str, ...]:
        """Return ``transports`` as single names."""
        return tuple(dict.fromkeys(self.transports.replace(",", " ").split()))

    def _require_choices(self) -> None:
        object.__setattr__(self, "transports", joined(self.transports, "transports"))
        if not isinstance(self.transports, str):
            raise ConfigError(f"transports is {self.transports!r}; pass a text such as 'rdma,tcp'")
        require_known(self.transport_names())
        require_unbound(self.transport_names(), self.verbs, self.device_options)
        if not isinstance(self.tls_directory, str | Path):
            raise ConfigError(f"tls_directory must be a path, not {self.tls_directory!r}")
        self.wants_psp()
        check_collector(self.tracing_endpoint)
        if not isinstance(self.tracing_ratio, int | float) or not 0 <= self.tracing_ratio <= 1:
            raise ConfigError(f"tracing_ratio is {self.tracing_ratio!r}; pass 0 to 1")
        if self.service_class not in SERVICE_CLASSES:
            raise ConfigError(
                f"service_class is {self.service_class!r}; use one of {', '.join(SERVICE_CLASSES)}"
            )

    def _require_kinds(self) -> None:
        if not isinstance(self.device_options, Mapping):
            raise ConfigError(
                f"device_options must be a mapping, such as {{'link': 'pcie'}}, "
                f"not {self.device_options!r}"
            )
        object.__setattr__(self, "device_options", FrozenOptions(self.device_options))
        if not isinstance(self.verbs, str):
            raise ConfigError(f"verbs must be a backend's name, not {self.verbs!r}")
        if not isinstance(self.near, str):
            raise ConfigError(f"near must be a PCI address or 'cpu', not {self.near!r}")
        if isinstance(self.verify_checksums, str):
            raise ConfigError(
                f"verify_checksums must be True or False, not {self.verify_checksums!r}"
            )
        for name in ("queue_depth", "staging_bytes", "spin_us", "threads"):
            if isinstance(value := getattr(self, name), float) and value.is_integer():
                object.__setattr__(self, name, int(value))  # such as 64e6
            require_whole(name, getattr(self, name))
        for name in _TIMES:
            if not isinstance(getattr(self, name), Real):
                raise ConfigError(f"{name} must be a number, not {getattr(self, name)!r}")


def require_whole(name: str, value: object) -> None:
    """Raise ``ConfigError`` unless the value is an integer of any type."""
    try:
        index(value)  # type: ignore[arg-type]
    except TypeError:
        raise ConfigError(f"{name} must be a whole number, not {value!r}") from None
