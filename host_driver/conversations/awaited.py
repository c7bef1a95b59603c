"""A conversation whose calls are awaited."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from typing import Any

from host_driver.command_queue.interrupts import deferring
from host_driver.connection.endings import outlast
from host_driver.conversations.conversation import ConversationRows, SyncConversation


class Conversation:
    """Made by ``Dpu.conversation``, with the calls of ``SyncConversation``.

    The calls run in a thread, one at a time and in their order. A call that is cancelled while it
    waits never runs. One that has begun goes on, and ends before the next; if it has a buffer of
    the caller's, the cancellation waits for that.
    """

    def __init__(self, blocking: SyncConversation) -> None:
        self._blocking = blocking
        self.name, self.block_tokens = blocking.name, blocking.block_tokens
        self._turn = asyncio.Lock()

    @property
    def version(self) -> int:
        """The version on which this writer stands; 0 before the first commit."""
        return self._blocking.version

    @property
    def length(self) -> int:
        """The position of the next token, with the uncommitted appends."""
        return self._blocking.length

    async def append(self, tokens: Any, rows: Any) -> None:
        """Add tokens, each with its row."""
        await self._in_turn(partial(self._blocking.append, tokens, rows), has_buffers=True)

    async def commit(self) -> int:
        """Make the appends a version, and return its number."""
        return await self._in_turn(self._blocking.commit)

    async def read(self, version: int | None = None, *, into: Any = None) -> ConversationRows:
        """Return a version, as far as its blocks are left."""
        read = partial(self._blocking.read, version, into=into)
        return await self._in_turn(read, has_buffers=into is not None)

    async def versions(self) -> dict[int, int]:
        """Return the length of each kept version, by its number."""
        return await self._in_turn(self._blocking.versions)

    async def revert(self, version: int) -> int:
        """Commit a kept version's content as the next version."""
        return await self._in_turn(self._blocking.revert, version)

    async def rewind(self, length: int) -> None:
        """Go on behind the first ``length`` committed tokens."""
        await self._in_turn(self._blocking.rewind, length)

    async def fork(self, name: str, version: int | None = None) -> Conversation:
        """Return a new conversation with a committed version."""
        return Conversation(await self._in_turn(self._blocking.fork, name, version))

    async def hold(self, ttl_s: float) -> None:
        """Keep the conversation from eviction and expiry; 0 ends the hold."""
        await self._in_turn(self._blocking.hold, ttl_s)

    async def prefetch(self) -> None:
        """Promote the newest version's blocks."""
        await self._in_turn(self._blocking.prefetch)

    async def drop(self) -> None:
        """Remove the conversation, and free the blocks that nothing else needs."""
        await self._in_turn(self._blocking.drop)

    async def _in_turn[T](
        self, call: Callable[..., T], *arguments: Any, has_buffers: bool = False
    ) -> T:
        """Run a call after all earlier ones. The turn ends with its thread, not with its caller."""
        work = partial(call, *arguments)
        started: list[asyncio.Future[T]] = []
        await self._turn.acquire()
        try:
            deferring(lambda: started.append(self._start(work)))
            return await asyncio.shield(started[0])
        except BaseException as error:
            if not started:
                self._turn.release()
            elif has_buffers:
                await outlast(started[0], error)
            raise

    def _start[T](self, work: Callable[[], T]) -> asyncio.Future[T]:
        running = asyncio.get_running_loop().run_in_executor(None, copy_context().run, work)
        running.add_done_callback(self._end_turn)
        return running

    def _end_turn(self, ended: asyncio.Future[Any]) -> None:
        self._turn.release()
        if not ended.cancelled():
            ended.exception()  # asyncio would log the error of a call whose caller has gone
