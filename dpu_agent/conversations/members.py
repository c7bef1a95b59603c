"""The other members, as the keeper of conversations needs them. An agent alone has none."""

# The methods have the arguments that a cluster needs.
# ruff: noqa: ARG002

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass
from weakref import WeakValueDictionary

from kvlane.capsule import KeyArray
from kvlane.cluster.v1.conversation_calls_pb2 import ConversationAnswer, ConversationCall
from kvlane.control.v1.conversations_pb2 import Conversation, ConversationRecord
from kvlane.errors import ConversationUnavailableError

IsFresh = Callable[[ConversationRecord], bool]
"""Says whether a check covers a record. Another side may have arrived since it ran."""
_IF_LOST = "if it is gone for good, `kvlane status` prints the `kvlane cluster forget` to run"


@dataclass(frozen=True, slots=True)
class Whereabouts:
    """The members' answers for a conversation that is not here."""

    is_elsewhere: bool = False
    unheard: Sequence[str] = ()
    """The members that may have it, and are away or have not answered."""


def out_of_reach(name: str, unheard: Sequence[str]) -> ConversationUnavailableError:
    """Return the error for a conversation that only silent members can have."""
    return ConversationUnavailableError(
        f"conversation {name!r} may be with {', '.join(unheard[:3])}, which does not answer; "
        f"start that node; {_IF_LOST}"
    )


def unconfirmed_drop(unheard: Sequence[str]) -> ConversationUnavailableError:
    """Return the error for a drop that has reached only the members that answer."""
    return ConversationUnavailableError(
        f"{unheard[0]} does not answer, and may have a conversation of this name too, so the drop "
        f"is applied but not confirmed; start that node, and call again; {_IF_LOST}"
    )


class Members:
    """A conversation is with one member at a time, which makes all its changes in turn."""

    def __init__(self) -> None:
        self.address = ""
        self.turns: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()
        """The lock of each conversation that a call is using or waiting for."""

    def turn(self, conversation: bytes) -> asyncio.Lock:
        """Return a conversation's lock."""
        return self.turns.setdefault(conversation, asyncio.Lock())

    @asynccontextmanager
    async def alone_with(self, conversation: bytes, *, takes: bool) -> AsyncIterator[Whereabouts]:
        """Lock a conversation, so that no member creates it. With ``takes``, bring it here."""
        async with self.turn(conversation):
            yield Whereabouts()

    async def forward(self, call: ConversationCall) -> tuple[ConversationAnswer | None, list[str]]:
        """Return the answer of the member that has a conversation, or else the unheard members."""
        return None, []

    async def find(self, call: ConversationCall) -> tuple[list[Conversation], list[str]]:
        """Return the pages of all other members, and the unheard ones."""
        return [], []

    async def record_elsewhere(self, conversation: bytes) -> ConversationRecord | None:
        """Return the record of a conversation that another member has."""
        return None

    async def fetch(self, keys: KeyArray, namespace: str) -> list[bytes]:
        """Copy the absent blocks from their holders; return the missing ones that may exist."""
        return []

    def unreplaced(self, keys: KeyArray) -> AbstractAsyncContextManager[None]:
        """Keep newer writes of other members from replacing these blocks, which hides them."""
        return nullcontext()

    def committing(
        self, record: ConversationRecord, stamp: bytes
    ) -> AbstractAsyncContextManager[list[bytes]]:
        """Make the version that is saved inside the newest in the cluster, or raise.

        The conversation is locked. Its saved record must have the ``heads`` that this yields.
        """
        return nullcontext([])

    def has_heads(self) -> bool:
        """Return whether etcd names the newest versions. Without it, any side takes a hold."""
        return False

    async def require_fresh(self, conversation: bytes) -> IsFresh:
        """Raise if the conversation is here, and this may be an old side."""
        return lambda _record: True

    async def is_uncommitted(self, conversation: bytes) -> bool:
        """Return whether it is sure that even the unheard members have no commit of it."""
        return False

    async def require_known(self, record: ConversationRecord) -> None:
        """Raise while absent members could confirm a conversation's drop without this one."""

    def require_clock(self) -> None:
        """Raise while an earlier deletion could outrank the stamps of a commit or a hold."""

    def stamp(self, keys: KeyArray) -> None:
        """Count the blocks of a commit as written now, so that no earlier DELETE ends them."""

    def may_run(self, addresses: Sequence[str]) -> list[int]:
        """Return the identities of those members that are not known to have stopped."""
        return []

    def may_expire(self) -> bool:
        """Return False while the conversations here may be outdated."""
        return True

    async def copy(self, record: ConversationRecord) -> bool:
        """Bring the copies of a locked conversation up to date; return whether it has enough."""
        return True

    async def replace_copy(self, conversation: bytes) -> bool:
        """Have a conversation's member give another one a copy; return whether it has tried."""
        return True

    def note_use(self, conversation: bytes) -> None:
        """Have the copies learn soon that a conversation is in use. Any thread may call."""

    async def drop_everywhere(self, record: ConversationRecord) -> list[str]:
        """End a locked conversation on all members; return the silent ones that may commit."""
        return []

    async def release(self, keys: Sequence[bytes], removed: Sequence[ConversationRecord]) -> None:
        """Tell others of collected blocks, and etcd of removed conversations."""
