"""The health of an RDMA device's port. A software NIC has no such faults, and reports none."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol, runtime_checkable


@dataclass(frozen=True, slots=True)
class PortHealth:
    """One reading. Each text names its port, and is empty if all is well."""

    outage: str = ""
    """The reason why the port carries nothing now; it may come back."""
    failure: str = ""
    """The reason why this opened device will never work again."""
    incident: str = ""
    """The last error since the previous reading that has passed, or concerns one queue pair."""


@runtime_checkable
class WatchedDevice(Protocol):
    """A device that tells its health."""

    port_name: str
    """The same for all devices that were opened on one port."""

    def health(self) -> PortHealth:
        """Take the asynchronous events, and query the port. The data path does not wait for it."""
