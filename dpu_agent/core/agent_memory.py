"""The one formula for an agent's peak memory and for the memory that it locks.

The start and ``kvlane doctor`` call it. The chart repeats it in ``templates/_size.tpl``, with the
figures of ``memory.yaml``; tests compare both with this module.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import astuple, dataclass
from typing import Any

from dpu_agent.base.locked_memory import has_emulated_devices, lock_limit_bytes
from dpu_agent.base.report.units import bytes_text
from dpu_agent.cache.shape import StoreShape
from dpu_agent.config import AgentConfig
from dpu_agent.core.index_memory import full_index_bytes, memory_index_bytes
from dpu_agent.core.open_tiers import top_shape
from dpu_agent.data.connection import completions_max
from dpu_agent.data.state import RESPONSE_BYTES
from dpu_agent.offload.workspace_pool import most_offload_bytes, pool_bytes
from kvlane.base.settings.config import load_mapping
from kvlane.base.system.processors import usable_processors
from kvlane.errors import ConfigError, LockedMemoryError
from kvlane.limits import (
    CREDIT_SLACK,
    DEEP_FLOWS,
    MAX_CAPSULE_BYTES,
    MAX_TCP_BUFFERS,
    MAX_TCP_PUSHES,
    MAX_WORKERS,
    PROBE_BYTES,
    SHALLOW_QUEUE_DEPTH,
    TCP_BUFFER_BYTES,
)
from kvlane.transport.verbs.backends import options_type
from kvlane.transport.verbs.transports import RDMA, SHM, TCP, UDP

_KIB, _MIB = 1 << 10, 1 << 20
BASE_BYTES = 112 * _MIB
"""Python, kernels, control plane and hit curve. Pages of files are left out: Linux drops them."""
DIRECTORY_BYTES = 16 * _MIB
"""The buffers of one directory of the nvme tier."""
LANE_BYTES: Mapping[str, int] = {
    SHM: 1536 * _KIB,
    RDMA: 1280 * _KIB,
    TCP: 768 * _KIB,
    UDP: 1536 * _KIB,
}
"""A lane's threads, device and sample, without its completion queue."""
COMPLETION_BYTES = 2 * 64
"""An entry of a lane's completion queue, which has room for two generations of sessions."""
_BUFFERS_BYTES = MAX_CAPSULE_BYTES + RESPONSE_BYTES
COMMAND_BYTES = _BUFFERS_BYTES + 9 * _KIB
"""A command's two registered buffers, its slots and its row."""
SESSION_BYTES = 512 * _KIB
"""A session's queue pair, and its calls of the control plane."""
SESSION_TCP_BUFFERS = MAX_TCP_PUSHES + 2
"""The most buffers that a session borrows of a TCP lane: its pushes, and one each way."""
PEER_SESSION_BYTES = 4 * _MIB
"""A session over which a member fetches, and one over which it serves."""
MEMBER_LANES = 2
"""A member's further lanes for each of the hosts': one sends, and one fetches."""
_CPUS_A_LANE = 2
LOCK_REMEDY = (
    "raise it (ulimit -l unlimited, LimitMEMLOCK=infinity), or in a pod add the capability "
    "IPC_LOCK as docs/deploy.md shows"
)
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PeakMemory:
    """The parts of an agent's memory when its tiers are full and all sessions are busy."""

    base_bytes: int
    store_bytes: int
    """The tiers in ordinary memory, and the index of each tier above the SSDs."""
    ssd_index_bytes: int
    lanes_bytes: int
    sessions_bytes: int
    offload_bytes: int
    """0 unless the settings have a pipeline or keys; see ``unplanned_offload_bytes``."""

    @property
    def total_bytes(self) -> int:
        """The sum of all parts."""
        return sum(astuple(self))

    def parts_text(self) -> str:
        """Name the parts that take memory."""
        names = "base", "store", "index of the SSD tier", "lanes", "sessions", "offload"
        parts = zip(names, astuple(self), strict=True)
        return ", ".join(f"{name} {bytes_text(nbytes)}" for name, nbytes in parts if nbytes)


