"""The handshake that opens a session."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial

from host_driver.command_queue.faults import AgentIdentity
from host_driver.command_queue.flows import FlowSource, plan_flows
from host_driver.command_queue.key_order import CLUSTERS
from host_driver.command_queue.poller import Poller
from host_driver.command_queue.queue import CommandQueue
from host_driver.config import DriverConfig
from host_driver.connection.data_path import DataPath
from host_driver.connection.path_finder import PathFinder, close_quietly, kernel_sets
from host_driver.connection.session import Session
from host_driver.control import AgentCapabilities, ControlSession, reach_agent
from host_driver.emulated import (
    EmulatedAgent,
    EmulatedOptions,
    compile_ahead,
    is_emulated,
    parse_emulated,
)
from host_driver.offload.capabilities import PIPELINES
from host_driver.regions.block_kernels import warm_up
from host_driver.tracing import CallSpans
from kvlane.base.settings.config import parse_endpoint
from kvlane.codecs.steps import parse_pipeline
from kvlane.customers import BY_SALT, CUSTOMERS
from kvlane.errors import (
    AgentUnreachableError,
    CapacityError,
    ConfigError,
    DeadlineError,
    DrainingError,
    ProtocolError,
    SessionError,
    VersionMismatchError,
)
from kvlane.kernels.warm_ups import DRIVER
from kvlane.limits import MAX_CAPSULE_BYTES, MAX_KEYS_PER_CAPSULE
from kvlane.namespace import Namespace
from kvlane.transport.verbs.transports import TCP, binding_option


class Opening:
    """A handshake that runs in one thread, and that another thread may abandon."""

    def __init__(
        self,
        target: str,
        namespace: Namespace,
        config: DriverConfig,
        tls_names: Sequence[str] = (),
        *,
        only: str = "",
    ) -> None:
        self._open = partial(open_session, target, namespace, config, tls_names, only=only)
        self._lock = threading.Lock()
        self._session: Session | None = None
        self._abandoned = False

    def run(self) -> Session:
        """Open the session; an abandoned opening returns a closed one."""
        session = self._open()
        with self._lock:
            self._session = session
            abandoned = self._abandoned
        if abandoned:
            session.close()
        return session

    def abandon(self) -> None:
        """Close the session in the background, now or as soon as it is open."""
        with self._lock:
            self._abandoned = True
            session = self._session
        if session is not None:
            # No daemon: the session must be closed even if the program ends meanwhile.
            threading.Thread(target=session.close, name="kvlane-abandon").start()


def open_session(
    target: str,
    namespace: Namespace,
    config: DriverConfig,
    tls_names: Sequence[str] = (),
    *,
    only: str = "",
) -> Session:
    """Connect to the agent at ``target``; blocks, and leaves nothing behind when it raises.

    A target may list several agents with commas; the first one that takes the session is used.
    An agent's certificate may have one of ``tls_names`` instead of its address. ``only`` names a
    transport that has failed before, and that alone is tried again.
    """
    if is_emulated(target) or "," not in target:
        return _open_one(target, namespace, config, tls_names, only)
    addresses = [address.strip() for address in target.split(",")]
    for address in addresses:
        parse_endpoint(address)
    refusals = []
    for address in addresses:
        try:
            return _open_one(address, namespace, config, tls_names, only)
        except (AgentUnreachableError, CapacityError, DeadlineError, DrainingError) as error:
            refusals.append(f"{address}: {error}")
    raise AgentUnreachableError(f"no agent takes a session: {'; '.join(refusals)}")


def _open_one(
    target: str, namespace: Namespace, config: DriverConfig, tls_names: Sequence[str], only: str
) -> Session:
    emulated = _parsed(target)  # first, so that a typo costs no minute of compiling
    if emulated is not None and config.tls_directory:
        raise ConfigError(
            "a private emulated agent has no TLS; leave the TLS directory out, or name the "
            "host:port of an agent"
        )
    if emulated is not None and config.transports:
        raise ConfigError(
            "a private emulated agent has only its link; leave transports empty, or start "
            "`kvlane agent` and name its host:port"
        )
    config = _on_link(emulated, config)
    is_bound = binding_option(config.verbs, config.device_options)
    compile_ahead(emulated, [DRIVER, *(kernel_sets(config) if is_bound else [])])
    warm_up()
    with ExitStack() as undo:
        spans = undo.enter_context(closing(CallSpans(config))) if config.tracing_endpoint else None
        agent = None if emulated is None else _start_agent(emulated, config, undo)
        address = target if agent is None else agent.control
        reach = config.control_timeout_ms, config.tls_directory, tls_names
        control, offered = reach_agent(address, *reach)
        undo.callback(control.close)
        _require_usable(offered, namespace, config)
        finder = PathFinder(control, offered, namespace, config)
        path, opened, transport = finder.first_working(only)
        undo.callback(path.close)
        try:
            parse_pipeline(opened.pipeline)  # a step that this driver does not know may be lossy
            queue = _open_queue(path, opened, config, address if transport.name == TCP else "")
            plan = plan_flows(transport.name, config.threads, path.threads, opened.lanes)
            if plan.flows and "flows" in offered.features:
                ask = partial(control.replace_flow, opened.name)
                source = FlowSource(path.new_queue_pair, ask, address, config.control_timeout_ms)
                queue.flows.open_from(source, plan)
            queue.order.join(CLUSTERS if "members" in offered.features else opened.boot_id)
            poller = Poller(path.device, queue, time.monotonic_ns, config.spin_us)
            session = Session(namespace, config, control, opened, path, poller, undo)
            session.transport = transport
            session.lacks_rdma = finder.lacks_rdma
            session.agent_metrics = agent.metrics if agent else ""
            session.list_members = control.list_members if "members" in offered.features else None
            session.trace_to(spans)
            session.jobs.set_offered(offered.offload, copies_all=transport.name == TCP)
            return session
        except BaseException:
            close_quietly(control, opened)
            raise


def _parsed(target: str) -> EmulatedOptions | None:
    """Return the options of an ``emulated:`` target, or None for a valid ``host:port``."""
    if is_emulated(target):
        return parse_emulated(target)
    parse_endpoint(target)
    return None


def _on_link(emulated: EmulatedOptions | None, config: DriverConfig) -> DriverConfig:
    """Give the host's NIC the private agent's link, unless ``config`` names another."""
    if emulated is None or config.verbs != "emulator":
        return config
    if config.device_options.get("link", emulated.link) != emulated.link:
        return config
    alike = {"link": emulated.link, "batching": emulated.batching}
    alike |= {"switch": emulated.switch} if emulated.switch else {}
    return replace(config, device_options={**alike, **config.device_options})


def _start_agent(options: EmulatedOptions, config: DriverConfig, undo: ExitStack) -> EmulatedAgent:
    agent = EmulatedAgent(options, config.emulated_start_timeout_ms)
    undo.callback(agent.close)
    return agent


def _require_usable(agent: AgentCapabilities, namespace: Namespace, config: DriverConfig) -> None:
    if (
        agent.max_capsule_bytes < MAX_CAPSULE_BYTES
        or agent.max_keys_per_capsule < MAX_KEYS_PER_CAPSULE
    ):
        raise VersionMismatchError(
            f"the agent takes capsules of {agent.max_capsule_bytes} bytes and "
            f"{agent.max_keys_per_capsule} keys, this driver sends {MAX_CAPSULE_BYTES} and "
            f"{MAX_KEYS_PER_CAPSULE}; use the same release on both sides"
        )
    if namespace.name.endswith(BY_SALT) and CUSTOMERS not in agent.features:
        raise VersionMismatchError(
            "the agent tells no customers apart; upgrade it, or turn tenant_by_salt off"
        )
    if PIPELINES in agent.features:
        return  # only the agent knows the size of a block after its pipeline
    if parse_pipeline(config.pipeline):
        raise VersionMismatchError(
            f"the agent has no pipelines, so it cannot apply {config.pipeline!r}; upgrade the "
            f"agent, or leave pipeline empty"
        )
    if namespace.block_bytes > agent.max_block_bytes:
        raise SessionError(
            f"blocks of namespace {namespace.name!r} have {namespace.block_bytes} bytes, the "
            f"agent's limit is {agent.max_block_bytes}; give the agent a larger block_bytes"
        )


def _open_queue(
    path: DataPath, opened: ControlSession, config: DriverConfig, tcp_address: str
) -> CommandQueue:
    depth = min(opened.queue_depth, config.queue_depth)
    if depth < 1:
        raise ProtocolError("the agent granted no command in flight")
    return path.open_queue(AgentIdentity(opened.session_id, opened.boot_id, tcp_address), depth)
