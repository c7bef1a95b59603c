"""The cluster as a feature of the agent. An agent that works alone imports no other module."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dpu_agent.base.counters import Values
from dpu_agent.base.interface import AgentStats
from dpu_agent.base.supervisor import Loop
from dpu_agent.cluster.counters import COUNTERS
from dpu_agent.config import AgentConfig
from dpu_agent.control.server import AddService
from dpu_agent.conversations.feature import Conversations
from dpu_agent.core.feature import AgentParts, Check, Feature
from dpu_agent.security.cluster_key_file import read_keys
from dpu_agent.tiers.ssd.nvme import readable_directories
from dpu_agent.upkeep.clearing.feature import Clearing
from kvlane.kernels.warm_ups import CLUSTER, device_sets
from kvlane.transport.verbs.transports import TCP

if TYPE_CHECKING:
    from dpu_agent.cluster.clears import PassedTasks, SharedRecord
    from dpu_agent.cluster.key_agreement import KeyAgreement
    from dpu_agent.cluster.member import ClusterMember

_log = logging.getLogger(__name__)


class Cluster(Feature):
    """Makes the agent a member, once a restore at the start has ended."""

    COUNTERS = COUNTERS
    RELOADABLE = ("cluster.handover_ms", "cluster.shared.*")
    _member: ClusterMember
    _clears: SharedRecord
    _tasks: PassedTasks
    _keys: KeyAgreement

    @staticmethod
    def is_on(config: AgentConfig) -> bool:
        return bool(config.cluster.listen)

    @staticmethod
    def checks(config: AgentConfig) -> Iterator[Check]:
        from dpu_agent.cluster.journal.journal_file import JournalFile
        from dpu_agent.cluster.journal.known_members import KnownMembers
        from dpu_agent.cluster.transport import sockets
        from dpu_agent.cluster.transport.etcd import require_etcd_client

        cluster = config.cluster
        shares = {name: quota.share for name, quota in cluster.shared.quotas.items()}
        folders = [each for each in readable_directories(config.nvme).split(":") if each]
        yield "cluster keys", partial(read_keys, Path(cluster.key_file))
        yield "members", partial(KnownMembers, config)
        yield "deletions", partial(JournalFile([*map(Path, folders)], None).read, folders)
        yield "etcd", partial(require_etcd_client, cluster)
        yield "quotas", partial(config.tenant_table().set_shares, shares, ())
        yield "address", lambda: sockets.bind(cluster).close()

    @staticmethod
    def addresses(config: AgentConfig) -> Mapping[str, str]:
        return {"cluster.listen": config.cluster.listen}

    @staticmethod
    def kernel_sets(config: AgentConfig) -> Iterable[str]:
        from dpu_agent.cluster.fetching.opening import backend_of, member_transports

        names = [CLUSTER]
        for transport in member_transports(config):
            names += device_sets(*backend_of(config, transport))
        return names

    @staticmethod
    def drain_ms(config: AgentConfig) -> int:
        # A member with files writes its memory there, and serves it again after its restart.
        return 0 if config.nvme.directories else config.cluster.handover_ms

    def __init__(self, parts: AgentParts) -> None:
        from dpu_agent.cluster.fetching.opening import open_resources

        super().__init__(parts)
        self._resources = open_resources(parts.config(), parts.after_stop)
        self._is_open = False

    async def open(self) -> None:
        from dpu_agent.cluster.absent_nodes import AbsentNodes
        from dpu_agent.cluster.clears import PassedTasks, SharedRecord
        from dpu_agent.cluster.fetching.data_connections import DataConnections
        from dpu_agent.cluster.fetching.rdma_path import RdmaPath
        from dpu_agent.cluster.key_agreement import KeyAgreement
        from dpu_agent.cluster.member import ClusterMember, Outside
        from dpu_agent.cluster.replication.value_protocol import ReplicatedValues
        from dpu_agent.cluster.transport.etcd import EtcdClient

        parts = self.parts
        resources = self._resources
        outside = Outside(
            sockets=resources.sockets,
            secrets=resources.secrets,
            etcd=EtcdClient(parts.config().cluster),
            open_path=partial(RdmaPath, parts, resources),
            take_data=DataConnections().take if TCP in resources.devices else None,
        )
        keeper = parts.feature(Conversations).keeper
        values = parts.feature(ReplicatedValues)
        self._member = ClusterMember(parts, outside, keeper=keeper, values=values)
        self._is_open = True
        assert isinstance(self._member.path, RdmaPath)
        absent = AbsentNodes(parts, self._member.edge, self._member.path)
        self._clears = SharedRecord(parts, self._member.edge, absent)
        self._member.precede_serving(self._clears.catch_up)
        self._tasks = PassedTasks(parts, self._member.edge)
        parts.feature(Clearing).join(self._tasks, absent)
        self._keys = KeyAgreement(parts, self._member.edge)

    def services(self) -> Iterable[AddService]:
        from dpu_agent.cluster.service import add_service

        return [partial(add_service, self._member)]

    async def start(self, control: str) -> Mapping[str, Any]:
        await self._member.start(control)
        await self._clears.start()
        return {"cluster": self._member.node.mail.address}

    def loops(self) -> Mapping[str, Loop]:
        return {
            "keys of tenants": self._keys.keep_agreeing,
            "clears": self._clears.keep_sharing,
            "repeated clears": self._tasks.keep_repeating,
        }

    def check_reload(self, config: AgentConfig) -> None:
        self._member.check_reload(config)

    async def reconfigure(self, config: AgentConfig) -> None:
        self._member.reconfigure(config)

    def causes(self) -> Mapping[str, str]:
        return self._member.causes() | self._keys.causes() | self._tasks.causes()

    def counters(self) -> Values:
        return self.parts.on_loop(self._member.figures())

    async def add_to_status(self, stats: AgentStats) -> None:
        stats.members.update(self._member.count_members())
        stats.away_members.extend(self._member.named_away())
        if not self._member.node.journal.is_current:
            stats.starting.append("cluster")

    async def drain(self) -> None:
        limit_ms = self.drain_ms(self.parts.config())
        if not limit_ms or self._member.node.journal.has_left:
            return
        try:
            # Copies that evicted would cost the other members their persistent blocks.
            counts = await asyncio.wait_for(
                self._member.hand_over(may_evict=False), limit_ms / 1000
            )
        except TimeoutError:
            _log.warning("the handover has not ended in time; raise cluster.handover_ms")
        else:
            _log.info(
                "other nodes have taken %d blocks, and %d are lost", counts.taken, counts.left
            )

    async def stop(self) -> None:
        if self._is_open:
            await self._member.stop()