@dataclass(frozen=True, slots=True)
class LockedMemory:
    """The memory that an agent's RDMA ports pin. Linux counts each registration anew."""

    store_bytes: int
    """No agent starts with less: the top tier, once for each port."""
    total_bytes: int
    """With a member's registration, offload, and all sessions."""


def lanes_for(processors: int) -> int:
    """Return the default number of lanes."""
    return min(max(1, processors // _CPUS_A_LANE), MAX_WORKERS)


def lanes_of(config: AgentConfig) -> int:
    """Return the number of lanes of each transport on this machine."""
    return config.data.workers or lanes_for(usable_processors())


def peak_memory(config: AgentConfig, lanes: int) -> PeakMemory:
    """Return the most memory that an agent takes with so many lanes of each transport."""
    directories = len(list(filter(None, config.nvme.directories.split(":"))))
    return PeakMemory(
        base_bytes=BASE_BYTES + directories * DIRECTORY_BYTES,
        store_bytes=_tiers_bytes(config),
        ssd_index_bytes=full_index_bytes(config),
        lanes_bytes=_lanes_bytes(config, lanes),
        sessions_bytes=_sessions_bytes(config, COMMAND_BYTES),
        offload_bytes=_offload_bytes(config, lanes) * _plans_offload(config),
    )


def unplanned_offload_bytes(config: AgentConfig, lanes: int) -> int:
    """Return what hosts can add to the peak, by asking for steps that the settings do not name."""
    return _offload_bytes(config, lanes) * (not _plans_offload(config))


def locked_memory(config: AgentConfig, lanes: int) -> LockedMemory:
    """Return the memory that an agent locks; only RDMA devices lock any."""
    if RDMA not in config.transports():
        return LockedMemory(0, 0)
    device = config.device
    options: Any = load_mapping(options_type(device.verbs), device.options, "device.options")
    ports = max(1, len(options.each_port()))
    shape, is_member = top_shape(config), bool(config.cluster.listen)
    # A GPU's driver pins its memory, and Linux does not count that.
    is_on_gpu = config.hbm.capacity_bytes and config.hbm.memory == "cuda"
    top_bytes = 0 if is_on_gpu else shape.capacity_bytes
    total_bytes = top_bytes * (ports + is_member) + _sessions_bytes(config, _BUFFERS_BYTES)
    if _plans_offload(config):
        total_bytes += ports * pool_bytes(
            config.offload, lanes, shape.block_bytes, shape.stated_bytes
        )
    # Cards round a queue up to a power of two.
    sessions = ports * config.sessions.most_sessions() + _member_queues(config, lanes) * _deep(
        config
    )
    total_bytes += 2 * _queue_bytes(config, sessions)
    total_bytes += (max(lanes, ports) + MEMBER_LANES * is_member * lanes) * 2 * PROBE_BYTES
    return LockedMemory(top_bytes * ports, total_bytes)


def warn_of_peak(config: AgentConfig, lanes: int, left_bytes: int | None) -> None:
    """Warn if the peak exceeds the memory that was left at the start."""
    peak = peak_memory(config, lanes)
    # This process had taken the base.
    if left_bytes is not None and peak.total_bytes - BASE_BYTES > left_bytes:
        _log.warning(
            "the agent needs up to %s (%s), and %s are left; raise the limit, or lower "
            "store.capacity_bytes, sessions.max_sessions or data.workers",
            bytes_text(peak.total_bytes),
            peak.parts_text(),
            bytes_text(left_bytes),
        )


def memory_causes(config: AgentConfig, lanes: int, left_bytes: int | None) -> dict[str, str]:
    """Return the condition of an index that will exceed the memory that is left at the start."""
    if left_bytes is None:
        return {}
    peak = peak_memory(config, lanes)
    if left_bytes > config.store.capacity_bytes:  # else the index is not what is too large
        left_bytes -= config.store.capacity_bytes
    if peak.ssd_index_bytes <= left_bytes:
        return {}
    wanted, left = bytes_text(peak.ssd_index_bytes), bytes_text(left_bytes)
    cause = f"the full index of the SSD tier needs {wanted}, and {left} are left"
    return {"index_too_large": cause}


@contextmanager
def locking_store(config: AgentConfig, lanes: int) -> Iterator[None]:
    """Raise ``ConfigError`` with the figures if the block fails for the limit of locked memory.

    The device decides, not the formula: some count nothing against the limit.
    """
    limit_bytes, locked = lock_limit_bytes(), locked_memory(config, lanes)
    if limit_bytes is None or limit_bytes >= locked.total_bytes:
        yield
        return
    found = (
        f"the limit of locked memory is {bytes_text(limit_bytes)}, but RDMA locks "
        f"{bytes_text(locked.store_bytes)} for the store, and up to "
        f"{bytes_text(locked.total_bytes)} in all; {LOCK_REMEDY}"
    )
    try:
        yield
    except LockedMemoryError as error:
        raise ConfigError(found) from error
    if limit_bytes >= locked.store_bytes and not has_emulated_devices():
        _log.warning("sessions may be refused: %s", found)


def _tiers_bytes(config: AgentConfig) -> int:
    top, nbytes = top_shape(config), 0
    for name, tier in ("hbm", config.hbm), ("store", config.store):
        if tier.capacity_bytes:
            shape = StoreShape.of_tier(tier.capacity_bytes, top.block_bytes, top.stated_bytes)
            nbytes += memory_index_bytes(config, name, shape.slots)
    nbytes += config.hbm.capacity_bytes * (config.hbm.memory == "host")
    return nbytes + config.store.capacity_bytes


def _lanes_bytes(config: AgentConfig, lanes: int) -> int:
    """The hosts' lanes of a transport divide the entries of one completion queue among them."""
    sessions, deep_bytes = config.sessions.most_sessions(), _queue_bytes(config, _deep(config))
    members, nbytes = MEMBER_LANES * bool(config.cluster.listen) * lanes, 0
    for name in config.transports():
        # Only these transports' completions pass through the whole queue.
        nbytes += _queue_bytes(config, sessions) if name in (RDMA, UDP) else deep_bytes
        nbytes += (lanes + members) * LANE_BYTES[name] + _member_queues(config, lanes) * deep_bytes
    if TCP in config.transports():
        nbytes += min(lanes * MAX_TCP_BUFFERS, sessions * SESSION_TCP_BUFFERS) * TCP_BUFFER_BYTES
    if config.nvmeof.listen:  # its lanes are like those of TCP, but each has all its sessions
        nbytes += lanes * (LANE_BYTES[TCP] + deep_bytes)
    return nbytes


def _member_queues(config: AgentConfig, lanes: int) -> int:
    """A member's first lanes have a whole completion queue each, and further ones divide one."""
    return MEMBER_LANES * bool(config.cluster.listen) * min(lanes, 2)


def _deep(config: AgentConfig) -> int:
    """Return the number of sessions and further flows that can have all credits."""
    return config.sessions.max_sessions or DEEP_FLOWS


def _queue_bytes(config: AgentConfig, sessions: int) -> int:
    return sessions * completions_max(config.sessions.max_queue_depth) * COMPLETION_BYTES


def _sessions_bytes(config: AgentConfig, command_bytes: int) -> int:
    sessions, depth = config.sessions.most_sessions(), config.sessions.max_queue_depth
    granted = _deep(config) * depth + (sessions - _deep(config)) * min(depth, SHALLOW_QUEUE_DEPTH)
    peers_bytes = config.cluster.max_peer_sessions * PEER_SESSION_BYTES
    buffers_bytes = (granted + sessions * CREDIT_SLACK) * command_bytes
    return sessions * SESSION_BYTES + buffers_bytes + peers_bytes * bool(config.cluster.listen)


def _plans_offload(config: AgentConfig) -> bool:
    offload, pipelines = config.offload, config.tenant_table().pipelines
    return any((offload.pipeline, pipelines, offload.key_directory, offload.tables_directory))


def _offload_bytes(config: AgentConfig, lanes: int) -> int:
    shape = top_shape(config)
    return most_offload_bytes(config.offload, lanes, shape.block_bytes, shape.stated_bytes)
