"""The blocking client that reaches conversations by tenant and name, without a session."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

from host_driver.config import require_whole
from host_driver.control import ControlClient
from kvlane.base.settings.config import parse_endpoint
from kvlane.control.conversations import require_name, ttl_ms_of
from kvlane.control.v1 import conversations_pb2 as messages
from kvlane.control.v1.conversations_pb2 import Conversation
from kvlane.errors import ConfigError

_TIMEOUT_MS = 60_000


class FoundConversations(NamedTuple):
    """The answer of ``ConversationClient.find``."""

    conversations: list[Conversation]
    unheard: Sequence[str]
    """The members that have not answered, whose conversations are missing."""


class ConversationClient:
    """Reaches conversations of any layout, such as an engine's. Each call connects anew.

    A name stands for the conversation of that name in each of the tenant's namespaces, as an engine
    has one for each rank. Without a ``tenant``, only one tenant may have the name. A change returns
    the facts of these conversations, or raises ``ConversationNotFoundError``.
    """

    def __init__(
        self,
        target: str,
        *,
        tenant: str = "",
        timeout_ms: int = _TIMEOUT_MS,
        tls_directory: str | Path = "",
    ) -> None:
        parse_endpoint(target)
        if tenant != "":
            require_name(tenant, "the tenant")
        self._tenant, self._reach = tenant, (target, timeout_ms, tls_directory)

    def find(self, name: str | None = None) -> FoundConversations:
        """Return the conversations that the caller may read; those of a name have their blocks."""
        named = (
            messages.ConversationName(tenant=self._tenant) if name is None else self._named(name)
        )
        request, found, unheard = messages.FindConversationsRequest(conversation=named), [], set()
        with closing(ControlClient(*self._reach)) as control:
            while True:
                page = control.conversations("FindConversations", request)
                found += page.conversations
                unheard.update(page.unheard)
                if not page.next:
                    found.sort(key=lambda each: (each.name, each.namespace))
                    return FoundConversations(found, sorted(unheard))
                request.after = page.next

    def hold(self, name: str, ttl_s: float) -> list[Conversation]:
        """Keep a conversation from eviction and expiry for ``ttl_s`` from now; 0 ends the hold."""
        return self._change(name, hold=messages.ConversationHold(ttl_ms=ttl_ms_of(ttl_s)))

    def prefetch(self, name: str) -> list[Conversation]:
        """Promote the newest version's blocks."""
        return self._change(name, prefetch=True)

    def fork(self, name: str, new_name: str, version: int | None = None) -> list[Conversation]:
        """Make a new conversation from a version, by default the newest."""
        return self._change(name, fork=fork_message(new_name, version))

    def drop(self, name: str) -> list[Conversation]:
        """Remove a conversation, and free the blocks that nothing else needs."""
        return self._change(name, drop=True)

    def _named(self, name: str) -> messages.ConversationName:
        require_name(name)
        return messages.ConversationName(name=name, tenant=self._tenant)

    def _change(self, name: str, **change: Any) -> list[Conversation]:
        request = messages.ChangeConversationRequest(conversation=self._named(name), **change)
        with closing(ControlClient(*self._reach)) as control:
            return list(control.conversations("ChangeConversation", request).conversations)


def fork_message(name: str, version: int | None) -> messages.ConversationFork:
    """Check the arguments of a fork."""
    require_name(name)
    return messages.ConversationFork(name=name, version=version_number(version))


def version_number(version: int | None) -> int:
    """Check a version, and return its number; 0 stands for the newest."""
    return 0 if version is None else whole_number("version", version, 1, (1 << 64) - 1)


def whole_number(name: str, value: int, least: int, most: int = (1 << 32) - 1) -> int:
    """Return an argument as an integer, or raise ``ConfigError``."""
    require_whole(name, value)
    if not least <= value <= most:
        raise ConfigError(f"{name} is {value}; pass {least} to {most}")
    return int(value)
