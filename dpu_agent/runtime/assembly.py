"""Puts the core and its features together on the event loop, and lays out their stop."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import CancelledError
from contextlib import AsyncExitStack, ExitStack, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from dpu_agent.base import descriptors
from dpu_agent.base.environment import Environment
from dpu_agent.base.supervisor import Loop, LoopThread, Supervisor
from dpu_agent.config import AgentConfig
from dpu_agent.control.server import ControlServer, serve
from dpu_agent.core.agent import Agent
from dpu_agent.core.feature import AgentParts
from dpu_agent.core.generations import Generations, state_folder
from dpu_agent.core.local_blocks import LocalBlocks
from dpu_agent.core.long_tasks import LongTasks
from dpu_agent.core.open_tiers import OpenedTiers
from dpu_agent.data.fairness.shares import Fairness
from dpu_agent.data.worker import WorkerDeadError
from dpu_agent.offload.opening import Offload
from dpu_agent.runtime.features import features_of
from dpu_agent.runtime.reload import Reloader
from dpu_agent.runtime.starting import StartProbes
from dpu_agent.security.guard import Guard
from dpu_agent.security.upkeep import follow_certificate, follow_policy, follow_rejections
from dpu_agent.telemetry.metrics.dashboard import Details
from dpu_agent.telemetry.metrics.figures import AgentFigures
from dpu_agent.telemetry.metrics.history import History
from dpu_agent.telemetry.metrics.server import MetricsServer
from dpu_agent.telemetry.tracing import CommandSpans
from dpu_agent.tenants.table import Tenants
from dpu_agent.tiers.policy_memory import PolicyMemory
from kvlane.base.settings.config import load_mapping
from kvlane.base.system.peers import Peer
from kvlane.base.tracing import SpanExport
from kvlane.capsule import BOOT_ID_BYTES
from kvlane.transport.verbs.backends import options_type
from kvlane.transport.verbs.transports import device_for

_SAVE_EVERY_S = 300.0
_STATUS_PATIENCE_S = 5.0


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
class OpenedParts:
    """The parts of an agent that are opened before its loop runs."""

    tiers: OpenedTiers
    learnt: PolicyMemory
    tenants: Tenants
    offload: Offload
    guard: Guard
    reloader: Reloader
    threads: Sequence[LoopThread] = ()
    causes: Mapping[str, str] = field(default_factory=dict)
    """The conditions that the opening has found, which last until the agent stops."""


async def assemble(
    opened: OpenedParts, environment: Environment, undo: AsyncExitStack
) -> AgentParts:
    """Start the core, and open the features. ``undo`` stops all, also after an error here."""
    parts = _start_core(opened, environment, undo)
    agent = parts.agent
    agent.conditions.sources.append(lambda: opened.causes)
    closers = await undo.enter_async_context(AsyncExitStack())
    undo.push_async_callback(_stop_features, parts)
    for kind in features_of(parts.config()):
        parts.features.append(feature := kind(parts))
        closers.push_async_callback(feature.close)
    await _equip_lanes(parts, closers)  # after the features, which may add lanes
    for feature in parts.features:
        await feature.open()
        agent.conditions.sources.append(feature.causes)
        agent.reports.status_sources.append(feature.add_to_status)
    return parts


async def listen_and_start(
    parts: AgentParts, undo: AsyncExitStack, early: StartProbes | None = None
) -> tuple[ControlServer, Ready]:
    """Serve metrics and the control plane, and start the features and their loops."""
    # A program that imports this module may hold OPI's own messages, which have the same names.
    from dpu_agent.control.opi.services import OpiServices

    config, agent = parts.config(), parts.agent
    opi, scraped_at = OpiServices(agent), ""
    services = [*opi.additions(), *(add for each in parts.features for add in each.services())]
    if config.metrics.listen:
        history = History(agent.reports.headline, parts.environment.now_s)
        agent.supervisor.start("history", history.keep_reading)
        figures = partial(_figures, parts)
        metrics = MetricsServer(
            config.metrics.listen,
            figures,
            history.windows,
            agent.guard.trust,
            partial(_details, agent, asyncio.get_running_loop()),
        )
        undo.push_async_callback(asyncio.to_thread, metrics.close)
        scraped_at = metrics.address
    control = await serve(agent, config.control.listen, services, agent.guard)
    opi.address = control.address
    ready = Ready(control.address, agent.boot_id, agent.device_name, scraped_at)
    for feature in parts.features:
        ready = replace(ready, **await feature.start(control.address))
    if early is not None:
        await asyncio.to_thread(early.close)
    if config.control.health_listen:
        probes = await control.serve_probes(config.control.health_listen)
        undo.push_async_callback(probes.stop, None)
    for feature in parts.features:
        for name, loop in feature.loops().items():
            agent.supervisor.start(name, loop)
    return control, ready


def _start_core(opened: OpenedParts, environment: Environment, undo: AsyncExitStack) -> AgentParts:
    config, tiers = opened.reloader.config, opened.tiers
    sources = opened.tenants.sources
    sources.sort_out(tiers.ports[0].stores[-1])
    fairness = Fairness(config.fairness, opened.tenants.quotas, sources.tallies, sources.customers)
    after_stop = undo.enter_context(ExitStack())
    ssd_folders = [each.parent for each in tiers.files.discards.file.paths] if tiers.files else []
    agent = Agent(
        tiers.ports,
        config.sessions,
        boot_id=environment.random.randbytes(BOOT_ID_BYTES),
        clock=environment.now_ns,
        spin_us=config.data.spin_us,
        lower=tiers.lower,
        owner_of=sources.owner_of,
        offload=opened.offload,
        guard=opened.guard,
        fairness=fairness,
        supervisor=Supervisor(environment.now_s),
        generations=Generations([*ssd_folders, state_folder(config)]),
    )
    undo.push_async_callback(agent.stop)
    blocks = LocalBlocks(tiers, sources, environment.now_ns)
    undo.callback(blocks.close)
    agent.watch_entries(config)
    _describe_transports(config, agent)
    _begin_upkeep(config, agent, opened.learnt)
    for thread in (*opened.threads, *(tiers.files.threads if tiers.files else ())):
        agent.supervisor.start(thread.name, thread.watch)
    return AgentParts(
        agent=agent,
        tiers=tiers,
        blocks=blocks,
        learnt=opened.learnt,
        offload=opened.offload,
        sources=sources,
        fairness=fairness,
        tasks=LongTasks(),
        config=lambda: opened.reloader.config,
        environment=environment,
        loop=asyncio.get_running_loop(),
        after_stop=after_stop,
        features=[],
    )


def _describe_transports(config: AgentConfig, agent: Agent) -> None:
    device = config.device
    agent.transports.order = config.transports()
    folder = device.shared_directory or device.options.get("directory", "")
    agent.transports.shared_directory = str(folder)
    for name in config.transports():
        verbs, options = device_for(name, device.verbs, device.options)
        if "traffic_class" in options:
            loaded: Any = load_mapping(options_type(verbs), options, "device.options")
            agent.transports.traffic_classes[name] = loaded.traffic_class


async def _stop_features(parts: AgentParts) -> None:
    parts.agent.supervisor.cancel()
    async with AsyncExitStack() as steps:  # each runs even if an earlier one fails
        for feature in reversed(parts.features):
            steps.push_async_callback(feature.stop)
        await parts.tasks.stop()  # first, because a task may use any feature


async def _equip_lanes(parts: AgentParts, undo: AsyncExitStack) -> None:
    config, agent = parts.config(), parts.agent
    if config.tracing.endpoint:
        spans = CommandSpans(SpanExport(config.tracing.endpoint, "kvlane-agent"), config)
        undo.push_async_callback(asyncio.to_thread, spans.close)
        agent.supervisor.start(spans.thread.name, spans.thread.watch)
        await agent.lanes.trace_to(spans.take)
    if (key_directory := parts.offload.key_directory) is not None:
        from dpu_agent.core.frame_purge import FramePurge

        await agent.purge_by(FramePurge(key_directory, parts.blocks).purge)


def _details(agent: Agent, loop: asyncio.AbstractEventLoop, peer: Peer) -> Details | None:
    """Get a status in a page's thread; none if a stuck lane holds it up."""
    asked = asyncio.run_coroutine_threadsafe(agent.stats(), loop)
    with suppress(TimeoutError, CancelledError, WorkerDeadError):
        return Details(asked.result(_STATUS_PATIENCE_S), agent.guard.shows_status_to(peer))
    asked.cancel()
    return None


def _figures(parts: AgentParts) -> AgentFigures:
    """Take a snapshot in a scrape's thread."""
    values = {each.COUNTERS: each.counters() for each in parts.features}
    features = {group: found for group, found in values.items() if found}
    is_member = bool(parts.config().cluster.listen)
    return replace(parts.agent.reports.figures(), features=features, is_member=is_member)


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
        "rejected packets": partial(
            follow_rejections, agent.guard, agent.lanes.nic_counters, Counter()
        ),
        "switch": partial(agent.conditions.watch_switch, switch, agent.lanes.nic_counters),
    }
    for name, loop in loops.items():
        agent.supervisor.start(name, loop)


async def _save_now_and_then(learnt: PolicyMemory) -> None:
    """Save the policies' state, so that a kill costs only minutes of learning."""
    while learnt.has_anything_to_save:
        await asyncio.sleep(_SAVE_EVERY_S)
        await asyncio.to_thread(learnt.save)
