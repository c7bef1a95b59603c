"""Ports for programs that must be told one, or that return to one after a restart."""

from __future__ import annotations

import errno
import secrets
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from kvlane.errors import ConfigError

_EPHEMERAL_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_PORTS = range(20_000, 65_536)
"""Most services have their ports below these."""


@contextmanager
def reserved_port(count: int = 1) -> Iterator[int]:
    """Reserve ``count`` consecutive ports for TCP and UDP, and yield the first.

    They lie outside the ephemeral range, so Linux gives them to no connection and to no socket
    that binds port 0. An abstract Unix socket keeps each from other callers, in any process.
    """
    for first in _candidates(count):
        with ExitStack() as claims:
            if all(_claim(port, claims) for port in range(first, first + count)):
                yield first
                return
    raise ConfigError("no port is free; end some servers, or narrow net.ipv4.ip_local_port_range")


def _candidates(count: int) -> list[int]:
    """The first ports to try; ephemeral ones only where the machine has no others."""
    low, high = map(int, _EPHEMERAL_RANGE.read_text().split())
    firsts = range(_PORTS.start, _PORTS.stop - count + 1)
    ports = [port for port in firsts if port + count <= low or port > high] or list(firsts)
    # A random start keeps the late packets for a port's last user from the next one.
    start = secrets.randbelow(len(ports))
    return ports[start:] + ports[:start]


def _claim(port: int, claims: ExitStack) -> bool:
    """Claim a port; False when it is claimed or bound already."""
    try:
        claims.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0kvlane-port-{port}")
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            with socket.socket(socket.AF_INET, kind) as probe:
                probe.bind(("", port))
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        return False
    return True
