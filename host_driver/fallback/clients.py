"""The clients with a fallback. A call goes to the agent, and to the pool if the agent is lost."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import replace
from typing import Any, NoReturn, TypeVar, cast

import numpy as np
from numpy.typing import NDArray

from host_driver.config import DriverConfig, require_whole
from host_driver.connection.arguments import Attachment, read_arguments
from host_driver.connection.forking import stays_in_its_process
from host_driver.fallback.config import FallbackConfig, FallbackHealth
from host_driver.fallback.pool import HostPool
from host_driver.fallback.supervisor import Supervisor
from host_driver.fallback.switch import LOSSES, RETURNED, AgentRoute
from host_driver.offload.calls import OffloadCalls
from host_driver.offload.fallback import await_writer, run_on_host
from host_driver.offload.request import OffloadRequest, Steps
from host_driver.operations.buffers import Blocks, Keys
from host_driver.results import OffloadResult, RetrieveResult, StoreResult
from kvlane.control.v1 import control_pb2
from kvlane.errors import ConfigError
from kvlane.namespace import Namespace

T = TypeVar("T")


class FallbackClient:
    """The calls that both clients share."""

    def __init__(self, supervisor: Supervisor) -> None:
        self._supervisor, self._switch = supervisor, supervisor.switch
        self.root_key = supervisor.root_key
        """The parent of every chain; it stays the same through all outages."""

    def alloc(self, nbytes: int) -> NDArray[np.uint8]:
        """Return zeroed memory that stays registered through all outages."""
        require_whole("nbytes", nbytes)
        self.register(memory := np.zeros(max(nbytes, 0), np.uint8))
        return memory

    def register(self, memory: Any) -> None:
        """Register the caller's memory until ``free``."""
        self._switch.require_open()
        self._supervisor.memory.register(memory)

    def health(self) -> FallbackHealth:
        """Return the connection's state and counters."""
        switch = self._switch
        with switch.lock:
            return replace(
                switch.health, uses_agent=bool(switch.route), pool_blocks=len(switch.pool)
            )

    def _needed_route(self) -> AgentRoute:
        self._switch.require_open()
        if (route := self._switch.route) is None:
            raise self._switch.outage()
        return route

    def __reduce__(self) -> NoReturn:
        raise stays_in_its_process()


class SyncFallbackDpu(FallbackClient, OffloadCalls[OffloadResult]):
    """A blocking connection with a fallback; ``Dpu`` describes the calls. Any thread may call."""

    def store(self, keys: Keys, blocks: Blocks, *, persistent: bool = False) -> StoreResult:
        """Store blocks. In an outage, a ``persistent`` block is NOT_PERSISTENT."""
        self._supervisor.memory.require_reachable(blocks, "blocks")
        return self._call(lambda end: end.store(keys, blocks, persistent=persistent))

    def retrieve(self, keys: Keys, into: Blocks, *, offset: int | None = None) -> RetrieveResult:
        """Fetch blocks. In an outage, only the pool's blocks are found."""
        self._supervisor.memory.require_reachable(into, "into")
        return self._call(lambda end: end.retrieve(keys, into, offset=offset))

    def match(self, keys: Keys) -> int:
        """Return the length in keys of the stored prefix."""
        return self._call(lambda end: end.match(keys))

    def match_each(self, chains: Sequence[Keys]) -> NDArray[np.int64]:
        """Run ``match`` for many chains at once."""
        return self._call(lambda end: end.match_each(chains))

    def exist(self, keys: Keys) -> NDArray[np.bool_]:
        """Return for each key whether it is stored."""
        return self._call(lambda end: end.exist(keys))

    def delete(self, keys: Keys) -> NDArray[np.uint8]:
        """Delete blocks. In an outage the keys are ABORTED, and the handover deletes them."""
        return self._call(lambda end: end.delete(keys))

    def offload(self, steps: Steps, sources: Blocks, into: Blocks | None = None) -> OffloadResult:
        """Run a job, in an outage on the host. A job that loses its agent raises."""
        if (route := self._switch.route) is not None:
            return route.blocking.offload(steps, sources, into)
        request = OffloadRequest(steps, sources, into)
        self._switch.begin_host_call()
        run_on_host(request)
        return request.conclude()

    def stats(self) -> control_pb2.GetStatsResponse:
        """Return the agent's counters; an outage raises ``AgentUnreachableError``."""
        return self._needed_route().blocking.stats()

    def free(self, memory: Any) -> None:
        """Deregister memory; no transfer touches it afterwards."""
        self._switch.require_open()
        self._supervisor.memory.free(memory)

    def close(self) -> None:
        """End the connection. During an outage, the pool's blocks and deletions are lost."""
        self._supervisor.close()

    def __enter__(self) -> SyncFallbackDpu:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _call(self, call: Callable[[HostPool], T]) -> T:
        result: Any = RETURNED
        while result is RETURNED:
            if (route := self._switch.route) is not None:
                try:
                    return call(cast("Any", route.blocking))
                except LOSSES as error:
                    self._switch.give_up(route, error)
            result = self._switch.ask_pool(call)
        return cast("T", result)


