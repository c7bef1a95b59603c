"""The hosts' calls on blocks and NVMe values, each checked against the history."""

from __future__ import annotations

import asyncio
import itertools
import zlib
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterator, Sequence
from hashlib import sha256
from random import Random
from typing import Any

from dpu_agent.cluster.protocol.limits import SECOND
from dpu_agent.nvmeof.wire import ONLY_IF_ABSENT, NvmeStatusError, Status
from kvlane.capsule import KeyStatus
from kvlane.errors import AgentUnreachableError, KvlaneError, TransferError
from tests.world.agents.agent import SimulatedAgent
from tests.world.agents.history import Call, KeyHistory, Write
from tests.world.agents.loop import finish
from tests.world.agents.nvme import SimulatedTarget
from tests.world.network import Network

PLAIN, SECRET = "plain", "secret"
"""The namespaces of blocks and conversations. The second is encrypted."""
_STORED = KeyStatus.OK, KeyStatus.EXISTS


class Hosts:
    """The hosts of a story. They call the agents, and collect the broken claims."""

    def __init__(self, network: Network, rng: Random, copies: int, *, has_etcd: bool) -> None:
        self._network, self.rng, self.copies = network, rng, copies
        self.has_agreement = has_etcd
        """False without etcd, and once it has gone back to a snapshot."""
        self.has_lost_claims = False
        """True once etcd has gone back to a snapshot."""
        self.is_sound = False
        """True while no fault lasts, and the cluster has recovered from all."""
        self.restores: list[Call] = []
        self.faults: list[str] = []
        self.tell: Callable[[str], None] = lambda _text: None

    @property
    def now(self) -> int:
        """The time on the world's clock."""
        return self._network.now

    def complain(self, claim: str, detail: str) -> None:
        """Note a broken claim."""
        self.faults.append(f"{self.now / SECOND:7.2f} s: {claim}: {detail}")

    async def call[T](self, agent: SimulatedAgent, work: Coroutine[Any, Any, T]) -> T:
        """Run work in a session. If that ends, raise ``TransferError``."""
        ended_before = agent.session_ends
        result = await self.operate(agent, work)
        if agent.session_ends != ended_before:
            raise TransferError("the session has ended")
        return result

    async def operate[T](self, agent: SimulatedAgent, work: Coroutine[Any, Any, T]) -> T:
        """Run an operator's command. If its agent is killed, raise ``TransferError``."""
        ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if not agent.loop.is_alive:
            work.close()
            raise TransferError("the agent is down")
        task: asyncio.Task[T] = agent.loop.create_task(work)
        task.add_done_callback(lambda _: finish(ended, None))
        await ended
        if task.cancelled() or not agent.loop.is_alive:
            raise TransferError("the agent has gone")
        return task.result()


class Blocks:
    """STORE, RETRIEVE and DELETE. A contested key gets other bytes from each writer."""

    def __init__(self, hosts: Hosts, count_synced: Callable[[bytes, bytes], int]) -> None:
        """``count_synced(key, content)`` counts the disks that have or had a block."""
        self._hosts, self._count_synced = hosts, count_synced
        self.histories: dict[tuple[str, int], KeyHistory] = defaultdict(KeyHistory)
        self._contested: dict[int, KeyHistory] = defaultdict(KeyHistory)

    async def store(
        self, agent: SimulatedAgent, namespace: str, numbers: Sequence[int], *, persistent: bool
    ) -> bool:
        """Store blocks, and return whether all are acknowledged."""
        keys = [key_of(namespace, number) for number in numbers]
        writes = self._begin(namespace, numbers, keys)
        storing = agent.lane.store(
            agent.session(namespace), {key: key for key in keys}, persistent=persistent
        )
        statuses = await self._statuses(agent, storing, writes)
        for write, status in zip(writes, statuses, strict=True):
            write.is_acknowledged = persistent and status in _STORED
        kind = "stores persistently" if persistent else "stores"
        self._hosts.tell(f"{agent.loop.host} {kind} {namespace} {numbers}: {statuses}")
        return all(status in _STORED for status in statuses)

    async def contest(self, agent: SimulatedAgent, number: int, *, persistent: bool) -> None:
        """Store bytes of this writer's own. An OK must leave these very bytes on the disks."""
        hosts, key, history = self._hosts, key_of("contested", number), self._contested[number]
        content = hosts.rng.randbytes(8)
        history.writes.append(write := Write(hosts.now, value=content))
        storing = agent.lane.store(agent.session(PLAIN), {key: content}, persistent=persistent)
        (status,) = await self._statuses(agent, storing, [write])
        is_judged = persistent and status == KeyStatus.OK and history.is_alone(write)
        if is_judged and self._count_synced(key, content) < hosts.copies:
            hosts.complain("other bytes count as a copy", f"contested {number}")

    async def delete(self, agent: SimulatedAgent, namespace: str, numbers: Sequence[int]) -> None:
        """Delete blocks."""
        keys = [key_of(namespace, number) for number in numbers]
        writes = self._begin(namespace, numbers, [None] * len(keys))
        statuses = await self._statuses(
            agent, agent.lane.delete(agent.session(namespace), keys), writes
        )
        for write, status in zip(writes, statuses, strict=True):
            write.is_acknowledged = status != KeyStatus.ABORTED
        self._hosts.tell(f"{agent.loop.host} deletes {namespace} {numbers}: {statuses}")

    async def retrieve(
        self, agent: SimulatedAgent, namespace: str, numbers: Sequence[int]
    ) -> list[bytes | None]:
        """Read blocks, and judge them."""
        hosts, keys = self._hosts, [key_of(namespace, number) for number in numbers]
        begin, is_sound = hosts.now, hosts.is_sound
        blocks = await hosts.call(agent, agent.lane.retrieve(agent.session(namespace), keys))
        for number, block in zip(numbers, blocks, strict=True):
            what = f"block {namespace} {number} at {agent.loop.host}"
            judge(
                hosts,
                self.histories[namespace, number],
                block,
                begin,
                what,
                must_be_newest=is_sound,
            )
        return blocks

    def note_destroyed_keys(self) -> None:
        """Count that as a confirmed deletion of all encrypted blocks."""
        for (namespace, _), history in self.histories.items():
            if namespace == SECRET:
                history.writes.append(Write(self._hosts.now, self._hosts.now, True))

    def owed(self) -> Iterator[bytes]:
        """Yield the keys of the blocks that must exist."""
        for name, history in self.histories.items():
            if None not in history.possible(self._hosts.now, ()):
                yield key_of(*name)

    def _begin(
        self, namespace: str, numbers: Sequence[int], values: Sequence[bytes | None]
    ) -> list[Write]:
        writes = [Write(self._hosts.now, value=value) for value in values]
        for number, write in zip(numbers, writes, strict=True):
            self.histories[namespace, number].writes.append(write)
        return writes

    async def _statuses(
        self, agent: SimulatedAgent, work: Coroutine[Any, Any, list[int]], writes: Sequence[Write]
    ) -> list[int]:
        try:
            return await self._hosts.call(agent, work)
        except KvlaneError:
            return [int(KeyStatus.ABORTED)] * len(writes)
        finally:
            for write in writes:
                write.end = self._hosts.now


