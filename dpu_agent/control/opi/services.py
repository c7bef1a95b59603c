"""OPI's four services; the ``.proto`` files in ``kvlane.opi`` say what each method does."""

# The names and arguments of the methods are those of the services.
# ruff: noqa: N802, ARG002

from __future__ import annotations

import asyncio
import socket
import time
from functools import partial
from operator import methodcaller

import grpc
from google.protobuf.descriptor import ServiceDescriptor
from google.protobuf.message_factory import GetMessageClass

from dpu_agent.base.interface import AgentCore
from dpu_agent.control.opi.inventory import read_inventory
from dpu_agent.control.server import AddService
from dpu_agent.control.service import Context
from kvlane.base.settings.config import parse_endpoint
from kvlane.opi.v1 import inventory_pb2, lifecycle_pb2, lifecycle_v1_pb2


class OpiServices:
    """The methods of all four services."""

    def __init__(self, core: AgentCore) -> None:
        self._core = core
        self.address = ""
        """``host:port`` of the control plane, once it is bound."""

    def additions(self) -> list[AddService]:
        """Return a function for each service, which adds it to a server."""
        return [
            partial(self._add, service)
            for messages in (inventory_pb2, lifecycle_pb2, lifecycle_v1_pb2)
            for service in messages.DESCRIPTOR.services_by_name.values()
        ]

    def _add(self, service: ServiceDescriptor, server: grpc.aio.Server, _: object) -> str:
        """Both versions of the lifecycle share their methods, since their bytes are equal."""
        methods = {
            method.name: grpc.unary_unary_rpc_method_handler(
                getattr(self, method.name),
                GetMessageClass(method.input_type).FromString,
                methodcaller("SerializeToString"),
            )
            for method in service.methods
        }
        handler = grpc.method_handlers_generic_handler(service.full_name, methods)
        server.add_generic_rpc_handlers([handler])
        return str(service.full_name)

    async def GetInventory(self, request: object, context: Context) -> inventory_pb2.Inventory:
        """Describe the machine."""
        return await asyncio.to_thread(read_inventory)

    async def Init(self, request: object, context: Context) -> lifecycle_pb2.IpPort:
        """Return the control plane's address."""
        host, port = parse_endpoint(self.address)
        return lifecycle_pb2.IpPort(ip=host, port=port)

    async def GetDevices(
        self, request: object, context: Context
    ) -> lifecycle_pb2.DeviceListResponse:
        """List the NIC, with the health words of Kubernetes' device plug-ins."""
        health = "Unhealthy" if (await self._core.stats()).draining else "Healthy"
        device = lifecycle_pb2.Device(ID=self._core.device_name, health=health)
        return lifecycle_pb2.DeviceListResponse(devices={device.ID: device})

    async def SetNumVfs(self, request: object, context: Context) -> None:
        """Refuse the call."""
        text = "the agent does not configure the NIC; use the vendor's plug-in"
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, text)

    async def Ping(self, request: object, context: Context) -> lifecycle_pb2.PingResponse:
        """Answer once every lane has."""
        healthy = not (await self._core.stats()).draining
        return lifecycle_pb2.PingResponse(
            timestamp=time.time_ns(), responder_id=socket.gethostname(), healthy=healthy
        )
