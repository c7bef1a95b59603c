"""Conditions: faults of the agent's machine or settings, which status and metrics name."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field

from dpu_agent.base import descriptors
from dpu_agent.base.supervisor import Supervisor
from kvlane.errors import CapacityError
from kvlane.system.memory_left import memory_left_bytes

REMEDIES = {
    "disk_full": "make room on the disk, or lower nvme.capacity_bytes",
    "disk_read_only": "make the directory writable",
    "disk_failed": "check the device",
    "disk_slow": "check the device and its other users",
    "reads_failed": "see `dmesg`, check the device, and run `kvlane storage scrub`",
    "parity_degraded": "replace or mount the device, and run `kvlane storage rebuild`",
    "parity_exhausted": "persistent stores, commits and deletions are refused until `kvlane "
    "storage rebuild` has filled a directory",
    "files_damaged": "check the devices, restore the backup that `kvlane storage scrub` names, "
    "and scrub again",
    "blocks_discarded": "raise nvme.capacity_bytes or store.block_bytes again and restore the "
    "spared backup, or accept the loss and restart the agent",
    "mirror_missing": "the agent tries again every 5 s; check the disk and its room",
    "memory_short": "free memory, raise the limit, or lower store.capacity_bytes",
    "index_too_large": "set nvme.mean_block_bytes to the length of your blocks, or lower "
    "nvme.capacity_bytes or store.capacity_bytes; the policy lru needs the least",
    "descriptors_short": "raise the limit of open files",
    "loop_failed": "the agent restarts it; see the log, and report a failure that repeats",
    "address_missing": "give it to an interface, or correct the setting",
    "nic_port_down": "the agent waits for the port, and serves its other ports and transports",
    "nic_failed": "see `dmesg`; the agent opens the card again when it is back",
    "nic_error": "see `dmesg`, the log and the NIC's counters",
    "rdma_not_used": "run `kvlane doctor --target` there, or forbid TCP in device.transports",
    "udp_buffer_small": "raise net.core.rmem_max to 4 MiB and restart, or use `kvlane agent`",
    "switch_gone": "start `kvlane fabric switch`, and restart the agent and its hosts",
    "clock_jumped": "check the time service, because certificates and audit records depend on it",
    "certificate_expires": "renew it, because no new host or node connects after its end",
    "certificate_refused": "the former certificate stays in use until the files work",
    "reload_refused": "the former settings stay in force until a reload succeeds",
    "member_away": "otherwise start the node, or see its status if it runs",
    "blocks_withheld": "start or forget any nodes that it waits for; else `kvlane cluster "
    "keep` serves the blocks, even deleted and overwritten ones, and `kvlane cluster drop` deletes "
    "them all",
    "copies_missing": "if this lasts, end the other conditions first; then start or add nodes "
    "with files and room, delete blocks, or lower cluster.shared.copies",
    "keys_missing": "restore the key directory, or run `kvlane keys destroy TENANT --config FILE`",
    "keys_refused": "give this agent the present master key, check the key service, or replace a "
    "damaged key file by its saved copy",
    "tables_missing": "put a sound file into offload.tables_directory or restore a backup, and "
    "remove a damaged one",
    "tenant_unmatched": "unless its hosts are yet to come, write an engine's tenant or a "
    "namespace's whole name, without a star",
    "isolation_changed": "restart with the former settings to find them again, or accept that "
    "and restart",
    "cluster_unreachable": "start a seed, or check cluster.seeds and the network",
    "cluster_refused": "give all nodes the same cluster.key_file, cluster.name and TLS authority",
    "cluster_address_shared": "give each node its own address in cluster.advertise",
    "cluster_port_blocked": "check firewalls, cluster.advertise and both ends' NIC settings",
    "cluster_clock_refused": "check the time service on both nodes",
    "cluster_settings_differ": "give all nodes the same values",
    "cluster_settings_stale": "correct the key file, or the document in etcd",
    "etcd_failed": "the last shared settings stay in force, and commits and conditional NVMe "
    "Stores are refused; check etcd and cluster.etcd",
    "etcd_full": "run `etcdctl compact` with the revision of `etcdctl endpoint status -w json`, "
    "then `etcdctl defrag` and `etcdctl alarm disarm`, and start etcd with "
    "--auto-compaction-retention=10m",
    "backup_failed": "`kvlane backup create` and `kvlane backup verify` give the remedy",
    "backup_age_unknown": "check the clock, and run `kvlane backup create`",
    "restore_incomplete": "`kvlane backup restore` gives the remedy; or accept the loss and "
    "restart the agent",
    "conversations_failed": "nothing expires meanwhile; check the disk and its room",
    "conversations_lost": "restore the backup that `kvlane backup list` marks as spared, or "
    "accept the loss and restart the agent after its next commit",
    "conversations_damaged": "check the device. A repair gives up all commits since the last "
    "backup, so let hosts read what they need first; then stop the agent, move conversations.db "
    "out of all directories, start it, and restore that backup",
    "conversations_unverified": "a restart ends this condition. If you distrust the "
    "device, stop the agent, move conversations.db out of all directories, start it, and restore "
    "the last backup",
    "conversation_forked": "compare both sides, since either may have the commits that you need. "
    "Fork the one with ~fork- in its name if you want to keep it, and then drop it",
}
"""Every condition, with the text that follows its cause."""
LEAST_MEMORY_BYTES = 32 << 20
SLOW_IO_NS = JUMP_NS = 2_000_000_000
_LINGERS_NS = dict.fromkeys(
    ("disk_slow", "reads_failed", "clock_jumped", "nic_error"), 30_000_000_000
)
"""An event stays a condition for so long that a scrape sees it."""
_BY_ERROR = {
    **dict.fromkeys((errno.ENOSPC, errno.EDQUOT), "disk_full"),
    **dict.fromkeys((errno.EROFS, errno.EPERM, errno.EACCES), "disk_read_only"),
    **dict.fromkeys(descriptors.LACKS, "descriptors_short"),
    errno.ENOMEM: "memory_short",
}
_LOOK_EVERY_S = 1.0
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class DiskHealth:
    """The state of the nvme tier's disks."""

    troubles: Mapping[str, int] = field(default_factory=dict)
    """The errno of each directory that is full or has failed."""
    is_squeezed: bool = False
    slowest_ns: int = 0
    lost: Mapping[str, str] = field(default_factory=dict)
    """The directories for which parity stands in, each with its cause."""
    is_exhausted: bool = False
    read_failure: str = ""


