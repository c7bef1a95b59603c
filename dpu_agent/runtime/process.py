"""An agent as a process: from configuration to exit code."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import secrets
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from dpu_agent.base import descriptors
from dpu_agent.base.supervisor import Loop
from dpu_agent.config import AgentConfig
from dpu_agent.config.nvmeof import RDMA
from dpu_agent.control.server import ControlServer, serve
from dpu_agent.core.agent import Agent
from dpu_agent.core.open_tiers import OpenedTiers, open_tiers, policies_tried
from dpu_agent.data.fairness.shares import Fairness
from dpu_agent.features.backup.checkpoint import AgentParts
from dpu_agent.features.backup.service import DurabilityService
from dpu_agent.features.backup.warden import Warden, mark_if_new
from dpu_agent.features.conversations.keeper import Keeper
from dpu_agent.features.conversations.opening import held_keys_of
from dpu_agent.features.conversations.service import ConversationService
from dpu_agent.features.recoding.recoder import start_recoders
from dpu_agent.offload.opening import Offload
from dpu_agent.runtime.draining import drain, longest_stop_ms
from dpu_agent.runtime.reload import Reloader
from dpu_agent.runtime.service_manager import ServiceManager
from dpu_agent.runtime.signals import AgentSignals
from dpu_agent.runtime.warmup import warm_up
from dpu_agent.security.guard import Guard, prepare_protection
from dpu_agent.security.upkeep import follow_certificate, follow_policy, follow_rejections
from dpu_agent.telemetry.events.opening import compile_events, open_events
from dpu_agent.telemetry.metrics.figures import AgentFigures
from dpu_agent.telemetry.metrics.server import MetricsServer
from dpu_agent.telemetry.tracing import CommandSpans
from dpu_agent.tenants.isolation import IsolationRecord, isolating_settings
from dpu_agent.tenants.sources import Sources
from dpu_agent.tiers.nvme import readable_directories
from dpu_agent.tiers.policy_memory import PolicyMemory
from kvlane.capsule import BOOT_ID_BYTES
from kvlane.errors import ConfigError
from kvlane.jit import mark_warm
from kvlane.jit.ahead import compile_sets
from kvlane.limits import MAX_WORKERS
from kvlane.settings.config import parse_endpoint
from kvlane.system.processors import usable_processors
from kvlane.tracing import SpanExport
from kvlane.verbs.backends import open_device, open_ports
from kvlane.verbs.protocols import Device
from kvlane.warm_ups import (
    CLUSTER,
    CODEC,
    EVENTS,
    NVME_RDMA,
    OFFLOAD,
    PSP,
    TENANTS,
    agent_sets,
    agent_warm_up,
    device_sets,
)

if TYPE_CHECKING:
    from dpu_agent.features.cluster.member import ClusterMember
    from dpu_agent.features.nvmeof.target import NvmeTarget

_STOP_GRACE_S = 1.0
_NO_OWNER = "end of standard input"
_SAVE_EVERY_S = 300.0
_TRIED_SLOTS = 2
_CPUS_A_WORKER = 2
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Ready:
    """The addresses and identity of an agent that has started."""

    control: str
    """``host:port`` of the control plane, as bound."""
    boot_id: bytes
    device: str
    metrics: str
    """``host:port`` of the metrics, as bound; empty if they are off."""
    cluster: str = ""
    """``host:port`` at which other members reach it; empty for an agent that works alone."""
    nvmeof: tuple[str, ...] = ()
    """The addresses of the NVMe over Fabrics target, as bound."""


@dataclass(frozen=True, slots=True)
class _Opened:
    """The parts of an agent that are opened before its loop runs."""

    tiers: OpenedTiers
    learnt: PolicyMemory
    sources: Sources
    new_member: Callable[[Agent, Keeper], ClusterMember] | None
    offload: Offload
    guard: Guard
    reloader: Reloader
    fairness: Fairness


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
    ``VerbsError`` if the agent cannot start.
    """
    descriptors.raise_limit()
    with AgentSignals(reloads=read_again is not None) as signals:
        control, reloader = config.control, Reloader(config, read_again)
        for listen in filter(None, (control.listen, control.health_listen, config.metrics.listen)):
            _require_free(listen)
        guard = Guard(config.security, config.audit, is_member=bool(config.cluster.listen))
        manager = manager or ServiceManager()
        with closing(guard.audit):
            return _run(reloader, guard, signals, manager, announce, stop_at_stdin_eof)


