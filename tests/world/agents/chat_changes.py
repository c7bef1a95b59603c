"""The hosts' holds, forks and reverts of conversations, and the claims on them."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

from kvlane.control.v1 import conversations_pb2 as messages
from kvlane.errors import KvlaneError
from tests.world.agents.agent import SimulatedAgent
from tests.world.agents.chats import Chat, Chats
from tests.world.agents.history import Call
from tests.world.agents.hosts import Hosts

_LEASES = "first", "second"
_HOLDS_MS = 10 * 86_400_000, 20 * 86_400_000
"""They outlast the jumps of the clocks."""


class _Hold(NamedTuple):
    chat: Chat
    lease: str
    token: int
    """The newest one at the time."""
    call: Call


class _Fork(NamedTuple):
    source: Chat
    chat: Chat
    tokens: list[int]


class ChatChanges:
    """Leases use their names again, and each fork has one of its own."""

    def __init__(self, hosts: Hosts, chats: Chats) -> None:
        self._hosts, self._chats = hosts, chats
        self._numbers = itertools.count()
        self._holds: list[_Hold] = []
        self._releases: dict[tuple[Chat, str], list[Call]] = defaultdict(list)
        self._forks: list[_Fork] = []

    async def hold(self, agent: SimulatedAgent, chat: Chat) -> None:
        """Begin or renew a lease, without a commit."""
        rng, call = self._hosts.rng, Call(self._hosts.now)
        lease, ttl_ms = rng.choice(_LEASES), rng.choice(_HOLDS_MS)
        for facts in await self._change(agent, chat, hold={"lease": lease, "ttl_ms": ttl_ms}):
            if tokens := [each.commit_id for each in facts.versions if each.commit_id]:
                self._holds.append(_Hold(chat, lease, tokens[-1], call))

    async def release(self, agent: SimulatedAgent) -> None:
        """End a lease. A release that fails may take effect at any later time."""
        if self._holds:
            chat, lease, *_ = self._hosts.rng.choice(self._holds)
            self._releases[chat, lease].append(call := Call(self._hosts.now))
            if await self._change(agent, chat, hold={"lease": lease}):
                call.end = self._hosts.now

    async def fork(self, agent: SimulatedAgent, source: Chat) -> None:
        """Fork the version that a read gives."""
        tokens, answer = await self._chats.read(agent, source)
        chat = source._replace(name=f"branch-{next(self._numbers)}")
        for version in answer.conversation.versions[-1:]:
            fork = {"name": chat.name, "version": version.number, "stamp": version.stamp}
            if await self._change(agent, source, fork=fork):
                self._forks.append(_Fork(source, chat, tokens))

    async def revert(self, agent: SimulatedAgent, chat: Chat) -> None:
        """Commit the newest version once more, so that all its tokens are still owed."""
        _, answer = await self._chats.read(agent, chat)
        for version in answer.conversation.versions[-1:]:
            self._chats.histories[chat].reverts += 1
            revert = {"version": version.number, "base": version.stamp}
            await self._change(agent, chat, revert=revert)

    async def check(self, agent: SimulatedAgent) -> None:
        """Complain of each acknowledged hold or fork that a sound cluster lacks."""
        hosts, chats = self._hosts, self._chats
        for chat, lease, token, call in self._holds:
            if not all(release.precedes(call) for release in self._releases[chat, lease]):
                continue
            lacks_keys = chat in chats.void and not chat.idle_s  # a hold does prevent an expiry
            if lacks_keys or token not in chats.histories[chat].owed(hosts.now):
                continue
            held = [tokens for facts, tokens in chats.sides_of(chat) if lease in facts.leases]
            if not any(token in tokens for tokens in held):
                hosts.complain("an acknowledged hold is lost", f"{lease} of {chat.name}")
        for source, chat, tokens in self._forks:
            if source not in chats.void and (await chats.read(agent, chat))[0] != tokens:
                hosts.complain("an acknowledged fork is lost", f"{chat.name} had {tokens}")

    async def _change(
        self, agent: SimulatedAgent, chat: Chat, **change: Any
    ) -> Sequence[messages.Conversation]:
        """Return the changed conversation, or none if the call fails."""
        request = messages.ChangeConversationRequest(conversation=chat.named, **change)
        try:
            answer = await self._hosts.call(agent, agent.conversations.change(request))
            outcome = "OK"
        except KvlaneError as error:
            answer, outcome = messages.ChangeConversationResponse(), str(error)
        self._hosts.tell(f"{agent.loop.host} changes {chat.name} by {change}: {outcome}")
        return answer.conversations
