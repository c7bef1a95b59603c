"""The target's edge: its listening sockets and its RDMA port, driven by the first lane's loop."""

from __future__ import annotations

import errno
import select
import socket
from contextlib import ExitStack

from dpu_agent.config import DeviceConfig
from dpu_agent.config.nvmeof import RDMA, PortAddress
from dpu_agent.nvmeof.limits import MAX_CONNECTIONS, STALL_NS
from dpu_agent.nvmeof.link import Links
from dpu_agent.nvmeof.rdma import RdmaPort
from dpu_agent.nvmeof.tcp import TcpLink
from kvlane.base.system.peers import peer_of
from kvlane.errors import ConfigError
from kvlane.transport.verbs.backends import open_listener
from kvlane.transport.verbs.protocols import Device

_TCP_OPTIONS = {
    socket.TCP_NODELAY: 1,
    socket.TCP_KEEPIDLE: STALL_NS // 10**9,
    socket.TCP_KEEPINTVL: 5,
    socket.TCP_KEEPCNT: 3,
}
"""Linux finds a machine that has vanished, even if its host has asked for no keep-alive."""


class Ports:
    """After the constructor, only the first lane's thread may call."""

    def __init__(self, links: Links, ports: list[PortAddress], nic: DeviceConfig) -> None:
        """Listen, or raise ``ConfigError``."""
        self._links, self._subsystem = links, links.subsystem
        self._servers: dict[int, tuple[socket.socket, PortAddress]] = {}
        self._rdma: RdmaPort | None = None
        with ExitStack() as undo:
            self._poller = undo.enter_context(select.epoll())
            for port in ports:
                opened = self._open_rdma(port, nic, undo) if port.transport == RDMA else None
                self._subsystem.ports.append(opened or self._open_tcp(port, undo))
            self._resources = undo.pop_all()

    def start(self) -> None:
        """Let a host that calls wake the first lane."""
        self._links.bridges.record.control_fd = self._poller.fileno()
        self._links.bridges.each[0].poller.register(self._poller, select.EPOLLIN)

    @property
    def device(self) -> Device | None:
        """The NIC of the RDMA port, if there is one."""
        return self._rdma.listener.device if self._rdma else None

    def _open_rdma(self, port: PortAddress, nic: DeviceConfig, undo: ExitStack) -> PortAddress:
        listener = open_listener(nic.verbs, nic.options, port.host, port.port)
        undo.callback(listener.close)
        self._rdma = RdmaPort(self._links, listener, port._replace(port=listener.port))
        if listener.fd >= 0:
            self._poller.register(listener.fd, select.EPOLLIN)
        return self._rdma.address

    def _open_tcp(self, port: PortAddress, undo: ExitStack) -> PortAddress:
        family = socket.AF_INET6 if ":" in port.host else socket.AF_INET
        try:
            server = undo.enter_context(socket.create_server(port[1:], family=family))
        except OSError as error:
            raise ConfigError(
                f"cannot listen at {port} ({error.strerror or error}); stop what is listening "
                f"there, or choose another address or port"
            ) from error
        server.setblocking(False)
        self._servers[server.fileno()] = server, port._replace(port=server.getsockname()[1])
        self._poller.register(server, select.EPOLLIN)
        return self._servers[server.fileno()][1]

    @property
    def connection_count(self) -> int:
        """The number of open connections; any thread may ask."""
        return len(self._links.each)

    def step(self, now: int) -> bool:
        """Do all that waits for Python; return whether there was anything."""
        links, self._subsystem.now = self._links, now
        if now >= links.tick_at:
            for fd in self._servers:
                self._poller.modify(fd, select.EPOLLIN)
        links.bridges.record.python_at = links.tick_at
        has_worked = self._rdma is not None and self._rdma.step(now)
        for fd, _ in self._poller.poll(0) if self._servers else ():
            if fd in self._servers:
                self._accept(*self._servers[fd])
        return links.step(now) or has_worked

    def end_connections(self) -> None:
        """End all connections; the lanes have stopped."""
        for link in list(self._links.each.values()):
            link.queue.close()
            link.free()
        self._subsystem.tasks.run()

    def close(self) -> None:
        """Stop listening; the set-up threads have ended."""
        if self._rdma is not None:
            self._rdma.drop_callers()
        self._resources.close()

    def _accept(self, server: socket.socket, port: PortAddress) -> None:
        try:
            stream, _ = server.accept()
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):  # until the next tick
                self._poller.modify(server, 0)
            return
        if self.connection_count >= MAX_CONNECTIONS:
            self._subsystem.counts["nvmeof_failed_connections"] += 1
            stream.close()
            return
        try:
            peer = peer_of(stream)
        except OSError:  # the host has left
            stream.close()
            return
        stream.setblocking(False)
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _TCP_OPTIONS.items():
            stream.setsockopt(socket.IPPROTO_TCP, option, value)
        TcpLink(self._links, port._replace(host=stream.getsockname()[0]), peer, stream).start()
