"""The real values of an NVMe namespace, on a simulated lane."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from dpu_agent.config.nvmeof import NvmeNamespaceConfig
from dpu_agent.core.replicas import SharedValues
from dpu_agent.features.nvmeof.exchange import Buffer
from dpu_agent.features.nvmeof.tasks import Promise, Tasks
from dpu_agent.features.nvmeof.values import LaneSession, Values
from dpu_agent.features.nvmeof.wire import NvmeStatusError, Status
from kvlane.capsule import CommandFlags, KeyStatus, Opcode
from kvlane_tools.world.agents.lanes import BLOCK_BYTES, Session, SimulatedLane

T = TypeVar("T")
NAMESPACE = "kv"


class SimulatedTarget:
    """Runs Key Value commands as the target's lane does. It is also their ``LaneSession``."""

    def __init__(self, lane: SimulatedLane, session: Session, shared: SharedValues) -> None:
        self._lane, self._session, self._tasks = lane, session, Tasks()
        config = NvmeNamespaceConfig(id=1, hosts=("any",), persistent=True)
        self._values = Values(NAMESPACE, config)
        self._values.share(shared, self.on_loop)

    async def store(self, key: bytes, value: bytes, options: int) -> None:
        """Store a value, or raise ``NvmeStatusError``."""
        buffer = Buffer(BLOCK_BYTES)
        buffer.view[: len(value)] = value
        await self._run(key, self._values.store, buffer, len(value), options)

    async def retrieve(self, key: bytes) -> bytes | None:
        """Return a key's value, or None."""
        buffer = Buffer(BLOCK_BYTES)
        try:
            length = await self._run(key, self._values.retrieve, buffer, BLOCK_BYTES)
        except NvmeStatusError as error:
            if error.status is Status.KEY_DOES_NOT_EXIST:
                return None
            raise
        return bytes(buffer.view[:length])

    async def delete(self, key: bytes) -> None:
        """Delete a key's value."""
        await self._run(key, self._values.delete)

    async def _run(
        self, key: bytes, method: Callable[..., Coroutine[Any, Any, T]], *arguments: object
    ) -> T:
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        async def session(_values: Values) -> LaneSession:
            return self

        async def command() -> None:
            try:
                result.set_result(await self._values.in_turn(key, session, method, *arguments))
            except NvmeStatusError as error:
                result.set_exception(error)

        self._tasks.ready.append(command())
        self._tasks.run()
        return await result

    def on_loop(self, work: Coroutine[Any, Any, T]) -> Promise[T]:
        """Run work on the agent's loop."""
        promise: Promise[Any] = Promise()

        def hand_over(task: asyncio.Task[T]) -> None:
            if not task.cancelled():
                error: Any = task.exception()
                promise.give(error or task.result(), error)
                asyncio.get_running_loop().call_soon(self._tasks.run)

        asyncio.ensure_future(work).add_done_callback(hand_over)
        return promise

    async def ask(self, opcode: Opcode, keys: list[bytes]) -> bytes:
        """Send an EXIST or DELETE."""
        command = self._lane.exist if opcode is Opcode.EXIST else self._lane.delete
        return bytes(await self.on_loop(command(self._session, keys)))

    async def move(
        self, opcode: Opcode, key: bytes, buffer: Buffer, nbytes: int, flags: int = 0
    ) -> tuple[int, int]:
        """Send a STORE or RETRIEVE."""
        if opcode is Opcode.STORE:
            blocks, persistent = {key: bytes(buffer.view[:nbytes])}, flags & CommandFlags.PERSISTENT
            storing = self._lane.store(self._session, blocks, persistent=bool(persistent))
            return (await self.on_loop(storing))[0], nbytes
        (block,) = await self.on_loop(self._lane.retrieve(self._session, [key]))
        if block is None:
            return KeyStatus.NOT_FOUND, 0
        buffer.view[: len(block)] = block
        return KeyStatus.OK, len(block)
