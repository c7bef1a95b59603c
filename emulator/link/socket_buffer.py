"""Enlargement of a socket's send and receive buffers."""

from __future__ import annotations

import socket

_FORCED = {socket.SO_SNDBUF: 32, socket.SO_RCVBUF: 33}
"""SO_SNDBUFFORCE and SO_RCVBUFFORCE from asm-generic/socket.h; the socket module lacks them."""

DEFAULT_BUFFER_BYTES = 32 << 20
TRUESIZE_FACTOR = 3
"""Linux charges a socket up to this many bytes of buffer per byte of data."""


def enlarge_buffers(any_socket: socket.socket, nbytes: int) -> int:
    """Enlarge both buffers, past the system's limit if privileged; return the receive size."""
    for option, forced in _FORCED.items():
        try:
            any_socket.setsockopt(socket.SOL_SOCKET, forced, nbytes)
        except OSError:  # not privileged, or under qemu-user
            any_socket.setsockopt(socket.SOL_SOCKET, option, nbytes)
    return any_socket.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)


def why_small(window_bytes: int, wanted_bytes: int) -> str:
    """Return the cause if a socket holds less data than wanted; otherwise nothing."""
    if window_bytes >= wanted_bytes:
        return ""
    return (
        f"Linux limits the emulated NIC's socket buffer, so only {window_bytes >> 10} KiB move "
        f"per round trip"
    )
