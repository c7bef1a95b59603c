"""The registered memory that holds the payload of every block."""

from __future__ import annotations

from dpu_agent.data.arena import Arena
from kvlane.transport.verbs.enums import AccessFlags
from kvlane.transport.verbs.protocols import Device, register_payload


class PayloadPool:
    """One allocation, registered once per device: a registration costs more than moving a block.

    Hosts get no remote access to it, because the agent starts every READ and WRITE.
    """

    def __init__(self, device: Device, arena: Arena) -> None:
        self.device = device
        self.arena = arena
        self._region = register_payload(device, arena.buffer, AccessFlags.LOCAL_WRITE)
        self.addr, self.lkey = self._region.addr, self._region.lkey

    def close(self) -> None:
        """Deregister the memory."""
        self._region.close()
