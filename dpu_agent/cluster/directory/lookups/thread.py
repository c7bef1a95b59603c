"""The lookup thread, and its socket on the member's port."""

from __future__ import annotations

import ctypes
import os
import socket
import struct
from contextlib import ExitStack

import numpy as np

from dpu_agent.base.supervisor import LoopThread
from dpu_agent.cluster.directory.lookups._socket_kernels import PORT, run
from dpu_agent.cluster.directory.lookups.service import LookupService
from dpu_agent.cluster.protocol.limits import MAX_RECEIVED_BYTES
from dpu_agent.data.remote.wants import WantBoard
from dpu_agent.offload.libraries import aes_fields
from dpu_agent.offload.thread_state import THREAD
from kvlane.base.seams import Rng
from kvlane.kernels.native._sleep_kernels import store_word
from kvlane.kernels.native.records import Address

_SO_ATTACH_REUSEPORT_CBPF = 51
_BY_HIGHEST_BIT = (0x30, 0), (0x74, 7), (0x16, 0)
"""Classic BPF: load the first byte, shift it right by 7, and return it as the socket's number."""


def _beside(gossip: socket.socket, undo: ExitStack) -> socket.socket:
    """Return a second socket on the same port, to which Linux gives the lookups; see socket(7)."""
    second = undo.enter_context(socket.socket(gossip.family, socket.SOCK_DGRAM))
    for each in gossip, second:
        each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    second.bind(gossip.getsockname())
    steps = b"".join(struct.pack("HBBI", code, 0, 0, operand) for code, operand in _BY_HIGHEST_BIT)
    program = ctypes.create_string_buffer(steps)
    described = struct.pack("HP", len(_BY_HIGHEST_BIT), ctypes.addressof(program))
    second.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_REUSEPORT_CBPF, described)
    room = gossip.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)
    second.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, room)
    second.setblocking(False)
    return second


class LookupThread:
    """Starts at once; ``OSError`` if this machine lacks the socket's option or libcrypto."""

    def __init__(
        self, service: LookupService, board: WantBoard, gossip: socket.socket, random: Rng
    ) -> None:
        self._service, self._board = service, board
        self._port = port = np.zeros(1, PORT)
        self._ciphers = np.zeros(2, THREAD)
        self._buffers = np.zeros((2, MAX_RECEIVED_BYTES), np.uint8)
        with ExitStack() as undo:
            for cipher in self._ciphers:
                for name, address in aes_fields(undo).items():
                    cipher[name] = address
            port["socket"] = _beside(gossip, undo).fileno()
            port["wake_fd"] = self._wake_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            undo.callback(os.close, self._wake_fd)
            port["service"] = service.address
            port["sealer"], port["opener"] = (self._ciphers[i:].ctypes.data for i in range(2))
            port["plain"], port["sealed"] = (each.ctypes.data for each in self._buffers)
            self._ciphers["path"] = port["plain"]
            port["nonce_low"], port["nonce_high"] = random.getrandbits(62), random.getrandbits(32)
            board.record["query_bell"] = board.add_bell(self._wake_fd)
            self.thread = LoopThread("lookups", lambda: run(Address(port.ctypes.data)))
            self._undo = undo.pop_all()

    def stop(self) -> None:
        """Give all queries up, and close the socket. This blocks for a moment."""
        self._board.record["takes_queries"] = 0
        store_word(Address(self._port.ctypes.data), 1)
        os.eventfd_write(self._wake_fd, 1)
        self.thread.join()
        self._undo.close()
