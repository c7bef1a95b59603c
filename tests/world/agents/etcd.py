"""A stand-in for etcd: one linearizable server, which may be away or go back to a snapshot."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from random import Random

from dpu_agent.cluster.transport.etcd import TIMEOUT_S
from kvlane.errors import AgentUnreachableError

SETTINGS_KEY = b"/kvlane/settings"
_LONGEST_WAY_S = 0.003


class SimulatedEtcd:
    """The server. Its attributes are the faults."""

    def __init__(self) -> None:
        self.keys: dict[bytes, tuple[int, bytes]] = {}
        self.revision = 0
        self.unreachable_from: set[str] = set()

    def put(self, key: bytes, value: bytes | None) -> None:
        """Write or delete a key."""
        self.revision += 1
        if value is None:
            self.keys.pop(key, None)
        else:
            self.keys[key] = self.revision, value


class EtcdConnection:
    """The ``Etcd`` of one member. An outage may cost a call, or only its answer."""

    def __init__(self, server: SimulatedEtcd, host: str, rng: Random) -> None:
        self._server, self._host, self._rng = server, host, rng

    async def get(self, key: bytes) -> tuple[int, bytes]:
        """Read a key."""
        return await self._call(lambda: self._server.keys.get(key, (0, b"")))

    async def replace(self, key: bytes, revision: int, value: bytes | None) -> bool:
        """Write or delete a key that still has this revision."""

        def change() -> bool:
            if is_same := self._server.keys.get(key, (0, b""))[0] == revision:
                self._server.put(key, value)
            return is_same

        return await self._call(change)

    async def move(self, key: bytes, revision: int, new_key: bytes, value: bytes) -> bool:
        """Delete one key and write an absent one."""

        def change() -> bool:
            keys = self._server.keys
            if is_same := keys.get(key, (0, b""))[0] == revision and new_key not in keys:
                self._server.put(key, None)
                self._server.put(new_key, value)
            return is_same

        return await self._call(change)

    async def poll(self, _address: str, every_s: float) -> AsyncGenerator[tuple[int, bytes], None]:
        """Yield the settings."""
        while True:
            yield await self.get(SETTINGS_KEY)
            await asyncio.sleep(every_s)

    async def _call[T](self, work: Callable[[], T]) -> T:
        await self._travel()
        result = work()
        await self._travel()
        return result

    async def _travel(self) -> None:
        if self._host in self._server.unreachable_from:
            await asyncio.sleep(TIMEOUT_S)
            raise AgentUnreachableError("no answer in time")
        await asyncio.sleep(self._rng.uniform(0, _LONGEST_WAY_S))
