"""The engines' sessions, whose commits overwrite each other, and the claims on them."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import NamedTuple

from kvlane.control.conversations import blocks_message, commit_id_for, keeps_hold, version_kept_by
from kvlane.control.v1 import conversations_pb2 as messages
from kvlane.errors import KvlaneError
from tests.world.agents.agent import SimulatedAgent
from tests.world.agents.chats import PROMPT, Chat, Chats
from tests.world.agents.history import Turn
from tests.world.agents.hosts import PLAIN, Hosts

SESSION = Chat(PLAIN, "session")
_FIRST_TOKEN = 1 << 24
_HOLD_MS = 20 * 86_400_000
_RANDOM_ID_BITS = (1 << 32) - 1


class _Version(NamedTuple):
    token: int
    lease: str
    """Empty for a version that no hold keeps."""


class Engines:
    """Each request of the session has one token of its own, and may bring a lease."""

    def __init__(self, hosts: Hosts, chats: Chats) -> None:
        self._hosts, self._chats = hosts, chats
        self._tokens = itertools.count(_FIRST_TOKEN)
        self._versions: list[_Version] = []
        chats.void.add(SESSION)  # the claims on appends do not fit it

    async def overwrite(self, agent: SimulatedAgent) -> None:
        """Commit a request's blocks, whatever the session has had before."""
        hosts, turns = self._hosts, self._chats.histories[SESSION].turns
        token = next(self._tokens)
        self._versions.append(version := _Version(token, hosts.rng.choice(("", f"lease-{token}"))))
        turn = turns[token] = Turn(hosts.now, first=turns.get(_FIRST_TOKEN))
        try:
            turn.is_held = await hosts.call(agent, _overwrite(agent, version))
            turn.is_acknowledged, outcome = True, "OK"
        except KvlaneError as error:
            outcome = str(error)
        turn.end = hosts.now
        hosts.tell(f"{agent.loop.host} overwrites {SESSION.name} with {version}: {outcome}")

    async def read(self, agent: SimulatedAgent) -> None:
        """Read the session. With etcd, no version that was overwritten before may come."""
        hosts, begin = self._hosts, self._hosts.now
        tokens, answer = await self._chats.read(agent, SESSION)
        if hosts.has_agreement and not answer.unheard:
            self._judge(tokens[1:], begin)

    def check(self) -> None:
        """Complain if a sound cluster lacks the newest version, or one that a lease keeps."""
        hosts, sides = self._hosts, list(self._chats.sides_of(SESSION))
        self._judge([tokens[-1] for _, tokens in sides], hosts.now)
        for _, lease in self._held():
            if not any(
                lease in facts.leases and version_kept_by(facts, lease) for facts, _ in sides
            ):
                hosts.complain("a held version is lost", lease)

    def held_keys(self) -> Iterator[bytes]:
        """Yield the keys of the blocks that must exist."""
        for token, _ in self._held():
            yield from (block.key for block in SESSION.blocks([PROMPT, token]))

    def _held(self) -> list[_Version]:
        history = self._chats.histories[SESSION]
        held = {token for token in history.owed(self._hosts.now) if history.turns[token].is_held}
        return [each for each in self._versions if each.token in held]

    def _judge(self, newest: list[int], begin: int) -> None:
        history = self._chats.histories[SESSION]
        for token in history.owed(begin):
            if all(history.turns[each].precedes(history.turns[token]) for each in newest):
                detail = f"{SESSION.name} has {newest}, older than {token}"
                self._hosts.complain("an acknowledged commit is lost", detail)


async def _overwrite(agent: SimulatedAgent, version: _Version) -> bool:
    """Store, draft, hold and commit, as the driver does; return whether the blocks are held."""
    calls, (token, lease) = agent.conversations, version
    blocks = SESSION.blocks([PROMPT, token])
    rows = {block.key: block.key for block in blocks}
    await agent.lane.store(agent.session(PLAIN), rows, persistent=False)
    request = messages.WriteConversationRequest(
        conversation=SESSION.named, blocks=blocks_message(blocks), draft=token, overwrites=True
    )
    if lease:
        await calls.write(request)
        hold = messages.ConversationHold(lease=lease, ttl_ms=_HOLD_MS)
        held = await calls.change(
            messages.ChangeConversationRequest(conversation=SESSION.named, hold=hold)
        )
        request.commit_id = commit_id_for(lease) & ~_RANDOM_ID_BITS | token
        request.ClearField("blocks")
        request.offset = len(blocks)
    request.commits = True
    committed = (await calls.write(request)).conversation
    if lease and not keeps_hold(committed, held.conversations[0], lease):
        return await _overwrite(agent, version)
    return bool(lease)
