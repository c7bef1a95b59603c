"""Hosts as processes on the lab's machines."""

from __future__ import annotations

from collections.abc import Sequence

from kvlane_tools.bench.lab import UNPRIVILEGED, LabMachine, inside
from kvlane_tools.bench.peers.child import Child, own_child

_DRIVER = "tests.studies.peers.children.driver_child"


def launch_host(machine: LabMachine, prefix: Sequence[str] = UNPRIVILEGED) -> Child:
    """Start a ``DriverClient``. It needs a process, since gRPC's threads open its sockets."""
    with inside(machine.path):
        return own_child(_DRIVER, prefix)
