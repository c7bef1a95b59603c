"""A queue pair over TCP whose bytes a thread of its own moves, without the GIL."""

from __future__ import annotations

import socket
import threading
from contextlib import ExitStack, closing
from dataclasses import replace

import numpy as np

from host_driver.command_queue._relay_kernels import run_relay
from host_driver.command_queue.records import RELAY
from host_driver.command_queue.rings import CapsuleRing
from kvlane.errors import VerbsError
from kvlane.transport.tcp.backend import TcpDevice
from kvlane.transport.verbs.enums import QpState
from kvlane.transport.verbs.protocols import CompletionQueue, QpEndpoint, QpOptions
from kvlane.transport.verbs.records import WC, RecordArray, new_records


class ThreadedQp:
    """Three queue pairs in a row: capsules go from ``near`` over a local socket to ``inner``, and
    from ``outer`` to the agent. The last two belong to a sibling of the queue's device.

    So the command queue sees an ordinary queue pair, and shares no state with the thread.
    """

    def __init__(self, device: TcpDevice, cq: CompletionQueue, options: QpOptions) -> None:
        self._thread: threading.Thread | None = None
        depth = options.max_recv_wr
        local = replace(options, protected=False, sends_commands=False, ack_timeout_code=0)
        with ExitStack() as undo:
            self._ring = ring = undo.enter_context(closing(CapsuleRing(device, 2 * depth)))
            self._sibling = sibling = device.open_sibling()
            undo.callback(device.close_sibling, sibling)
            own_cq = sibling.create_cq(2 * depth)
            self._near = undo.enter_context(closing(device.create_qp(cq, local)))
            self._inner = sibling.create_qp(own_cq, local)
            self._outer = sibling.create_qp(own_cq, options)
            self._near.connect(self._inner.endpoint)
            self._inner.connect(self._near.endpoint)
            for queue_pair, end in zip((self._near, self._inner), socket.socketpair(), strict=True):
                queue_pair.attach(end)
                queue_pair.spare_acks()  # each would wake a thread
            ring.post_recv(self._inner, range(depth))
            ring.post_recv(self._outer, range(depth, 2 * depth))
            self._undo = undo.pop_all()
        self.handle, self.endpoint = self._near.handle, self._outer.endpoint
        assert device.window is not None
        assert sibling.window is not None
        self._arrays = {
            "verbs": np.array(sibling.calls, np.int64),
            "completions": new_records(WC, 2 * depth),
            "sends": ring.sends,
            "receives": ring.receives,
            "mappings": sibling.window.mappings,
            "queue_mappings": device.window.mappings,
        }
        self._relay = relay = new_records(RELAY, 1)
        for name, array in self._arrays.items():
            relay[name] = array.ctypes.data
        relay.cq, relay.depth = own_cq.handle, depth
        relay.inner, relay.outer = self._inner.handle, self._outer.address

    @property
    def state(self) -> QpState:
        """The state of the queue's end."""
        return self._near.state

    def connect(self, remote: QpEndpoint) -> None:
        """Connect with the agent's queue pair."""
        self._outer.connect(remote)

    def dial(self, address: str, timeout_ms: float) -> None:
        """Open the connection, and start the thread."""
        self._outer.dial(address, timeout_ms)
        # A daemon, as the poller's thread is.
        thread = threading.Thread(target=self._run, name="kvlane-transfer", daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            raise VerbsError("Linux refuses a thread; raise the limit of tasks") from error
        self._thread = thread

    def _run(self) -> None:
        with closing(self._inner):  # the queue learns of a loss after the last response
            goes_on = True
            while goes_on:
                with self._sibling.hold():
                    is_open = self._outer.state is not QpState.RESET
                    goes_on = is_open and run_relay(self._relay.ctypes.data)

    def is_lost(self, silent_ms: int) -> bool:
        """Whether the thread has ended, or the agent has sent nothing for ``silent_ms``."""
        return self._near.is_lost(0) or self._outer.is_silent(silent_ms)

    def post_recv(self, requests: RecordArray) -> None:
        """Post receives."""
        self._near.post_recv(requests)

    def post_send(self, requests: RecordArray) -> None:
        """Post SENDs of commands."""
        self._near.post_send(requests)

    def rouse_peer(self) -> None:
        """Do nothing, as other queue pairs over TCP."""

    def close(self) -> None:
        """Close all three; no byte lands afterwards."""
        self._undo.close()
        if self._thread is not None:
            self._thread.join()
