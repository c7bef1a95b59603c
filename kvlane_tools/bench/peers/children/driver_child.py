"""kvlane's driver with the calls of the peers' clients. It runs in our own environment."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

import host_driver
from host_driver.cluster import ClusterClient
from kvlane.errors import KvlaneError
from kvlane_tools.bench.peers.children.requests_child import Buffers, serve
from kvlane_tools.bench.workload import random_bytes, require_moved


@dataclass(frozen=True, slots=True)
class DriverRequests:
    """A session as a ``RequestClient``."""

    dpu: host_driver.SyncDpu

    def match(self, keys: list[bytes]) -> int:
        """Return the length of the stored prefix."""
        return self.dpu.match(keys)

    def retrieve(self, keys: list[bytes], into: Buffers) -> Sequence[Any]:
        """Return the filled buffers, up to the first block that is missing."""
        statuses = self.dpu.retrieve(keys, into).statuses.tobytes()
        return into[: len(statuses) - len(statuses.lstrip(b"\0"))]

    def store(self, keys: list[bytes], blocks: Buffers) -> None:
        """Store the blocks; raise if one is refused."""
        result = self.dpu.store(keys, blocks)
        if result.statuses.tobytes().strip(b"\0") and not result.ok.all():
            raise KvlaneError(f"a block was not stored: {result}")


class DriverClient:
    """A host. ``serve`` uses all its sessions, and the calls for blocks use the newest."""

    def __init__(self) -> None:
        self._sessions: list[host_driver.SyncDpu] = []

    def connect(self, target: str, **settings: Any) -> str:
        """Open another session with these fields of ``DriverConfig``; return its transport."""
        dpu = host_driver.connect_sync(target, config=host_driver.DriverConfig(**settings))
        self._sessions.append(dpu)
        return dpu.transport

    def allocate(self, blocks: int, block_bytes: int) -> None:
        """Fill registered buffers with random bytes."""
        self._written = random_bytes(blocks * block_bytes).reshape(blocks, block_bytes)
        self._rows = self._sessions[-1].alloc(blocks * block_bytes).reshape(blocks, block_bytes)
        self._rows[:] = self._written

    def put(self, keys: list[str]) -> float:
        """Store the buffers; return the seconds taken."""
        start_s = time.perf_counter()
        require_moved(self._sessions[-1].store([*map(bytes.fromhex, keys)], self._rows).statuses)
        return time.perf_counter() - start_s

    def get(self, keys: list[str]) -> float:
        """Retrieve into the buffers; return the seconds taken."""
        start_s = time.perf_counter()
        require_moved(self._sessions[-1].retrieve([*map(bytes.fromhex, keys)], self._rows).statuses)
        return time.perf_counter() - start_s

    def verify(self, keys: list[str]) -> bool:
        """Retrieve into cleared buffers; return whether each byte is right."""
        self._rows[:] = 0
        self.get(keys)
        return np.array_equal(self._rows, self._written)

    def serve(self, chains: list[list[int]], salt: int, block_bytes: int) -> tuple[float, int]:
        """Run ``requests_child.serve``."""
        return serve([*map(DriverRequests, self._sessions)], chains, salt, block_bytes)

    def figures(self, targets: list[str]) -> list[dict[str, float]]:
        """Return each member's figures of ``kvlane cluster status``."""
        return [dict(ClusterClient(target).view().figures) for target in targets]

    def close(self) -> None:
        """Close all sessions."""
        while self._sessions:
            self._sessions.pop().close()


PEER = DriverClient
