"""The throughput limit of the UDP link: a blast of plain datagrams between two processes.

Both loops are compiled, with no protocol, checksum or extra copy. Both cycle through as much memory
as the benchmark does, so caches help equally. Segments have the size of a full RoCEv2 frame, count
wholly as payload, and use UDP_SEGMENT and UDP_GRO. The receiver reports its progress in 8-byte
credits; the sender stays within a window, so the socket buffer never overflows.
"""

from __future__ import annotations

import multiprocessing
import signal
import socket
import time
from contextlib import ExitStack
from multiprocessing.connection import Connection
from typing import Any

import numpy as np

from emulator.link._udp_kernels import IPPROTO_UDP, UDP_GRO, UDP_SEGMENT
from emulator.link.socket_buffer import DEFAULT_BUFFER_BYTES, enlarge_buffers
from kvlane.errors import KvlaneError
from kvlane.kernels.native._sleep_kernels import watch
from kvlane.kernels.native.records import Address
from kvlane.transport.verbs.records import new_records
from kvlane_tools.bench.workload import random_bytes
from tests.studies.data_path import _blast_kernels as kernels
from tests.studies.data_path._blast_kernels import BLAST_END, DONE, SEGMENT_BYTES, TIMED_OUT

WINDOW_BYTES = 1 << 20
"""The fastest window: 512 KiB was 2 to 6 % slower, 2 MiB about the same."""
CREDITS_PER_WINDOW = 4
START_TIMEOUT_S = 120.0
"""Long enough for the first start on a machine, which compiles the loops."""
TURN_TIMEOUT_S = 20.0
_ENDED = "the receiving process of the blast has ended"


class _BlastEnd:
    """A socket and the memory that its loop cycles through."""

    def __init__(self, memory_bytes: int) -> None:
        self.socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self.socket.bind(("127.0.0.1", 0))
        self.port: int = self.socket.getsockname()[1]
        enlarge_buffers(self.socket, DEFAULT_BUFFER_BYTES)
        self._memory = random_bytes(max(memory_bytes, kernels.LONGEST_READ_BYTES))
        self._record = new_records(BLAST_END, 1)
        self._address: Address[Any] = Address(self._record.ctypes.data)
        self._record.fd = self.socket.fileno()
        self._record.memory = self._memory.ctypes.data
        self._record.memory_bytes = self._memory.nbytes
        self._descriptors = np.zeros(1, np.int64)
        watch(self._descriptors, 0, self.socket.fileno())

    @property
    def moved(self) -> int:
        """The bytes moved in the last turn."""
        return int(self._record.moved[0])

    def send(self, total: int) -> int:
        limit_ns = int(TURN_TIMEOUT_S * 1e9)
        return kernels.send_blast(self._address, self._descriptors, total, WINDOW_BYTES, limit_ns)

    def receive(self, total: int) -> int:
        limit_ns = int(TURN_TIMEOUT_S * 1e9)
        every = WINDOW_BYTES // CREDITS_PER_WINDOW
        return kernels.receive_blast(self._address, self._descriptors, total, every, limit_ns)


def _serve(pipe: Connection, memory_bytes: int) -> None:
    """Run the receiving process: one turn for each byte count from the pipe, until it closes."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # closing the pipe ends this process
    end = _BlastEnd(memory_bytes)
    with end.socket:
        end.socket.setsockopt(IPPROTO_UDP, UDP_GRO, 1)
        pipe.send(end.port)
        end.socket.connect(("127.0.0.1", pipe.recv()))
        pipe.send(end.receive(0))  # compiles the loop
        while True:
            try:
                total = pipe.recv()
            except EOFError:
                return
            pipe.send((end.receive(total), end.moved))


class Blast:
    """A sender in this process and a receiver in a child process."""

    def __init__(self, source_bytes: int, target_bytes: int, undo: ExitStack) -> None:
        """The sender cycles through ``source_bytes``, the receiver through ``target_bytes``."""
        self._end = _BlastEnd(source_bytes)
        undo.enter_context(self._end.socket)
        self._end.socket.setsockopt(IPPROTO_UDP, UDP_SEGMENT, SEGMENT_BYTES)
        context = multiprocessing.get_context("spawn")
        self._pipe, there = context.Pipe()
        self._receiver = context.Process(target=_serve, args=(there, target_bytes), daemon=True)
        self._receiver.start()
        there.close()
        undo.callback(self._receiver.join, TURN_TIMEOUT_S)
        undo.callback(self._pipe.close)
        self._end.socket.connect(("127.0.0.1", self._receive_reply(START_TIMEOUT_S)))
        self._send_number(self._end.port)
        self._receive_reply(START_TIMEOUT_S)
        self._end.send(0)

    def gigabytes_per_second(self, total: int) -> float:
        """Send ``total`` bytes, check that all arrived, and return the rate in GB/s."""
        self._send_number(total)
        start = time.perf_counter()
        sent = self._end.send(total)
        seconds = time.perf_counter() - start
        received, came = self._receive_reply(2 * TURN_TIMEOUT_S)
        if sent != DONE or received != DONE:
            what = "lost or delayed datagrams" if received == TIMED_OUT else "was disturbed"
            raise KvlaneError(
                f"the blast {what}: of {total} bytes, {self._end.moved} were sent and {came} "
                "arrived; run it on an idle machine"
            )
        return total / seconds / 1e9

    def _send_number(self, number: int) -> None:
        try:
            self._pipe.send(number)
        except BrokenPipeError as error:
            raise KvlaneError(_ENDED) from error

    def _receive_reply(self, timeout_s: float) -> Any:
        """Return the next message from the receiving process."""
        if not self._pipe.poll(timeout_s):
            raise KvlaneError("the receiving process of the blast does not answer")
        try:
            return self._pipe.recv()
        except (EOFError, ConnectionResetError) as error:
            raise KvlaneError(_ENDED) from error
