"""The hosts' calls on conversations, as the driver makes them, each checked against the history."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from hashlib import sha256
from typing import NamedTuple

from dpu_agent.conversations.catalogue import OWN
from kvlane.cluster.v1.conversation_calls_pb2 import ConversationCall
from kvlane.control.conversations import ID_BYTES, TOKEN_BYTES, ListedBlock, blocks_message
from kvlane.control.v1 import conversations_pb2 as messages
from kvlane.errors import (
    ConversationUnavailableError,
    KvlaneError,
    StaleVersionError,
    TransferError,
)
from tests.world.agents.agent import SimulatedAgent
from tests.world.agents.cluster import Cluster
from tests.world.agents.history import Call, ConversationHistory, Turn
from tests.world.agents.hosts import Hosts

PROMPT = 0
"""The token with which every conversation begins."""
_PLAIN_LEASE = ""
"""The only one that hosts never release."""
_GUESS = 1 << 20
"""The bit of a token that the next append rewinds, as speculative decoding does."""
_ROW_BYTES, _TRIES, _DAY_MS = 32, 3, 86_400_000


def commit_of(token: int) -> int:
    """Return the token that names the commit of a token or a guess."""
    return token & ~_GUESS


class Chat(NamedTuple):
    """A conversation's name, and how its hosts keep it."""

    namespace: str
    name: str
    is_held: bool = True
    idle_s: int = 0
    window_tokens: int = 0
    rewinds: bool = False

    @property
    def named(self) -> messages.ConversationName:
        """The name for a request."""
        return messages.ConversationName(
            session=self.namespace, scope=bytes(ID_BYTES), name=self.name
        )

    def blocks(self, tokens: Sequence[int]) -> list[ListedBlock]:
        """Return one block for each token. Its key is also its row."""
        return [
            ListedBlock(
                sha256(repr((self.namespace, [*tokens[: at + 1]])).encode()).digest(),
                at,
                1,
                _ROW_BYTES,
                token.to_bytes(TOKEN_BYTES, "little"),
            )
            for at, token in enumerate(tokens)
        ]

    def write_request(
        self, tokens: Sequence[int], kept_tokens: int, base: bytes
    ) -> messages.WriteConversationRequest:
        """Return the request that adds all but the first of these tokens to a version."""
        return messages.WriteConversationRequest(
            conversation=self.named,
            blocks=blocks_message(self.blocks(tokens)[kept_tokens:]),
            base=base,
            kept_tokens=kept_tokens,
            row_bytes=_ROW_BYTES,
            terms=messages.ConversationTerms(idle_s=self.idle_s, window_tokens=self.window_tokens),
        )


