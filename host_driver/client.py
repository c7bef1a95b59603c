"""The asynchronous client: every call is awaited, and many may be in flight at once."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Sequence
from functools import cached_property, partial
from typing import Any, Self, Unpack, cast

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.interrupts import defers_signals
from host_driver.config import DriverConfig
from host_driver.connection.arguments import read_arguments
from host_driver.connection.client_base import Client, short_opcode
from host_driver.connection.endings import Endings, outlast
from host_driver.connection.opening import Opening
from host_driver.connection.session import Session
from host_driver.connection.switch import RETURNED
from host_driver.conversations.awaited import Conversation
from host_driver.conversations.conversation import ConversationOptions, SyncConversation
from host_driver.offload.calls import OffloadCalls
from host_driver.offload.fallback import await_writer, run_on_host
from host_driver.offload.request import OffloadRequest, Steps, applied_result, applied_targets
from host_driver.operations.base import Operation
from host_driver.operations.buffers import Blocks, Keys, Positions
from host_driver.results import OffloadResult, RetrieveResult, StoreResult
from kvlane.codecs.steps import Step
from kvlane.control.v1 import control_pb2
from kvlane.namespace import Namespace


class Dpu(Client, OffloadCalls[Coroutine[Any, Any, OffloadResult]]):
    """A connection to an agent, made by ``connect``.

    Calls may overlap and end in any order. A call that has ended touches no buffer of the caller's.
    So a cancelled one first waits for its sent commands on registered memory, at most until its
    deadline. Sent commands take effect, but never after a later ``delete`` of their keys.
    """

    _open_calls = 0
    _has_overlapped = False
    """True if the last short call began beside another call."""

    @cached_property
    def _local(self) -> threading.local:
        """Holds ``endings``, the ``Endings`` of each thread's event loop."""
        return threading.local()

    async def store(
        self, keys: Keys, blocks: Blocks, *, persistent: bool = False, positions: Positions = None
    ) -> StoreResult:
        """Publish ``blocks[i]`` under ``keys[i]``; the first writer of a key wins.

        ``blocks`` is a list of buffers (bytes, arrays, CPU tensors), or one array with a row for
        each block. Blocks are read in place if registered or sent by TCP, and else copied once.
        ``ConfigError`` names an unusable block. ``TransferError`` and ``DeadlineError`` usually end
        the connection; their ``results`` has each key's last known status.

        ``persistent`` waits until the blocks would survive a crash of the agent; a block that would
        not is NOT_PERSISTENT.

        ``positions`` has the position of each block's first token. The steps ``fast`` and
        ``strong`` keep a block without one as it is.
        """
        return await self._call(
            Session.store, keys, blocks, persistent=persistent, positions=positions
        )

    async def retrieve(
        self, keys: Keys, into: Blocks, *, offset: int | None = None
    ) -> RetrieveResult:
        """Fetch the block of ``keys[i]`` into ``into[i]``; buffers and errors as for ``store``.

        A buffer may be longer than its block; the result's ``lengths`` has the blocks' sizes. With
        ``offset``, each buffer is filled with the part that starts at that byte, and a block that
        ends earlier is BAD_LENGTH. Checksums of parts are not verified.
        """
        return await self._call(Session.retrieve, keys, into, offset=offset)

    async def get(self, key: bytes) -> bytes | None:
        """Return a block's bytes, or None if it is not stored. ``retrieve`` is faster.

        A block that is stored and does not come raises ``TransferError``.
        """
        read = self._whole_block()
        while read.is_open:
            read.take(await self.retrieve([key], read.buffer))
        return read.block

    async def match(self, keys: Keys) -> int:
        """Length in keys of the longest prefix of ``keys`` that is stored."""
        return await self._call(Session.match, keys)

    async def match_each(self, chains: Sequence[Keys]) -> NDArray[np.int64]:
        """Run ``match`` for many chains at once."""
        return await self._call(Session.match_each, chains)

    async def exist(self, keys: Keys) -> NDArray[np.bool_]:
        """For each key, whether it is stored now; this pins nothing."""
        return await self._call(Session.exist, keys)

    async def delete(self, keys: Keys) -> NDArray[np.uint8]:
        """Delete blocks, and return each key's ``KeyStatus``.

        No earlier ``store`` of this process brings a key back, even if it has timed out.
        ``ABORTED`` means not confirmed. If that lasts, ``kvlane status`` names cause and remedy.
        """
        return await self._call(Session.delete, keys)

    async def conversation(self, name: str, **options: Unpack[ConversationOptions]) -> Conversation:
        """Open a conversation, or begin one, which exists from its first commit or hold.

        The name belongs to this namespace and salt. ``ConversationOptions`` has the options.
        """
        opening = partial(SyncConversation, self._switch, self.root_key, name, **options)
        return Conversation(await asyncio.to_thread(opening))

    async def offload(
        self, steps: Steps, sources: Blocks, into: Blocks | None = None
    ) -> OffloadResult:
        """Run ``steps`` over ``sources[i]``, and write the output to ``into[i]``.

        Buffers and errors are as for ``store``, but a buffer may be empty. Without ``into``, the
        call allocates the outputs. A thread of the host runs what the agent cannot, and ciphers
        that cost less than the copies for the agent. A wrong tag raises ``AuthenticationError``;
        any other failure of a buffer is only a status.
        """
        if (session := self._switch.session) is None:
            request = OffloadRequest(steps, sources, into)
            self._switch.begin_host_call()
            in_thread = asyncio.get_running_loop().run_in_executor
            await await_writer(partial(in_thread, None, run_on_host, request), request)
            return request.conclude()
        session.require_open()
        request = session.jobs.request(steps, sources, into)
        if not request.needs_host:
            await self._run(session, session.start, session.offload(request))
        if request.needs_host:
            await await_writer(partial(session.jobs.fallback.start, request), request)
        return session.jobs.conclude(request)

    async def apply(self, step: Step, keys: Keys, into: Blocks | None = None) -> OffloadResult:
        """Run a custom step over the block of ``keys[i]`` at the agent, into ``into[i]``.

        Only the outputs travel. A block that is missing or fails the step gets a status.
        """
        targets = applied_targets(step, keys, into)
        return applied_result(await self._call(Session.apply, step, keys, targets), targets)

    @defers_signals
    def free(self, memory: Any) -> asyncio.Future[None]:
        """Deregister memory of ``alloc`` or ``register``. Once the result is awaited, no transfer
        touches the memory."""
        self._switch.require_open()
        regions = self._switch.memory
        return self._in_thread(partial(regions.release, regions.forget(memory)))

    async def stats(self) -> control_pb2.GetStatsResponse:
        """The agent's counters and gauges."""
        return await self._in_thread(self._switch.needed_session().stats)

    async def report_saved_tokens(self, tokens: int) -> None:
        """Add to the agent's saved tokens, if its blocks do not tell them, as when padded."""
        session = self._switch.needed_session()
        await self._in_thread(lambda: session.report_saved_tokens(tokens))

    async def close(self) -> None:
        """End the session; calls in flight fail. Closing again does nothing."""
        await asyncio.get_running_loop().run_in_executor(None, self._switch.end, True)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _call[T](
        self, call: Callable[..., Operation[T]], *arguments: Any, **options: Any
    ) -> T:
        """Make a call of ``Session``; if that loses the agent, the pool answers."""
        switch, opcode, result = self._switch, short_opcode(call, options), RETURNED
        given = (*arguments, options["offset"]) if "offset" in options else arguments
        while result is RETURNED:
            if (session := switch.session) is not None:
                try:
                    self._open_calls += 1
                    result = await self._call_short(session, opcode, given) if opcode else None
                    if result is None:
                        operation = call(session, *arguments, **options)
                        await self._run(session, session.start, operation)
                        result = operation.outcome()
                    break
                except switch.losses as error:
                    switch.give_up(session, error)
                finally:
                    self._open_calls -= 1
            result = switch.ask_pool(call, *arguments, **options)
        return cast("T", result)

    async def _call_short(self, session: Session, opcode: int, arguments: tuple[Any, ...]) -> Any:
        """Return the result of a call on the short path, or None if it needs the general one."""
        path = session.short_path
        had_overlapped, self._has_overlapped = self._has_overlapped, self._open_calls > 1
        # Direct calls run one after the other, so they suit only a program that awaits each.
        if not (had_overlapped or self._has_overlapped) and path.attempts.is_due():
            result = await path.attempt(partial(self._run, session, None), opcode, *arguments)
            if result is not None:
                return result
        if (operation := path.operation(opcode, *arguments)) is None:
            return None
        await self._run(session, session.poller.submit, operation)
        return path.result_of(operation)

    async def _run(
        self,
        session: Session,
        start: Callable[[Operation[Any]], None] | None,
        operation: Operation[Any],
    ) -> None:
        """Start an operation, unless it runs already. Await its end, or after an exception its last
        use of buffers."""
        ended = self._end_of(operation)
        try:
            try:
                if start is not None:
                    start(operation)
                await ended
            except asyncio.CancelledError as error:
                released = ended.get_loop().create_future()
                # Not the shared ``Endings``, which a signal's handler may have interrupted.
                tell = partial(Endings(ended.get_loop()).tell, released)
                if session.poller.cancel(operation, tell):
                    await outlast(released, error)
                raise
        except asyncio.CancelledError:
            raise
        except BaseException:  # a signal's handler has raised, or the coroutine is being closed
            try:
                session.poller.cancel_and_wait(operation)
            finally:
                session.poller.cancel_and_wait(operation)  # a second handler may have raised first
            raise

    @defers_signals
    def _in_thread[T](self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Make a control call in the session's threads, which the loop's work cannot occupy."""
        loop, session = asyncio.get_running_loop(), self._switch.session
        try:
            return loop.run_in_executor(session.executor if session else None, function)
        except RuntimeError:  # the session has closed meanwhile
            return loop.run_in_executor(None, function)

    def _end_of(self, operation: Operation[Any]) -> asyncio.Future[None]:
        loop = asyncio.get_running_loop()
        endings = getattr(self._local, "endings", None)
        if endings is None or endings.loop is not loop:
            endings = self._local.endings = Endings(loop)
        ended: asyncio.Future[None] = loop.create_future()
        operation.when_ended(partial(endings.tell, ended))
        if operation.ended:
            endings.tell(ended)
        return ended


async def connect(
    target: str | Sequence[str],
    *,
    namespace: Namespace | None = None,
    salt: bytes = b"",
    config: DriverConfig | None = None,
) -> Dpu:
    """Connect to one agent; ``host_driver.connect`` describes the arguments and errors."""
    asked = read_arguments(target, namespace, salt, config)
    loop = asyncio.get_running_loop()
    opening = Opening(asked.target, asked.namespace, asked.config)
    try:
        return Dpu(await loop.run_in_executor(None, opening.run), asked.root)
    except asyncio.CancelledError:
        opening.abandon()
        raise
