"""One lane's access to the agent's pools: their regions, and the wait of its batches for them."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass

from dpu_agent.offload.workspace_pool import AgentPools, Borrower
from kvlane.transport.verbs.enums import AccessFlags
from kvlane.transport.verbs.protocols import Device, MemoryRegion, register_payload


@dataclass(slots=True)
class OpenPool:
    """A pool that is registered with the lane's device."""

    borrower: Borrower
    region: MemoryRegion
    waiting_session: int | None = None
    """The session for whose next batch the borrower has a request."""


class LanePools:
    """Opens pools for a lane's offload server, and tells it when it has got memory."""

    def __init__(self, device: Device, pools: AgentPools, on_grant: Callable[[], None]) -> None:
        """``on_grant`` is called in another thread."""
        self._device = device
        self._pools = pools
        self._on_grant = on_grant
        self.opened: dict[bool, OpenPool] = {}
        """The workspaces under False, and the long area under True."""
        self._grant_fd = -1
        self._is_closing = False
        self._resources = ExitStack()

    def open(self, *, is_long: bool) -> None:
        """Register a pool, unless that is done. It is slow, and one thread at a time may call."""
        if is_long in self.opened:
            return
        if self._grant_fd < 0:
            self._begin_listening()
        borrower = Borrower(self._pools.pool(is_long=is_long), self._grant_fd)
        region = register_payload(self._device, borrower.pool.memory, AccessFlags.LOCAL_WRITE)
        self._resources.callback(region.close)
        self._resources.callback(borrower.withdraw)
        # A new dictionary, because the lane may be going through the former one.
        self.opened = self.opened | {is_long: OpenPool(borrower, region)}

    def close(self) -> None:
        """Deregister. Borrowed memory stays so: the NIC of a lane that died may still write it."""
        self._resources.close()

    def _begin_listening(self) -> None:
        """Start a thread that passes grants on, because a kernel cannot call Python."""
        grant_fd = os.eventfd(0, os.EFD_CLOEXEC)
        self._resources.callback(os.close, grant_fd)
        thread = threading.Thread(None, self._listen, "kvlane-grants", (grant_fd,), daemon=True)
        thread.start()
        self._grant_fd = grant_fd
        self._resources.callback(self._end_listening, thread)

    def _listen(self, grant_fd: int) -> None:
        while os.eventfd_read(grant_fd) and not self._is_closing:
            self._on_grant()

    def _end_listening(self, thread: threading.Thread) -> None:
        self._is_closing = True
        os.eventfd_write(self._grant_fd, 1)
        thread.join()
