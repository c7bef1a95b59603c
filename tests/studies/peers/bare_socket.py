"""The bare socket: no keys and no checks, and a ring of memory as large as the other stores.

As a program, this module is the server: ``HOST PORT CAPACITY_BYTES [TLS_DIRECTORY]``.
"""

from __future__ import annotations

import socket
import struct
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from tests.studies.peers.streams import Stream, stream_of

BARE_SOCKET = "bare socket"
_REQUEST = struct.Struct("3q")
"""Whether it stores, the offset in the ring, and the bytes."""
_STORED = b"k"


class BareClient:
    """Moves a call's blocks as one piece, which its first key names."""

    def __init__(self, stream: Stream, capacity_bytes: int) -> None:
        self._stream, self._capacity_bytes = stream, capacity_bytes
        self._end = 0
        self._offsets: dict[bytes, int] = {}

    def store(self, keys: list[bytes], blocks: Sequence[Any]) -> None:
        """Send the blocks, and wait until they have arrived."""
        nbytes = sum(map(len, blocks))
        offset = self._end if self._end + nbytes <= self._capacity_bytes else 0
        self._stream.send([_REQUEST.pack(True, offset, nbytes), *blocks])
        self._stream.expect(_STORED)
        self._offsets[keys[0]], self._end = offset, offset + nbytes

    def retrieve(self, keys: list[bytes], into: Sequence[Any]) -> Sequence[Any]:
        """Fill the buffers, and return them."""
        self._stream.send([_REQUEST.pack(False, self._offsets[keys[0]], sum(map(len, into)))])
        self._stream.receive(into)
        return into


def answer(stream: Stream, ring: memoryview) -> None:
    """Serve one connection until it ends."""
    with suppress(OSError):
        while True:
            stores, offset, nbytes = _REQUEST.unpack(stream.read(_REQUEST.size))
            piece = ring[offset : offset + nbytes]
            if stores:
                stream.receive([piece])
            stream.send([_STORED if stores else piece])


def _serve(host: str, port: str, capacity_bytes: str, tls_directory: str = "") -> None:
    ring = np.ones(int(capacity_bytes), np.uint8).data
    with socket.create_server((host, int(port))) as listener:
        while True:
            with suppress(OSError), listener.accept()[0] as connected:
                answer(stream_of(connected, tls_directory), ring)


if __name__ == "__main__":
    _serve(*sys.argv[1:])
