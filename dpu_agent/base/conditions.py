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
from dpu_agent.base.condition_catalogue import CONDITIONS
from dpu_agent.base.memory_left import memory_left_bytes
from dpu_agent.base.supervisor import Supervisor
from kvlane.errors import CapacityError

REMEDIES = {name: each.remedy for name, each in CONDITIONS.items()}
"""Every condition, with the text that follows its cause."""
LEAST_MEMORY_BYTES = 32 << 20
SLOW_IO_NS = JUMP_NS = 2_000_000_000
_LINGERS_NS = dict.fromkeys(
    ("disk_slow", "reads_failed", "clock_jumped", "nic_error", "persistent_space_low"),
    30_000_000_000,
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
    persistent_shortage: str = ""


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
        self,
        disks: Callable[[], DiskHealth] | None = None,
        supervisor: Supervisor | None = None,
        is_draining: Callable[[], bool] = bool,
    ) -> None:
        self._is_draining = is_draining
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
        if self._is_draining():  # no source, because every stop would log it
            causes["draining"] = "the agent refuses new sessions"
        if self.reload_refusal:
            causes["reload_refused"] = self.reload_refusal
        texts = {name: f"{cause}; {REMEDIES[name]}" for name, cause in causes.items()}
        return {n: text.encode(errors="backslashreplace").decode() for n, text in texts.items()}

    @property
    def has_reading(self) -> bool:
        """Whether the machine and the sources have been read at all."""
        return self._offset_ns is not None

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
        if vitals.disks.persistent_shortage:
            yield "persistent_space_low", vitals.disks.persistent_shortage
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
