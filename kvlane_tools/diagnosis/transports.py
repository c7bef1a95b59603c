"""The check of ``kvlane doctor --target``: each transport's round trip and throughput."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from statistics import median

from host_driver.config import DriverConfig
from host_driver.connection.path_finder import PathFinder, UnusableTransportError, close_quietly
from host_driver.control import ControlClient
from kvlane.control.choices import PLAIN, PSP
from kvlane.errors import ConfigError, NamespaceMismatchError, PermissionDeniedError, VerbsError
from kvlane.limits import PROBE_BYTES
from kvlane.namespace import Namespace
from kvlane.transport.verbs.enums import WrOpcode
from kvlane.transport.verbs.transports import RDMA, TransportOffer
from kvlane_tools.diagnosis.findings import NOTE, OK, PROBLEM, WARNING, Finding

_MEASURE_S = 0.15
_REQUESTS = 12
"""As many bytes as an agent keeps posted for one session."""
_TIMEOUT_MS = 10_000
_OF_INFINIBAND = "pkey_index", "service_level"


def check_transports(
    target: str, tls_directory: str, namespace: str, options: Mapping[str, object] | None = None
) -> list[Finding]:
    """Return a finding for each of an agent's transports, and one for the choice among them.
    RDMA takes those of the agent's device ``options`` that concern InfiniBand."""
    partition = {name: value for name, value in (options or {}).items() if name in _OF_INFINIBAND}
    with closing(ControlClient(target, tls_directory=tls_directory)) as control:
        agent = control.get_capabilities()
        data_path = "" if PSP in agent.features else PLAIN
        config = DriverConfig(
            tls_directory=tls_directory, data_path=data_path, staging_bytes=PROBE_BYTES
        )
        findings = []
        for offer in agent.transports:
            only = replace(config, transports=offer.name)
            if offer.name == RDMA and any(partition.values()):
                only = replace(only, verbs="ibverbs", device_options=partition)
            finder = PathFinder(control, agent, Namespace(name=namespace), only)
            findings.append(_try(finder, control, offer))
    if working := [each.check for each in findings if each.level == OK]:
        return [*findings, Finding(OK, "transport", f"this host takes {working[0]}")]
    return [*findings, Finding(PROBLEM, "transport", "none works", "follow a remedy above")]


def _try(finder: PathFinder, control: ControlClient, offer: TransportOffer) -> Finding:
    try:
        return Finding(OK, offer.name, _measure(finder, control, offer))
    except (NamespaceMismatchError, PermissionDeniedError) as error:
        raise ConfigError(f"{error}. Or pass --namespace TENANT/doctor") from error
    except (UnusableTransportError, VerbsError, ConfigError) as error:
        if isinstance(error, ConfigError) and offer.name != RDMA:
            raise
        level = WARNING if offer.name == RDMA else NOTE
        return Finding(level, offer.name, error.cause, error.remedy)


def _measure(finder: PathFinder, control: ControlClient, offer: TransportOffer) -> str:
    path, opened = finder.attempt(offer)
    with ExitStack() as undo:
        undo.callback(path.close)
        undo.callback(close_quietly, control, opened)
        control.watch(opened.name, lambda _state, _reason: None)
        sink, source = opened.probe_regions
        write = partial(path.transfer, WrOpcode.RDMA_WRITE, sink, timeout_ms=_TIMEOUT_MS)
        read = partial(path.transfer, WrOpcode.RDMA_READ, source, timeout_ms=_TIMEOUT_MS)
        round_trip_s = _median_s(partial(read, 1, 1))
        to_agent_s = _median_s(partial(write, PROBE_BYTES, _REQUESTS))
        to_host_s = _median_s(partial(read, PROBE_BYTES, _REQUESTS))
    megabytes = PROBE_BYTES * _REQUESTS / 1e6
    return (
        f"round trip {round_trip_s * 1e3:.2f} ms; {megabytes / to_agent_s:,.0f} MB/s to the agent, "
        f"{megabytes / to_host_s:,.0f} MB/s from it"
    )


def _median_s(work: Callable[[], None]) -> float:
    times_s: list[float] = []
    until_s = time.monotonic() + _MEASURE_S
    while (began_s := time.monotonic()) < until_s or not times_s:
        work()
        times_s.append(time.monotonic() - began_s)
    return median(times_s)
