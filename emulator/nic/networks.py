"""Tells which ports of this machine are on a network, also those of other processes.

A port holds an abstract Unix socket that is named after its network and GID. The socket carries
nothing, and goes with its process.
"""

from __future__ import annotations

import errno
import socket

NEIGHBOUR_TIMEOUT_MS = 1000
"""Linux waits so long for a neighbour's address (``infiniband/core/addr.c``)."""


class NoNeighbourError(OSError):
    """No port answers for a GID. The calling thread is to wait ``NEIGHBOUR_TIMEOUT_MS`` first."""


class NetworkMember:
    """A port's place on a network."""

    def __init__(self, link_layer: str, network: str, gid: bytes) -> None:
        self.network = network
        self._prefix = f"\0kvlane-{link_layer}-{network}-"
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            self._socket.bind(self._prefix + gid.hex())
        except OSError as error:
            if error.errno != errno.EADDRINUSE:  # a child of the GID's last owner holds the name
                self._socket.close()
                raise

    def reaches(self, gid: bytes) -> bool:
        """Whether the port with a virtual GID is on this network."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
            return probe.connect_ex(self._prefix + gid.hex()) == 0

    def close(self) -> None:
        """Leave the network."""
        self._socket.close()