class Chats:
    """Appends, reads and drops. No token is appended twice."""

    def __init__(self, hosts: Hosts, cluster: Cluster) -> None:
        self._hosts, self._cluster = hosts, cluster
        self._tokens = itertools.count(PROMPT + 1)
        self.histories: dict[Chat, ConversationHistory] = defaultdict(ConversationHistory)
        self._bases: dict[int, list[int]] = {}
        """The tokens to which each one was appended."""
        self._forked: set[Chat] = set()
        """Those that may have had a fork at a drop. It has its own name, and so stays."""
        self.void: set[Chat] = set()
        """Those of which nothing is promised, because they expire or their keys are destroyed."""

    def check_removal(self, host: str, commits: Collection[int]) -> None:
        """Complain if a removal leaves a commit so few disks that a loss right now could end it."""
        cluster, hosts = self._cluster, self._hosts
        disks = [*(each.disk for each in cluster.machines), *cluster.former_disks]
        kept_versions = cluster.site.config.conversations.versions
        for chat, history in self.histories.items():
            if chat in self.void or len(history.turns) + history.reverts > kept_versions:
                continue
            for token in sorted(set(history.owed(hosts.now)).intersection(commits)):
                if (count := sum(token in disk.commits for disk in disks)) < hosts.copies:
                    detail = f"{host} removes {token} of {chat.name}, which {count} disks have"
                    hosts.complain("a commit has too few copies", detail)

    def sides_of(self, chat: Chat) -> Iterator[tuple[messages.Conversation, list[int]]]:
        """Yield the facts and tokens of a conversation and its forks, from all catalogues."""
        for agent in self._cluster.running():
            for record in agent.keeper.ledger.catalogue.records(OWN):
                if record.facts.name.partition("~fork-")[0] == chat.name and record.tips:
                    yield record.facts, agent.tokens_of(record)

    async def read(
        self, agent: SimulatedAgent, chat: Chat
    ) -> tuple[list[int], messages.ReadConversationResponse]:
        """Return the tokens and the answer. A whole answer is never outdated."""
        hosts, begin = self._hosts, self._hosts.now
        request = messages.ReadConversationRequest(conversation=chat.named)
        answer = await hosts.call(agent, agent.conversations.read(request))
        tokens = [int.from_bytes(each, "little") for each in answer.blocks.tokens]
        if chat not in self.void and not answer.unheard:
            where = f"a read at {agent.loop.host}"
            if hosts.has_agreement:
                self.judge(chat, [tokens], begin, where)
            elif not hosts.has_lost_claims:
                self._judge_side(chat, tokens, begin, where)
        return tokens, answer

    def _judge_side(self, chat: Chat, tokens: Sequence[int], begin: int, where: str) -> None:
        """Complain of a version that an acknowledged commit continues. Any other may be a fork."""
        history, read = self.histories[chat], [each for each in tokens if not each & _GUESS]
        for token in history.owed(begin) if len(read) > 1 else ():
            if self._bases.get(token, [])[: len(read)] == read:
                detail = f"{chat.name} in {where} has {tokens}, without {token}"
                self._hosts.complain("a read gives an old version", detail)

    async def _base_at(
        self, agent: SimulatedAgent, chat: Chat
    ) -> tuple[list[int], messages.Conversation]:
        """Return what a writer appends to. One that has the conversation open needs no read."""
        try:
            tokens, answer = await self.read(agent, chat)
        except ConversationUnavailableError:
            if self._hosts.has_agreement:
                raise
            request = messages.FindConversationsRequest(conversation={"name": chat.name})
            found = await self._hosts.call(agent, _find(agent, request))
            for facts, tokens in self.sides_of(chat):
                if any(facts.versions == each.versions for each in found[:1]):
                    return tokens, facts
            raise
        return tokens, answer.conversation

    def judge(self, chat: Chat, sides: Sequence[Sequence[int]], begin: int, where: str) -> None:
        """Complain unless a conversation and its forks have just the tokens that they should."""
        hosts, history, found = self._hosts, self.histories[chat], set[int]().union(*sides)
        what = f"{chat.name} in {where} has {sides}"
        if any(len(set(tokens)) < len(tokens) for tokens in sides):
            hosts.complain("a commit counts twice", what)
        if lost := sorted(set(history.owed(begin)) - found):
            hosts.complain("an acknowledged commit is lost", f"{what}, without {lost}")
        visible = set(sides[0]) if chat in self._forked else found
        if back := sorted(visible.intersection(history.dropped(begin, hosts.restores))):
            hosts.complain("a confirmed drop is undone", f"{what}, with {back}")

    async def append(self, agent: SimulatedAgent, chat: Chat) -> bool:
        """Commit one token, if need be at other members; return whether that is acknowledged."""
        hosts, history, token = self._hosts, self.histories[chat], next(self._tokens)
        tokens, base = await self._base_at(agent, chat)
        if chat in self.void and not chat.idle_s:
            return False
        turn = history.turns[token] = Turn(hosts.now)
        turn.first = history.turns.get(tokens[1]) if tokens else None
        guesses = {each for each in tokens if each & _GUESS}
        tokens = [each for each in tokens if each not in guesses]
        self._bases[token] = tokens
        added = [token, token | _GUESS] if chat.rewinds else [token]
        whole = [*(tokens or [PROMPT]), *added]
        request = chat.write_request(whole, len(tokens), base.versions[-1].stamp if tokens else b"")
        request.commit_id = token
        holds = chat.is_held and _PLAIN_LEASE not in base.leases
        for number in range(_TRIES):
            request.draft = token * _TRIES + number
            try:
                facts = await hosts.call(agent, commit_rows(agent, request, holds=holds))
                turn.is_acknowledged, outcome = True, "OK"
                turn.is_held = _PLAIN_LEASE in facts.leases
                history.rewound |= guesses
                break
            except KvlaneError as error:
                outcome, request.repeated_tokens = str(error), len(whole)
                if isinstance(error, StaleVersionError) or not (
                    other := self._cluster.choose_agent()
                ):
                    break
                hosts.tell(f"{agent.loop.host} fails {token}: {outcome}")
                agent = other
        turn.end = hosts.now
        hosts.tell(f"{agent.loop.host} appends {token} to {chat.name} {tokens}: {outcome}")
        return turn.is_acknowledged

    async def drop(self, agent: SimulatedAgent, chat: Chat) -> None:
        """Drop a conversation."""
        hosts = self._hosts
        self.histories[chat].drops.append(drop := Call(hosts.now))
        request = messages.ChangeConversationRequest(conversation=chat.named, drop=True)
        try:
            await hosts.call(agent, agent.conversations.change(request))
            drop.is_acknowledged, outcome = True, "OK"
        except KvlaneError as error:
            outcome = str(error)
        drop.end = hosts.now
        if any(each.may_have_fork(chat.name) for each in self._cluster.runs):
            self._forked.add(chat)
        hosts.tell(f"{agent.loop.host} drops {chat.name}: {outcome}")


async def _find(
    agent: SimulatedAgent, request: messages.FindConversationsRequest
) -> list[messages.Conversation]:
    """List the conversations at an agent, and then those at the members that it reaches."""
    elsewhere, _ = await agent.keeper.members.find(ConversationCall(find=request))
    return [*await agent.keeper.find(request), *elsewhere]


async def commit_rows(
    agent: SimulatedAgent, asked: messages.WriteConversationRequest, *, holds: bool
) -> messages.Conversation:
    """List the blocks in a draft, store them, and commit."""
    calls, request = agent.conversations, messages.WriteConversationRequest()
    request.CopyFrom(asked)
    if holds:
        hold = messages.ConversationHold(ttl_ms=_DAY_MS)
        with suppress(ConversationUnavailableError):  # the commit's answer shows if it is held
            await calls.change(
                messages.ChangeConversationRequest(conversation=request.conversation, hold=hold)
            )
    await calls.write(request)
    rows = {key: key for key in request.blocks.keys}
    await agent.lane.store(agent.session(request.conversation.session), rows, persistent=False)
    request.commits = request.needs_all = True
    if (answer := await calls.write(request)).missing:
        raise TransferError("the rows were not stored")
    return answer.conversation
