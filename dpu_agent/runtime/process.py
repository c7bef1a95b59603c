"""An agent as a process: from configuration to exit code."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AsyncExitStack, ExitStack, closing
from functools import partial
from typing import Any

from dpu_agent.base import descriptors
from dpu_agent.base.conditions import REMEDIES
from dpu_agent.base.environment import THIS_MACHINE
from dpu_agent.base.memory_left import memory_left_bytes
from dpu_agent.config import AgentConfig
from dpu_agent.core.agent_memory import lanes_of, locking_store, memory_causes, warn_of_peak
from dpu_agent.core.open_tiers import open_tiers, policies_tried
from dpu_agent.offload.opening import Offload
from dpu_agent.runtime.assembly import OpenedParts, assemble, listen_and_start
from dpu_agent.runtime.assembly import Ready as Ready
from dpu_agent.runtime.devices import devices_of
from dpu_agent.runtime.draining import drain, longest_stop_ms
from dpu_agent.runtime.features import features_of
from dpu_agent.runtime.first_keys import awaits_first_keys, make_first_keys
from dpu_agent.runtime.reload import Reloader
from dpu_agent.runtime.service_manager import ServiceManager
from dpu_agent.runtime.signals import AgentSignals
from dpu_agent.runtime.starting import StartProbes, StartWaits
from dpu_agent.runtime.warmup import warm_up
from dpu_agent.security.guard import Guard, prepare_protection
from dpu_agent.security.trust import require_named_callers
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.telemetry.events.opening import compile_events, open_events
from dpu_agent.tenants.isolation import IsolationRecord
from dpu_agent.tenants.owner_names import OwnerName
from dpu_agent.tiers.policy_memory import PolicyMemory
from dpu_agent.tiers.ssd.mounts import KnownMounts
from dpu_agent.tiers.ssd.nvme import readable_directories
from kvlane.base.settings.config import parse_endpoint
from kvlane.errors import ConfigError, VerbsError
from kvlane.kernels.jit.ahead import compile_sets
from kvlane.kernels.warm_ups import (
    CODEC,
    EMULATED_NIC,
    ENCRYPTION,
    EVENTS,
    OFFLOAD,
    PSP,
    TENANTS,
    agent_sets,
    device_sets,
)
from kvlane.transport.verbs.backends import open_agent_ports, open_device
from kvlane.transport.verbs.health import WatchedDevice
from kvlane.transport.verbs.protocols import Device

_STOP_GRACE_S = 1.0
_NO_OWNER = "end of standard input"
_TRIED_SLOTS = 2
_log = logging.getLogger(__name__)


def run_agent(
    config: AgentConfig,
    *,
    announce: Callable[[Ready], None],
    stop_at_stdin_eof: bool = False,
    manager: ServiceManager | None = None,
    read_again: Callable[[], AgentConfig] | None = None,
) -> int:
    """Run an agent until a signal (see ``AgentSignals``) or, optionally, the end of stdin.

    ``announce`` is called once the agent is ready, and ``manager`` is told of start and stop.
    With ``read_again``, SIGHUP reloads the settings that it returns.
    Returns the exit code: 0, or 1 if a data worker has died. Raises ``ConfigError`` or
    ``VerbsError`` if the agent cannot start. It waits for an address or a port that is missing.
    """
    descriptors.raise_limit()
    with AgentSignals(reloads=read_again is not None) as signals, ExitStack() as undo:
        control, reloader = config.control, Reloader(config, read_again)
        manager = manager or ServiceManager()
        require_named_callers(config.security, config.hosts_for_callers())
        waits = StartWaits(manager, stop_at_stdin_eof=stop_at_stdin_eof)
        if control.health_listen:
            waits.for_addresses(control.health_listen)
            _require_free(control.health_listen)
        probes = undo.enter_context(closing(StartProbes(control.health_listen)))
        waits.for_listeners(config)
        for listen in filter(None, (control.listen, config.metrics.listen)):
            _require_free(listen)
        guard = Guard(
            config.security,
            config.audit,
            is_member=bool(config.cluster.listen),
            max_ages_s=config.max_ages_s(),
        )
        with closing(guard.audit):
            serve = partial(
                _serve,
                announce=announce,
                signals=signals,
                manager=manager,
                probes=probes,
                stop_at_stdin_eof=stop_at_stdin_eof,
            )
            return _run(reloader, guard, waits, serve)


def _run(
    reloader: Reloader,
    guard: Guard,
    waits: StartWaits,
    serve: Callable[[OpenedParts], Coroutine[Any, Any, int]],
) -> int:
    config = reloader.config
    if config.security.policy_file and config.events.endpoint:
        _log.warning(
            "with security.policy_file, KV events carry rewritten keys, so a router that computes "
            "the hosts' keys finds no match; route without them, and leave events.endpoint empty"
        )
    mounts = KnownMounts(config.nvme.directories, config.state.directory)
    mounts.require()
    tenants = config.tenant_table()
    directories = readable_directories(config.nvme)
    tenants.sources.names.read(directories.split(":"))
    if stored := IsolationRecord(directories.split(":")).found:
        tenants.sources.names.learn(map(OwnerName.of_tenant, stored.subtenants))
    new_offload = partial(
        Offload, config.offload, directories, tenants.cold_steps, tenants.pipelines
    )
    offload = None if awaits_first_keys(config.offload, directories) else new_offload()
    has_tiers = bool(config.hbm.capacity_bytes or config.nvme.directories)
    has_events = bool(config.events.endpoint)
    compile_sets(_kernel_sets(config, colder=has_tiers, events=has_events), _log.info)
    workers = lanes_of(config)
    with ExitStack() as undo:
        devices: list[Device] = []
        for verbs, options in devices_of(config):
            ports = open_agent_ports(verbs, options, workers)
            devices += [undo.enter_context(closing(each)) for each in ports]
            prepare_protection(ports[0], config.security)
        waits.for_nvme_port(config, devices)
        learnt = PolicyMemory(config.state.directory)
        for feature in (features := features_of(config)):
            feature.prepare(config)

        def held_keys(log: SegmentLog) -> set[bytes]:
            return {key for feature in features for key in feature.held_keys(log)}

        left_bytes = memory_left_bytes()
        causes = memory_causes(config, workers, left_bytes)
        for name, cause in causes.items():  # now, because the start may not survive the index
            _log.warning("%s; %s", cause, REMEDIES[name])
        with locking_store(config, workers):
            tiers = open_tiers(devices, config, tenants, learnt, THIS_MACHINE.now_ns, held_keys)
        if offload is None:
            assert tiers.files is not None
            make_first_keys(config.offload, tiers.files.log)
            offload = new_offload()
        mounts.note()
        warn_of_peak(config, workers, left_bytes)
        _rehearse(devices, config, colder=has_tiers, events=has_events)
        threads = [guard.audit.thread] if guard.audit.thread else []
        if events := open_events(config.events, tiers.ports[0], tenants.sources, guard.trust):
            undo.callback(events.close)
            threads.append(events.thread)
        opened = OpenedParts(tiers, learnt, tenants, offload, guard, reloader, threads, causes)
        _log.info("%d data workers for each of %s", tiers.workers, ", ".join(config.transports()))
        try:
            return asyncio.run(serve(opened))
        finally:
            learnt.save()


def compile_ahead(config: AgentConfig) -> bool:
    """Compile the kernels of this configuration; return False if the warm-up commands failed.
    Raises the same errors as ``run_agent``."""
    compile_sets([*_kernel_sets(config, colder=True, events=True), OFFLOAD, CODEC], _log.info)
    device = open_device(*devices_of(config)[0])
    try:
        return _rehearse([device], config, colder=True, events=True)
    finally:
        device.close()


def _kernel_sets(config: AgentConfig, *, colder: bool, events: bool) -> list[str]:
    """The sets of kernels that an agent of this configuration calls."""
    policies = [config.store.policy, config.hbm.policy, config.nvme.policy]
    for tenant in config.tenants.values():
        policies += map(tenant.policy_in, ("store", "hbm", "nvme"))
    names = [name for feature in features_of(config) for name in feature.kernel_sets(config)]
    names += [name for device in devices_of(config) for name in device_sets(*device)]
    return [
        *names,
        *agent_sets(policies, colder=colder),
        *([PSP] if config.security.tls_directory and EMULATED_NIC in names else []),
        *([TENANTS] if config.tenant_table().shares else []),
        *([CODEC] if config.offload.tables_directory else []),
        *([ENCRYPTION] if config.offload.key_directory else []),
        *([EVENTS] if events else []),
    ]


def _rehearse(
    devices: Sequence[Device], config: AgentConfig, *, colder: bool, events: bool
) -> bool:
    """Load every kernel by using it once, so that no host waits for one."""
    reached, *lower = policies_tried(config, config.tenant_table())
    for new_policy in lower:
        new_policy(_TRIED_SLOTS)
    if events:
        compile_events()
    device = next(filter(_is_usable, devices), None)
    try:
        if device is None or not warm_up(device, reached, clock=time.monotonic_ns, colder=colder):
            return False
    except VerbsError:
        if device is not None and not _is_usable(device):  # its link has just gone down
            return False
        raise
    return True


def _is_usable(device: Device) -> bool:
    if not isinstance(device, WatchedDevice):
        return True
    health = device.health()
    return not (health.outage or health.failure)


def _require_free(listen: str) -> None:
    """Raise ``ConfigError`` for an unusable address now, before kernels take time to compile."""
    host, port = parse_endpoint(listen)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family) as probe:  # if it listened, a client could take it for the agent
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            probe.bind((host, port))
    except OSError as error:
        raise ConfigError(
            f"cannot listen at {listen} ({error.strerror or error}); stop what is listening "
            f"there, or choose another address or port"
        ) from error


async def _serve(
    opened: OpenedParts,
    announce: Callable[[Ready], None],
    signals: AgentSignals,
    manager: ServiceManager,
    probes: StartProbes,
    stop_at_stdin_eof: bool,
) -> int:
    descriptors.require_for_start()
    async with AsyncExitStack() as undo:
        try:
            parts = await assemble(opened, THIS_MACHINE, undo)
            control, ready = await listen_and_start(parts, undo, probes)
            agent = parts.agent
            agent.supervisor.start("reloads", partial(opened.reloader.follow, signals, parts))
            descriptors.warn_of_few(parts.config().sessions.most_sessions())
            stop = _stop_reason(signals, stop_at_stdin_eof)
            gc.freeze()  # a full collection would walk numba's objects, and stall calls for 70 ms
            announce(ready)
            manager.tell_ready()
            ends: list[asyncio.Future[Any]] = [stop, agent.worker_death]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            manager.tell_stopping(longest_stop_ms(parts.config()))
            if stop.done():
                _log.info("stopping: %s", stop.result())
                await drain(parts, control, hurries=stop.result() == _NO_OWNER)
            await control.stop(_STOP_GRACE_S)
        finally:
            signals.note_stop()
    return 1 if agent.worker_death.done() else 0


def _stop_reason(signals: AgentSignals, stop_at_stdin_eof: bool) -> asyncio.Future[str]:
    """A future that receives the reason for which the agent stops."""
    loop = asyncio.get_running_loop()
    stop: asyncio.Future[str] = loop.create_future()

    def stop_for(reason: str) -> None:
        if not stop.done():
            stop.set_result(reason)

    signals.stop_with(lambda name: loop.call_soon_threadsafe(stop_for, name))
    if stop_at_stdin_eof:
        _watch_stdin(lambda: loop.call_soon_threadsafe(stop_for, _NO_OWNER))
    return stop


def _watch_stdin(at_eof: Callable[[], object]) -> None:
    """Call ``at_eof`` when stdin ends. Uses a thread, because epoll rejects files and /dev/null."""

    def read() -> None:
        try:
            while os.read(sys.stdin.fileno(), 4096):
                pass
        finally:
            at_eof()

    threading.Thread(target=read, name="kvlane-stdin", daemon=True).start()
