"""A host's way to an agent, which counts the bytes of each TCP flow, and can cut or hold one."""

from __future__ import annotations

import socket
import threading
from contextlib import suppress
from itertools import compress, repeat

from kvlane.base.settings.config import parse_endpoint
from kvlane.transport.tcp.greeting import MAGIC
from kvlane.transport.tcp.records import HEADER_BYTES

_PIECE_BYTES = 256 << 10


class RelayedFlow:
    """One connection, in two pieces."""

    def __init__(self, near: socket.socket, far: socket.socket) -> None:
        self.near, self.far = near, far
        self.nbytes = 0
        self.is_open = True
        self.is_stray = False
        self.cut_at: int | None = None
        """The count of bytes at which the flow is cut."""
        self.tells_agent = True
        """False leaves the agent's piece open, as a NAT does that has forgotten the flow."""
        self.tells_host = True
        self.holds_at: int | None = None
        """The count of bytes from which the flow waits for the relay's ``resumes``."""

    def cut(self) -> None:
        self.is_open = False
        for each in compress((self.near, self.far), (self.tells_host, self.tells_agent)):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)


class FlowRelay:
    """Hosts connect to ``control``. ``flows`` has the data connections, oldest first."""

    def __init__(self, target: str) -> None:
        self._target = target
        self.targets = repeat(target)
        """The agent for each new connection, as a load balancer chooses it."""
        self.strays = 0
        """The connections that have reached other agents. They are not among ``flows``."""
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.control = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.flows: list[RelayedFlow] = []
        self.refusals: int | None = None
        """If not None, new connections are closed, and counted here."""
        self.passes = threading.Event()
        """While this is clear, the flows hold their bytes."""
        self.passes.set()
        self.resumes = threading.Event()
        self._all: list[RelayedFlow] = []
        self._threads = [threading.Thread(target=self._accept, daemon=True)]
        self._threads[0].start()

    @property
    def open_flows(self) -> list[RelayedFlow]:
        return [flow for flow in self.flows if flow.is_open]

    def shares(self, call) -> list[float]:
        """Return the part of a call's bytes that each open flow has carried."""
        before = {flow: flow.nbytes for flow in self.open_flows}
        call()
        carried = [flow.nbytes - nbytes for flow, nbytes in before.items()]
        return [round(nbytes / sum(carried), 2) for nbytes in carried]

    def carriers(self, call) -> list[RelayedFlow]:
        """Return the flows that have carried more than an ACK during a call."""
        before = {flow: flow.nbytes for flow in self.open_flows}
        call()
        return [flow for flow, nbytes in before.items() if flow.nbytes - nbytes > 2 * HEADER_BYTES]

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._threads[0].join()
        for flow in self._all:
            flow.tells_agent = flow.tells_host = True
            flow.cut()
        self.passes.set()
        self.resumes.set()
        for thread in self._threads:
            thread.join()
        for each in (self._listener, *(end for f in self._all for end in (f.near, f.far))):
            each.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                near = self._listener.accept()[0]
                if self.refusals is not None:
                    self.refusals += 1
                    near.close()
                    continue
                target = next(self.targets)
                flow = RelayedFlow(near, socket.create_connection(parse_endpoint(target)))
                flow.is_stray = target != self._target
                self.strays += flow.is_stray
                self._all.append(flow)
                for source, sink in ((flow.near, flow.far), (flow.far, flow.near)):
                    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    self._threads.append(
                        threading.Thread(target=self._pass, args=(flow, source, sink), daemon=True)
                    )
                    self._threads[-1].start()

    def _pass(self, flow: RelayedFlow, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while piece := source.recv(_PIECE_BYTES):
                if not (flow.nbytes or flow.is_stray) and piece.startswith(MAGIC[:4]):
                    self.flows.append(flow)
                if flow in self.flows:
                    self.passes.wait()
                flow.nbytes += len(piece)
                if flow.holds_at is not None and flow.nbytes >= flow.holds_at:
                    self.resumes.wait()
                if flow.cut_at is not None and flow.nbytes >= flow.cut_at:
                    break
                sink.sendall(piece)
        flow.cut()
