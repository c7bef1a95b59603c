"""One seed's story: hosts write through all kinds of faults; then the claims are checked.

The faults overlap: kills, power failures, pauses, partitions, clock skew, lost, damaged and cloned
disks, restores, and outages of etcd. Fewer disks lose data than there are replicas. The claims are:

- No acknowledged write, commit, hold or fork is lost, and no commit counts twice.
- After one crash amid commits, moves, reverts, forks and drops, each conversation has what its
  writer has last committed or read.
- No node removes a commit that would then lie on fewer disks than there are replicas.
- Nothing whose deletion or drop was confirmed returns, except by an operator's restore.
- An overwritten key reads as old or new, and in the end as the same on all nodes.
- Replicas lie on as many machines as possible. Each missing replica shows as a condition, and one
  silent node stops no writer.
- With etcd, a read has all acknowledged commits, and one Store "only if absent" wins.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import tempfile
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from typing import Any

from dpu_agent.cluster.protocol.limits import SECOND
from dpu_agent.config import AgentConfig, ConversationsConfig
from dpu_agent.offload.key_directory import KeyDirectory
from dpu_agent.security.cluster_key_file import add_key
from kvlane.base.settings.config import load_mapping
from kvlane.errors import KvlaneError
from tests.world.agents.agent import SimulatedAgent, Site
from tests.world.agents.chat_changes import ChatChanges
from tests.world.agents.chats import Chat, Chats
from tests.world.agents.claims import Claims
from tests.world.agents.cluster import Cluster, Machine, host_of
from tests.world.agents.engines import SESSION, Engines
from tests.world.agents.faults import Faults
from tests.world.agents.hosts import PLAIN, SECRET, Blocks, Hosts, Values
from tests.world.agents.loop import MachineClock, VirtualLoop
from tests.world.agents.sockets import PORT
from tests.world.network import Network

_TROUBLE_S, _FAULTS, _CALLS = 25, 6, 120
_DENSE_FAULTS, _DENSE_KINDS = 12, 5
_MIXED_EVERY = 10
"""In one of so many stories, one or two machines have no NVMe target."""
_KEPT_VERSIONS = 1, 2, 16
_BLOCKS, _VALUES, _CONTESTED = 8, 6, 2
_LOOKS, _LOOK_EVERY_S = 100, 0.01
_LONGEST_STORY_NS = 3600 * SECOND
_MEMORY_FOLDER = "/dev/shm"


@dataclass
class Verdict:
    """The result of one seed."""

    seed: int
    story: list[str] = field(default_factory=list)
    faults: list[str] = field(default_factory=list)
    calls: int = 0
    is_dense: bool = False

    def __str__(self) -> str:
        replay = f"replay it: python -m tests.world agents --seed {self.seed} --seeds 1"
        replay += " --dense" * self.is_dense
        return "\n".join([*self.story, *self.faults, *([replay] if self.faults else [])])


def run_seed(seed: int, *, is_dense: bool = False) -> Verdict:
    """Play and judge one story. An exception in an agent is a fault too.

    A dense story has twice the faults, of only a few kinds, and more kinds of calls on
    conversations. In half of the dense stories, the members find each other through a DNS name.
    """
    parent = _MEMORY_FOLDER if os.access(_MEMORY_FOLDER, os.W_OK) else None
    with tempfile.TemporaryDirectory(dir=parent) as folder, _without_collector():
        # No name may hold the story when the collection comes, or its agents stay.
        return _verdict_of(_Story(seed, Path(folder), is_dense=is_dense))


def _verdict_of(story: _Story) -> Verdict:
    with _errors_into(story.verdict.faults):
        story.run()
    return story.verdict


@contextmanager
def _without_collector() -> Iterator[None]:
    """The moment of a collection would change when a conversation's lock goes."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.collect(0)  # all objects of the story are still young
        if was_enabled:
            gc.enable()


@contextmanager
def _errors_into(faults: list[str]) -> Iterator[None]:
    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            faults.append(f"an agent has logged an error: {self.format(record)}")

    logger, handler = logging.getLogger("dpu_agent"), Handler()
    former = logger.level, logger.propagate
    logger.setLevel(logging.ERROR)
    logger.propagate = False
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(former[0])
        logger.propagate = former[1]


