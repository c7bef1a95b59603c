"""An agent's membership in a cluster: the node with all its edges, from start to stop."""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
import time
from collections import Counter
from functools import partial
from random import Random, SystemRandom

import numpy as np

from dpu_agent.agent import Agent
from dpu_agent.cluster.checkup import Checkup
from dpu_agent.cluster.commands import Commands
from dpu_agent.cluster.edge import Edge
from dpu_agent.cluster.fetcher import DEPTH, Fetcher
from dpu_agent.cluster.handover import HandedOver, Handover
from dpu_agent.cluster.holder import Holder
from dpu_agent.cluster.known_members import KnownMembers
from dpu_agent.cluster.live_settings import LiveSettings
from dpu_agent.cluster.opening import Resources, fetched_into
from dpu_agent.cluster.own_blocks import OwnBlocks
from dpu_agent.cluster.path_check import PathCheck
from dpu_agent.cluster.purges import Purges
from dpu_agent.cluster.routes import Routes
from dpu_agent.cluster.sender import Sender
from dpu_agent.cluster.sockets import Secure, endpoint_text
from dpu_agent.config import AgentConfig, SessionsConfig
from dpu_agent.data.deferred import DeferredCommand, Execute
from dpu_agent.data.wants import WantBoard
from dpu_agent.data.worker import DataWorker
from dpu_agent.lane import Lane
from dpu_agent.metrics.cluster_catalogue import FIGURES
from dpu_agent.open_tiers import OpenedTiers
from dpu_agent.security.guard import Guard
from dpu_agent.security.upkeep import follow_rejections
from dpu_agent.tenants.sources import Sources
from kvlane.capsule import KeyArray
from kvlane.cluster.key_ring import KeyRing
from kvlane.cluster.limits import MAX_MEMBER_BYTES, SECOND
from kvlane.cluster.node import Node
from kvlane.cluster.requests import MemberRequest
from kvlane.cluster.roster import DEAD, STATE_NAMES, SUSPECT, Rumor
from kvlane.cluster.timing import TIMINGS
from kvlane.cluster.v1.gossip_pb2 import Member, Packet
from kvlane.errors import CapacityError, ConfigError

_LOOK_EVERY_S = 0.02
_REST_FACTOR = 4
"""After a look at the stores the member rests so many times as long, up to a second."""
_PUBLISHED_AT_ONCE = 4096
_FIRST_JOIN_S = 1.0
_MOST_NAMED = 8
_ANY_HOST = re.compile(r"(^|(?<=//))(\*|0\.0\.0\.0|\[::\])(?=:)")
_log = logging.getLogger(__name__)


def _secure_of(guard: Guard) -> Secure | None:
    if guard.tls is None:
        return None
    from dpu_agent.cluster.member_tls import MemberTls

    return MemberTls(guard.tls, guard).secure


