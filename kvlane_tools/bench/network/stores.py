"""kvlane, Redis, Mooncake and iperf3 in the lab: servers on its servers, a client on its host."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode

from dpu_agent.security.cluster_key_file import add_key
from kvlane.errors import KvlaneError
from kvlane.transport.verbs.transports import TCP
from kvlane_tools.bench.network.impairments import confined
from kvlane_tools.bench.network.lab import Lab, LabMachine, inside
from kvlane_tools.bench.network.programs import AGENT_PORT, launch_agent, launch_host
from kvlane_tools.bench.peers.child import Child
from kvlane_tools.bench.peers.interface import BenchPeer
from kvlane_tools.bench.peers.mooncake import ENVIRONMENT, MOONCAKE, MooncakeServers
from kvlane_tools.bench.peers.processes import PeerProcess, find_program
from kvlane_tools.bench.peers.requests import REDIS_PY, mooncake_cache, redis_cache_command
from kvlane_tools.bench.peers.servers import ProcessClocks
from kvlane_tools.cluster.local import is_settled, wait_for_figures

_CLUSTER_PORT = 50058
_REDIS_PORT = 6379
_IPERF_PORT = 5201
_REQUESTS_CLIENT = "kvlane_tools.bench.peers.children.requests_child"
_REDIS_CLIENT = "kvlane_tools.bench.peers.children.redis_child"
_MOONCAKE_CLIENT = "kvlane_tools.bench.peers.children.mooncake_child"


@dataclass(frozen=True, slots=True)
class StoreSetup:
    """The lab and the settings that the stores of one row share."""

    lab: Lab
    folder: Path
    """With TLS, it has the directories "agent" and "host"."""
    capacity_bytes: int
    has_tls: bool = False
    serves_trace: bool = False


class LabPeer(BenchPeer):
    """A product whose processes run in the lab."""

    def processor_s(self) -> float:
        """Return the processor time of all its processes so far."""
        return sum(ProcessClocks({str(pid): pid for pid in self.pids()}).read_s().values())

    def _serve(self, machine: LabMachine, command: list[str], port: int) -> None:
        with inside(machine.path):
            server = self._own(
                PeerProcess(Path(command[0]).name, lambda _: [*confined(), *command])
            )
            server.connect((machine.ipv4, port)).close()


class LabStore(LabPeer):
    """A store's servers, and its connected client."""

    client: Child
    evicts = True
    """Whether the full store takes each new block. If not, its user removes old ones."""

    def _start_client(self, lab: Lab, module: str) -> None:
        with inside(lab.host.path):
            self.client = self._own(Child(module, ENVIRONMENT, prefix=confined()))


class LabKvlane(LabStore):
    """``kvlane agent`` on each server. Several form a cluster, and share the capacity."""

    name = "kvlane"

    def __init__(self, setup: StoreSetup) -> None:
        self._lab = setup.lab
        self._targets = [f"{server.ipv4}:{AGENT_PORT}" for server in setup.lab.servers]
        self._agents = []
        add_key(setup.folder / "keys")
        with self._starting():
            for server in setup.lab.servers:
                options = [f"--set={text}" for text in _agent_settings(setup, server)]
                agent = launch_agent(server, "agent", *options, prefix=confined())
                self._agents.append(self._undo.enter_context(closing(agent)))
            self.client = self._own(launch_host(setup.lab.host, confined()))
            tls_directory = str(setup.folder / "host") if setup.has_tls else ""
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


class LabRedis(LabStore):
    """Redis on the first server. Its TLS is mutual, with kvlane's certificates."""

    name = REDIS_PY

    def __init__(self, setup: StoreSetup) -> None:
        server = setup.lab.servers[0]
        command = redis_cache_command(setup.capacity_bytes)
        if not setup.serves_trace:
            # The LRU clock counts seconds, so it would also evict blocks of the last call. DEL
            # instead of eviction nearly doubles the time of a SET, by page faults.
            command += ["--maxmemory-policy", "volatile-ttl", "--maxmemory-samples", "16"]
        command += ["--bind", server.ipv4, "--protected-mode", "no", "--dir", str(setup.folder)]
        command += ["--tls-port" if setup.has_tls else "--port", str(_REDIS_PORT)]
        url = f"redis://{server.ipv4}:{_REDIS_PORT}"
        if setup.has_tls:
            files = {}
            for name, option, argument in (
                ("ca.pem", "--tls-ca-cert-file", "ssl_ca_certs"),
                ("cert.pem", "--tls-cert-file", "ssl_certfile"),
                ("key.pem", "--tls-key-file", "ssl_keyfile"),
            ):
                command += [option, str(setup.folder / "agent" / name)]
                files[argument] = setup.folder / "host" / name
            url = f"rediss://{server.ipv4}:{_REDIS_PORT}?{urlencode(files)}"
        with self._starting():
            self._serve(server, command, _REDIS_PORT)
            if setup.serves_trace:
                self._start_client(setup.lab, _REQUESTS_CLIENT)
                self.client.call("connect", product="redis", address=url)
            else:
                self._start_client(setup.lab, _REDIS_CLIENT)
                self.client.call("connect", address=url)


class LabMooncake(LabStore):
    """Mooncake's master and memory on the first server."""

    name = MOONCAKE
    evicts = False

    def __init__(self, setup: StoreSetup) -> None:
        server = setup.lab.servers[0]
        host = setup.lab.host.ipv4
        with self._starting(), inside(server.path):
            if setup.serves_trace:
                servers = self._own(mooncake_cache(setup.capacity_bytes, server.ipv4, confined()))
                self._start_client(setup.lab, _REQUESTS_CLIENT)
                self.client.call("connect", product="mooncake", address=servers.address, host=host)
            else:
                room_bytes = 2 * setup.capacity_bytes
                servers = self._own(
                    MooncakeServers(room_bytes, host=server.ipv4, prefix=confined())
                )
                self._start_client(setup.lab, _MOONCAKE_CLIENT)
                servers.join(self.client, 0, host)


class LabIperf(LabPeer):
    """iperf3 with one stream from the host to the first server."""

    name = "iperf3"

    def __init__(self, lab: Lab) -> None:
        program = find_program("iperf3", "install iperf3 (make bench-peers)")
        self._host = lab.host
        self._command = [*confined(), program, f"--client={lab.servers[0].ipv4}", "--json"]
        self._clients_s = 0.0
        with self._starting():
            self._serve(lab.servers[0], [program, "--server"], _IPERF_PORT)

    def processor_s(self) -> float:
        """Return the processor time of the server and of all clients so far."""
        return super().processor_s() + self._clients_s

    def send(self) -> tuple[int, float]:
        """Send for a second, which is iperf3's least; return the received bytes and the seconds."""
        try:
            outcome = json.loads(self._host.run(shlex.join([*self._command, "--time=1"])))
        except KvlaneError as error:
            raise RuntimeError(str(error)) from error
        if "error" in outcome:
            raise RuntimeError(outcome["error"])
        received = outcome["end"]["sum_received"]
        busy_percent = outcome["end"]["cpu_utilization_percent"]["host_total"]
        self._clients_s += received["seconds"] * busy_percent / 100
        return received["bytes"], received["seconds"]
