"""Valkey and Mooncake Store with a bounded memory, serving a trace."""

from __future__ import annotations

from collections.abc import Sequence

from kvlane_tools.bench.peers.child import Child, own_child
from kvlane_tools.bench.peers.interface import BenchPeer
from kvlane_tools.bench.peers.processes import PeerProcess
from kvlane_tools.bench.peers.servers import LOOPBACK, redis_cache_command
from tests.studies.peers.mooncake import MOONCAKE, MooncakeServers
from tests.studies.peers.redis import VALKEY

SOCKET_CLIENT = "tests.studies.peers.children.socket_child"
_MOONCAKE_ROOM = 1 / 0.9
"""Mooncake evicts from 95 % of its memory down to 90 %."""


def valkey_cache_command(capacity_bytes: int) -> list[str]:
    """Return the command of a Valkey that evicts by expiry, which follows the order of the calls.

    Its LRU clock counts seconds, so LRU would also evict blocks of the last calls. DEL instead of
    eviction nearly doubles the time of a SET, by page faults.
    """
    command = redis_cache_command(capacity_bytes, "valkey-server")
    return [*command, "--maxmemory-policy", "volatile-ttl", "--maxmemory-samples", "16"]


def mooncake_cache(
    capacity_bytes: int, host: str = LOOPBACK, prefix: Sequence[str] = ()
) -> MooncakeServers:
    """Start Mooncake's servers as a cache."""
    # Only blocks without a lease are evicted, and a round is shorter than the default.
    return MooncakeServers(
        int(capacity_bytes * _MOONCAKE_ROOM), lease_ms=200, host=host, prefix=prefix
    )


class RequestPeer(BenchPeer):
    """A server, and a client in a process of its own."""

    _client: Child

    def serve(self, chains: list[list[int]], salt: int, block_bytes: int) -> tuple[float, int]:
        """Return the seconds and the blocks hit, as ``workloads.serve`` does."""
        spent_s, hits = self._client.call(
            "serve", chains=chains, salt=salt, block_bytes=block_bytes
        )
        return spent_s, hits


class ValkeyRequests(RequestPeer):
    """Valkey as a cache on a Unix socket, which is its fastest."""

    name = VALKEY

    def __init__(self, capacity_bytes: int) -> None:
        command = [*valkey_cache_command(capacity_bytes), "--unixsocket"]
        with self._starting():
            server = self._own(PeerProcess(VALKEY, lambda folder: [*command, f"{folder}/socket"]))
            server.connect(address := f"{server.folder}/socket").close()
            self._client = self._own(own_child(SOCKET_CLIENT))
            self._client.call("connect_unix", path=address)


class MooncakeRequests(RequestPeer):
    """Mooncake Store over TCP."""

    name = MOONCAKE

    def __init__(self, capacity_bytes: int) -> None:
        with self._starting():
            servers = self._own(mooncake_cache(capacity_bytes))
            self._client = self._own(servers.start_client())
