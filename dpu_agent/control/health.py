"""The agent's ``grpc.health.v1`` status: SERVING, or NOT_SERVING while it drains."""

from __future__ import annotations

import grpc
from grpc import aio
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from kvlane.control.v1 import control_pb2
from kvlane.errors import ConfigError

SERVICE_NAME = control_pb2.DESCRIPTOR.services_by_name["AgentService"].full_name
"""The service's name in health checks and reflection."""

OVERALL = ""
"""The health protocol's name for the server as a whole."""

LIVENESS = "liveness"
"""The name that stays SERVING during a drain, so that a liveness probe kills no drained agent."""


class AgentHealth:
    """One status under two names, the agent's service and the whole server."""

    def __init__(self) -> None:
        self._servicer = health.aio.HealthServicer()  # type: ignore[attr-defined]

    def attach(self, server: aio.Server) -> None:
        """Answer health requests on ``server``."""
        health_pb2_grpc.add_HealthServicer_to_server(self._servicer, server)

    async def set_serving(self, serving: bool) -> None:
        """Set the status under both names."""
        response = health_pb2.HealthCheckResponse
        for name in (OVERALL, SERVICE_NAME):
            await self._servicer.set(name, response.SERVING if serving else response.NOT_SERVING)
        await self._servicer.set(LIVENESS, response.SERVING)

    async def shut_down(self) -> None:
        """Set NOT_SERVING permanently."""
        await self._servicer.enter_graceful_shutdown()


def bind_probes(server: grpc.Server | aio.Server, listen: str) -> None:
    """Give a server the address ``control.health_listen``, or raise ``ConfigError``."""
    try:
        server.add_insecure_port(listen)
    except RuntimeError as error:
        raise ConfigError(f"control.health_listen: {listen} is in use; choose another") from error
