"""Mooncake Store over TCP: a master, a client that holds the memory and one that uses it.

The benchmark times one batched put or get on registered memory, until every key has its result.
Earlier keys are removed before puts, untimed. These were no faster: the connection pool
(MC_TCP_ENABLE_CONNECTION_POOL), other slice sizes, and MC_STORE_MEMCPY, which only applies within a
process.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from kvlane_tools.bench.peers.child import Child
from kvlane_tools.bench.peers.interface import BenchPeer, Keys, PeerUnavailableError, Store
from kvlane_tools.bench.peers.processes import PEERS_FOLDER, PeerProcess
from kvlane_tools.bench.peers.servers import LOOPBACK
from kvlane_tools.bench.peers.tiers import MOONCAKE_QUIET
from kvlane_tools.ports import reserved_port

MOONCAKE = "mooncake store over TCP"
_MODULE = "tests.studies.peers.children.mooncake_child"
_SEGMENT_BYTES = 2 << 30
_BUFFER_BYTES = 256 << 20
_LEASE_MS = 5000
_CLIENT_TTL_S = 3600
"""Longer than any pause, or the master would forget the memory of a paused client."""
_BATCH_KEYS = 1000


class MooncakeServers(BenchPeer):
    """The master, and the client that holds the memory."""

    name = MOONCAKE

    def __init__(
        self,
        segment_bytes: int,
        lease_ms: int = _LEASE_MS,
        host: str = LOOPBACK,
        prefix: Sequence[str] = (),
    ) -> None:
        """``host`` is the address of both, and ``prefix`` goes before their commands."""
        master = PEERS_FOLDER / "bin" / "mooncake_master"
        if not master.exists():
            raise PeerUnavailableError(f"no {master}; run make bench-peers")
        with self._starting():
            port = self._undo.enter_context(reserved_port())
            metrics_port = self._undo.enter_context(reserved_port())
            command = [
                *(str(master), f"--rpc_port={port}", f"--metrics_port={metrics_port}"),
                *("--enable_metric_reporting=false", f"--default_kv_lease_ttl={lease_ms}"),
                f"--client_ttl={_CLIENT_TTL_S}",
            ]
            self.address = f"{host}:{port}"
            server = self._own(PeerProcess("mooncake", lambda _: [*prefix, *command]))
            server.connect((host, port)).close()
            self._own(self._join(segment_bytes, host, prefix))

    def start_client(self, host: str = LOOPBACK, prefix: Sequence[str] = ()) -> Child:
        """Start a client at ``host`` that uses the store; the caller closes it."""
        return self._join(0, host, prefix)

    def _join(self, segment_bytes: int, host: str, prefix: Sequence[str]) -> Child:
        child = Child(_MODULE, MOONCAKE_QUIET, prefix=prefix)
        sizes = {"segment_bytes": segment_bytes, "buffer_bytes": _BUFFER_BYTES}
        try:
            child.call("connect", master=self.address, host=host, **sizes)
        except BaseException:
            child.close()
            raise
        return child


class MooncakeStore(Store):
    """The three processes. Keys are sent as hex, and the using client has its own buffers."""

    name = MOONCAKE

    def __init__(self, block_bytes: int, depth: int) -> None:
        with self._starting():
            servers = self._own(MooncakeServers(_SEGMENT_BYTES))
            self._user = self._own(servers.start_client())
            self._user.call("allocate", blocks=depth, block_bytes=block_bytes)
        self._keys: list[str] = []

    def put(self, keys: Keys, rows: NDArray[np.uint8]) -> float:  # noqa: ARG002
        """Time ``batch_put_from`` on the client's buffers."""
        names = [key.hex() for key in keys]
        self._keys += names
        return float(self._user.call("put", keys=names))

    def get(self, keys: Keys, rows: NDArray[np.uint8]) -> float:  # noqa: ARG002
        """Time ``batch_get_into`` on the client's buffers."""
        return float(self._user.call("get", keys=[key.hex() for key in keys]))

    def exist(self, keys: Keys) -> tuple[int, float]:
        """Time ``batch_is_exist``."""
        there, seconds = self._user.call("exist", keys=[key.hex() for key in keys])
        return there, seconds

    def clear(self) -> None:
        """Remove all stored keys."""
        for first in range(0, len(self._keys), _BATCH_KEYS):
            self._user.call("clear", keys=self._keys[first : first + _BATCH_KEYS])
        self._keys.clear()
