"""The gRPC server, with the agent's service, health checks and reflection."""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

import grpc
from grpc import aio
from grpc_health.v1.health import SERVICE_NAME as HEALTH_SERVICE_NAME

from dpu_agent.base.interface import AgentCore
from dpu_agent.control.gate import CallGate
from dpu_agent.control.health import SERVICE_NAME, AgentHealth, bind_probes
from dpu_agent.control.listeners import open_listeners
from dpu_agent.control.private_socket import PrivateSocket
from dpu_agent.control.reflection import add_reflection
from dpu_agent.control.service import AgentService
from dpu_agent.control.shared_port import SharedPort
from dpu_agent.security.guard import Guard
from kvlane.control.options import SERVER_OPTIONS
from kvlane.control.v1.control_pb2_grpc import add_AgentServiceServicer_to_server
from kvlane.errors import ConfigError

if TYPE_CHECKING:
    from kvlane.control.tls import TlsDirectory

_MAX_CALLS_PER_CONNECTION = 256

AddService = Callable[[aio.Server, AgentService], str]
"""Adds a further service to the server, and returns its name."""


class ControlServer:
    """A running server; made by ``serve``."""

    def __init__(
        self,
        server: aio.Server,
        service: AgentService,
        health: AgentHealth,
        address: str,
        port: SharedPort,
    ) -> None:
        self._server = server
        self._service = service
        self._health = health
        self._port = port
        self.address = address
        """``host:port`` as bound, so never with port 0."""

    async def serve_probes(self, listen: str) -> aio.Server:
        """Start a second server without TLS, which answers only health checks."""
        server = aio.server(options=SERVER_OPTIONS)
        self._health.attach(server)
        add_reflection(server, [HEALTH_SERVICE_NAME])
        bind_probes(server, listen)
        await server.start()
        return server

    async def drain(self) -> int:
        """Refuse new sessions for good, and say so in health; return how many are open."""
        self._service.is_stopping = True
        return await self._service.drain()

    async def stop(self, grace_s: float) -> None:
        """Take no new calls, give those under way ``grace_s`` seconds, then cut them off.

        A watch that is cut off ends its session in the core, like a host that went away.
        """
        await self._health.shut_down()
        self._port.stop_listening()
        try:
            await self._server.stop(grace_s)
        finally:
            await self._port.close()


async def serve(
    core: AgentCore, listen: str, more: Iterable[AddService] = (), guard: Guard | None = None
) -> ControlServer:
    """Serve ``core`` at ``listen``, which is ``host:port``; port 0 takes a free one.

    Raises ``ConfigError`` if the address is malformed, not local, or in use.
    """
    host, number = _parse_listen(listen)
    listeners = _listen(host, number)
    address = f"{host}:{listeners[0].getsockname()[1]}"
    guard = guard or Guard()
    port = SharedPort(listeners, guard)
    logging.getLogger("grpc._cython.cygrpc").addFilter(_is_worth_logging)
    server = _new_server(guard, port)
    health = AgentHealth()
    health.attach(server)
    await health.set_serving(True)
    service = AgentService(core, health, guard)
    add_AgentServiceServicer_to_server(service, server)  # type: ignore[no-untyped-call]
    names = [add(server, service) for add in more]
    add_reflection(server, [SERVICE_NAME, *names, HEALTH_SERVICE_NAME])
    grpc_socket = PrivateSocket(partial(_bind, server, guard.tls))
    await server.start()
    port.start(grpc_socket)
    return ControlServer(server, service, health, address, port)


def _listen(host: str, port: int) -> list[socket.socket]:
    try:
        return open_listeners(host.strip("[]"), port)
    except (OSError, UnicodeError) as error:
        raise ConfigError(
            f"cannot listen at {host}:{port}: either port {port} is in use (stop the other agent, "
            f"or choose another port), or {host} is no address of this machine"
        ) from error


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """gRPC logs a traceback if a host leaves just as its finished call's status is sent."""
    error = record.exc_info[1] if record.exc_info else None
    return not (type(error).__name__ == "ExecuteBatchError" and "SendStatus" in str(error))


def _new_server(guard: Guard, port: SharedPort) -> aio.Server:
    timeout_ms = guard.config.request_timeout_ms
    options = [
        *SERVER_OPTIONS,
        ("grpc.server_handshake_timeout_ms", timeout_ms),
        ("grpc.max_concurrent_streams", _MAX_CALLS_PER_CONNECTION),
    ]
    return aio.server(options=options, interceptors=[CallGate(guard, port.identify)])


def _bind(server: aio.Server, tls: TlsDirectory | None, path: str) -> None:
    if tls is None:
        server.add_insecure_port(f"unix:{path}")
    else:
        server.add_secure_port(f"unix:{path}", _credentials(tls))


def _credentials(directory: TlsDirectory) -> grpc.ServerCredentials:
    """Demand a client's certificate, and look for new files before each handshake."""
    served = None

    def fetch() -> Any:
        nonlocal served
        files = directory.for_handshake()
        if files is served:
            return None
        served = files
        pairs = [(files.key, files.chain)]
        return grpc.ssl_server_certificate_configuration(pairs, files.authorities)

    return grpc.dynamic_ssl_server_credentials(fetch(), fetch, require_client_authentication=True)


def _parse_listen(listen: str) -> tuple[str, int]:
    host, colon, port = listen.rpartition(":")
    if not colon or not host or not port.isdecimal() or int(port) > 0xFFFF:
        raise ConfigError(f"listen address {listen!r} must be host:port, such as 0.0.0.0:50057")
    return host, int(port)
