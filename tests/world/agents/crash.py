"""One member of a sound cluster crashes in the middle of its calls, and their writers go on."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

from kvlane.control.v1 import conversations_pb2 as messages
from kvlane.errors import KvlaneError
from tests.world.agents.agent import SimulatedAgent
from tests.world.agents.chats import PROMPT, Chat, commit_rows
from tests.world.agents.cluster import Cluster, Machine
from tests.world.agents.hosts import PLAIN, Hosts

_WRITERS, _MOST_FAILURES, _FIRST_TOKEN = 4, 3, 1 << 28
_LOOKS, _LOOK_EVERY_S = 400, 0.0002
_TRIES, _PAUSE_S = 200, 0.3
_SILENCE_S, _LONGEST_ABSENCE_S = 0.3, 12


@dataclass
class _Writer:
    """The only host that uses a conversation."""

    chat: Chat
    tokens: list[int] = field(default_factory=list)
    """Those of its last read, or of its last acknowledged commit."""
    versions: Sequence[messages.ConversationVersion] = ()
    has_committed: bool = False
    """A commit has been acknowledged since the crash."""


class SingleCrash:
    """The cluster needs replicas, and a member to spare."""

    def __init__(self, cluster: Cluster, hosts: Hosts) -> None:
        self._cluster, self._hosts, self._rng = cluster, hosts, hosts.rng
        self._tokens = itertools.count(_FIRST_TOKEN)
        names = (f"crash-{hosts.now}-{each}" for each in range(_WRITERS))
        self._writers = [_Writer(Chat(PLAIN, name)) for name in names]
        self._dying = self._rng.choice(cluster.machines)
        self._others = [each for each in cluster.machines if each is not self._dying]

    async def play(self) -> None:
        """Crash the member, and start it again at any moment."""
        for writer in self._writers:
            for machine in self._rng.choices(self._cluster.machines, k=self._rng.randint(1, 2)):
                await self._patiently(self._append, writer, [machine])
        await self._fail_commits()
        await self._crash()
        await asyncio.gather(self._return(), *map(self._go_on, self._writers))

    async def check(self) -> None:
        """Complain unless each name has what its writer has last committed or read."""
        for writer in self._writers:
            expected = writer.tokens
            await self._patiently(self._read, writer, self._cluster.machines)
            if writer.tokens != expected and (expected or writer.has_committed):
                claim = "an acknowledged commit" if writer.has_committed else "a version"
                detail = f"{writer.chat.name} has {writer.tokens} instead of {expected}"
                self._hosts.complain(f"a failed call displaces {claim}", detail)

    # Before the crash

    async def _fail_commits(self) -> None:
        """The member saves some versions, of which the others can keep no copy."""
        for machine in self._others:
            machine.disk.is_full = True
        for writer in self._writers:
            for _ in range(self._rng.choice((0, 0, 1, _MOST_FAILURES))):
                with suppress(KvlaneError):
                    await self._append(self._dying.agent, writer)
        for machine in self._others:
            machine.disk.is_full = False

    async def _crash(self) -> None:
        """The others stop hearing the member just when it has saved a version."""
        agent, rng = self._dying.agent, self._rng
        counts, (dropping, *writers) = agent.keeper.ledger.counts, self._writers
        with suppress(KvlaneError):  # so that the drop finds the conversation here
            await self._append(agent, dropping)
        saved = counts["commits_total"] + rng.randint(1, len(writers))
        kinds = self._append, self._append, self._revert, self._fork
        calls = [asyncio.ensure_future(rng.choice(kinds)(agent, each)) for each in writers]
        for _ in range(_LOOKS):
            if counts["commits_total"] < saved:
                await asyncio.sleep(_LOOK_EVERY_S)
        loses_power = rng.random() < 0.5
        with self._lost_packets() if loses_power else self._paused_others():
            calls.append(asyncio.ensure_future(self._change(agent, dropping.chat, drop=True)))
            await asyncio.sleep(_SILENCE_S)
            self._hosts.tell(f"{self._dying.host} crashes in the middle of its calls")
            agent.kill(loses_power=loses_power)
        for outcome in await asyncio.gather(*calls, return_exceptions=True):
            if outcome is not None and not isinstance(outcome, KvlaneError):
                raise outcome

    @contextmanager
    def _lost_packets(self) -> Iterator[None]:
        network, others = self._cluster.site.network, (each.host for each in self._others)
        network.rejects = False  # an earlier partition may have left it set
        network.cuts.append(cut := (frozenset([self._dying.host]), frozenset(others)))
        yield
        network.cuts.remove(cut)

    @contextmanager
    def _paused_others(self) -> Iterator[None]:
        for machine in self._others:
            machine.agent.loop.pause()
        yield
        for machine in self._others:
            machine.agent.loop.resume()

    # After it

    async def _return(self) -> None:
        await asyncio.sleep(self._rng.uniform(0, _LONGEST_ABSENCE_S))
        self._hosts.tell(f"{self._dying.host} starts")
        self._cluster.restart(self._dying)

    async def _go_on(self, writer: _Writer) -> None:
        commits = self._rng.random() < 0.7
        await self._patiently(self._append if commits else self._read, writer, self._others)
        writer.has_committed = commits
        self._hosts.tell(f"{writer.chat.name} has {writer.tokens}; committed: {commits}")

    async def _patiently(
        self,
        call: Callable[[SimulatedAgent, _Writer], Awaitable[None]],
        writer: _Writer,
        machines: Sequence[Machine],
    ) -> None:
        for _ in range(_TRIES):
            with suppress(KvlaneError):
                return await call(self._rng.choice(machines).agent, writer)
            await asyncio.sleep(_PAUSE_S)
        self._hosts.complain("one crash stops a writer", writer.chat.name)
        return None

    # Calls

    async def _read(self, agent: SimulatedAgent, writer: _Writer) -> None:
        request = messages.ReadConversationRequest(conversation=writer.chat.named)
        answer = await self._hosts.call(agent, agent.conversations.read(request))
        writer.tokens = [int.from_bytes(each, "little") for each in answer.blocks.tokens]
        writer.versions = answer.conversation.versions

    async def _append(self, agent: SimulatedAgent, writer: _Writer) -> None:
        await self._read(agent, writer)
        token = next(self._tokens)
        tokens = [*(writer.tokens or [PROMPT]), token]
        base = writer.versions[-1].stamp if writer.versions else b""
        request = writer.chat.write_request(tokens, len(writer.tokens), base)
        request.draft = request.commit_id = token
        await self._hosts.call(agent, commit_rows(agent, request, holds=False))
        writer.tokens = tokens

    async def _revert(self, agent: SimulatedAgent, writer: _Writer) -> None:
        await self._read(agent, writer)
        revert = {"version": writer.versions[0].number, "base": writer.versions[-1].stamp}
        await self._change(agent, writer.chat, revert=revert)

    async def _fork(self, agent: SimulatedAgent, writer: _Writer) -> None:
        """The writer goes on under the new name."""
        source = writer.chat
        writer.chat = source._replace(name=f"{source.name}/branch")
        await self._change(agent, source, fork={"name": writer.chat.name})

    async def _change(self, agent: SimulatedAgent, chat: Chat, **change: Any) -> None:
        request = messages.ChangeConversationRequest(conversation=chat.named, **change)
        await self._hosts.call(agent, agent.conversations.change(request))