@dataclass(frozen=True, slots=True)
class Vitals:
    """One reading of the machine."""

    now_ns: int
    wall_ns: int
    memory_left_bytes: int | None
    descriptors_left: int
    disks: DiskHealth


class Conditions:
    """The present conditions of one agent."""

    def __init__(
        self, disks: Callable[[], DiskHealth] | None = None, supervisor: Supervisor | None = None
    ) -> None:
        self._disks = disks or DiskHealth
        self._supervisor = supervisor or Supervisor()
        self._offset_ns: int | None = None
        self._seen: dict[str, tuple[int, str]] = {}
        """The last time and cause of each condition; it is replaced, and never changed."""
        self.reload_refusal = ""
        self.sources: list[Callable[[], Mapping[str, str]]] = []
        """Other parts of the agent, each asked at every reading for its causes by name."""

    @property
    def present(self) -> dict[str, str]:
        """Cause and remedy by name. Any thread may ask."""
        causes = {name: cause for name, (_, cause) in self._seen.items()}
        causes |= self._supervisor.causes()  # no source, because the failed loop may be ``watch``
        if self.reload_refusal:
            causes["reload_refused"] = self.reload_refusal
        texts = {name: f"{cause}; {REMEDIES[name]}" for name, cause in causes.items()}
        return {n: text.encode(errors="backslashreplace").decode() for n, text in texts.items()}

    def require_memory(self) -> None:
        """Raise ``CapacityError`` while a new session could get the agent killed."""
        if text := self.present.get("memory_short"):
            raise CapacityError(f"the agent takes no new session: {text}")

    async def watch(self) -> None:
        """Read the machine once a second."""
        while True:
            await asyncio.sleep(_LOOK_EVERY_S)
            try:
                self.take(await asyncio.to_thread(self._read))
            except (MemoryError, RuntimeError) as error:  # Linux has refused memory or a thread
                _log.warning("the machine's state cannot be read (%r); free memory", error)

    async def watch_switch(
        self, switch: object, read: Callable[[], Awaitable[Mapping[str, int]]]
    ) -> None:
        """Read the NICs' counters until their switch is gone; they never attach again."""
        while switch:
            await asyncio.sleep(_LOOK_EVERY_S)
            if (await read()).get("link_down_events_phy"):
                self.sources.append(lambda: {"switch_gone": f"the switch at {switch} has ended"})
                return

    def _read(self) -> Vitals:
        rest = memory_left_bytes(), descriptors.left(descriptors.KEPT), self._disks()
        return Vitals(time.monotonic_ns(), time.time_ns(), *rest)

    def take(self, vitals: Vitals) -> None:
        """Update the conditions from a reading, and log each begin and end."""
        before, now = self._seen, vitals.now_ns
        kept = {n: seen for n, seen in before.items() if now < seen[0] + _LINGERS_NS.get(n, 0)}
        self._seen = kept | {name: (now, cause) for name, cause in self._causes(vitals)}
        self._offset_ns = vitals.wall_ns - now
        for name in self._seen.keys() - before.keys():
            _log.warning("condition %s: %s", name, self.present[name])
        for name in before.keys() - self._seen.keys():
            _log.info("condition %s has ended", name)

    def _causes(self, vitals: Vitals) -> Iterator[tuple[str, str]]:
        causes: dict[str, list[str]] = {}
        for source in self.sources:
            for name, cause in source().items():
                causes.setdefault(name, []).append(cause)
        for name, texts in causes.items():
            yield name, "; ".join(dict.fromkeys(texts))
        if vitals.disks.is_squeezed and not vitals.disks.troubles:
            yield "disk_full", "other files have taken the room of the SSD tier"
        for directory, number in vitals.disks.troubles.items():
            yield _BY_ERROR.get(number, "disk_failed"), f"{directory}: {os.strerror(number)}"
        if lost := ", ".join(map(" ".join, vitals.disks.lost.items())):
            yield "parity_degraded", lost
        if vitals.disks.is_exhausted:
            yield "parity_exhausted", "too few directories are left for any parity"
        if vitals.disks.read_failure:
            yield "reads_failed", vitals.disks.read_failure
        if vitals.disks.slowest_ns >= SLOW_IO_NS:
            yield "disk_slow", f"a read or write has taken {vitals.disks.slowest_ns / 1e9:.0f} s"
        if (left := vitals.memory_left_bytes) is not None and left < LEAST_MEMORY_BYTES:
            yield "memory_short", f"{left >> 20} MiB of memory are left"
        if vitals.descriptors_left < descriptors.KEPT:
            yield "descriptors_short", f"{vitals.descriptors_left} file descriptors are left"
        if self._offset_ns is not None:
            jump_ns = vitals.wall_ns - vitals.now_ns - self._offset_ns
            if abs(jump_ns) >= JUMP_NS:
                yield "clock_jumped", f"the clock has jumped by {jump_ns / 1e9:+.0f} s"
