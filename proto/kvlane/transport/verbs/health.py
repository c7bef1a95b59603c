"""The health of an RDMA device's port. A software NIC has no such faults, and reports none."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from kvlane.errors import DeviceLostError, VerbsError
from kvlane.transport.verbs.endpoint import PortAddress
from kvlane.transport.verbs.protocols import Device


@dataclass(frozen=True, slots=True)
class PortHealth:
    """One reading. Each text names its port, and is empty if all is well."""

    outage: str = ""
    """The reason why the port carries nothing now; it may come back."""
    failure: str = ""
    """The reason why the device must be opened again."""
    incident: str = ""
    """The last error since the previous reading that has passed, or concerns one queue pair."""
    addresses: tuple[PortAddress, ...] = ()
    """Those of a usable port, the best first."""


@runtime_checkable
class WatchedDevice(Protocol):
    """A device that tells its health."""

    port_name: str
    """The same for all devices that were opened on one port."""

    def health(self) -> PortHealth:
        """Take the asynchronous events, and query the port. The data path does not wait for it."""


class SharedPort(Protocol):
    """The opened port behind one or more devices."""

    def health(self) -> PortHealth:
        """Return what each of its devices would."""

    def recover(self) -> None:
        """Open the port anew if it needs that and can have it; this may take seconds."""


@runtime_checkable
class RecoveringDevice(Protocol):
    """A device whose regions and completion queues outlast a reset of its card."""

    port: SharedPort


def take_loss(device: Device) -> DeviceLostError:
    """Return the fault of a device that recovers and has only lost its sessions; raise others."""
    error = device.take_fault()
    if not isinstance(error, DeviceLostError):
        raise error or VerbsError("the device failed; open it anew")
    return error
