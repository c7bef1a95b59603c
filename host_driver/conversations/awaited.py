"""A conversation whose calls are awaited."""

from __future__ import annotations

from asyncio import to_thread
from typing import Any

from host_driver.conversations.conversation import ConversationRows, SyncConversation


class Conversation:
    """Made by ``Dpu.conversation``, with the calls of ``SyncConversation``.

    Each call runs in a thread. Cancelling discards only its result: it still ends before the next.
    """

    def __init__(self, blocking: SyncConversation) -> None:
        self._blocking = blocking
        self.name, self.block_tokens = blocking.name, blocking.block_tokens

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
        await to_thread(self._blocking.append, tokens, rows)

    async def commit(self) -> int:
        """Make the appends a version, and return its number."""
        return await to_thread(self._blocking.commit)

    async def read(self, version: int | None = None, *, into: Any = None) -> ConversationRows:
        """Return a version, as far as its blocks are left."""
        return await to_thread(self._blocking.read, version, into=into)

    async def versions(self) -> dict[int, int]:
        """Return the length of each kept version, by its number."""
        return await to_thread(self._blocking.versions)

    async def revert(self, version: int) -> int:
        """Commit a kept version's content as the next version."""
        return await to_thread(self._blocking.revert, version)

    async def rewind(self, length: int) -> None:
        """Go on behind the first ``length`` committed tokens."""
        await to_thread(self._blocking.rewind, length)

    async def fork(self, name: str, version: int | None = None) -> Conversation:
        """Return a new conversation with a committed version."""
        return Conversation(await to_thread(self._blocking.fork, name, version))

    async def hold(self, ttl_s: float) -> None:
        """Keep the conversation from eviction and expiry; 0 ends the hold."""
        await to_thread(self._blocking.hold, ttl_s)

    async def prefetch(self) -> None:
        """Promote the newest version's blocks."""
        await to_thread(self._blocking.prefetch)

    async def drop(self) -> None:
        """Remove the conversation, and free the blocks that nothing else needs."""
        await to_thread(self._blocking.drop)
