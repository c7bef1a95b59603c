"""A listener of RDMA's connection manager, for protocols whose hosts connect by IP address.

One thread uses a listener and its callers, but for ``connect``. Errors are
``kvlane.errors.VerbsError``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from kvlane.base.system.peers import Peer
from kvlane.transport.verbs.protocols import Device


class RdmaCaller(Protocol):
    """A peer's request for a connection, and then that connection."""

    peer: Peer
    private_data: bytes
    reads: int
    """The number of READs that the peer answers at once."""
    on_leave: Callable[[], None]
    """Called from ``Listener.next_caller`` when the peer has disconnected or given up."""

    def connect(self, qp: Any) -> None:
        """Connect a new queue pair of the listener's device, which is slow; any thread may call."""

    def accept(self, qp: Any, private_data: bytes) -> None:
        """Answer the peer. This connects the queue pair unless ``connect`` has."""

    def reject(self, private_data: bytes) -> None:
        """Refuse the request; ``close`` must still follow."""

    def close(self) -> None:
        """Disconnect."""


class Listener(Protocol):
    """An address at which peers ask for connections, with a device of its own."""

    @property
    def device(self) -> Device:
        """The device for the queue pairs."""

    port: int
    fd: int
    """Readable when ``next_caller`` has work; -1 if ``wait`` notices that by itself."""

    def next_caller(self) -> RdmaCaller | None:
        """Do the connection manager's pending work, and return a new request if there is one."""

    def wait(self, timeout_ms: float, wake_fd: int) -> None:
        """Sleep as ``Device.wait`` does, but not beyond the connection manager's next timer."""

    def close(self) -> None:
        """Stop listening, and close the device."""
