"""The listening sockets of the agent's port, at the addresses that gRPC would bind."""

from __future__ import annotations

import errno
import socket
from contextlib import ExitStack
from typing import Any

WILDCARDS = ("0.0.0.0", "::")
"""Each stands for all addresses of both families, or of IPv4 on a machine without IPv6."""
_NOT_LOCAL = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
_BACKLOG = 4096


def open_listeners(host: str, port: int) -> list[socket.socket]:
    """Listen at every local address of a host, on one port, or raise ``OSError``."""
    listeners: list[socket.socket] = []
    tolerated = _NOT_LOCAL if port else (*_NOT_LOCAL, errno.EADDRINUSE)
    with ExitStack() as undo:
        for family, address in _addresses_of(host):
            try:
                listener = undo.enter_context(_listen(family, (address[0], port, *address[2:])))
            except OSError as error:
                if error.errno not in tolerated:
                    raise
            else:
                listeners.append(listener)
                port = listener.getsockname()[1]
        if not listeners:
            raise OSError(errno.EADDRNOTAVAIL, f"{host} is no address of this machine")
        undo.pop_all()
    return listeners


def peer_address(peer: tuple[Any, ...]) -> str:
    """Return an accepted peer as ``host:port``; IPv4 looks alike on both kinds of listener."""
    host = peer[0].removeprefix("::ffff:") if "." in peer[0] else peer[0]
    return f"[{host}]:{peer[1]}" if ":" in host else f"{host}:{peer[1]}"


def _addresses_of(host: str) -> list[tuple[int, tuple[Any, ...]]]:
    if host == "localhost":  # RFC 6761, 6.3: both loopbacks, whatever /etc/hosts lists
        return [(socket.AF_INET, ("127.0.0.1", 0)), (socket.AF_INET6, ("::1", 0))]
    found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    if not any(entry[4][0] in WILDCARDS for entry in found):
        return list(dict.fromkeys((entry[0], entry[4]) for entry in found))
    return [(socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET, ("", 0))]


def _listen(family: int, address: tuple[Any, ...]) -> socket.socket:
    is_dual = family == socket.AF_INET6 and socket.has_dualstack_ipv6()
    listener = socket.create_server(
        address, family=family, backlog=_BACKLOG, dualstack_ipv6=is_dual
    )
    listener.setblocking(False)
    return listener
