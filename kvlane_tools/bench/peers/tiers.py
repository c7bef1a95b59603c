"""Stores for vLLM's KV cache, each in processes of its own, and how an engine connects to them."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from host_driver.emulated import EmulatedAgent, parse_emulated
from kvlane_tools.bench.peers.interface import PeerUnavailableError
from kvlane_tools.bench.peers.processes import PEERS_FOLDER
from kvlane_tools.bench.peers.servers import LOOPBACK, GroupServer
from kvlane_tools.bench.workload import UDP
from kvlane_tools.ports import reserved_port

CONNECTORS_FOLDER = PEERS_FOLDER / "connectors"
"""The peers' folders, which ``scripts/install-bench-peers --connectors`` fills."""
MOONCAKE_QUIET = {"GLOG_minloglevel": "2", "MC_LOG_LEVEL": "ERROR"}
_LMCACHE_QUIET = {"LMCACHE_TRACK_USAGE": "false", "DO_NOT_TRACK": "1"}
_MOONCAKE_BUFFER_BYTES = 64 << 20


@dataclass(frozen=True, slots=True)
class Tier:
    """A running store. Without arguments it stands for none."""

    connector: Mapping[str, Any] | None = None
    """vLLM's ``--kv-transfer-config``, without what all sides share."""
    environment: Mapping[str, str] = field(default_factory=dict)
    """Variables for the engine."""
    leaders: Mapping[str, int] = field(default_factory=dict)
    """The store's process groups, by name."""


@dataclass(frozen=True, slots=True)
class TierStarter:
    """Starts stores of equal capacity, which ``undo`` ends."""

    python: Path
    """The engine's interpreter."""
    capacity_bytes: int
    block_tokens: int
    undo: ExitStack
    host: str = LOOPBACK
    """The address of a store that need not share the engine's machine."""

    def kvlane(self, link: str) -> Tier:
        """Start an emulated agent. Agent and connector keep their defaults."""
        options = parse_emulated(f"emulated:?link={link}&capacity={self.capacity_bytes}")
        agent = self.undo.enter_context(closing(EmulatedAgent(options)))
        settings: dict[str, Any] = {"target": agent.control}
        if link != UDP:
            settings["driver"] = {"device_options": {"link": link}}
        connector = transfer_config("KvlaneConnector", settings, "host_driver.integrations.vllm")
        return Tier(connector, leaders={"agent": agent.pid})

    def offloading(self) -> Tier:
        """Return vLLM's own offloading to the engine's memory, which needs a GPU."""
        settings = {"cpu_bytes_to_use": self.capacity_bytes}
        return Tier(transfer_config("OffloadingConnector", settings))

    def lmcache(self, *options: str) -> Tier:
        """Start LMCache's server, with chunks of one block, in memory that the engine shares."""
        environment = {"PYTHONPATH": str(self._installed("lmcache")), **_LMCACHE_QUIET}
        environment["OMP_NUM_THREADS"] = "1"
        port = self._port()
        segment = f"lmcache_l1_pool_kvlane_bench_{port}"
        self.undo.callback(Path("/dev/shm", segment).unlink, missing_ok=True)
        command = [
            *(str(self.python), "-m", "lmcache.cli.main", "server"),
            *(f"--host={LOOPBACK}", f"--port={port}"),
            *(f"--http-host={LOOPBACK}", f"--http-port={self._port()}"),
            *(f"--l1-size-gb={self.capacity_bytes / 2**30}", "--no-l1-use-lazy"),
            *(f"--chunk-size={self.block_tokens}", "--eviction-policy=LRU"),
            *("--supported-transfer-mode=auto", f"--shm-name={segment}"),
            "--disable-observability",
            *options,
        ]
        server = self._server("lmcache", command, environment, port)
        settings = {"lmcache.mp.host": f"tcp://{LOOPBACK}", "lmcache.mp.port": port}
        module = "lmcache.integration.vllm.lmcache_mp_connector"
        connector = transfer_config("LMCacheMPConnector", settings, module)
        return Tier(connector, environment, {"server": server})

    def mooncake(self, **variables: str) -> Tier:
        """Start Mooncake's master, and a client that holds the memory; the engine holds none.

        Its transfer engine listens on all interfaces, whichever address it is given.
        """
        folder = self._installed("mooncake")
        environment = {**MOONCAKE_QUIET, "MC_TCP_BIND_ADDRESS": self.host, **variables}
        master_port, client_port = self._port(), self._port()
        master = [
            str(folder / "mooncake" / "mooncake_master"),
            *(f"--rpc_address={self.host}", f"--rpc_port={master_port}"),
            *(f"--metrics_host={self.host}", f"--metrics_port={self._port()}"),
            "--enable_metric_reporting=false",
        ]
        shared = {"master_server_address": f"{self.host}:{master_port}", "protocol": "tcp"}
        shared["metadata_server"] = "P2PHANDSHAKE"
        client = [
            str(folder / "mooncake" / "mooncake_client"),
            *(f"--host={self.host}", f"--port={client_port}"),
            *(f"--{name}={value}" for name, value in shared.items()),
            f"--global_segment_size={self.capacity_bytes}",
        ]
        leaders = {
            "master": self._server("mooncake_master", master, environment, master_port, self.host)
        }
        leaders["client"] = self._server(
            "mooncake_client", client, environment, client_port, self.host
        )
        sizes = {"global_segment_size": 0, "local_buffer_size": _MOONCAKE_BUFFER_BYTES}
        files = self.undo.enter_context(tempfile.TemporaryDirectory(prefix="kvlane-bench-"))
        path = Path(files, "mooncake.json")
        path.write_text(json.dumps({"mode": "standalone-store", **shared, **sizes}))
        environment |= {"PYTHONPATH": str(folder), "MOONCAKE_CONFIG_PATH": str(path)}
        environment["VLLM_RPC_BASE_PATH"] = files  # the connector leaves its socket there
        # The other stores keep generated tokens by default.
        connector = transfer_config("MooncakeStoreConnector", {"save_decode_cache": True})
        return Tier(connector, environment, leaders)

    def _installed(self, package: str) -> Path:
        folder = CONNECTORS_FOLDER / package
        if not (folder / package).is_dir():
            raise PeerUnavailableError(
                f"no {package} in {folder}; "
                f"run scripts/install-bench-peers --connectors {self.python}"
            )
        return folder

    def _port(self) -> int:
        return self.undo.enter_context(reserved_port())

    def _server(
        self,
        name: str,
        command: Sequence[str],
        environment: Mapping[str, str],
        port: int,
        host: str = LOOPBACK,
    ) -> int:
        server = self.undo.enter_context(closing(GroupServer(name, command, environment)))
        server.wait_for_port(port, host)
        return server.pid


def transfer_config(
    name: str, settings: Mapping[str, Any], module: str | None = None
) -> dict[str, Any]:
    """Return the part of vLLM's ``--kv-transfer-config`` that names a connector."""
    return {
        "kv_connector": name,
        "kv_connector_module_path": module,
        "kv_connector_extra_config": settings,
    }