def _run(
    reloader: Reloader,
    guard: Guard,
    signals: AgentSignals,
    manager: ServiceManager,
    announce: Callable[[Ready], None],
    stop_at_stdin_eof: bool,
) -> int:
    config = reloader.config
    for listen in (config.control.listen, config.cluster.listen):
        if warning := guard.check_address(listen):
            _log.warning("%s", warning)
    if config.security.policy_file and config.events.endpoint:
        _log.warning(
            "with security.policy_file, KV events carry rewritten keys, so a router that computes "
            "the hosts' keys finds no match; route without them, and leave events.endpoint empty"
        )
    tenants = config.tenant_table()
    offload = Offload(tenants.offload, readable_directories(config.nvme), tenants.cold_steps)
    has_tiers = bool(config.hbm.capacity_bytes or config.nvme.directories)
    has_events = bool(config.events.endpoint)
    compile_sets(_kernel_sets(config, colder=has_tiers, events=has_events), _log.info)
    workers = config.data.workers or workers_for(usable_processors())
    devices = open_ports(config.device.verbs, config.device.options, workers)
    with ExitStack() as undo:
        for device in devices:
            undo.callback(device.close)
        guard.protection = prepare_protection(devices[0], config.security)
        learnt = PolicyMemory(config.state.directory)
        mark_if_new(config)
        tiers = open_tiers(devices, config, tenants, learnt, time.monotonic_ns, held_keys_of)
        _rehearse(devices[0], config, colder=has_tiers, events=has_events)
        sources = tenants.sources
        undo.callback(open_events(config.events, tiers.ports[0], sources))
        new_member = _open_cluster(config, tiers, sources, undo) if config.cluster.listen else None
        parts = offload, guard, reloader, Fairness(tenants.fairness)
        opened = _Opened(tiers, learnt, sources, new_member, *parts)
        _log.info("%d data workers", len(devices))
        try:
            return asyncio.run(
                _serve(config, opened, announce, signals, manager, stop_at_stdin_eof)
            )
        finally:
            learnt.save()


def _open_cluster(
    config: AgentConfig, tiers: OpenedTiers, sources: Sources, undo: ExitStack
) -> Callable[[Agent, Keeper], ClusterMember]:
    """Open a member's resources. An agent that works alone imports none of this."""
    from dpu_agent.features.cluster.member import ClusterMember
    from dpu_agent.features.cluster.opening import open_resources

    return partial(ClusterMember, config, open_resources(config, undo), tiers, sources)


