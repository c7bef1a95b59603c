"""An agent's membership in a cluster: the node with all its edges, from start to stop."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import zlib
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from random import Random
from typing import NamedTuple

import numpy as np

from dpu_agent.base.supervisor import Loop
from dpu_agent.cache.store import Statuses
from dpu_agent.config import AgentConfig
from dpu_agent.core.feature import AgentParts
from dpu_agent.data.remote.deferred import DeferredCommand, Execute
from dpu_agent.features.cluster.advisor import Advisor
from dpu_agent.features.cluster.commands import Commands
from dpu_agent.features.cluster.conversations.copies import ConversationCopies
from dpu_agent.features.cluster.conversations.heads import Heads
from dpu_agent.features.cluster.conversations.members import ConversationMembers
from dpu_agent.features.cluster.conversations.repairs import ConversationRepairs
from dpu_agent.features.cluster.counters import COUNTERS
from dpu_agent.features.cluster.directory.announcer import BlockAnnouncer
from dpu_agent.features.cluster.fetching.data_path import DataPath
from dpu_agent.features.cluster.fetching.purges import Purges
from dpu_agent.features.cluster.journal.away import away_cause
from dpu_agent.features.cluster.journal.deletions import Deletions
from dpu_agent.features.cluster.journal.journal_file import JournalFile
from dpu_agent.features.cluster.journal.known_members import KnownMembers
from dpu_agent.features.cluster.live_settings import LiveSettings
from dpu_agent.features.cluster.replication.copies import Copies
from dpu_agent.features.cluster.replication.drain import Drain
from dpu_agent.features.cluster.replication.handover import HandedOver, Handover
from dpu_agent.features.cluster.replication.intake import Intake
from dpu_agent.features.cluster.replication.offers import Offers, OfferTerms
from dpu_agent.features.cluster.replication.replicas import MemberReplicas
from dpu_agent.features.cluster.replication.shares import Shares
from dpu_agent.features.cluster.replication.value_protocol import MemberParts, ReplicatedValues
from dpu_agent.features.cluster.transport.edge import Edge
from dpu_agent.features.cluster.transport.etcd import Etcd
from dpu_agent.features.cluster.transport.sockets import Secure, Sockets, endpoint_text
from dpu_agent.features.conversations.keeper import Keeper
from dpu_agent.features.conversations.order import Order
from dpu_agent.security.guard import Guard
from dpu_agent.tenants.sources import Sources
from dpu_agent.tiers.ssd.nvme import readable_directories
from kvlane.capsule import KeyArray
from kvlane.cluster.fencing import GIVEN_UP_MS
from kvlane.cluster.key_ring import KeyRing
from kvlane.cluster.limits import MAX_MEMBER_BYTES, SECOND
from kvlane.cluster.node import Node
from kvlane.cluster.placement import rows_of
from kvlane.cluster.requests import MemberRequest
from kvlane.cluster.roster import DEAD, STATE_NAMES, SUSPECT, Rumor
from kvlane.cluster.stamps import StampClock
from kvlane.cluster.timing import TIMINGS
from kvlane.cluster.v1.gossip_pb2 import Deletion, Journal, Member, Packet
from kvlane.errors import CapacityError, ConfigError
from kvlane.limits import KEY_BYTES

_FIRST_JOIN_S = 1.0
_HOSTS_MOVE_S, _LOOK_FOR_HOSTS_S = 30.0, 0.1
_ANY_HOST = re.compile(r"(^|(?<=//))(\*|0\.0\.0\.0|\[::\])(?=:)")
_log = logging.getLogger(__name__)


def _secure_of(guard: Guard) -> Secure | None:
    if guard.tls is None:
        return None
    from dpu_agent.features.cluster.transport.member_tls import MemberTls

    return MemberTls(guard.tls, guard).secure


class Outside(NamedTuple):
    """A member's ways to other machines, which a simulation replaces."""

    sockets: Sockets
    secrets: Mapping[int, bytes]
    etcd: Etcd
    """Is used only if the settings name a server."""
    open_path: Callable[[Edge], DataPath]