class ClusterMember:
    """Lives on the agent's loop; the methods for other threads say so."""

    def __init__(
        self,
        config: AgentConfig,
        resources: Resources,
        tiers: OpenedTiers,
        sources: Sources,
        agent: Agent,
    ) -> None:
        self._config, self._agent, self._host = config, agent, resources.sockets.host
        self._loop = asyncio.get_running_loop()
        blocks, cluster = tiers.ports[0], config.cluster
        self.own = OwnBlocks(blocks, tiers.lower)
        self.node = self._new_node(resources)
        self.node.on_change, self.node.may_return = self._note_member, self.own.may_return
        self._known = KnownMembers(config)
        self.node.roster.hear(self._known.rumors, time.monotonic_ns())
        agent.conditions.sources.append(self._away)
        self.edge = Edge(self.node, resources.sockets, self._transfer, _secure_of(agent.guard))
        self._sending_nic, protects = resources.sending, config.security.requires_psp()
        self._settings = LiveSettings(cluster, self.edge, config.tenant_table(), self.own.stores)
        self._sender = sender = Sender(resources.sending, blocks, protects=protects)
        self._lane = Lane(
            fetched_into(blocks, resources.fetching),
            SessionsConfig(cluster.max_peer_sessions, DEPTH),
            boot_id=agent.boot_id,
            spin_ns=0,
            on_failure=self._note_failure,
            on_death=agent.report_worker_death,
            tier=tiers.lower.new_lane() if tiers.lower else None,
        )
        self._sending = DataWorker(sender, spin_ns=0, on_death=agent.report_worker_death)
        self._sending.start()
        self._holder = Holder(self.edge, self.own, sender, self._sending)
        most = cluster.max_peer_sessions
        self._routes = Routes(self.node, WantBoard(most))
        self._fetcher = Fetcher(self.edge, self._lane, self._routes, most, protects=protects)
        self._handover = Handover(self.edge, self.own, self._fetcher, sources, agent.purge)
        self._purges = Purges(self.edge, agent.purge)
        most_keys = int(self._routes.board.record["most_keys"])
        self._commands = Commands(self.edge, self.own, self._holder, most_keys)
        path = PathCheck(self._lane, protects=protects)
        self._checkup = Checkup(self.edge, path, cluster.seeds, TIMINGS[cluster.network])
        agent.conditions.sources.append(self._checkup.causes)
        agent.count_members = self._count_members
        self._publishing = asyncio.Lock()
        self._looked_at = time.monotonic_ns()

    def _new_node(self, resources: Resources) -> Node:
        cluster, events = self._config.cluster, self._config.events
        me = Member(
            address=endpoint_text(self._host, resources.sockets.tcp.getsockname()[1]),
            boot=int.from_bytes(self._agent.boot_id[:8], "big") or 1,
            capacity_blocks=sum(store.shape.nominal_blocks for store in self.own.stores),
            capacity_bytes=sum(store.shape.capacity_bytes for store in self.own.stores),
            block_bytes=self.own.store.shape.nominal_bytes,
            zone=cluster.zone,
            events=self._reachable(events.endpoint),
            events_replay=self._reachable(events.replay_endpoint),
            started_ms=resources.started_ms,
            files_id=self.own.files_id,
        )
        if me.ByteSize() > MAX_MEMBER_BYTES:
            raise ConfigError("the endpoints of events are too long for gossip; shorten them")
        ring, timing = KeyRing(resources.secrets, SystemRandom()), TIMINGS[cluster.network]
        rng = Random(secrets.randbits(128))
        return Node(me, ring, timing, cluster.seeds, self.own.exist, rng, time.monotonic_ns())

    def _reachable(self, endpoint: str) -> str:
        """An endpoint with the advertised host in the place of a wildcard."""
        return _ANY_HOST.sub(f"[{self._host}]" if ":" in self._host else self._host, endpoint)

    async def start(self, control: str) -> None:
        """Join the cluster. Seeds that do not answer within a second are tried again later."""
        edge = self.edge
        self.node.roster.announce(time.monotonic_ns(), control=self._reachable(control))
        await edge.start()
        lane, board = self._lane, self._routes.board
        lane.worker.call(partial(lane.server.join, board, lane.worker.wake_fd))
        await self._agent.defer_to(self._defer, board)
        for work in (
            self._keep_publishing,
            self._routes.follow,
            self._checkup.keep_checking,
            self._settings.follow_key_file,
            self._settings.follow_etcd,
        ):
            edge.spawn(work())
        edge.spawn(self._known.follow(self.node.roster))
        edge.spawn(follow_rejections(self._agent.guard, self._packet_counters))
        _log.info("member %s of a cluster", self.node.mail.address)
        if joins := [edge.spawn(edge.exchange(seed)) for seed in self._config.cluster.seeds]:
            await asyncio.wait(joins, timeout=_FIRST_JOIN_S)

    async def stop(self) -> None:
        """Leave the cluster; the agent's tiers must still be open."""
        await self.edge.stop()
        await asyncio.to_thread(self._sending.stop)
        await asyncio.to_thread(self._lane.stop)
        self.own.close()

    async def hand_over(self, *, may_evict: bool = True) -> HandedOver:
        """Give directory entries and blocks to others."""
        self.node.drain(time.monotonic_ns())
        self.edge.flush()
        return await self._handover.hand_over_all(self._publish, may_evict=may_evict)

    def require_heir(self) -> None:
        """Raise ``CapacityError`` if this agent has blocks, and no member could take them."""
        roster = self.node.roster
        has_heir = any(not roster.members[each].member.draining for each in roster.peers)
        if not has_heir and any(store.stats().blocks for store in self.own.stores):
            raise CapacityError(
                "no other member can take this agent's blocks, so it goes on serving; start or "
                "join one, or stop this agent without a drain"
            )

    def cancel_drain(self) -> None:
        """Take directory entries and blocks again."""
        if self.node.roster.me.member.draining:
            self.node.drain(time.monotonic_ns(), draining=False)
            self.edge.flush()

    def reconfigure(self, config: AgentConfig) -> None:
        """Apply reloaded shares and shared settings; after ``ConfigError`` nothing has changed."""
        self._settings.reconfigure(config.cluster, config.tenant_table())

    async def figures(self) -> dict[str, float]:
        """Counters and gauges, by the names in ``dpu_agent.metrics.cluster_catalogue``."""
        node, now = self.node, time.monotonic_ns()
        is_behind = self.own.has_changed or self._publishing.locked()
        return {
            **dict.fromkeys(FIGURES, 0),
            **(node.mail.counts + self._want_counts()),
            **{f"{name}_members": count for name, count in self._count_members().items()},
            "awareness": node.roster.awareness,
            "held_blocks": len(node.publisher.held),
            "directory_entries": len(node.directory.table),
            "directory_bytes": node.directory.table.nbytes + node.publisher.held.nbytes,
            "directory_replicas": node.around().placement.replicas,
            "lag_seconds": max(
                node.publisher.lag_ns(now), now - self._looked_at if is_behind else 0
            )
            / SECOND,
            "keys": len(node.mail.ring),
            "key_epoch": node.mail.ring.epoch,
            "settings_revision": self._settings.revision,
            "etcd_up": int(self._settings.has_etcd),
        }

    def _count_members(self) -> dict[str, int]:
        states = Counter(member.state for member in self.node.roster.members.values())
        return {name: states[state] for state, name in STATE_NAMES.items()}

    def _want_counts(self) -> Counter[str]:
        board = self._routes.board.record
        return Counter(
            wants_total=int(board["sent_wants"]),
            fetched_blocks_total=int(board["fetched_blocks"]),
            sent_blocks_total=self._sender.wanted_blocks,
        )

    def figures_from_thread(self) -> dict[str, float]:
        """The same for a scrape's thread."""
        return asyncio.run_coroutine_threadsafe(self.figures(), self._loop).result()

    async def _packet_counters(self) -> Counter[str]:
        """The counters of the member's port and of its two NICs."""
        counters, lane = Counter(self.node.mail.counts), self._lane
        for worker, nic in ((lane.worker, lane.device), (self._sending, self._sending_nic)):
            counters.update(await asyncio.wrap_future(worker.call(nic.counters)))
        return counters

    def purge_elsewhere(self, keys: KeyArray) -> None:
        """Have all holders check blocks that were unreadable here; any thread may call."""
        self._loop.call_soon_threadsafe(lambda: self.edge.spawn(self._purges.ask_holders(keys)))

    def _defer(self, command: DeferredCommand, execute: Execute) -> None:
        self._loop.call_soon_threadsafe(self._commands.take, command, execute)

    def _note_failure(self, session_id: int, reason: str) -> None:
        self._loop.call_soon_threadsafe(self._fetcher.note_failure, session_id, reason)

    async def _transfer(self, request: MemberRequest) -> Packet:
        if request.packet.fetch:
            return await self._fetcher.fetch(request.peer, request.owner or 0, request.packet.fetch)
        return await self.edge.ask(request.peer.address, request.packet)

    def _away(self) -> dict[str, str]:
        if not (away := self.node.roster.away()):
            return {}
        named = ", ".join(away[:_MOST_NAMED]) + ", ..." * (len(away) > _MOST_NAMED)
        return {"member_away": f"{named} may return with blocks, so each DELETE answers ABORTED"}

    def _note_member(self, old: Rumor | None, new: Rumor) -> None:
        self._known.changed.set()
        if old is None or (old.boot, old.state) != (new.boot, new.state):
            _log.info("member %r is %s", new.address, STATE_NAMES[new.state])
        if new.state == SUSPECT and new.member.accuser == self.node.mail.boot:
            self._checkup.doubt(new.address)
        is_new = (old is None or old.boot != new.boot) and new.state < DEAD
        if is_new and new.member.started_ms > self.node.roster.me.member.started_ms:
            self._handover.welcome(new)

    async def _keep_publishing(self) -> None:
        while True:
            begin_s = self._loop.time()
            await self._publish()
            rest_s = min(_REST_FACTOR * (self._loop.time() - begin_s), 1.0)
            await asyncio.sleep(max(_LOOK_EVERY_S, rest_s))

    async def _publish(self) -> None:
        async with self._publishing:
            self._looked_at = time.monotonic_ns()
            for changes in await self.own.changes():
                stored, removed = changes.stored.view(np.uint8), changes.removed.view(np.uint8)
                for start in range(0, max(len(stored), len(removed)), _PUBLISHED_AT_ONCE):
                    part = slice(start, start + _PUBLISHED_AT_ONCE)
                    self.node.publish(stored[part], removed[part], time.monotonic_ns())
                    self.edge.flush()
                    await asyncio.sleep(0)
