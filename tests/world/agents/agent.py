"""One run of a simulated agent: the real member, keeper, tiers and backups, put together."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast

from dpu_agent.backup.checkpoint import create
from dpu_agent.backup.known_blocks import Origin
from dpu_agent.backup.parts import BackupParts
from dpu_agent.backup.repository import Repository
from dpu_agent.backup.restore import restore
from dpu_agent.backup.sparing_duty import SparingDuty
from dpu_agent.backup.targets import FolderTarget
from dpu_agent.base.mirrored_file import MirroredFiles
from dpu_agent.base.supervisor import Supervisor
from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.shape import StoreShape
from dpu_agent.cluster.member import ClusterMember, Outside
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.cluster.transport.sockets import Sockets
from dpu_agent.config import AgentConfig
from dpu_agent.config.nvmeof import NvmeofConfig
from dpu_agent.conversations.caller import SessionCaller
from dpu_agent.conversations.keeper import Keeper
from dpu_agent.conversations.ledger import LISTED_RIVALS
from dpu_agent.conversations.service import ConversationService
from dpu_agent.core.feature import AgentParts
from dpu_agent.core.frame_purge import FramePurge
from dpu_agent.core.load_meter import RecentLoad
from dpu_agent.core.local_blocks import LocalBlocks
from dpu_agent.core.long_tasks import LongTasks
from dpu_agent.core.open_tiers import OpenedTiers, open_store
from dpu_agent.core.replicas import Replicas
from dpu_agent.data.arena import plain_arena
from dpu_agent.data.blocks import Blocks
from dpu_agent.data.fairness.config import FairnessConfig
from dpu_agent.data.fairness.shares import Fairness
from dpu_agent.nvmeof.values.feature import NvmeValues
from dpu_agent.nvmeof.values.known_namespaces import KnownNamespaces
from dpu_agent.offload.opening import Offload
from dpu_agent.security.cluster_key_file import read_keys
from dpu_agent.tenants.sources import Sources
from dpu_agent.tiers.lower_tier import key_rows
from dpu_agent.tiers.lower_tiers import LowerTiers
from dpu_agent.tiers.policy_memory import PolicyMemory
from kvlane.capsule import BOOT_ID_BYTES
from kvlane.control.conversations import blocks_message, conversation_id
from kvlane.control.v1.conversations_pb2 import ConversationName, ConversationRecord
from kvlane.control.v1.durability_pb2 import RunTaskRequest, TaskOutcome
from kvlane.namespace import Namespace
from tests.world.agents.disk import (
    CAPACITY_BYTES,
    Disk,
    SimulatedFiles,
    SimulatedLog,
    TiersOnLoop,
)
from tests.world.agents.etcd import EtcdConnection, SimulatedEtcd
from tests.world.agents.lanes import BLOCK_BYTES, Session, SimulatedLane, SimulatedPath
from tests.world.agents.loop import MachineClock, VirtualEnvironment, VirtualLoop
from tests.world.agents.nvme import NAMESPACE, SimulatedTarget
from tests.world.agents.sockets import ConnectedLoop
from tests.world.network import Network

_SHARED_KEYS = False, 0, 0
_MEMORY_BYTES = 64 * BLOCK_BYTES


@dataclass
class Site:
    """All that the machines of one story share."""

    network: Network
    config: AgentConfig
    etcd: SimulatedEtcd = field(default_factory=SimulatedEtcd)
    loops: dict[str, ConnectedLoop] = field(default_factory=dict)
    paths: dict[int, SimulatedPath] = field(default_factory=dict)
    on_removed: Callable[[str, Collection[int]], None] = lambda _host, _commits: None
    """Is told of the commits that a machine has just removed from its disk."""
    without_nvmeof: set[str] = field(default_factory=set)
    """The machines that have no NVMe target, and only keep replicas of values."""


class _Parts(AgentParts):
    def on_loop[T](self, work: Coroutine[Any, Any, T]) -> T:
        return cast(VirtualLoop, self.loop).wait_for(work)


class _BackupParts(BackupParts, _Parts):
    pass


class _Core:
    """The part of ``Agent`` that the features use."""

    def __init__(self, environment: VirtualEnvironment) -> None:
        self.boot_id = environment.random.randbytes(BOOT_ID_BYTES)
        self.mirrored, self.supervisor = MirroredFiles(), Supervisor(environment.now_s)
        self.guard = SimpleNamespace(tls=None)
        idle = partial(RecentLoad, 0, 1, 0, 0, 0)
        self.load = SimpleNamespace(recent=idle, room_bytes=CAPACITY_BYTES, count_sessions=int)
        self.purge: Any = None
        self.replicas, self.session_ends = Replicas(), 0

    def join(self, *, replicas: Replicas, await_admission: object) -> None:
        """Do as ``Agent.join``."""
        self.replicas = replicas
        self.await_admission = await_admission

    async def end_sessions(self, _reason: str) -> None:
        """Leave the running calls without an answer; ``serves`` keeps new ones out."""
        self.session_ends += 1

    close_sessions = end_sessions


class _Calls(ConversationService):
    """The service without gRPC. A request names its namespace as its session."""

    def __init__(self, agent: SimulatedAgent) -> None:
        super().__init__(
            agent.parts.agent, agent.keeper, agent.parts.fairness, agent.parts.environment.wall_ms
        )
        self._session = agent.session
        self.read, self.write = self._read, self._write
        self.change = partial(self._change, identity="")

    def _caller(self, named: ConversationName, _operation: str) -> tuple[SessionCaller, bytes]:
        caller = SessionCaller(1, *self._session(named.session), _SHARED_KEYS)
        return caller, conversation_id(named.session, named.scope, named.name)

    def _may(self, _identity: str, _operation: str, _namespace: str) -> bool:
        return True


class SimulatedAgent:
    """Runs on its own loop from ``open`` until it is killed."""

    parts: BackupParts
    keeper: Keeper
    values: NvmeValues
    member: ClusterMember
    lane: SimulatedLane
    conversations: _Calls
    nvme: SimulatedTarget

    def __init__(self, site: Site, host: str, disk: Disk, clock: MachineClock, rng: Random) -> None:
        self._site, self._disk, self._rng, self.log_id = site, disk, rng, disk.log_id
        self.loop = ConnectedLoop(site.network, clock, rng, host, site.loops)
        self._environment = VirtualEnvironment(clock, rng, host)
        nvme = replace(site.config.nvme, directories=str(disk.folder))
        self.has_nvmeof = host not in site.without_nvmeof
        nvmeof = site.config.nvmeof if self.has_nvmeof else NvmeofConfig()
        self._config = replace(site.config, nvme=nvme, nvmeof=nvmeof)
        self._core = _Core(self._environment)
        self._undo, self.has_started = ExitStack(), False
        self._backup_task = asyncio.Lock()
        """An agent runs one backup or restore at a time."""
        self._sessions: dict[str, Session] = {}

    @property
    def serves(self) -> bool:
        """Whether it takes sessions."""
        if not (self.has_started and self.loop.is_alive):
            return False
        is_open = not self.member.node.roster.me.member.draining
        return is_open and self.member.deletions.serves.is_set()

    @property
    def is_idle(self) -> bool:
        """Whether it has learnt its deletions, and no repair is due."""
        return self.member.is_idle

    @property
    def session_ends(self) -> int:
        """The number of times that it has ended all sessions."""
        return self._core.session_ends

    def may_have_fork(self, name: str) -> bool:
        """Return whether it has a fork of a conversation, or had one when it ended."""
        rivals = self.keeper.ledger.rivals if hasattr(self, "keeper") else []
        return len(rivals) == LISTED_RIVALS or any(e.startswith(f"{name}~fork-") for e in rivals)

    def causes(self) -> dict[str, str]:
        """Return the present conditions."""
        return self.member.causes() | self.keeper.causes() | self._core.supervisor.causes()

    def session(self, namespace: str) -> Session:
        """Return a host's session."""
        if namespace not in self._sessions:
            pipeline = self.parts.offload.pipeline_for(Namespace(name=namespace), "", BLOCK_BYTES)
            owner = self.parts.sources.owner_of_name(namespace)
            self._sessions[namespace] = Session(namespace, owner, pipeline)
        return self._sessions[namespace]

    async def join(self) -> None:
        """Become a member, as the features ``Cluster`` and ``Nvmeof`` do."""
        port: Any = self.loop
        secrets = read_keys(Path(self._config.cluster.key_file))
        etcd = EtcdConnection(self._site.etcd, self.loop.host, self._rng)
        outside = Outside(Sockets(port, port, self.loop.host), secrets, etcd, self._open_path)
        self.member = ClusterMember(self.parts, outside, keeper=self.keeper, values=self.values)
        self.conversations = _Calls(self)
        if self.has_nvmeof:
            self.nvme = SimulatedTarget(self.parts, self.lane, self.session(NAMESPACE), self.values)
        await self.member.start("")
        self._core.supervisor.start("collection", partial(self.keeper.keep_collecting, bool))
        self.has_started = True

    def open(self) -> None:
        """Open the tiers and the conversations."""
        config, environment, sources = self._config, self._environment, Sources()
        tiers = self._open_tiers(sources)
        blocks = LocalBlocks(tiers, sources, environment.now_ns)
        steps = config.tenant_table().pipelines
        offload = Offload(config.offload, config.nvme.directories, tenant_steps=steps)
        keys = offload.key_directory
        destroyed_ids = keys.destroyed if keys is not None else ()
        self.keeper = Keeper(config, blocks, environment, destroyed_ids=destroyed_ids)
        self._undo.callback(self.keeper.close)
        self._watch_commits(self.keeper.ledger.catalogue)
        if offload.key_directory is not None:
            self._core.purge = FramePurge(offload.key_directory, blocks).purge
        parts = _Parts(
            agent=cast(Any, self._core),
            tiers=tiers,
            blocks=blocks,
            learnt=PolicyMemory(""),
            offload=offload,
            sources=sources,
            fairness=Fairness(FairnessConfig()),
            tasks=LongTasks(),
            config=lambda: config,
            environment=environment,
            loop=self.loop,
            after_stop=self._undo,
            features=[],
        )
        self.values = NvmeValues(parts, KnownNamespaces())
        self.parts = _BackupParts(**vars(parts), keeper=self.keeper, values=self.values)

    def _watch_commits(self, catalogue: Any) -> None:
        """Keep ``Disk.commits`` current, and report those that a transaction removes."""
        transaction = catalogue.transaction

        @contextmanager
        def watched(*, durable: bool = True) -> Iterator[None]:
            with transaction(durable=durable):
                yield
            versions = (each for record in catalogue.records("1") for each in record.facts.versions)
            former, self._disk.commits = (
                self._disk.commits,
                frozenset(e.commit_id for e in versions),
            )
            if removed := former - self._disk.commits:
                self._site.on_removed(self.loop.host, removed)

        catalogue.transaction = watched

    def _open_tiers(self, sources: Sources) -> OpenedTiers:
        shape = StoreShape.of_tier(_MEMORY_BYTES, BLOCK_BYTES, BLOCK_BYTES)
        arena, clock = plain_arena(shape.capacity_bytes), self._environment.now_ns
        top = open_store(shape, arena, make_policy("lru", shape.slots), 0, is_lowest=False)
        log = SimulatedLog(self._disk, self.loop, self._rng)
        files: Any = SimulatedFiles(self._disk, log, top, arena.address, sources)
        lower = LowerTiers(top, None, files, clock)
        lower.start_on(partial(TiersOnLoop, self.loop, clock))
        pool: Any = SimpleNamespace(arena=arena)
        return OpenedTiers([Blocks(top, pool, None, files.store, files.unreadable)], lower)

    def _open_path(self, edge: Edge) -> SimulatedPath:
        path = SimulatedPath(self.loop, self.parts.blocks, self._site.paths, edge)
        self.lane = SimulatedLane(self.parts, path)
        return path

    async def back_up(self, target: Path) -> None:
        """Make a backup."""
        origin = Origin(self._disk.log_id, self._core.boot_id)
        rest = self._repository(target), (), SparingDuty((), 0), lambda: None, _ignore
        async with self._backup_task:
            await asyncio.to_thread(create, self.parts, origin, *rest)

    async def restore(self, target: Path, *, overwritten_values: bool = False) -> TaskOutcome:
        """Restore the newest backup."""
        request = RunTaskRequest(overwritten_values=overwritten_values)
        async with self._backup_task:
            repository = self._repository(target)
            return await asyncio.to_thread(restore, self.parts, repository, request, _ignore)

    def _repository(self, target: Path) -> Repository:
        return Repository(FolderTarget(str(target)), "simulated", self._environment)

    async def scrub(self) -> int:
        """Have the damaged blocks written again, as a scrub does, and count them."""
        damaged = [key for key, saved in self._disk.blocks.items() if not saved.is_sound]
        if damaged:
            await self.parts.renew(key_rows(damaged))
        return len(damaged)

    async def forget(self, address: str) -> None:
        """Do as ``kvlane cluster forget``."""
        await self.member.forget(address)

    async def leave(self) -> bool:
        """Do as ``kvlane cluster leave``; return whether the member may be removed."""
        self.member.require_heir()
        try:
            await self.member.hand_over(leaves=True)
        finally:
            if not (has_left := self.member.node.journal.has_left) and self.loop.is_alive:
                self.member.cancel_drain()
        return has_left

    async def stop(self) -> None:
        """End the sessions, as ``runtime.draining`` does, and leave the cluster for now."""
        self.has_started = False
        await self._core.end_sessions("the agent is stopping")
        await self.member.stop()

    def tokens_of(self, record: ConversationRecord) -> list[int]:
        """Return the tokens of a record's newest version."""
        blocks = blocks_message(self.keeper.ledger.tree.listed(record.tips[-1], -1))
        SessionCaller(1, *self.session(record.facts.namespace), _SHARED_KEYS).open_tokens(blocks)
        return [int.from_bytes(each, "little") for each in blocks.tokens]

    def kill(self, *, loses_power: bool = False) -> None:
        """End the process, or the whole machine."""
        if self.loop.is_alive:
            self.loop.has_power = not loses_power
            self.loop.kill()
            self._undo.close()


def _ignore(_done: int, _total: int) -> None:
    pass
