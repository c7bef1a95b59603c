"""The time before the control plane listens: liveness is answered, and addresses are waited for."""

from __future__ import annotations

import errno
import logging
import select
import socket
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from dpu_agent.base.conditions import REMEDIES
from dpu_agent.config import AgentConfig
from dpu_agent.config.nvmeof import RDMA
from dpu_agent.control.health import LIVENESS, OVERALL, SERVICE_NAME, bind_probes
from dpu_agent.runtime.service_manager import ServiceManager
from kvlane.base.settings.config import parse_endpoint
from kvlane.errors import ConfigError
from kvlane.transport.verbs.health import RecoveringDevice
from kvlane.transport.verbs.protocols import Device

_LOOK_EVERY_MS = 200
_PROBE_THREADS = 4
_log = logging.getLogger(__name__)


class StartProbes:
    """Answers ``control.health_listen`` in threads: alive, and not ready."""

    def __init__(self, listen: str) -> None:
        self._server: grpc.Server | None = None
        if not listen:
            return
        servicer = health.HealthServicer()
        for name in (OVERALL, SERVICE_NAME):
            servicer.set(name, health_pb2.HealthCheckResponse.NOT_SERVING)
        servicer.set(LIVENESS, health_pb2.HealthCheckResponse.SERVING)
        threads = ThreadPoolExecutor(_PROBE_THREADS, "kvlane-probe")
        server = grpc.server(threads, options=[("grpc.so_reuseport", 0)])
        health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
        bind_probes(server, listen)
        server.start()
        self._server = server

    def close(self) -> None:
        """Leave the port to the agent's loop, whose answers also show that it runs."""
        server, self._server = self._server, None
        if server is not None:
            server.stop(None).wait()


class StartWaits:
    """Waits for what a listener needs and the machine lacks; after a reboot, that may come late."""

    def __init__(self, manager: ServiceManager, *, stop_at_stdin_eof: bool) -> None:
        self._manager = manager
        self._owner = select.poll()
        if stop_at_stdin_eof:
            self._owner.register(sys.stdin.fileno(), select.POLLRDHUP)

    def for_addresses(self, *addresses: str) -> None:
        """Wait for the host of each ``host:port``. A wrong one is left to the part that uses it."""
        for address in filter(None, addresses):
            with suppress(ConfigError):
                self._wait("address_missing", partial(_missing, parse_endpoint(address)[0]))

    def for_listeners(self, config: AgentConfig) -> None:
        """Wait for all addresses at which an agent listens."""
        self.for_addresses(config.control.listen, config.metrics.listen, config.cluster.listen)
        self.for_addresses(str(config.device.options.get("listen", "")))
        self.for_addresses(*config.events.tcp_addresses().values())
        for port in config.nvmeof.ports():
            self._wait("address_missing", partial(_missing, port.host))

    def for_nvme_port(self, config: AgentConfig, devices: Sequence[Device]) -> None:
        """Wait for a usable RDMA port, if NVMe hosts are to be served by one."""
        ports = {each.port for each in devices if isinstance(each, RecoveringDevice)}

        def trouble() -> str:
            for port in ports:
                port.recover()
            causes = [health.outage or health.failure for health in (p.health() for p in ports)]
            return min(causes, default="")

        if any(port.transport == RDMA for port in config.nvmeof.ports()):
            self._wait("nic_port_down", trouble)

    def _wait(self, condition: str, trouble: Callable[[], str]) -> None:
        if not (cause := trouble()):
            return
        _log.warning("condition %s: %s; the start waits", condition, cause)
        self._manager.tell_status(f"{condition}: {cause}")
        while trouble():
            if self._owner.poll(_LOOK_EVERY_MS):
                raise SystemExit(0)
        _log.info("condition %s has ended", condition)
        self._manager.tell_status("")


def _missing(host: str) -> str:
    """Return the cause and the remedy if this machine lacks an address."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.bind((host, 0))
    except (OSError, TypeError, ValueError) as error:
        # Without ::1, IPv6 is off, which no wait changes.
        if getattr(error, "errno", 0) == errno.EADDRNOTAVAIL and host != "::1":
            return f"this machine has no address {host}; {REMEDIES['address_missing']}"
    return ""
