"""The target's edge: its sockets, its RDMA port and its clock, driven by the lane's loop."""

from __future__ import annotations

import errno
import select
import socket
from contextlib import ExitStack, suppress

from dpu_agent.config import DeviceConfig
from dpu_agent.config.nvmeof import RDMA, PortAddress
from dpu_agent.features.nvmeof.limits import MAX_CONNECTIONS, STALL_NS
from dpu_agent.features.nvmeof.rdma import RdmaPort
from dpu_agent.features.nvmeof.subsystem import Subsystem
from dpu_agent.features.nvmeof.tcp import TcpLink
from kvlane.errors import ConfigError
from kvlane.verbs.backends import open_listener
from kvlane.verbs.protocols import Device

_TICK_NS = 250_000_000
_READS_A_TURN = 4
_TCP_OPTIONS = {
    socket.TCP_NODELAY: 1,
    socket.TCP_KEEPIDLE: STALL_NS // 10**9,
    socket.TCP_KEEPINTVL: 5,
    socket.TCP_KEEPCNT: 3,
}
"""Linux finds a machine that has vanished, even if its host has asked for no keep-alive."""


class _Connection:
    """A TCP socket and its link."""

    def __init__(self, stream: socket.socket, link: TcpLink) -> None:
        self.stream, self.link = stream, link
        self.is_blocked = self.is_shut = False


class Ports:
    """After the constructor, only the lane's thread may call."""

    def __init__(self, subsystem: Subsystem, ports: list[PortAddress], nic: DeviceConfig) -> None:
        """Listen, or raise ``ConfigError``."""
        self._subsystem, self._tick_at, self._wake_fd = subsystem, 0, -1
        self._servers: dict[int, tuple[socket.socket, PortAddress]] = {}
        self._connections: dict[int, _Connection] = {}
        self._rdma: RdmaPort | None = None
        with ExitStack() as undo:
            self._poller = undo.enter_context(select.epoll())
            self._sleeper = undo.enter_context(select.epoll())
            self._sleeper.register(self._poller, select.EPOLLIN)
            for port in ports:
                opened = self._open_rdma(port, nic, undo) if port.transport == RDMA else None
                subsystem.ports.append(opened or self._open_tcp(port, undo))
            self._resources = undo.pop_all()

    @property
    def device(self) -> Device | None:
        """The NIC of the RDMA port, if there is one."""
        return self._rdma.listener.device if self._rdma else None

    def _open_rdma(self, port: PortAddress, nic: DeviceConfig, undo: ExitStack) -> PortAddress:
        listener = open_listener(nic.verbs, nic.options, port.host, port.port)
        undo.callback(listener.close)
        self._rdma = RdmaPort(self._subsystem, listener, port._replace(port=listener.port))
        if listener.fd >= 0:
            self._sleeper.register(listener.fd, select.EPOLLIN)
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
        return len(self._connections) + (len(self._rdma.links) if self._rdma else 0)

    def step(self, now: int) -> bool:
        """Do all that is pending; return whether there was anything."""
        subsystem, rdma = self._subsystem, self._rdma
        subsystem.now = now
        has_room, is_idle = self.connection_count < MAX_CONNECTIONS, not subsystem.tasks.ready
        has_worked = rdma is not None and rdma.step(has_room=has_room, may_spin=is_idle)
        events = self._poller.poll(0) if self._servers else []
        for fd, happened in events:
            if fd in self._servers:
                self._accept(*self._servers[fd])
            elif connection := self._connections.get(fd):
                if happened & select.EPOLLOUT:
                    self._send(connection)
                if happened & ~select.EPOLLOUT:
                    self._receive(connection)
        if is_due := now >= self._tick_at:
            self._tick(now)
        if has_worked := subsystem.tasks.run() or has_worked or bool(events) or is_due:
            for connection in list(self._connections.values()):
                link = connection.link
                if (link.outbox or link.is_closed) and not connection.is_blocked:
                    self._send(connection)
        if rdma is not None:
            rdma.flush()
        return has_worked

    def sleep(self, timeout_ns: int, wake_fd: int) -> None:
        """Wait for a host, or until ``wake_fd``, which is always the same, is readable."""
        if self._wake_fd < 0 <= wake_fd:
            self._sleeper.register(wake_fd, select.EPOLLIN)
            self._wake_fd = wake_fd
        if self._subsystem.tasks.ready:
            return
        if self._rdma is not None:
            self._rdma.listener.wait(timeout_ns / 1e6, self._sleeper.fileno())
        else:
            self._sleeper.poll(timeout_ns / 1e9)

    def close(self) -> None:
        """End all connections and stop listening; the lane has stopped."""
        for link in list(self._rdma.links.values()) if self._rdma else ():
            link.queue.close()
        for connection in list(self._connections.values()):
            self._drop(connection)
        self._subsystem.tasks.run()
        self._resources.close()

    def _tick(self, now: int) -> None:
        self._tick_at = now + _TICK_NS
        for fd in self._servers:
            self._poller.modify(fd, select.EPOLLIN)
        for connection in list(self._connections.values()):
            if connection.link.tick():
                self._drop(connection)
        for link in list(self._rdma.links.values()) if self._rdma else ():
            link.tick()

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
        stream.setblocking(False)
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _TCP_OPTIONS.items():
            stream.setsockopt(socket.IPPROTO_TCP, option, value)
        link = TcpLink(self._subsystem, port._replace(host=stream.getsockname()[0]))
        self._connections[stream.fileno()] = _Connection(stream, link)
        self._poller.register(stream, select.EPOLLIN)

    def _receive(self, connection: _Connection) -> None:
        link = connection.link
        for _ in range(_READS_A_TURN):
            try:
                nbytes = connection.stream.recv_into(space := link.space())
            except BlockingIOError:
                return
            except OSError:
                nbytes = 0
            link.received(nbytes)
            if nbytes == 0:
                self._drop(connection)
            if nbytes < len(space):
                return

    def _send(self, connection: _Connection) -> None:
        link, stream = connection.link, connection.stream
        try:
            with suppress(BlockingIOError):
                if link.outbox:
                    link.sent(stream.sendmsg(link.unsent()))
            # A close with unread bytes would reset the connection, and lose the termination.
            if link.is_closed and not (link.outbox or connection.is_shut):
                connection.is_shut = True
                stream.shutdown(socket.SHUT_WR)
        except OSError:
            self._drop(connection)
            return
        if connection.is_blocked != bool(link.outbox):
            connection.is_blocked = bool(link.outbox)
            self._poller.modify(stream, select.EPOLLIN | select.EPOLLOUT * connection.is_blocked)

    def _drop(self, connection: _Connection) -> None:
        if self._connections.pop(connection.stream.fileno(), None):
            connection.link.queue.close()
            self._poller.unregister(connection.stream)
            connection.stream.close()