class ClusterMember:
    """Lives on the agent's loop; the methods for other threads say so."""

    def __init__(
        self, parts: AgentParts, outside: Outside, *, keeper: Keeper, values: ReplicatedValues
    ) -> None:
        config, agent, tiers, sources = parts.config(), parts.agent, parts.tiers, parts.sources
        self._environment = parts.environment
        self._config, self._agent, self._host = config, agent, outside.sockets.host
        self._loop, self._keeper = asyncio.get_running_loop(), keeper
        cluster, files = config.cluster, tiers.files
        self.own = own = parts.blocks
        self._files_id = (int.from_bytes(files.log_id[:8], "big") or 1) if files else 0
        self._known = KnownMembers(config)
        file = JournalFile(files.directories, self._files_id) if files else None
        self.node = node = self._new_node(outside, self._saved_journal(file))
        node.on_change, node.keeps, node.versions = self._note_member, own.keeps, own.versions
        node.may_return = files.may_return if files else None
        agent.mirrored.each += [self._known.file, file] if file else [self._known.file]
        node.roster.hear(self._known.rumors, self._environment.now_ns())
        secure = _secure_of(agent.guard)
        self.edge = edge = Edge(node, outside.sockets, self._transfer, secure, parts.environment)
        self._settings = LiveSettings(cluster, edge, config.tenant_table(), own.stores, self._known)
        if files:
            files.follow_replicas(lambda: node.settings.copies > 1)
        self._announcer = announcer = BlockAnnouncer(edge, own)
        self._etcd, self._path = outside.etcd, outside.open_path(edge)
        self._intake = intake = Intake(
            parts, edge=edge, path=self._path, are_values=values.are_values
        )
        offers = Offers(edge, own, intake, sources)
        self._copies = copies = Copies(edge, own, offers, intake, announcer)
        self._handover = Handover(edge, own, offers, copies, announcer)
        self._shares, self.drain = Shares(edge, offers, self._handover), Drain(edge)
        self.deletions = deletions = Deletions(edge, file, self._apply, self._drop_all)
        deletions.on_late = copies.note_loss
        self._values = values.join(MemberParts(edge, intake, copies, deletions, outside.etcd))
        agent.replicas = MemberReplicas(edge=edge, own=own, intake=intake)
        self._conversations = self._open_conversations(sources)
        self._repairs = ConversationRepairs(
            edge, keeper, self._conversations.copies, lambda: self._settings.are_current
        )
        self._purges = Purges(edge, agent.purge)
        self._commands = Commands(edge, own, deletions, copies, intake)
        self.advisor = Advisor(edge, agent.load, self._kept_bytes, self._known)
        self.on_withholding: Callable[[], object] = lambda: None
        self.count_sessions = agent.load.count_sessions
        agent.await_admission = deletions.await_admission
        self._base_stamp = 0
        self._stamp_unstamped()

    def _saved_journal(self, file: JournalFile | None) -> list[Journal]:
        saved = file.read(readable_directories(self._config.nvme).split(":")) if file else []
        if not saved and file and self._known.journal_of == self._files_id:
            return [Journal(current_until_ms=GIVEN_UP_MS)]  # lost, so any deletion may be missed
        if not saved and self.own.highest_stamp:  # a restore has brought blocks of a cluster
            return [Journal(restored_stamp=self.own.highest_stamp)]
        return saved

    def _open_conversations(self, sources: Sources) -> ConversationMembers:
        cluster, keeper, node = self._config.cluster, self._keeper, self.node
        heads = Heads(cluster, self._etcd, node.roster) if cluster.etcd else None
        copies = ConversationCopies(self.edge, keeper, self._intake, sources, heads)
        copies.on_untold_loss = self._copies.note_loss
        copies.replicas = self._agent.replicas
        members = ConversationMembers(self.edge, keeper, copies, self.deletions, sources)
        members.agreement.is_etcd_up = lambda: self._settings.has_etcd
        keeper.members, keeper.now_ms = members, self._now_ms
        keeper.ledger.order = Order(node.clock, node.journal)
        keeper.ledger.commits_alone = lambda: not copies.are_wanted
        return members

    def _now_ms(self) -> int:
        """A wrong wall clock must not end conversations, which have copies elsewhere."""
        is_alone = not (self.node.roster.peers or self.node.roster.gone)
        return self._environment.wall_ms() if is_alone else self.node.clock.agreed_ms()

    def _stamp_unstamped(self) -> None:
        """This walks all blocks, so the loop does it again only for another stamp."""
        if (base_stamp := self.node.journal.base_stamp) != self._base_stamp:
            self.own.stamp_unstamped(base_stamp)
            self._base_stamp = base_stamp

    async def _prepare_serving(self) -> None:
        self._stamp_unstamped()
        await self._conversations.copies.remove_all_ended()
        await self._conversations.compare_first()

    def _new_node(self, outside: Outside, saved: Sequence[Journal]) -> Node:
        cluster, events = self._config.cluster, self._config.events
        me = Member(
            address=endpoint_text(self._host, outside.sockets.tcp.getsockname()[1]),
            boot=int.from_bytes(self._agent.boot_id[:8], "big") or 1,
            capacity_blocks=sum(store.shape.nominal_blocks for store in self.own.stores),
            capacity_bytes=sum(store.shape.capacity_bytes for store in self.own.stores),
            block_bytes=self.own.store.shape.nominal_bytes,
            zone=cluster.zone,
            events=self._reachable(events.endpoint),
            events_replay=self._reachable(events.replay_endpoint),
            started_ms=self._environment.wall_ms(),
            files_id=self._files_id,
            keeps_conversations=True,
            learns_deletions=True,
            orders_writes=True,
            knows_partitions=True,
        )
        if me.ByteSize() > MAX_MEMBER_BYTES:
            raise ConfigError("the endpoints of events are too long for gossip; shorten them")
        me.machine = zlib.crc32(os.fsencode(self._environment.host_name())) or 1
        random = self._environment.random
        ring, timing = KeyRing(outside.secrets, random), TIMINGS[cluster.network]
        parts = ring, timing, cluster.seeds, self.own.exist, Random(random.getrandbits(128))
        clock = StampClock(now_ns := self._environment.now_ns, self._environment.wall_ms)
        clock.hear(self.own.highest_stamp)
        return Node(me, *parts, now_ns(), cluster=cluster.name, saved=saved, clock=clock)

    def _reachable(self, endpoint: str) -> str:
        """An endpoint with the advertised host in the place of a wildcard."""
        return _ANY_HOST.sub(f"[{self._host}]" if ":" in self._host else self._host, endpoint)

    async def start(self, control: str) -> None:
        """Join the cluster. Seeds that do not answer within a second are tried again later."""
        edge = self.edge
        self.node.roster.announce(self._environment.now_ns(), control=self._reachable(control))
        if await self.deletions.save():
            self._known.journal_of = self._files_id
        await edge.start()
        await self._path.start(self._defer)
        for name, loop in self._loops().items():
            edge.spawn(self._agent.supervisor.keep(name, loop))
        _log.info("member %s of a cluster", self.node.mail.address)
        joins = [edge.spawn(edge.exchange(seed)) for seed in self._config.cluster.seeds]
        if self._config.cluster.etcd:
            joins.append(edge.spawn(self._settings.has_asked_etcd.wait()))
        if joins:
            await asyncio.wait(joins, timeout=_FIRST_JOIN_S)
        if not self.deletions.serves.is_set():
            await asyncio.wait([edge.spawn(self.deletions.serves.wait())], timeout=_FIRST_JOIN_S)

    def _loops(self) -> dict[str, Loop]:
        conversations, deletions = self._conversations, self.deletions
        repairs = *self._repairs.steps, self._repair_blocks, self._values.end_older
        return {
            "announcements": self._announcer.keep_announcing,
            "recommended size": self.advisor.keep_advising,
            "cluster keys": self._settings.follow_key_file,
            "etcd": partial(self._settings.follow_etcd, self._etcd),
            "forked conversations": conversations.keep_comparing,
            "uses of conversations": conversations.copies.keep_copying_uses,
            "list of members": partial(self._known.follow, self.node.roster),
            "deletions": partial(deletions.keep_learning, self._prepare_serving),
            "repairs": partial(self._copies.keep_repairing, deletions, repairs),
            **self._path.loops(),
        }

    async def _repair_blocks(self) -> int:
        return await self._copies.repair_blocks(self._values)

    async def stop(self) -> None:
        """Leave the cluster; the agent's tiers must still be open."""
        await self.edge.stop()
        self.node.follow_journal(self._environment.now_ns())
        await self.save_members()
        await self._path.stop()

    async def hand_over(self, *, may_evict: bool = True, leaves: bool = False) -> HandedOver:
        """Give directory entries, conversations and blocks to others.

        A member that ``leaves`` first lets its hosts move. If nothing that must be kept is left, it
        is not awaited after its stop, and drops its blocks at its next start.
        """
        self.node.drain(self._environment.now_ns(), leaves=leaves)
        await self.deletions.give_up_custody()
        until_s = self._loop.time() + _HOSTS_MOVE_S * leaves
        while self.count_sessions() and self._loop.time() < until_s:
            await asyncio.sleep(_LOOK_FOR_HOSTS_S)
        if leaves:
            await self._agent.end_sessions("the agent leaves its cluster")
        handed = await self._conversations.hand_over_all()
        terms = OfferTerms(may_evict, spares_persistent=leaves or self.node.settings.copies > 1)
        counts = await self._handover.hand_over_all(terms)
        counts.conversations = handed
        counts.left_conversations = (await self._keeper.figures())["kept"]
        if leaves:
            counts.left_conversations += await self._repairs.count_needed()
        if leaves and not (counts.left_persistent or counts.left_conversations):
            self.node.journal.fencing.note_leaving(has_left=True)
            await self.deletions.save()
        return counts

    async def save_members(self) -> None:
        """Write the list of members and the journal now, so that a crash undoes no change."""
        await self._known.save(self.node.roster)
        await self.deletions.save()

    async def forget(self, address: str) -> None:
        """Write off a member that is away, or raise ``ConfigError``."""
        self.node.write_off(address, self.edge.now_ns())
        self.edge.flush()
        await asyncio.shield(self.edge.spawn(self.save_members()))

    @property
    def is_idle(self) -> bool:
        """Whether the member has learnt its deletions, and has nothing to repair or compare."""
        is_busy = self._copies.is_repairing or self._conversations.uncompared
        return self.deletions.is_settled and not is_busy

    def require_heir(self) -> None:
        """Raise ``CapacityError`` if this agent has blocks, and no member could take them."""
        roster = self.node.roster
        if roster.me.member.withholds:
            raise ConfigError("this agent withholds its blocks; see `kvlane status` for the remedy")
        has_heir = any(not roster.members[each].member.draining for each in roster.peers)
        if not has_heir and any(store.stats().blocks for store in self.own.stores):
            raise CapacityError(
                "no other member can take this agent's blocks, so it goes on serving; start or "
                "join one, or stop this agent without a drain"
            )

    def cancel_drain(self) -> None:
        """End a drain, and take entries and blocks again. What others have taken stays there."""
        self.drain.cancel()
        self.node.journal.fencing.note_leaving(has_left=False)
        self.deletions.changed.set()
        if self.node.roster.me.member.draining:
            self.node.drain(self._environment.now_ns(), draining=False)
            self.edge.flush()

    def causes(self) -> dict[str, str]:
        """Return the present conditions."""
        causes = self._away() | self._unmet_seeds()
        for part in self._path, self.deletions, self._copies, self._settings, self._conversations:
            causes |= part.causes()
        return causes

    def check_reload(self, config: AgentConfig) -> None:
        """Raise ``ConfigError`` if the reloaded shares do not fit the shared settings."""
        self._settings.check(config.cluster, config.tenant_table())

    def reconfigure(self, config: AgentConfig) -> None:
        """Apply reloaded shares and shared settings."""
        self._settings.reconfigure(config.cluster, config.tenant_table())

    async def figures(self) -> dict[str, float]:
        """Counters and gauges, by the names in ``counters.py``."""
        node, now = self.node, self._environment.now_ns()
        return {
            **COUNTERS.zeros(),
            **(node.mail.counts + self._path.counts()),
            **{f"{name}_members": count for name, count in self.count_members().items()},
            "awareness": node.roster.awareness,
            "held_blocks": len(node.publisher.held),
            "directory_entries": len(node.directory.table),
            "directory_bytes": node.directory.table.nbytes + node.publisher.held.nbytes,
            "directory_replicas": node.around().placement.replicas,
            "filling_directory": int(node.is_unsure(now)),
            "lag_seconds": self._announcer.lag_ns(now) / SECOND,
            "lacking_copies": node.repairs.lacking,
            "repairing": int(self._copies.is_repairing),
            "repair_remaining_blocks": self._copies.progress.remaining_blocks,
            "repair_remaining_seconds": self._copies.progress.remaining_s,
            **self._drain_figures(),
            "noted_deletions": len(node.journal),
            "withholding": int(node.roster.me.member.withholds),
            "recommended_members": self.advisor.advice.members,
            "keys": len(node.mail.ring),
            "key_epoch": node.mail.ring.epoch,
            "settings_revision": self._settings.revision,
            "etcd_up": int(self._settings.has_etcd),
        }

    def _drain_figures(self) -> dict[str, float]:
        figures, progress = self.drain.figures(), self._handover.progress
        is_preparing = "drain_running" in figures and not self._handover.is_running
        blocks = len(self.node.publisher.held) if is_preparing else progress.remaining_blocks
        return {
            **figures,
            "drain_remaining_blocks": blocks,
            "drain_remaining_seconds": progress.remaining_s,
        }

    def count_members(self) -> dict[str, int]:
        """Count the members by state."""
        states = Counter(member.state for member in self.node.roster.members.values())
        return {name: states[state] for state, name in STATE_NAMES.items()}

    def purge_elsewhere(self, keys: KeyArray) -> None:
        """Have all holders check blocks that were unreadable here; any thread may call."""
        self._loop.call_soon_threadsafe(lambda: self.edge.spawn(self._purges.ask_holders(keys)))

    def _defer(self, command: DeferredCommand, execute: Execute) -> None:
        self._loop.call_soon_threadsafe(self._commands.take, command, execute)

    async def _transfer(self, request: MemberRequest) -> Packet:
        if request.packet.fetch:
            return await self._path.fetch(request.peer, request.owner or 0, request.packet.fetch)
        if request.peer.boot == self.node.mail.boot:
            enacting: asyncio.Task[Packet] = self.edge.spawn(self.deletions.enact(request.packet))
            return await asyncio.shield(enacting)
        return await self.edge.ask_again(request.peer.address, request.packet)

    def _away(self) -> dict[str, str]:
        cause = away_cause(self.node)
        return {"member_away": cause} if cause else {}

    def _unmet_seeds(self) -> dict[str, str]:
        node = self.node
        is_waiting = node.needs_all_seeds if node.roster.peers else node.lacks_cluster_clock
        if not (is_waiting and node.seeds.unmet):
            return {}
        effect = "this new member confirms no deletion and no persistent write"
        return {"cluster_unreachable": f"{effect} until seed {min(node.seeds.unmet)} has answered"}

    def _note_member(self, old: Rumor | None, new: Rumor) -> None:
        self._values.note_member(old, new)
        self._known.changed.set()
        self.deletions.changed.set()
        self._settings.note_member(new)
        if new is self.node.roster.me and new.member.withholds and old and not old.member.withholds:
            self._withhold()
        if old is None or (old.boot, old.state) != (new.boot, new.state):
            _log.info("member %r is %s", new.address, STATE_NAMES[new.state])
        if new.state == SUSPECT and new.member.accuser == self.node.mail.boot:
            self._path.doubt(new.address)
        has_changed = old is None or (old.boot, old.state) != (new.boot, new.state)
        if new.state < DEAD and (has_changed or (old is not None and old.member.withholds)):
            self._conversations.uncompared.add(new.address)
        is_new = old is None or old.boot != new.boot or old.member.withholds
        is_new &= new.state < DEAD and not new.member.withholds
        if is_new and new.member.started_ms > self.node.roster.me.member.started_ms:
            self._shares.welcome(new)

    def _withhold(self) -> None:
        """Stop serving, because the cluster has forgotten this member while it ran."""
        self.deletions.serves.clear()
        self._announcer.is_withdrawn = True
        self._path.end_sessions()
        reason = "the cluster has forgotten this agent, which withholds its blocks"
        self.edge.spawn(self._agent.close_sessions(reason))
        self.on_withholding()

    async def _apply(self, deletions: Sequence[Deletion]) -> Statuses:
        """Delete what is older than these deletions; return the statuses of all their keys."""
        keys = rows_of(b"".join(each.keys for each in deletions))
        counts = [len(each.keys) // KEY_BYTES for each in deletions]
        floors = np.repeat([each.stamp for each in deletions], counts)
        async with self._intake.turns.on(keys):
            statuses = await self.own.delete_older(keys, floors)
        if len(keys) and not all(each.has_successor for each in deletions):
            await self._path.await_sends()  # so that a search then sees all copies
            await self._announcer.withdraw(keys)
        await self._conversations.copies.remove_ended(deletions)
        return statuses

    async def _drop_all(self) -> int:
        count = await self.own.delete_all()  # first, since conversations collect theirs
        await self._conversations.copies.remove_all()
        if count and not self.node.journal.has_left:
            self._copies.note_loss()
        return count

    def _kept_bytes(self) -> int:
        return self.own.persistent_bytes() + self._keeper.ledger.holds.nbytes