def workers_for(processors: int) -> int:
    """Return the default number of data workers."""
    return min(max(1, processors // _CPUS_A_WORKER), MAX_WORKERS)


def compile_ahead(config: AgentConfig) -> bool:
    """Compile the kernels of this configuration; return False if the warm-up commands failed.
    Raises the same errors as ``run_agent``."""
    compile_sets([*_kernel_sets(config, colder=True, events=True), OFFLOAD, CODEC], _log.info)
    device = open_device(config.device.verbs, config.device.options)
    try:
        return _rehearse(device, config, colder=True, events=True)
    finally:
        device.close()


def _kernel_sets(config: AgentConfig, *, colder: bool, events: bool) -> list[str]:
    """The sets of kernels that an agent of this configuration calls."""
    policies = [config.store.policy, config.hbm.policy, config.nvme.policy]
    for tenant in config.tenants.values():
        policies += map(tenant.policy_in, ("store", "hbm", "nvme"))
    cluster = [CLUSTER, *device_sets(config.device.verbs, config.cluster.device_options)]
    has_rdma = any(port.transport == RDMA for port in config.nvmeof.ports())
    return [
        *([*device_sets(config.device.verbs, {}), NVME_RDMA] if has_rdma else []),
        *(cluster if config.cluster.listen else []),
        *device_sets(config.device.verbs, config.device.options),
        *agent_sets(policies, colder=colder),
        *([PSP] if config.security.tls_directory and config.device.verbs == "emulator" else []),
        *([TENANTS] if config.tenant_table().shares else []),
        *([CODEC] if config.offload.tables_directory else []),
        *([EVENTS] if events else []),
    ]


def _rehearse(device: Device, config: AgentConfig, *, colder: bool, events: bool) -> bool:
    """Load every kernel by using it once, so that no host waits for one."""
    reached, *lower = policies_tried(config, config.tenant_table())
    for new_policy in lower:
        new_policy(_TRIED_SLOTS)
    if events:
        compile_events()
    if not warm_up(device, reached, clock=time.monotonic_ns, colder=colder):
        return False
    link = str(config.device.options.get("link", ""))
    for depth in sorted({False, colder}):
        mark_warm(agent_warm_up(config.device.verbs, link, colder=depth))
    return True


def _require_free(listen: str) -> None:
    """Raise ``ConfigError`` for an unusable address now, before kernels take time to compile."""
    host, port = parse_endpoint(listen)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.create_server((host, port), family=family).close()
    except OSError as error:
        raise ConfigError(
            f"cannot listen at {listen} ({error.strerror or error}); stop what is listening "
            f"there, or choose another address or port"
        ) from error


async def _serve(
    config: AgentConfig,
    opened: _Opened,
    announce: Callable[[Ready], None],
    signals: AgentSignals,
    manager: ServiceManager,
    stop_at_stdin_eof: bool,
) -> int:
    descriptors.require_for_start()
    boot_id = secrets.token_bytes(BOOT_ID_BYTES)
    agent = Agent(
        opened.tiers.ports,
        config.sessions,
        boot_id=boot_id,
        clock=time.monotonic_ns,
        spin_us=config.data.spin_us,
        lower=opened.tiers.lower,
        owner_of=opened.sources.owner_of,
        offload=opened.offload,
        guard=opened.guard,
        fairness=opened.fairness,
    )
    agent.watch_entries(config)
    _record_isolation(config, agent, opened.tiers)
    _begin_upkeep(config, agent, opened.learnt)
    undo = AsyncExitStack()
    after_stop = undo.enter_context(ExitStack())
    undo.push_async_callback(agent.stop)
    try:
        target = _open_nvmeof(config, agent, opened, after_stop) if config.nvmeof.listen else None
        keeper = _open_conversations(config, agent, opened, undo)
        warden = await _open_warden(agent, keeper, opened, undo)
        start_recoders(warden.parts, agent.supervisor, agent.is_draining, undo)
        control, member, ready = await _listen(config, agent, warden, opened, undo)
        undo.push_async_callback(warden.tasks.stop)  # before the member, which a restore uses
        reloaded = agent, opened.tiers.ports[0], member, keeper
        agent.supervisor.start("reloads", partial(opened.reloader.follow, signals, *reloaded))
        agent.supervisor.start("collection", partial(keeper.keep_collecting, agent.has_session))
        agent.supervisor.start("backups", warden.follow_schedule)
        if target is not None:
            ready = replace(ready, nvmeof=target.start())
        descriptors.warn_of_few(config.sessions.max_sessions)
        stop = _stop_reason(signals, stop_at_stdin_eof)
        gc.freeze()  # a full collection would walk numba's objects, and stall calls for 70 ms
        announce(ready)
        manager.tell_ready()
        ends: list[asyncio.Future[Any]] = [stop, agent.worker_death]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        manager.tell_stopping(longest_stop_ms(opened.reloader.config))
        if stop.done():
            _log.info("stopping: %s", stop.result())
            await drain(opened.reloader.config, agent, control, member, stop.result() == _NO_OWNER)
        await control.stop(_STOP_GRACE_S)
    finally:
        signals.note_stop()
        agent.supervisor.cancel()
        await undo.aclose()
    return 1 if agent.worker_death.done() else 0


def _record_isolation(config: AgentConfig, agent: Agent, tiers: OpenedTiers) -> None:
    quotas, has_policy = config.tenant_table().fairness.tenants, bool(config.security.policy_file)
    record = IsolationRecord(
        readable_directories(config.nvme).split(":"),
        isolating_settings(quotas, has_policy=has_policy),
        has_blocks=any(store.stats().blocks for store in tiers.ports[0].stores),
    )
    agent.mirrored.each.append(record.file)
    agent.conditions.sources.append(record.causes)


def _begin_upkeep(config: AgentConfig, agent: Agent, learnt: PolicyMemory) -> None:
    switch = config.device.options.get("switch")
    loops: dict[str, Loop] = {
        "saved policies": partial(_save_now_and_then, learnt),
        "descriptors": descriptors.watch,
        "conditions": agent.conditions.watch,
        "mirrored files": agent.mirrored.keep_retrying,
        "load": agent.load.watch,
        "ports": agent.watch_ports,
        "security policy": partial(follow_policy, agent.guard, agent.apply_policy),
        "certificate": partial(follow_certificate, agent.guard),
        "rejected packets": partial(follow_rejections, agent.guard, agent.nic_counters, Counter()),
        "switch": partial(agent.conditions.watch_switch, switch, agent.nic_counters),
    }
    for name, loop in loops.items():
        agent.supervisor.start(name, loop)


def _open_nvmeof(config: AgentConfig, agent: Agent, opened: _Opened, undo: ExitStack) -> NvmeTarget:
    from dpu_agent.features.nvmeof.target import NvmeTarget

    return undo.enter_context(closing(NvmeTarget(config, agent, opened.tiers, opened.offload)))


def _open_conversations(
    config: AgentConfig, agent: Agent, opened: _Opened, undo: AsyncExitStack
) -> Keeper:
    keeper = Keeper(config, opened.tiers)
    if opened.offload.key_directory is not None:
        keeper.ledger.destroyed_ids = opened.offload.key_directory.destroyed_ids
    undo.push_async_callback(asyncio.to_thread, keeper.close)
    agent.conditions.sources.append(keeper.causes)
    agent.count_conversations = keeper.figures
    return keeper


async def _open_warden(
    agent: Agent, keeper: Keeper, opened: _Opened, undo: AsyncExitStack
) -> Warden:
    """Prepare the tasks, and recover a new agent from its backup."""
    parts = opened.tiers, keeper, opened.learnt, opened.offload, opened.sources, agent.mirrored
    warden = Warden(AgentParts(*parts, lambda: opened.reloader.config, asyncio.get_running_loop()))
    undo.push_async_callback(warden.tasks.stop)
    agent.conditions.sources.append(warden.causes)
    agent.count_backups = warden.figures
    await warden.recover()
    return warden


async def _listen(
    config: AgentConfig, agent: Agent, warden: Warden, opened: _Opened, undo: AsyncExitStack
) -> tuple[ControlServer, ClusterMember | None, Ready]:
    """Start tracing, metrics, the control plane and the membership in a cluster."""
    # A program that imports this module may hold OPI's own messages, which have the same names.
    from dpu_agent.control.opi.services import OpiServices

    opi, keeper = OpiServices(agent), warden.parts.keeper
    member, services, scraped_at = None, opi.additions(), ""
    if config.tracing.endpoint:
        spans = CommandSpans(SpanExport(config.tracing.endpoint, "kvlane-agent"), config)
        undo.push_async_callback(asyncio.to_thread, spans.close)
        await agent.trace_to(spans.take)
    if (key_directory := opened.offload.key_directory) is not None:
        from dpu_agent.offload.purge import FramePurge

        frames = FramePurge(key_directory, opened.tiers.ports[0], opened.tiers.lower)
        undo.callback(frames.close)
        await agent.purge_by(frames.purge)
    if opened.new_member is not None:
        from dpu_agent.features.cluster.service import add_service

        member = opened.new_member(agent, keeper)
        undo.push_async_callback(member.stop)
        opened.offload.on_unreadable = member.purge_elsewhere
        services.append(partial(add_service, member))

    conversations = ConversationService(agent, keeper, opened.fairness)
    undo.push_async_callback(conversations.stop)
    services += conversations.add_to, DurabilityService(warden).add_to

    def figures() -> AgentFigures:
        counts, held = keeper.figures_from_thread()
        cluster = member.figures_from_thread() if member else None
        own = replace(agent.figures(), cluster=cluster, backups=warden.figures())
        return replace(own, conversations=counts, held_bytes=held)

    if config.metrics.listen:
        metrics = MetricsServer(config.metrics.listen, figures)
        undo.push_async_callback(asyncio.to_thread, metrics.close)
        scraped_at = metrics.address
    control = await serve(agent, config.control.listen, services, agent.guard)
    opi.address = control.address
    ready = Ready(control.address, agent.boot_id, agent.device_name, scraped_at)
    if member is not None:
        await member.start(control.address)
        ready = replace(ready, cluster=member.node.mail.address)
    if config.control.health_listen:
        probes = await control.serve_probes(config.control.health_listen)
        undo.push_async_callback(probes.stop, None)
    return control, member, ready


async def _save_now_and_then(learnt: PolicyMemory) -> None:
    """Save the policies' state, so that a kill costs only minutes of learning."""
    while learnt.has_anything_to_save:
        await asyncio.sleep(_SAVE_EVERY_S)
        await asyncio.to_thread(learnt.save)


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
