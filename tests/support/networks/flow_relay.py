"""A host's way to an agent, which counts the bytes of each TCP flow, and can cut or hold one."""

from __future__ import annotations

import socket
import threading
from contextlib import suppress

from kvlane.transport.tcp.greeting import MAGIC

_PIECE_BYTES = 256 << 10


class RelayedFlow:
    """One connection, in two pieces."""

    def __init__(self, near: socket.socket, far: socket.socket) -> None:
        self.near, self.far = near, far
        self.nbytes = 0
        self.is_open = True
        self.cut_at: int | None = None
        """The count of bytes at which the flow is cut."""
        self.tells_agent = True
        """False leaves the agent's piece open, as a NAT does that has forgotten the flow."""

    def cut(self) -> None:
        self.is_open = False
        for each in (self.near, self.far) if self.tells_agent else (self.near,):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)


class FlowRelay:
    """Hosts connect to ``control``. ``flows`` has the data connections, oldest first."""

    def __init__(self, target: str) -> None:
        host, _, port = target.rpartition(":")
        self._target = host, int(port)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.control = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.flows: list[RelayedFlow] = []
        self.refusals: int | None = None
        """If not None, new connections are closed, and counted here."""
        self.passes = threading.Event()
        """While this is clear, the flows hold their bytes."""
        self.passes.set()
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

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._threads[0].join()
        for flow in self._all:
            flow.tells_agent = True
            flow.cut()
        self.passes.set()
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
                flow = RelayedFlow(near, socket.create_connection(self._target))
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
                if not flow.nbytes and piece.startswith(MAGIC[:4]):
                    self.flows.append(flow)
                if flow in self.flows:
                    self.passes.wait()
                flow.nbytes += len(piece)
                if flow.cut_at is not None and flow.nbytes >= flow.cut_at:
                    break
                sink.sendall(piece)
        flow.cut()