class Values:
    """Store, Retrieve and Delete in a persistent NVMe namespace. No value is stored twice."""

    def __init__(self, hosts: Hosts) -> None:
        self._hosts, self._numbers = hosts, itertools.count()
        self.histories: dict[bytes, KeyHistory] = defaultdict(KeyHistory)

    async def store(self, agent: SimulatedAgent, key: bytes, *, if_absent: bool = False) -> bool:
        """Store a value, and return whether that is acknowledged."""
        hosts, history, value = self._hosts, self.histories[key], b"v%d " % next(self._numbers)
        if key[-1] % 2 == 0:  # all values of such a key have one checksum
            value += zlib.crc32(value).to_bytes(4, "little")
        write = Write(hosts.now, value=value, is_conditional=if_absent)
        await self._change(
            agent, key, write, _target_of(agent).store(key, value, if_absent * ONLY_IF_ABSENT)
        )
        if if_absent and write.is_acknowledged:
            if None not in history.possible(write.begin, hosts.restores):
                hosts.complain("a Store only if absent has overwritten", repr(key))
            elif not hosts.has_lost_claims and history.was_created_twice(write):
                hosts.complain("two Stores only if absent have succeeded", repr(key))
        return write.is_acknowledged

    async def delete(self, agent: SimulatedAgent, key: bytes) -> None:
        """Delete a value."""
        await self._change(agent, key, Write(self._hosts.now), _target_of(agent).delete(key))

    async def retrieve(self, agent: SimulatedAgent, key: bytes) -> bytes | None:
        """Read a value, and judge it."""
        hosts = self._hosts
        begin, is_sound = hosts.now, hosts.is_sound
        value = await hosts.call(agent, _target_of(agent).retrieve(key))
        what = f"value {key!r} at {agent.loop.host}"
        must_be_newest = is_sound or value is not None
        judge(hosts, self.histories[key], value, begin, what, must_be_newest=must_be_newest)
        return value

    async def _change(
        self, agent: SimulatedAgent, key: bytes, write: Write, work: Coroutine[Any, Any, None]
    ) -> None:
        self.histories[key].writes.append(write)
        try:
            await self._hosts.call(agent, work)
            write.is_acknowledged, outcome = True, "OK"
        except KvlaneError as error:
            outcome = str(error)
            if isinstance(error, NvmeStatusError) and error.status == Status.KEY_EXISTS:
                self.histories[key].writes.remove(write)
        write.end = self._hosts.now
        condition = " if absent" * write.is_conditional
        self._hosts.tell(f"{agent.loop.host} sets {key!r} to {write.value!r}{condition}: {outcome}")


def _target_of(agent: SimulatedAgent) -> SimulatedTarget:
    if not agent.has_nvmeof:
        raise AgentUnreachableError(f"{agent.loop.host} has no NVMe target")
    return agent.nvme


def key_of(namespace: str, number: int) -> bytes:
    """Return a block's key, which is also its content."""
    return sha256(f"{namespace} {number}".encode()).digest()


def judge(
    hosts: Hosts,
    history: KeyHistory,
    value: bytes | None,
    begin: int,
    what: str,
    *,
    must_be_newest: bool,
) -> None:
    """Complain of a read that the key's writes do not allow."""
    if value not in {each.value for each in history.writes}:
        hosts.complain("wrong bytes", what)
    elif value not in history.not_deleted(begin, hosts.restores):
        hosts.complain("a confirmed deletion is undone", what)
    elif must_be_newest and value not in history.possible(begin, hosts.restores):
        claim = "an acknowledged write is lost" if value is None else "an overwritten value is back"
        hosts.complain(claim, f"{what} is {value!r}")
