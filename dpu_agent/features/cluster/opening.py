"""The resources of a member, opened before the agent serves: port, keys and NICs."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path

from dpu_agent.config import AgentConfig
from dpu_agent.data.blocks import Blocks
from dpu_agent.data.pool import PayloadPool
from dpu_agent.features.cluster.etcd import require_etcd_client
from dpu_agent.features.cluster.sockets import Sockets, bind, endpoint_text
from dpu_agent.security.guard import prepare_protection
from kvlane.errors import ConfigError
from kvlane.settings.key_file import read_keys
from kvlane.verbs.backends import HARDWARE_BACKENDS, open_device, open_ports
from kvlane.verbs.protocols import Device


@dataclass(frozen=True, slots=True)
class Resources:
    """A member's port, and its two NICs: hosts and other agents never share a thread."""

    sockets: Sockets
    secrets: Mapping[int, bytes]
    fetching: Device
    sending: Device


def open_resources(config: AgentConfig, undo: ExitStack) -> Resources:
    """Open all that a member needs; ``ConfigError`` says what is missing."""
    require_etcd_client(config.cluster)
    secrets = read_keys(Path(config.cluster.key_file))
    sockets = bind(config.cluster)
    undo.callback(sockets.close)
    options = dict(config.cluster.device_options)
    if config.device.verbs == "emulator":
        options.setdefault("listen", endpoint_text(sockets.host, 0))
    options = options or dict(config.device.options)
    if options.get("link") != "pcie":
        options.setdefault("traffic_class", config.device.options.get("traffic_class", 0))
    try:
        devices = _open_two(config.device.verbs, options, undo)
    except ConfigError as error:
        raise ConfigError(f"the NIC between agents (cluster.device_options): {error}") from error
    if len(devices) < 2:
        raise ConfigError(
            "cluster.device_options allow one port, and a member needs two; use neither the raw "
            "link nor pcap or trace there"
        )
    for device in devices:
        prepare_protection(device, config.security)
    return Resources(sockets, secrets, devices[0], devices[1])


def _open_two(verbs: str, options: Mapping[str, object], undo: ExitStack) -> list[Device]:
    """Open a member's two NICs. On RDMA devices, both take the first usable port."""
    if verbs in HARDWARE_BACKENDS:
        return [undo.enter_context(closing(open_device(verbs, options))) for _ in range(2)]
    return [undo.enter_context(closing(device)) for device in open_ports(verbs, options, 2)]


def fetched_into(blocks: Blocks, device: Device) -> Blocks:
    """The agent's blocks for the lane that takes fetched ones.

    A policy may not refuse those, because a host's RETRIEVE reads them from a slot.
    """
    store = copy.copy(blocks.store)
    store.arrays = store.arrays._replace(may_refuse=False)
    return replace(blocks, store=store, pool=PayloadPool(device, blocks.pool.arena))