def config_of(rng: Random, folder: Path, seeds: Sequence[str]) -> AgentConfig:
    """Make the key files of a cluster with these seed hosts, and choose its other settings."""
    add_key(folder / "cluster.keys")
    shared = {"copies": rng.choice((1, 2, 2, 2, 3)), "mirror_members": rng.choice((0, 16, 16))}
    cluster = {
        "listen": f"{host_of(0)}:{PORT}",
        "seeds": [f"{host}:{PORT}" for host in seeds],
        "key_file": str(folder / "cluster.keys"),
        "network": "local",
        "etcd": rng.choice(([], ["etcd:2379"])),
        "shared": shared,
    }
    offload = {
        "master_key_file": str(folder / "master.key"),
        "key_directory": str(folder / "keys"),
    }
    nvmeof = {"listen": "tcp://127.0.0.1:4420", "namespaces": {"kv": {"hosts": "any"}}}
    tenants = {SECRET: {"pipeline": "aes-256-gcm"}}
    sections = {"cluster": cluster, "offload": offload, "nvmeof": nvmeof, "tenants": tenants}
    config = load_mapping(AgentConfig, sections)
    KeyDirectory(config.offload).prepare(may_create_master=True)
    return config


class _Story:
    def __init__(self, seed: int, folder: Path, *, is_dense: bool) -> None:
        self._rng = rng = Random(seed)
        self._network = network = Network(Random(rng.random()))
        has_name = is_dense and seed % 2
        config = config_of(rng, folder, ["members"] if has_name else [host_of(0), host_of(1)])
        if is_dense:
            config = replace(config, conversations=ConversationsConfig(rng.choice(_KEPT_VERSIONS)))
        copies, has_etcd = config.cluster.shared.copies, bool(config.cluster.etcd)
        self._size = max(3, copies + rng.randint(1, 2))
        heading = f"{self._size} machines, {copies} copies, {'with' if has_etcd else 'no'} etcd"
        self._hosts = hosts = Hosts(network, rng, copies, has_etcd=has_etcd)
        self.verdict = Verdict(seed, [heading], hosts.faults, is_dense=is_dense)
        hosts.tell = self._tell
        self._cluster = cluster = Cluster(Site(network, config), hosts, folder)
        if seed % _MIXED_EVERY == _MIXED_EVERY - 1:
            cluster.site.without_nvmeof = set(map(host_of, range(2, min(self._size, 4))))
        self._blocks, self._values = Blocks(hosts, cluster.count_synced), Values(hosts)
        self._chats = Chats(hosts, cluster)
        self._changes = ChatChanges(hosts, self._chats)
        self._engines = Engines(hosts, self._chats)
        cluster.site.on_removed = self._chats.check_removal
        self._faults = Faults(cluster, hosts, self._note_destroyed_keys)
        self._faults.on_return = self._read_soon
        self._fault_count = _DENSE_FAULTS if is_dense else _FAULTS
        if is_dense:
            self._faults.narrow(_DENSE_KINDS)
        self._readers: list[asyncio.Task[None]] = []
        self._claims = Claims(
            cluster, hosts, self._blocks, self._values, self._chats, self._changes, self._engines
        )
        self._names = [Chat(PLAIN, "held"), Chat(PLAIN, "other"), Chat(PLAIN, "unheld", False)]
        self._names += Chat(PLAIN, "brief", False, idle_s=4), Chat(SECRET, "secret")
        self._chats.void.add(self._names[-2])
        if is_dense:
            self._names[1] = Chat(PLAIN, "other", window_tokens=2, rewinds=True)
        self._loop = VirtualLoop(network, MachineClock(network, rng), rng)

    def run(self) -> None:
        playing = self._loop.create_task(self._play())
        try:
            self._network.run_until(lambda: playing.done() or self._network.now > _LONGEST_STORY_NS)
            if not playing.done():
                self._hosts.complain("a call never ends", "the story has lasted an hour")
            elif (error := playing.exception()) is not None:
                trace = "".join(traceback.format_exception(error))
                self._hosts.complain(f"a call has raised {error!r}", trace)
        finally:
            for agent in self._cluster.runs:
                self.verdict.faults += agent.loop.errors
                agent.kill(loses_power=True)
            self._loop.kill()
            self._network.run(0)

    def _tell(self, text: str) -> None:
        self.verdict.story.append(f"{self._network.now / SECOND:7.2f} s: {text}")

    def _note_destroyed_keys(self) -> None:
        self._blocks.note_destroyed_keys()
        self._chats.void.add(former := self._names.pop())
        self._names.append(former._replace(name=f"{former.name}+"))

    async def _play(self) -> None:
        for _ in range(self._size):
            self._cluster.add()
        if not await self._claims.settle(self._faults.forget):
            return
        steps = [self._fault] * self._fault_count + [self._call] * _CALLS
        await asyncio.gather(*map(self._at_any_time, steps))
        await asyncio.gather(*self._readers)
        await self._claims.check_all(self._faults.forget)

    async def _at_any_time(self, step: Callable[[], Coroutine[Any, Any, None]]) -> None:
        await asyncio.sleep(self._rng.uniform(0, _TROUBLE_S))
        await step()

    async def _fault(self) -> None:
        await self._faults.choose()(self._rng.choice(self._cluster.machines))

    def _read_soon(self, machine: Machine) -> None:
        """Read everything at a machine as soon as it serves."""

        async def read_all(agent: SimulatedAgent) -> None:
            for _ in range(_LOOKS):
                if agent.serves:
                    reads = [self._blocks.retrieve(agent, PLAIN, range(_BLOCKS))]
                    values = [self._values.retrieve(agent, key) for key in self._values.histories]
                    chats = [self._chats.read(agent, chat) for chat in self._names]
                    await asyncio.gather(*map(self._count, (*reads, *values, *chats)))
                    return
                await asyncio.sleep(_LOOK_EVERY_S)

        self._readers.append(self._loop.create_task(read_all(machine.agent)))

    async def _count(self, call: Awaitable[object]) -> None:
        """Make a call, which may fail."""
        self.verdict.calls += 1
        with suppress(KvlaneError):
            await call

    async def _call(self) -> None:
        """Sometimes two hosts make the same kind of call on the same key at once."""
        call = self._choose_call()
        agents = [self._cluster.choose_agent() for _ in range(self._rng.choice((1, 1, 1, 2)))]
        await asyncio.gather(*(self._count(call(agent)) for agent in filter(None, agents)))

    def _choose_call(self) -> Callable[[SimulatedAgent], Coroutine[Any, Any, object]]:
        rng, blocks, values, chats = self._rng, self._blocks, self._values, self._chats
        some = rng.choice((PLAIN, PLAIN, SECRET)), sorted(rng.sample(range(_BLOCKS), 2))
        key, chat = b"k%d" % rng.randrange(_VALUES), rng.choice(self._names)
        contested, persistent = rng.randrange(_CONTESTED), rng.random() < 0.8
        weights: dict[Callable[[SimulatedAgent], Coroutine[Any, Any, object]], float] = {
            (lambda at: blocks.store(at, *some, persistent=persistent)): 5,
            (lambda at: blocks.retrieve(at, *some)): 3,
            (lambda at: blocks.delete(at, *some)): 2,
            (lambda at: blocks.contest(at, contested, persistent=persistent)): 2,
            (lambda at: values.store(at, key)): 4,
            (lambda at: values.store(at, key, if_absent=True)): 2,
            (lambda at: values.retrieve(at, key)): 2,
            (lambda at: values.delete(at, key)): 1,
            (lambda at: chats.append(at, chat)): 7,
            (lambda at: chats.read(at, chat)): 2,
            (lambda at: chats.drop(at, chat)): 1,
        }
        if self.verdict.is_dense:
            weights |= {
                (lambda at: self._changes.hold(at, chat)): 4,
                self._changes.release: 2,
                (lambda at: self._changes.fork(at, chat)): 2,
                (lambda at: self._changes.revert(at, chat)): 2,
                self._engines.overwrite: 5,
                self._engines.read: 2,
                (lambda at: chats.drop(at, SESSION)): 0.2,
            }
        return rng.choices(list(weights), list(weights.values()))[0]
