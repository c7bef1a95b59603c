"""The claims that must hold once the faults have ended."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import suppress
from typing import Any

import numpy as np

from dpu_agent.cluster.protocol.membership.roster import ALIVE
from dpu_agent.nvmeof.values.keys import KeyMap
from dpu_agent.offload.frames import data_key_id
from dpu_agent.offload.key_directory import KeyDirectory
from kvlane.errors import KvlaneError
from tests.world.agents.agent import SimulatedAgent
from tests.world.agents.chat_changes import ChatChanges
from tests.world.agents.chats import Chat, Chats, commit_of
from tests.world.agents.cluster import Cluster
from tests.world.agents.crash import SingleCrash
from tests.world.agents.engines import Engines
from tests.world.agents.etcd import SETTINGS_KEY
from tests.world.agents.hosts import PLAIN, SECRET, Blocks, Hosts, Values
from tests.world.agents.nvme import NAMESPACE

Forget = Callable[[SimulatedAgent, str], Awaitable[None]]
_PURGE_S, _RACED = 0.1, 100
_LEAST_FOR_MAJORITY = 3
_OVERWRITES, _READ_PAUSE_S = 3, 0.002
_SETTLING_S, _PATIENCE_S, _QUIET_S, _SILENCE_S = 420, 45, 2, 7
"""The first covers the grace of a member that has stopped in order."""


def _count_servers(agents: Iterable[SimulatedAgent]) -> int:
    """DPUs with one ``machine_name`` are in one server."""
    return len({each.member.node.roster.me.member.machine_name for each in agents})


class Claims:
    """Plays the operator, who ends what faults have left, and then checks."""

    def __init__(
        self,
        cluster: Cluster,
        hosts: Hosts,
        blocks: Blocks,
        values: Values,
        chats: Chats,
        changes: ChatChanges,
        engines: Engines,
    ) -> None:
        self._cluster, self._hosts = cluster, hosts
        self._blocks, self._values, self._chats = blocks, values, chats
        self._changes, self._engines = changes, engines

    async def check_all(self, forget: Forget) -> None:
        """Check everything, once before and once after a member is silent. Then one crashes."""
        hosts = self._hosts
        if not await self.settle(forget):
            return
        damaged = [await hosts.operate(agent, agent.scrub()) for agent in self._cluster.running()]
        if any(damaged) and not await self.settle(forget):
            return
        self._check_copies()
        self._check_advice()
        self._check_awaited()
        await self._check_reads()
        await self._check_races()
        if not hosts.faults and len(self._cluster.machines) > hosts.copies:
            await self._check_writers()
            if await self.settle(forget):
                await self._check_reads()
        if not hosts.faults and len(self._cluster.machines) > hosts.copies > 1:
            await (crash := SingleCrash(self._cluster, hosts)).play()
            if await self.settle(forget):
                await crash.check()

    # Settling

    async def settle(self, forget: Forget) -> bool:
        """Wait until all members serve and are idle; return False if that does not happen."""
        quiet_s = 0
        for waited_s in range(_SETTLING_S):
            await self._operate(forget, is_impatient=waited_s >= _PATIENCE_S)
            await asyncio.sleep(1)
            unsettled = next(self._unsettled(), "")
            quiet_s = 0 if unsettled else quiet_s + 1
            if quiet_s == _QUIET_S:
                self._hosts.tell("the cluster has settled")
                return True
        self._hosts.complain("the cluster does not settle", unsettled)
        return False

    async def _operate(self, forget: Forget, *, is_impatient: bool) -> None:
        """Start all machines, and forget the files that none of them has, and silent clones."""
        cluster = self._cluster
        for machine in cluster.machines:
            if not machine.agent.loop.is_alive:
                cluster.restart(machine)
        running = cluster.running()
        present = {each.member.node.roster.me.member.files_id for each in running}
        addresses = {each.member.node.mail.address for each in running}
        for agent in running if len(running) == len(cluster.machines) else ():
            roster = agent.member.node.roster
            for address in roster.away():
                rumor = roster.members[address]
                is_removed_clone = rumor.silent_machine and address not in addresses
                # Else only a list on the disk may name the files of a member that is present.
                if rumor.member.files_id not in present or (is_impatient and is_removed_clone):
                    await forget(agent, address)
            if "cluster_settings_stale" in (causes := agent.causes()):
                cluster.site.etcd.put(SETTINGS_KEY, None)
            if is_impatient and "blocks_withheld" in causes and not roster.away():
                is_replaced = agent.log_id in cluster.cloned
                if not (is_replaced or roster.me.identity in cluster.forgotten):
                    self._hosts.complain("a member withholds in vain", repr(causes))
                await cluster.drop_blocks(agent)

    def _unsettled(self) -> Iterator[str]:
        running = self._cluster.running()
        if len(running) < len(self._cluster.machines):
            yield "an agent does not start"
        boots = {each.member.node.mail.boot: ALIVE for each in running}
        for agent in running:
            roster, causes = agent.member.node.roster, agent.causes()
            causes.pop("conversation_forked", None)
            if _count_servers(running) < self._hosts.copies:
                causes.pop("machines_missing", None)
            if {boot: each.state for boot, each in roster.by_boot.items()} != boots:
                yield f"{agent.loop.host} knows other members"
            if causes or not agent.serves:
                yield f"{agent.loop.host} has {causes}"
            if not agent.is_idle:
                yield f"{agent.loop.host} is repairing"
            if any(map(agent.member.node.requests.is_shunned, boots)):
                yield f"{agent.loop.host} passes over a member that has failed a call"

    # Claims

    def _check_copies(self) -> None:
        """No member has a condition now, so all that must exist has its copies."""
        hosts, places_of = self._hosts, KeyMap(NAMESPACE).places_of
        owed = [[key] for key in (*self._blocks.owed(), *self._engines.held_keys())]
        for key, history in self._values.histories.items():
            owed += [places_of(key)] if None not in history.possible(hosts.now, ()) else []
        for chat, said in self._chats.histories.items():
            held = {token for token in said.owed(hosts.now) if said.turns[token].is_held}
            for _, tokens in self._chats.sides_of(chat) if chat not in self._chats.void else ():
                if held.intersection(tokens):
                    owed += [[key] for key in self._held_blocks(chat, tokens)]
        servers = min(hosts.copies, _count_servers(self._cluster.running()))
        for keys in owed:
            if (count := max(map(self._count_readable, keys))) < hosts.copies:
                hosts.complain(
                    "a copy is missing without a condition", f"{keys[0].hex()[:8]}: {count}"
                )
            elif max(_count_servers(self._readable_at(key)) for key in keys) < servers:
                hosts.complain("copies share a machine without need", keys[0].hex()[:8])

    def _held_blocks(self, chat: Chat, tokens: list[int]) -> Iterator[bytes]:
        """Yield the blocks that must have their copies. Damage may have ended two kinds.

        A failed commit at the end may have lost its block before that had a second copy. And a
        rewind collects the sound copy of a block that an outdated member then reverts to.
        """
        history, cluster = self._chats.histories[chat], self._cluster
        acknowledged = {token for token, turn in history.turns.items() if turn.is_acknowledged}
        for at, block in enumerate(chat.blocks(tokens)):
            is_owed = not acknowledged.isdisjoint(map(commit_of, tokens[at:]))
            was_alone = not is_owed and block.key in cluster.damaged_alone
            was_rewound = tokens[at] in history.rewound and block.key in cluster.damaged
            if not (was_alone or was_rewound) or self._count_readable(block.key):
                yield block.key

    def _count_readable(self, key: bytes) -> int:
        return len(self._readable_at(key))

    def _readable_at(self, key: bytes) -> list[SimulatedAgent]:
        destroyed = self._destroyed_ids()
        return [
            each.agent
            for each in self._cluster.machines
            if (saved := each.disk.blocks.get(key))
            and saved.is_sound
            and data_key_id(key, np.frombuffer(saved.content, np.uint8)) not in destroyed
        ]

    def _destroyed_ids(self) -> frozenset[bytes]:
        return KeyDirectory(self._cluster.site.config.offload).destroyed_ids()

    def _check_awaited(self) -> None:
        """After a restart of all members, each would wait for the journals that it awaits."""
        nodes = [each.member.node for each in self._cluster.running()]
        present = {each.roster.me.member.files_id for each in nodes}
        for node in nodes:
            if not node.journal.awaited <= present:
                self._hosts.complain("a member awaits files that are gone", node.mail.address)

    def _check_advice(self) -> None:
        copies = self._hosts.copies
        for agent in self._cluster.running():
            if agent.member.node.settings.copies != copies:
                self._hosts.complain("the number of copies has changed", agent.loop.host)
            if agent.member.advisor.advice.members <= copies > 1:
                self._hosts.complain("the recommended size bears no restart", agent.loop.host)

    async def _check_reads(self) -> None:
        hosts, agents = self._hosts, self._cluster.running()
        hosts.is_sound = True
        try:
            for namespace in sorted({namespace for namespace, _ in self._blocks.histories}):
                numbers = [number for name, number in self._blocks.histories if name == namespace]
                for agent in agents:
                    if namespace == SECRET and self._destroyed_ids():
                        await self._remove_unreadable(agent, numbers)
                    await self._blocks.retrieve(agent, namespace, numbers)
            targets = [each for each in agents if each.has_nvmeof]
            for key in self._values.histories:
                # A read finishes a Store that has failed halfway, so the second round must agree.
                found = [await self._values.retrieve(agent, key) for agent in targets * 2]
                if len(set(found[len(targets) :])) > 1:
                    hosts.complain("members do not converge", f"{key!r} is {found}")
            for chat in self._chats.histories:
                await self._check_chat(chat, agents)
            await self._changes.check(agents[0])
            self._engines.check()
        except KvlaneError as error:
            hosts.complain("a sound cluster refuses a read", str(error))
        hosts.is_sound = False

    async def _remove_unreadable(self, agent: SimulatedAgent, numbers: list[int]) -> None:
        """A read that meets a frame of a destroyed key misses, and has all holders remove it."""
        self._hosts.is_sound = False
        await self._blocks.retrieve(agent, SECRET, numbers)
        await asyncio.sleep(_PURGE_S)
        self._hosts.is_sound = True

    async def _check_chat(self, chat: Chat, agents: list[SimulatedAgent]) -> None:
        hosts, chats = self._hosts, self._chats
        if chat in chats.void:
            return
        found = [(await chats.read(agent, chat))[0] for agent in agents]
        if any(tokens != found[0] for tokens in found):
            hosts.complain("members do not converge", f"{chat.name} is {found}")
        forks = [tokens for facts, tokens in chats.sides_of(chat) if facts.name != chat.name]
        chats.judge(chat, [found[0], *forks], hosts.now, "the end")

    async def _check_races(self) -> None:
        """In a sound cluster, all members may write one key at once."""
        agents = self._cluster.running()
        targets = [each for each in agents if each.has_nvmeof]
        values = [self._values.store(agent, b"raced") for agent in targets]
        blocks = [self._blocks.store(agent, SECRET, [_RACED], persistent=True) for agent in agents]
        if not all(await asyncio.gather(*values, *blocks)):
            self._hosts.complain("a sound cluster refuses a write", "it has raced with others")
        else:
            await self._check_overwrites(targets)

    async def _check_overwrites(self, agents: list[SimulatedAgent]) -> None:
        """A key that is being overwritten reads as its old value or its new one."""
        hosts = self._hosts

        async def overwrite() -> None:
            for agent in hosts.rng.choices(agents, k=_OVERWRITES):
                await self._values.store(agent, b"raced")

        async def read(agent: SimulatedAgent) -> None:
            while not writer.done():
                try:
                    await self._values.retrieve(agent, b"raced")
                except KvlaneError as error:
                    hosts.complain("a sound cluster refuses a read", str(error))
                await asyncio.sleep(hosts.rng.uniform(0, _READ_PAUSE_S))

        hosts.is_sound, writer = True, asyncio.ensure_future(overwrite())
        await asyncio.gather(writer, *map(read, agents))
        hosts.is_sound = False

    async def _check_writers(self) -> None:
        """One silent member stops no writer."""
        hosts = self._hosts
        silent, writer = hosts.rng.sample(self._cluster.running(), 2)
        hosts.tell(f"{silent.loop.host} is paused")
        silent.loop.pause()
        await asyncio.sleep(_SILENCE_S)
        calls: dict[str, Coroutine[Any, Any, bool]] = {
            "a persistent STORE": self._blocks.store(writer, PLAIN, [0], persistent=True),
        }
        if writer.has_nvmeof and len(self._cluster.machines) >= _LEAST_FOR_MAJORITY:
            calls["an NVMe Store"] = self._values.store(writer, b"k0")
        if hosts.has_agreement and hosts.copies > 1:
            calls["a commit"] = self._chats.append(writer, Chat(PLAIN, "held"))
        for name, call in calls.items():
            is_done = False
            with suppress(KvlaneError, asyncio.TimeoutError):
                is_done = await asyncio.wait_for(call, _PATIENCE_S)
            if not is_done:
                hosts.complain("one silent member stops a writer", name)
        hosts.tell(f"{silent.loop.host} goes on")
        silent.loop.resume()
