"""kvlane and its peers in the lab: servers on its servers, and a client on its host."""

from __future__ import annotations

import json
import os
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from dpu_agent.security.cluster_key_file import add_key
from host_driver.emulated import agent_environment
from kvlane.errors import KvlaneError
from kvlane.transport.verbs.transports import TCP
from kvlane_tools.bench.lab import Lab, LabMachine, inside
from kvlane_tools.bench.lab_agents import AGENT_PORT, launch_agent
from kvlane_tools.bench.peers.child import Child, own_child
from kvlane_tools.bench.peers.interface import BenchPeer
from kvlane_tools.bench.peers.processes import PeerProcess, find_program
from kvlane_tools.bench.peers.servers import ProcessClocks
from kvlane_tools.cluster.local import is_settled, wait_for_figures
from tests.studies.network.hosts import launch_host
from tests.studies.network.impairments import confined
from tests.studies.peers import bare_socket, memcached
from tests.studies.peers.mooncake import MOONCAKE, MooncakeServers
from tests.studies.peers.redis import VALKEY
from tests.studies.peers.requests import SOCKET_CLIENT, mooncake_cache, valkey_cache_command

_CLUSTER_PORT = 50058


@dataclass(frozen=True, slots=True)
class StoreSetup:
    """The lab and the settings that the stores of one row share."""

    lab: Lab
    folder: Path
    """With TLS, it has the directories "agent" and "host"."""
    capacity_bytes: int
    has_tls: bool = False
    serves_trace: bool = False

    def prefix(self, machine: LabMachine) -> tuple[str, ...]:
        """Return the prefix of a machine's commands.

        The host and a lone server get half of the processors each. Members share them all.
        """
        processors = sorted(os.sched_getaffinity(0))
        if len(self.lab.servers) == 1 and (half := len(processors) // 2):
            processors = processors[half:] if machine is self.lab.host else processors[:half]
        return ("taskset", "--cpu-list", ",".join(map(str, processors)), *confined())

    def tls_directory(self, end: str) -> str:
        """Return the directory of "agent" or "host", or "" without TLS."""
        return str(self.folder / end) if self.has_tls else ""


class LabStore(BenchPeer, ABC):
    """A store's servers, and its connected client."""

    client: Child

    def __init__(self, setup: StoreSetup) -> None:
        self._setup = setup
        with self._starting():
            self._start(setup)

    def processor_s(self) -> float:
        """Return the processor time of all its processes so far."""
        return sum(self._clocks.read_s().values())

    def servers_processor_s(self) -> float:
        """Return the processor time so far without the client's."""
        (client,) = self.client.pids()
        readings_s = self._clocks.read_s()
        return sum(readings_s.values()) - readings_s[str(client)]

    @abstractmethod
    def _start(self, setup: StoreSetup) -> None:
        """Start the servers, and connect the client."""

    @cached_property
    def _clocks(self) -> ProcessClocks:
        return ProcessClocks({str(pid): pid for pid in self.pids()})

    def _start_pair(self, command: list[str], port: int, connect: str, **settings: Any) -> None:
        """Start a server on the first machine, and connect a ``SocketClient`` by that method."""
        self._start_server(server := self._setup.lab.servers[0], command, port)
        self._start_client(connect, host=server.ipv4, port=port, **settings)

    def _start_server(self, server: LabMachine, command: list[str], port: int) -> None:
        with inside(server.path):
            words = [*self._setup.prefix(server), *command]
            self._own(PeerProcess(self.name, lambda _: words)).connect((server.ipv4, port)).close()

    def _start_client(self, connect: str, **settings: Any) -> None:
        with inside((host := self._setup.lab.host).path):
            self.client = self._own(own_child(SOCKET_CLIENT, self._setup.prefix(host)))
        self.client.call(connect, tls_directory=self._setup.tls_directory("host"), **settings)


class LabKvlane(LabStore):
    """``kvlane agent`` on each server. Several form a cluster, and share the capacity."""

    name = "kvlane"

    def _start(self, setup: StoreSetup) -> None:
        self._lab = setup.lab
        self._targets = [f"{server.ipv4}:{AGENT_PORT}" for server in setup.lab.servers]
        self._agents = []
        add_key(setup.folder / "keys")
        for server in setup.lab.servers:
            options = [f"--set={text}" for text in _agent_settings(setup, server)]
            agent = launch_agent(server, "agent", *options, prefix=setup.prefix(server))
            self._agents.append(self._undo.enter_context(closing(agent)))
        self.client = self._own(launch_host(setup.lab.host, setup.prefix(setup.lab.host)))
        tls_directory = setup.tls_directory("host")
        for agent, target in zip(self._agents, self._targets, strict=True):
            self._undo.callback(agent.kill)  # a member would first hand its blocks over
            agent.wait_ready()
            transport = self.client.call("connect", target=target, tls_directory=tls_directory)
            if transport != TCP:
                raise KvlaneError(f"the host has chosen {transport} instead of {TCP}")
        self._undo.callback(self.client.close)  # while its agents still answer

    def pids(self) -> list[int]:
        """Return the ids of host and agents."""
        return [*super().pids(), *(agent.pid for agent in self._agents)]

    @contextmanager
    def fetching_over_tcp(self, block_bytes: int) -> Iterator[None]:
        """Wait for the cluster. Afterwards, require that TCP has carried all fetched blocks."""
        wait_for_figures(self._figures, is_settled)
        host = self._lab.host.ipv4
        between_members = f"ip saddr != {host} ip daddr != {host}"
        self._lab.add_rule("forward", f"{between_members} ip protocol tcp counter")
        yield
        fetched_bytes = block_bytes * sum(each["fetched_blocks_total"] for each in self._figures())
        rule = json.loads(self._lab.router.run("nft --json list ruleset"))["nftables"][-1]["rule"]
        carried_bytes = rule["expr"][-1]["counter"]["bytes"]
        self._lab.clear_rules()
        if carried_bytes < fetched_bytes:
            raise KvlaneError(
                f"members have fetched {fetched_bytes:.0f} bytes, but only {carried_bytes} by TCP"
            )

    def _figures(self) -> list[dict[str, float]]:
        return list(self.client.call("figures", targets=self._targets))


def _agent_settings(setup: StoreSetup, server: LabMachine) -> Iterator[str]:
    servers = setup.lab.servers
    yield f"control.listen={server.ipv4}:{AGENT_PORT}"
    yield f"store.capacity_bytes={setup.capacity_bytes // len(servers)}"
    if setup.has_tls:
        yield f"security.tls_directory={setup.folder / 'agent'}"
    else:
        yield f"security.trusted_networks={setup.lab.host.ipv4}"
    if len(servers) > 1:
        yield f"cluster.listen={server.ipv4}:{_CLUSTER_PORT}"
        yield f"cluster.seeds={json.dumps([f'{each.ipv4}:{_CLUSTER_PORT}' for each in servers])}"
        yield f"cluster.key_file={setup.folder / 'keys'}"


class LabValkey(LabStore):
    """Valkey on the first server. Its TLS is mutual, with kvlane's certificates."""

    name = VALKEY
    _port, _sockets = 6379, 1

    def _start(self, setup: StoreSetup) -> None:
        command = self._command(setup.lab.servers[0])
        self._start_pair(command, self._port, "connect_valkey", sockets=self._sockets)

    def _command(self, server: LabMachine) -> list[str]:
        setup = self._setup
        command = valkey_cache_command(setup.capacity_bytes // len(setup.lab.servers))
        command += ["--bind", server.ipv4, "--protected-mode", "no"]
        command += ["--dir", str(setup.folder)]
        command += ["--tls-port" if setup.has_tls else "--port", str(self._port)]
        if folder := setup.tls_directory("agent"):
            command += ["--tls-ca-cert-file", f"{folder}/ca.pem"]
            command += ["--tls-cert-file", f"{folder}/cert.pem"]
            command += ["--tls-key-file", f"{folder}/key.pem"]
        return command


class LabShardedValkeys(LabValkey):
    """A Valkey on each server. They share the capacity, and the client knows each key's shard."""

    name = f"sharded {VALKEY}s"

    def _start(self, setup: StoreSetup) -> None:
        for server in setup.lab.servers:
            self._start_server(server, self._command(server), self._port)
        hosts = [server.ipv4 for server in setup.lab.servers]
        self._start_client("connect_shards", hosts=hosts, port=self._port)


class LabValkeyOfFourSockets(LabValkey):
    """Another Valkey, whose client divides each call among four connections."""

    name = f"{VALKEY} with four sockets"
    _port, _sockets = 6380, 4


class LabMemcached(LabStore):
    """memcached on the first server. Its TLS is mutual, with kvlane's certificates."""

    name = memcached.MEMCACHED
    _port = 11211

    def _start(self, setup: StoreSetup) -> None:
        command = [find_program(self.name, f"install {self.name} (make bench-peers)")]
        command += ["-l", setup.lab.servers[0].ipv4, "-p", str(self._port)]
        command += ["-m", str(setup.capacity_bytes >> 20), *memcached.OPTIONS]
        if folder := setup.tls_directory("agent"):
            command += ["-Z", "-o", f"ssl_ca_cert={folder}/ca.pem,ssl_verify_mode=2"]
            command += ["-o", f"ssl_chain_cert={folder}/cert.pem,ssl_key={folder}/key.pem"]
        self._start_pair(command, self._port, "connect_memcached")


class LabSocket(LabStore):
    """The bare socket, with its ring on the first server."""

    name = bare_socket.BARE_SOCKET
    _port = 5201

    def _start(self, setup: StoreSetup) -> None:
        command = ["env", f"PYTHONPATH={agent_environment()['PYTHONPATH']}"]
        command += [sys.executable, "-P", "-m", bare_socket.__name__]
        command += [setup.lab.servers[0].ipv4, str(self._port), str(setup.capacity_bytes)]
        command += [setup.tls_directory("agent")]
        self._start_pair(command, self._port, "connect_bare", capacity_bytes=setup.capacity_bytes)


class LabMooncake(LabStore):
    """Mooncake's master and memory on the first server."""

    name = MOONCAKE

    def _start(self, setup: StoreSetup) -> None:
        host, server = setup.lab.host, setup.lab.servers[0]
        with inside(server.path):
            if setup.serves_trace:
                servers = mooncake_cache(setup.capacity_bytes, server.ipv4, setup.prefix(server))
            else:  # the client removes old blocks, since a full store would refuse new ones
                room_bytes = 2 * setup.capacity_bytes
                servers = MooncakeServers(room_bytes, host=server.ipv4, prefix=setup.prefix(server))
            self._own(servers)
        with inside(host.path):
            self.client = self._own(servers.start_client(host.ipv4, setup.prefix(host)))
