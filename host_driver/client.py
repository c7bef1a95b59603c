"""The asynchronous client: every call is awaited, and many may be in flight at once."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine, Sequence
from functools import cached_property, partial
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.single_job import DELETE, EXIST, MATCH, RETRIEVE, STORE
from host_driver.config import DriverConfig
from host_driver.connection.arguments import read_arguments
from host_driver.connection.client_base import Client
from host_driver.connection.endings import Endings
from host_driver.connection.opening import Opening
from host_driver.connection.short_path import NO_BLOCKS
from host_driver.offload.calls import OffloadCalls
from host_driver.offload.fallback import await_writer
from host_driver.offload.request import Steps
from host_driver.operations.base import Operation
from host_driver.operations.buffers import Blocks, Keys
from host_driver.results import OffloadResult, RetrieveResult, StoreResult
from kvlane.control.v1 import control_pb2
from kvlane.namespace import Namespace

T = TypeVar("T")


class Dpu(Client, OffloadCalls[Coroutine[Any, Any, OffloadResult]]):
    """A connection to an agent, made by ``connect``.

    Calls may overlap and end in any order. Cancelling a call discards only its result: the transfer
    goes on, so do not reuse its buffers until ``free`` or ``close`` has returned. Offload jobs
    differ; see ``offload``.
    """

    @cached_property
    def _local(self) -> threading.local:
        """Holds ``endings``, the ``Endings`` of each thread's event loop."""
        return threading.local()

    async def store(self, keys: Keys, blocks: Blocks, *, persistent: bool = False) -> StoreResult:
        """Publish ``blocks[i]`` under ``keys[i]``; the first writer of a key wins.

        ``blocks`` is a list of buffers (bytes, arrays, CPU tensors), or one array with a row for
        each block. The agent reads registered memory in place; other blocks are copied once.
        ``ConfigError`` names an unusable block. ``TransferError`` and ``DeadlineError`` usually end
        the connection; their ``results`` has each key's last known status.

        ``persistent`` waits until the blocks would survive a crash of the agent; a block that would
        not is NOT_PERSISTENT. A full cache still evicts persistent blocks.
        """
        short = None if persistent else await self._run_short(STORE, keys, blocks)
        return short or await self._run(self._session.store(keys, blocks, persistent=persistent))

    async def retrieve(
        self, keys: Keys, into: Blocks, *, offset: int | None = None
    ) -> RetrieveResult:
        """Fetch the block of ``keys[i]`` into ``into[i]``; buffers and errors as for ``store``.

        A buffer may be longer than its block; the result's ``lengths`` has the blocks' sizes. With
        ``offset``, each buffer is filled with the part that starts at that byte, and a block that
        ends earlier is BAD_LENGTH. Checksums of parts are not verified.
        """
        short = await self._run_short(RETRIEVE, keys, into) if offset is None else None
        return short or await self._run(self._session.retrieve(keys, into, offset))

    async def match(self, keys: Keys) -> int:
        """Length in keys of the longest prefix of ``keys`` that is stored."""
        short = await self._run_short(MATCH, keys)
        return await self._run(self._session.match(keys)) if short is None else short

    async def match_each(self, chains: Sequence[Keys]) -> NDArray[np.int64]:
        """Run ``match`` for many chains at once."""
        return await self._run(self._session.match_each(chains))

    async def exist(self, keys: Keys) -> NDArray[np.bool_]:
        """For each key, whether it is stored now; this pins nothing."""
        short = await self._run_short(EXIST, keys)
        return await self._run(self._session.exist(keys)) if short is None else short

    async def delete(self, keys: Keys) -> NDArray[np.uint8]:
        """Delete blocks, and return each key's ``KeyStatus``."""
        short = await self._run_short(DELETE, keys)
        return await self._run(self._session.delete(keys)) if short is None else short

    async def offload(
        self, steps: Steps, sources: Blocks, into: Blocks | None = None
    ) -> OffloadResult:
        """Run ``steps`` over ``sources[i]``, and write the output to ``into[i]``.

        Buffers and errors are as for ``store``, but a buffer may be empty. Without ``into``, the
        call allocates the outputs. A thread of the host runs what the agent cannot. A wrong tag
        raises ``AuthenticationError``; any other failure of a buffer is only a status.

        A cancelled call first waits for the work that has begun, so it writes nothing afterwards.
        """
        jobs, operation = self._session.jobs, self._session.offload(steps, sources, into)
        request, ended = operation.request, self._end_of(operation)
        self._session.start(operation)
        await await_writer(ended, request)
        if request.needs_host:
            await await_writer(jobs.fallback.start(request), request)
        return jobs.conclude(request)

    def free(self, memory: Any) -> asyncio.Future[None]:
        """Deregister memory of ``alloc`` or ``register``. Once the result is awaited, no transfer
        touches the memory."""
        self._session.require_open()
        region = self._session.memory.forget(memory)
        loop = asyncio.get_running_loop()
        return loop.run_in_executor(self._session.executor, self._session.memory.release, region)

    async def stats(self) -> control_pb2.GetStatsResponse:
        """The agent's counters and gauges."""
        self._session.require_open()
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._session.executor, self._session.stats)

    async def close(self) -> None:
        """End the session; calls in flight fail. Closing again does nothing."""
        await asyncio.get_running_loop().run_in_executor(None, self._session.close)

    async def __aenter__(self) -> Dpu:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _run_short(self, opcode: int, keys: Keys, blocks: Blocks = NO_BLOCKS) -> Any:
        operation = self._short_path.operation(opcode, keys, blocks)
        if operation is None:
            return None
        ended = self._end_of(operation)
        self._session.poller.submit(operation)
        await ended
        return self._short_path.result_of(operation)

    async def _run(self, operation: Operation[T]) -> T:
        ended = self._end_of(operation)
        self._session.start(operation)
        await ended
        operation.raise_error()
        return operation.result()

    def _end_of(self, operation: Operation[Any]) -> asyncio.Future[None]:
        loop = asyncio.get_running_loop()
        endings = getattr(self._local, "endings", None)
        if endings is None or endings.loop is not loop:
            endings = self._local.endings = Endings(loop)
        ended: asyncio.Future[None] = loop.create_future()
        operation.when_ended(partial(endings.tell, ended))
        return ended


async def connect(
    target: str,
    *,
    namespace: Namespace | None = None,
    salt: bytes = b"",
    config: DriverConfig | None = None,
) -> Dpu:
    """Connect to the agent at ``target``: ``host:port``, or ``emulated:`` for a private one.

    ``a:50057,b:50057`` names several members of a cluster; the first that answers is used.
    ``emulated:?capacity=1GiB&store.policy=lru`` gives settings to the private agent, which ends
    with the connection. ``namespace`` describes the blocks' bytes and ``salt`` is the tenant's
    secret; both go into ``root_key``. ``config`` has the driver's settings.

    Raises ``ConfigError``, ``AgentUnreachableError``, ``NamespaceMismatchError``, ``DrainingError``
    or ``CapacityError``.

    A NIC disconnects a peer that does not acknowledge for some seconds (3.6 s or more when
    emulated). If either process pauses for longer, calls in flight raise ``TransferError``,
    regardless of ``operation_timeout_ms``.
    """
    asked = read_arguments(target, namespace, salt, config)
    loop = asyncio.get_running_loop()
    opening = Opening(asked.target, asked.namespace, asked.config)
    try:
        return Dpu(await loop.run_in_executor(None, opening.run), asked.root)
    except asyncio.CancelledError:
        opening.abandon()
        raise
