"""The resources of a member, opened before the agent serves: port, keys and NICs."""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from dpu_agent.cluster.transport.etcd import require_etcd_client
from dpu_agent.cluster.transport.sockets import Sockets, bind, endpoint_text, reason_of
from dpu_agent.config import AgentConfig
from dpu_agent.core.agent_memory import lanes_of
from dpu_agent.data.blocks import Blocks
from dpu_agent.data.pool import PayloadPool
from dpu_agent.security.cluster_key_file import read_keys
from dpu_agent.security.guard import prepare_protection
from kvlane.base.settings.config import parse_endpoint
from kvlane.errors import ConfigError
from kvlane.transport.verbs.backends import HARDWARE_BACKENDS, open_agent_ports, open_device
from kvlane.transport.verbs.protocols import Device
from kvlane.transport.verbs.transports import (
    SHM,
    TCP,
    TRANSPORT_TABLE,
    UDP,
    binding_option,
    device_for,
    memory_domain,
    named_transports,
    transport_of,
)

_log = logging.getLogger(__name__)


class PeerDevices(NamedTuple):
    """A member's devices of one transport: the first two, and the way to further ones."""

    fetching: Device
    sending: Device
    lanes: int
    """The most devices of each of the two kinds."""
    open_further: Callable[[], Device]


@dataclass(frozen=True, slots=True)
class Resources:
    """A member's port, and its devices: hosts and other agents never share a thread."""

    sockets: Sockets
    secrets: Mapping[int, bytes]
    devices: Mapping[str, PeerDevices]
    """By transport, the best one first."""


def member_transports(config: AgentConfig) -> tuple[str, ...]:
    """Return the transports between members, the best one first, or raise ``ConfigError``."""
    verbs = config.device.verbs
    if binding_option(verbs, config.cluster.device_options):
        return (transport_of(verbs, config.cluster.device_options),)
    if binding_option(verbs, config.device.options):
        is_nic = config.cluster.device_options or transport_of(verbs, config.device.options) == UDP
        return (UDP, TCP) if is_nic else (TCP,)
    may_share = memory_domain() and not config.security.tls_directory
    served = config.transports()
    if not config.device.transports:
        served += tuple(named_transports(verbs, config.cluster.device_options) - set(served))
    if names := tuple(name for name in served if name != SHM or may_share):
        return names
    raise ConfigError(
        "device.transports has only shm, which nodes cannot use with TLS or without /proc; add tcp"
    )


def backend_of(config: AgentConfig, transport: str) -> tuple[str, dict[str, object]]:
    """Return the backend and the options of a member's devices of one transport."""
    device, given = config.device, config.cluster.device_options
    if not given and device.verbs != "emulator":
        given = device.options
    inherited = TRANSPORT_TABLE[transport].inherited_from(device.options)
    verbs, options = device_for(transport, device.verbs, {**inherited, **given})
    if transport == SHM != transport_of(device.verbs, given):
        # The holder then copies its slots itself, so a frozen fetcher never reads a reused one.
        options["revocable"] = True
    return verbs, options


def open_resources(config: AgentConfig, undo: ExitStack) -> Resources:
    """Open all that a member needs; ``ConfigError`` says what is missing."""
    require_etcd_client(config.cluster)
    secrets = read_keys(Path(config.cluster.key_file))
    sockets = bind(config.cluster)
    undo.callback(sockets.close)
    transports = member_transports(config)
    devices = {}
    for transport in transports:
        try:
            devices[transport] = _open_pair(config, transport, sockets.host, undo)
        except ConfigError as error:
            # The emulated NIC cannot listen at an IPv6 address, nor at that of a NAT.
            given = config.cluster.device_options
            is_asked_for = "listen" in given if ":" in sockets.host else bool(given)
            if transport != UDP or TCP not in transports or is_asked_for:
                raise
            _log.info("this node does not serve udp: %s", reason_of(error))
    return Resources(sockets, secrets, devices)


def _open_pair(config: AgentConfig, transport: str, host: str, undo: ExitStack) -> PeerDevices:
    verbs, options = backend_of(config, transport)
    if verbs == "emulator" and transport == UDP:
        options.setdefault("listen", endpoint_text(host, 0))
    try:
        devices = _open_two(verbs, options, undo)
    except ConfigError as error:
        raise ConfigError(f"the NIC between agents (cluster.device_options): {error}") from error
    if len(devices) < 2:
        raise ConfigError(
            "cluster.device_options allow one port, and a node needs two; use neither the raw "
            "link nor pcap or trace there"
        )
    for device in devices:
        prepare_protection(device, config.security)
    lanes, open_further = lanes_of(config), partial(open_device, verbs, options)
    if verbs in HARDWARE_BACKENDS:
        on_port: Any = devices[0]
        open_further = on_port.sibling
    elif transport == SHM:  # the lanes themselves are the threads that copy
        open_further = partial(open_device, verbs, {"channels": 1, **options})
    elif transport == UDP and parse_endpoint(str(options["listen"]))[1]:
        lanes = 1  # a firewall may admit only the two fixed ports
    return PeerDevices(devices[0], devices[1], lanes, open_further)


def _open_two(verbs: str, options: Mapping[str, object], undo: ExitStack) -> list[Device]:
    """Open a member's two NICs. On RDMA devices, they share one usable port at a time."""
    devices = open_agent_ports(verbs, options, 2, fails_over=True)
    return [undo.enter_context(closing(device)) for device in devices]


def fetched_into(blocks: Blocks, device: Device) -> Blocks:
    """The agent's blocks for a lane that takes fetched ones.

    A policy may not refuse those, because a host's RETRIEVE reads them from a slot.
    """
    store = copy.copy(blocks.store)
    store.arrays = store.arrays._replace(may_refuse=False)
    return replace(blocks, store=store, pool=PayloadPool(device, blocks.pool.arena))
