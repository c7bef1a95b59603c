"""TCP ports that stay bound while servers with SO_REUSEADDR come and go there.

UDP and other servers need ``kvlane_tools.ports.reserved_port``.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def held_port() -> Iterator[int]:
    """Yield a port of 127.0.0.1 that no other test gets. Without a server it refuses clients."""
    with socket.socket() as held:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        yield held.getsockname()[1]


@contextmanager
def held_address() -> Iterator[str]:
    """Yield a held port as ``host:port``."""
    with held_port() as port:
        yield f"127.0.0.1:{port}"
