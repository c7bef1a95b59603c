"""kvlane's driver with the calls of the peers' clients. It runs in our own environment."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

import host_driver
from host_driver.cluster import ClusterClient
from kvlane.errors import KvlaneError
from tests.studies.peers.children.workloads import Workloads


@dataclass(frozen=True, slots=True)
class DriverRequests:
    """A session as a ``RequestClient``."""

    dpu: host_driver.SyncDpu

    def match(self, keys: list[bytes]) -> int:
        """Return the length of the stored prefix."""
        return self.dpu.match(keys)

    def retrieve(self, keys: list[bytes], into: Sequence[Any]) -> Sequence[Any]:
        """Return the filled buffers, up to the first block that is missing."""
        statuses = self.dpu.retrieve(keys, into).statuses.tobytes()
        return into[: len(statuses) - len(statuses.lstrip(b"\0"))]

    def store(self, keys: list[bytes], blocks: Sequence[Any]) -> None:
        """Store the blocks; raise if one is refused."""
        result = self.dpu.store(keys, blocks)
        if result.statuses.tobytes().strip(b"\0") and not result.ok.all():
            raise KvlaneError(f"a block was not stored: {result}")


class DriverClient(Workloads):
    """A host. ``serve`` uses all its sessions, and the calls for blocks use the newest."""

    def __init__(self) -> None:
        self._sessions: list[host_driver.SyncDpu] = []

    def connect(self, target: str, **settings: Any) -> str:
        """Open another session with these fields of ``DriverConfig``; return its transport."""
        dpu = host_driver.connect_sync(target, config=host_driver.DriverConfig(**settings))
        self._sessions.append(dpu)
        self._request_clients = [*map(DriverRequests, self._sessions)]
        self._block_client = self._request_clients[-1]
        return dpu.transport

    def figures(self, targets: list[str]) -> list[dict[str, float]]:
        """Return each member's figures of ``kvlane cluster status``."""
        return [dict(ClusterClient(target).view().figures) for target in targets]

    def close(self) -> None:
        """Close all sessions."""
        while self._sessions:
            self._sessions.pop().close()

    def _buffers(self, rows: NDArray[np.uint8]) -> Any:
        return rows


PEER = DriverClient
