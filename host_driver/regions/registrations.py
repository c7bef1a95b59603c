"""The regions that callers register, and their announcement to the agent.

Registering is local and quick. A region is announced before the first command that names it, so
neither ``alloc`` nor ``register`` waits for the control plane.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.interrupts import holding
from host_driver.config import require_whole
from host_driver.operations.base import same_error
from host_driver.operations.buffers import BlockList, view_of
from host_driver.regions.table import CALLER_REGIONS, REMOTE_ACCESS, HostRegions, Located, Region
from kvlane.errors import CapacityError, ConfigError, KvlaneError
from kvlane.transport.verbs.enums import AccessFlags
from kvlane.transport.verbs.protocols import Device, MemoryRegion, register_payload

Announce = Callable[[Sequence[MemoryRegion]], None]
"""Tells the agent of regions; raises ``KvlaneError``."""

Withdraw = Callable[[Sequence[int]], None]
"""Takes regions back from the agent by remote key; raises ``KvlaneError``."""

Ended = Callable[[], KvlaneError | None]
"""Returns the error that ended the session, or None."""

_logger = logging.getLogger(__name__)


class Registrations:
    """The regions of one session. Any thread may call."""

    def __init__(
        self, device: Device, announce: Announce, withdraw: Withdraw, ended: Ended
    ) -> None:
        self._device = device
        self._announce = announce
        self._withdraw = withdraw
        self._ended = ended
        self._table = HostRegions()
        self.snapshot = self._table.snapshot()
        """The table for kernels. It is replaced and never changed, so readers need no lock."""
        self._held = 0
        """Number of callers' regions, including those that are being freed."""
        self._table_lock = threading.RLock()
        """A signal's handler may enter it again in ``locate``."""
        self._agent_lock = threading.Lock()
        """Serialises announcements, so that the agent gets each once and in order."""

    def alloc(self, nbytes: int) -> NDArray[np.uint8]:
        """Zeroed registered memory."""
        require_whole("nbytes", nbytes)
        if nbytes <= 0:
            raise ConfigError(f"cannot allocate {nbytes} bytes; ask for 1 at least")
        memory = self._device.alloc(nbytes)
        self.register(memory)
        return memory

    def register(self, memory: Any) -> None:
        """Register the caller's memory.

        ``ConfigError`` when it overlaps a region, ``CapacityError`` for too many regions.
        """
        view = view_of(memory, "memory", writable=True).reshape(-1).view(np.uint8)
        if not len(view):
            raise ConfigError("memory is empty; there is nothing to register")
        with self._table_lock:
            self._table.require_free(view.ctypes.data, view.nbytes)
            if self._held >= CALLER_REGIONS:
                raise CapacityError(
                    f"{CALLER_REGIONS} regions are registered, or are being freed; wait for "
                    f"what is freed, or register a few large buffers and pass views of them"
                )
            self._table.add(Region(register_payload(self._device, view, REMOTE_ACCESS), view))
            self._held += 1
            self.snapshot = self._table.snapshot()

    def register_blocks(
        self, blocks: BlockList, indices: NDArray[np.intp], access: AccessFlags
    ) -> list[Region]:
        """Register up to ``TEMPORARY_REGIONS`` blocks for one call; ``withdraw`` must follow."""
        regions: list[Region] = []
        with ExitStack() as undo:
            for index in indices:
                memory = register_payload(self._device, blocks.octets(int(index)), access)
                undo.callback(memory.close)
                regions.append(Region(memory, blocks.owners))
            undo.pop_all()
        return regions

    def locate(self, blocks: BlockList) -> Located:
        """The regions that hold blocks."""
        return holding(self._table_lock, self._table.locate, blocks.addrs, blocks.lengths)

    def announce(self, regions: Sequence[Region]) -> None:
        """Announce the regions that the agent does not know yet."""
        with self._agent_lock:
            reason = self._ended()
            if reason is not None:
                raise same_error(reason)
            new = [region for region in regions if not region.announced]
            if any(region.released for region in new):
                raise ConfigError("memory was freed before the operation that uses it began")
            if new:
                self._announce([region.memory_region for region in new])
            for region in new:
                region.announced = True
        with self._table_lock:
            self.snapshot = self._table.snapshot()

    def forget(self, memory: Any) -> Region:
        """Remove a region from the table; ``release`` must follow."""
        view = view_of(memory, "memory", writable=True)
        with self._table_lock:
            region = self._table.remove(view.ctypes.data)
            self.snapshot = self._table.snapshot()
        return region

    def release(self, region: Region) -> None:
        """Deregister a caller's region; no transfer touches it afterwards."""
        try:
            self.withdraw([region])
        finally:
            with self._table_lock:
                self._held -= 1

    def withdraw(self, regions: Sequence[Region]) -> None:
        """Deregister regions, at the agent and here; no transfer touches them afterwards."""
        with self._agent_lock:
            for region in regions:
                region.released = True
        announced = [region.rkey for region in regions if region.announced]
        try:
            if announced and self._ended() is None:
                self._withdraw(announced)
        except KvlaneError as error:
            # Closing a region revokes its key, so the agent can write nothing anyway.
            _logger.info("the agent did not take a deregistration: %s", error)
        finally:
            for region in regions:
                region.memory_region.close()

    def close(self) -> None:
        """Deregister everything here; the session has ended before."""
        with self._table_lock:
            for region in self._table.drain():
                region.memory_region.close()
