"""NIXL: reads and writes of another process's memory over UCX, with no store on top.

The initiator times prepared batch transfers one after another, each from its start to DONE. Memory
is registered beforehand in one piece. No block is looked up, published, checked or evicted.

The initiator has no progress thread (see ``nixl_child``): with one, shared memory reached 3.3
instead of 7.2 GB/s on two cores. With ``cma``, UCX uses ``process_vm_readv`` and ``_writev``, its
fastest method for unshared memory. A retrieve is a READ and a store is a WRITE; over TCP, READs are
two to three times slower. These were no faster: other transports with CMA, backend threads, and
larger TCP segments and socket buffers.
"""

from __future__ import annotations

from enum import Enum

from kvlane_tools.bench.peers.child import Child
from kvlane_tools.bench.peers.interface import BenchPeer

_MODULE = "tests.studies.peers.children.nixl_child"


class NixlPath(Enum):
    """The UCX transport; the value is the peer's name in reports."""

    SHARED_MEMORY = "nixl over shared memory"
    TCP = "nixl over TCP"


_TRANSPORTS = {NixlPath.SHARED_MEMORY: "posix,sysv,cma,self,tcp", NixlPath.TCP: "tcp,self"}
"""Shared memory also lists tcp, which UCX needs for the handshake."""


class Nixl(BenchPeer):
    """Two processes: one holds the blocks, and the initiator has ``depth`` buffers."""

    def __init__(self, path: NixlPath, block_bytes: int, depth: int, blocks: int) -> None:
        self.name = path.value
        self._block_bytes, self._depth, self._blocks = block_bytes, depth, blocks
        environment = {"UCX_TLS": _TRANSPORTS[path], "NIXL_LOG_LEVEL": "WARN"}
        with self._starting():
            self._holder = self._own(Child(_MODULE, environment))
            self._user = self._own(Child(_MODULE, environment))
            self._introduce()

    def _introduce(self) -> None:
        self._holder.call("open", progress_thread=True)
        self._user.call("open", progress_thread=False)
        user = self._user.call("allocate", blocks=self._depth, block_bytes=self._block_bytes)
        holder = self._holder.call("allocate", blocks=self._blocks, block_bytes=self._block_bytes)
        self._holder.call("meet", metadata=user["metadata"])
        self._user.call("meet", metadata=holder["metadata"])
        self._user.call(
            "prepare", address=holder["address"], blocks=self._blocks, nbytes=self._block_bytes
        )

    def retrieve_gbps(self, repeat: int) -> float:
        """READ all blocks, ``depth`` at a time; return GB/s."""
        return self._gbps("READ", repeat)

    def store_gbps(self, repeat: int) -> float:
        """WRITE all blocks, ``depth`` at a time; return GB/s."""
        return self._gbps("WRITE", repeat)

    def _gbps(self, operation: str, repeat: int) -> float:
        seconds: float = self._user.call("move", operation=operation, repeat=repeat)
        return repeat * self._blocks * self._block_bytes / seconds / 1e9

    def read_latency_us(self, times: int) -> float:
        """Median of READs of ``depth`` blocks in microseconds."""
        return float(self._user.call("latency_us", operation="READ", times=times))