class FallbackDpu(FallbackClient, OffloadCalls[Coroutine[Any, Any, OffloadResult]]):
    """An asyncio connection with a fallback; ``Dpu`` describes the calls."""

    async def store(self, keys: Keys, blocks: Blocks, *, persistent: bool = False) -> StoreResult:
        """Store blocks. In an outage, a ``persistent`` block is NOT_PERSISTENT."""
        self._supervisor.memory.require_reachable(blocks, "blocks")
        return await self._call(lambda end: end.store(keys, blocks, persistent=persistent))

    async def retrieve(
        self, keys: Keys, into: Blocks, *, offset: int | None = None
    ) -> RetrieveResult:
        """Fetch blocks. In an outage, only the pool's blocks are found."""
        self._supervisor.memory.require_reachable(into, "into")
        return await self._call(lambda end: end.retrieve(keys, into, offset=offset))

    async def match(self, keys: Keys) -> int:
        """Return the length in keys of the stored prefix."""
        return await self._call(lambda end: end.match(keys))

    async def match_each(self, chains: Sequence[Keys]) -> NDArray[np.int64]:
        """Run ``match`` for many chains at once."""
        return await self._call(lambda end: end.match_each(chains))

    async def exist(self, keys: Keys) -> NDArray[np.bool_]:
        """Return for each key whether it is stored."""
        return await self._call(lambda end: end.exist(keys))

    async def delete(self, keys: Keys) -> NDArray[np.uint8]:
        """Delete blocks. In an outage the keys are ABORTED, and the handover deletes them."""
        return await self._call(lambda end: end.delete(keys))

    async def offload(
        self, steps: Steps, sources: Blocks, into: Blocks | None = None
    ) -> OffloadResult:
        """Run a job, in an outage on the host. A job that loses its agent raises."""
        if (route := self._switch.route) is not None:
            return await route.awaited.offload(steps, sources, into)
        request = OffloadRequest(steps, sources, into)
        self._switch.begin_host_call()
        job = asyncio.get_running_loop().run_in_executor(None, run_on_host, request)
        await await_writer(job, request)
        return request.conclude()

    async def stats(self) -> control_pb2.GetStatsResponse:
        """Return the agent's counters; an outage raises ``AgentUnreachableError``."""
        return await self._needed_route().awaited.stats()

    async def free(self, memory: Any) -> None:
        """Deregister memory; no transfer touches it afterwards."""
        self._switch.require_open()
        await asyncio.to_thread(self._supervisor.memory.free, memory)

    async def close(self) -> None:
        """End the connection. During an outage, the pool's blocks and deletions are lost."""
        await asyncio.to_thread(self._supervisor.close)

    async def __aenter__(self) -> FallbackDpu:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _call(self, call: Callable[[HostPool], T]) -> T:
        result: Any = RETURNED
        while result is RETURNED:
            if (route := self._switch.route) is not None:
                try:
                    return await cast("Awaitable[T]", call(cast("Any", route.awaited)))
                except LOSSES as error:
                    self._switch.give_up(route, error)
            result = self._switch.ask_pool(call)
        return cast("T", result)


def connect_sync_with_fallback(
    target: str,
    *,
    namespace: Namespace | None = None,
    salt: bytes = b"",
    config: DriverConfig | None = None,
    fallback: FallbackConfig | None = None,
) -> SyncFallbackDpu:
    """Connect as ``connect_sync`` does, but go on by ``fallback`` while the agent is away."""
    return SyncFallbackDpu(_supervised(read_arguments(target, namespace, salt, config), fallback))


async def connect_with_fallback(
    target: str,
    *,
    namespace: Namespace | None = None,
    salt: bytes = b"",
    config: DriverConfig | None = None,
    fallback: FallbackConfig | None = None,
) -> FallbackDpu:
    """Connect as ``connect`` does, but go on by ``fallback`` while the agent is away."""
    asked = read_arguments(target, namespace, salt, config)
    opening = asyncio.get_running_loop().run_in_executor(None, _supervised, asked, fallback)
    try:
        return FallbackDpu(await asyncio.shield(opening))
    except asyncio.CancelledError:
        opening.add_done_callback(_close_unwanted)
        raise


def _supervised(asked: Attachment, fallback: object) -> Supervisor:
    if not isinstance(fallback, FallbackConfig | None):
        raise ConfigError(f"fallback is {fallback!r}; pass host_driver.FallbackConfig(policy=...)")
    return Supervisor(asked, fallback or FallbackConfig())


def _close_unwanted(opening: asyncio.Future[Supervisor]) -> None:
    if opening.exception() is None:
        threading.Thread(target=opening.result().close, name="kvlane-abandon").start()
