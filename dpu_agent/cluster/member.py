"""An agent's membership in a cluster: the node with all its edges, from start to stop."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from random import Random
from typing import NamedTuple

import numpy as np

from dpu_agent.base.supervisor import Loop
from dpu_agent.cache.store import Statuses
from dpu_agent.cluster.advisor import Advisor
from dpu_agent.cluster.commands import Commands
from dpu_agent.cluster.conversations.copies import ConversationCopies
from dpu_agent.cluster.conversations.heads import Heads
from dpu_agent.cluster.conversations.members import ConversationMembers
from dpu_agent.cluster.conversations.repairs import ConversationRepairs
from dpu_agent.cluster.counters import COUNTERS
from dpu_agent.cluster.directory.announcer import BlockAnnouncer
from dpu_agent.cluster.fetching.data_path import DataPath
from dpu_agent.cluster.fetching.purges import Purges
from dpu_agent.cluster.journal.away import away_cause, named_away
from dpu_agent.cluster.journal.deletions import Deletions
from dpu_agent.cluster.journal.journal_file import JournalFile
from dpu_agent.cluster.journal.known_members import KnownMembers
from dpu_agent.cluster.live_settings import LiveSettings
from dpu_agent.cluster.protocol.deletions.fencing import GIVEN_UP_MS
from dpu_agent.cluster.protocol.limits import MAX_ADDRESS_BYTES, MAX_MEMBER_BYTES, SECOND
from dpu_agent.cluster.protocol.membership.key_ring import KeyRing
from dpu_agent.cluster.protocol.membership.requests import MemberRequest
from dpu_agent.cluster.protocol.membership.roster import DEAD, STATE_NAMES, SUSPECT, Rumor
from dpu_agent.cluster.protocol.membership.timing import TIMINGS
from dpu_agent.cluster.protocol.node import Node
from dpu_agent.cluster.protocol.placement.homes import rows_of
from dpu_agent.cluster.protocol.stamps import StampClock
from dpu_agent.cluster.replication.copies import Copies
from dpu_agent.cluster.replication.drain import Drain
from dpu_agent.cluster.replication.handover import HandedOver, Handover
from dpu_agent.cluster.replication.intake import Intake
from dpu_agent.cluster.replication.offers import Offers, OfferTerms
from dpu_agent.cluster.replication.replicas import MemberReplicas
from dpu_agent.cluster.replication.shares import Shares
from dpu_agent.cluster.replication.value_protocol import MemberParts, ReplicatedValues
from dpu_agent.cluster.transport.edge import Edge, TakeData
from dpu_agent.cluster.transport.etcd import Etcd
from dpu_agent.cluster.transport.sockets import Secure, Sockets, endpoint_text
from dpu_agent.cluster.transport.watcher import Watcher
from dpu_agent.config import AgentConfig
from dpu_agent.conversations.keeper import Keeper
from dpu_agent.conversations.order import Order
from dpu_agent.core.feature import AgentParts
from dpu_agent.data.remote.deferred import DeferredCommand, Execute
from dpu_agent.security.guard import Guard
from dpu_agent.tenants.sources import Sources
from dpu_agent.tiers.ssd.nvme import NvmeTier, readable_directories
from kvlane.base.system.release import installed_release
from kvlane.capsule import KeyArray
from kvlane.cluster.v1.gossip_pb2 import Deletion, Journal, Member, Packet
from kvlane.errors import CapacityError, ConfigError
from kvlane.limits import KEY_BYTES

_FIRST_JOIN_S = 1.0
_HOSTS_MOVE_S = 30.0
_LOOK_FOR_HOSTS_S = 0.1
_ANY_HOST = re.compile(r"(^|(?<=//))(\*|0\.0\.0\.0|\[::\])(?=:)")
_log = logging.getLogger(__name__)


def _secure_of(guard: Guard) -> Secure | None:
    if guard.tls is None:
        return None
    from dpu_agent.cluster.transport.member_tls import MemberTls

    return MemberTls(guard.tls, guard).secure


def _shortened(name: str) -> str:
    """Fit a machine or zone into a rumor. The name of a Kubernetes node may have 253 bytes."""
    if len(raw := name.encode()) <= MAX_ADDRESS_BYTES:
        return name
    ending = f"-{zlib.crc32(raw):08x}"
    return raw[: MAX_ADDRESS_BYTES - len(ending)].decode(errors="ignore") + ending


class Outside(NamedTuple):
    """A member's ways to other machines, which a simulation replaces."""

    sockets: Sockets
    secrets: Mapping[int, bytes]
    etcd: Etcd
    """Is used only if the settings name a server."""
    open_path: Callable[[Edge], DataPath]
    take_data: TakeData | None = None


class ClusterMember:
    """Lives on the agent's loop; the methods for other threads say so."""

    def __init__(
        self, parts: AgentParts, outside: Outside, *, keeper: Keeper, values: ReplicatedValues
    ) -> None:
        self._environment = parts.environment
        self._config = parts.config()
        self._agent = parts.agent
        self._loop = asyncio.get_running_loop()
        self._keeper = keeper
        self._host = outside.sockets.host
        self._etcd = outside.etcd
        self.own = parts.blocks
        self.count_sessions = parts.agent.load.count_sessions
        self._withholding_watchers: list[Callable[[], object]] = []
        self._before_serving: list[Callable[[], Awaitable[None]]] = []
        self._base_stamp = 0
        file = self._open_node(parts, outside)
        self._open_transport(parts, outside)
        self._open_replication(parts, file, values)
        self._open_conversations(parts.sources)
        edge = self.edge
        self._purges = Purges(edge, parts.agent.purge)
        self._commands = Commands(
            edge, own=self.own, deletions=self.deletions, copies=self._copies, intake=self._intake
        )
        self.advisor = Advisor(
            edge, meter=parts.agent.load, kept_bytes=self._kept_bytes, known=self._known
        )
        parts.offload.watch_unreadable(self.purge_elsewhere)
        self._stamp_unstamped()

    def _open_node(self, parts: AgentParts, outside: Outside) -> JournalFile | None:
        files = parts.files
        self._files_id = (int.from_bytes(files.log_id[:8], "big") or 1) if files else 0
        self._known = KnownMembers(self._config)
        file = JournalFile(files.directories, self._files_id) if files else None
        self.node = self._new_node(outside, self._saved_journal(file), files)
        parts.agent.mirrored.each.extend([self._known.file, file] if file else [self._known.file])
        self.node.roster.hear(self._known.rumors, self._environment.now_ns())
        return file

    def _open_transport(self, parts: AgentParts, outside: Outside) -> None:
        self.edge = Edge(
            self.node,
            sockets=outside.sockets,
            transfer=self._transfer,
            secure=_secure_of(parts.agent.guard),
            take_data=outside.take_data,
            environment=parts.environment,
        )
        self._watcher = Watcher(self.edge)
        self._settings = LiveSettings(
            self._config.cluster,
            edge=self.edge,
            tenants=self._config.tenant_table(),
            stores=self.own.stores,
            known=self._known,
        )
        if parts.files:
            parts.files.follow_replicas(lambda: self.node.settings.copies > 1)
        self._announcer = BlockAnnouncer(self.edge, self.own)
        self.path = outside.open_path(self.edge)

    def _open_replication(
        self, parts: AgentParts, file: JournalFile | None, values: ReplicatedValues
    ) -> None:
        edge = self.edge
        own = self.own
        self._intake = Intake(
            parts,
            edge=edge,
            path=self.path,
            announcer=self._announcer,
            are_values=values.are_values,
        )
        offers = Offers(edge, own=own, intake=self._intake, sources=parts.sources)
        self._copies = Copies(
            edge, own=own, offers=offers, intake=self._intake, announcer=self._announcer
        )
        self._handover = Handover(
            edge, own=own, offers=offers, copies=self._copies, announcer=self._announcer
        )
        self._shares = Shares(edge, offers=offers, handover=self._handover)
        self.drain = Drain(edge)
        self.deletions = Deletions(
            edge,
            file=file,
            apply=self._apply,
            drop_all=self._drop_all,
            on_late=self._copies.note_loss,
        )
        self._values = values.join(
            MemberParts(edge, self._intake, self._copies, self.deletions, self._etcd, self._keeper)
        )
        parts.agent.join(
            replicas=MemberReplicas(
                edge=edge, own=own, intake=self._intake, path=self.path, announcer=self._announcer
            ),
            await_admission=self.deletions.await_admission,
        )

    def _open_conversations(self, sources: Sources) -> None:
        cluster = self._config.cluster
        copies = ConversationCopies(
            self.edge,
            keeper=self._keeper,
            intake=self._intake,
            sources=sources,
            heads=Heads(cluster, self._etcd, self.node.roster) if cluster.etcd else None,
            replicas=self._agent.replicas,
            on_untold_loss=self._copies.note_loss,
        )
        self._conversations = ConversationMembers(
            self.edge,
            keeper=self._keeper,
            copies=copies,
            deletions=self.deletions,
            sources=sources,
            is_etcd_up=lambda: self._settings.has_etcd,
        )
        self._repairs = ConversationRepairs(
            self.edge,
            keeper=self._keeper,
            copies=copies,
            are_settings_current=lambda: self._settings.are_current,
        )
        self._keeper.join(
            self._conversations,
            now_ms=self._now_ms,
            order=Order(self.node.clock, self.node.journal),
            commits_alone=lambda: not copies.are_wanted,
            has_original=copies.has_original,
        )

    def _saved_journal(self, file: JournalFile | None) -> list[Journal]:
        saved = file.read(readable_directories(self._config.nvme).split(":")) if file else []
        if not saved and file and self._known.journal_of == self._files_id:
            return [Journal(current_until_ms=GIVEN_UP_MS)]  # lost, so any deletion may be missed
        if not saved and self.own.highest_stamp:  # a restore has brought blocks of a cluster
            return [Journal(restored_stamp=self.own.highest_stamp)]
        return saved

    def _now_ms(self) -> int:
        """A wrong wall clock must not end conversations, which have copies elsewhere."""
        is_alone = not (self.node.roster.peers or self.node.roster.gone)
        return self._environment.wall_ms() if is_alone else self.node.clock.agreed_ms()

    def _stamp_unstamped(self) -> None:
        """This walks all blocks, so the loop does it again only for another stamp."""
        if (base_stamp := self.node.journal.base_stamp) != self._base_stamp:
            self.own.stamp_unstamped(base_stamp)
            self._base_stamp = base_stamp

    def precede_serving(self, step: Callable[[], Awaitable[None]]) -> None:
        """Await a step whenever the member is about to leave its fence."""
        self._before_serving.append(step)

    async def _prepare_serving(self) -> None:
        self._stamp_unstamped()  # first, since a missed clear goes by stamps
        for step in self._before_serving:
            await step()
        await self._intake.data_keys.catch_up()
        await self._conversations.copies.remove_all_ended()
        await self._conversations.compare_first()

    def _new_node(self, outside: Outside, saved: Sequence[Journal], files: NvmeTier | None) -> Node:
        cluster = self._config.cluster
        events = self._config.events
        me = Member(
            address=endpoint_text(self._host, outside.sockets.tcp.getsockname()[1]),
            boot=int.from_bytes(self._agent.boot_id[:8], "big") or 1,
            capacity_blocks=sum(store.shape.nominal_blocks for store in self.own.stores),
            capacity_bytes=sum(store.shape.capacity_bytes for store in self.own.stores),
            block_bytes=self.own.store.shape.nominal_bytes,
            zone=_shortened(cluster.zone),
            events=self._reachable(events.endpoint),
            events_replay=self._reachable(events.replay_endpoint),
            started_ms=self._environment.wall_ms(),
            files_id=self._files_id,
            # Nodes of 0.3.0 would take a member without these flags for an older one.
            keeps_conversations=True,
            learns_deletions=True,
            orders_writes=True,
            knows_partitions=True,
        )
        if me.ByteSize() > MAX_MEMBER_BYTES:
            raise ConfigError("the endpoints of events are too long for gossip; shorten them")
        me.machine = zlib.crc32(os.fsencode(self._environment.host_name())) or 1
        me.machine_name = _shortened(cluster.machine or self._environment.machine_name())
        me.release = installed_release()
        random = self._environment.random
        ring = KeyRing(outside.secrets, random)
        rng = Random(random.getrandbits(128))
        clock = StampClock(self._environment.now_ns, self._environment.wall_ms)
        clock.hear(self.own.highest_stamp)
        return Node(
            me,
            ring,
            TIMINGS[cluster.network],
            cluster.seeds,
            self.own.exist,
            rng,
            self._environment.now_ns(),
            cluster=cluster.name,
            saved=saved,
            clock=clock,
            on_change=self._note_member,
            keeps=self.own.keeps,
            may_return=files.may_return if files else None,
            versions=self.own.versions,
        )

    def _reachable(self, endpoint: str) -> str:
        """An endpoint with the advertised host in the place of a wildcard."""
        return _ANY_HOST.sub(f"[{self._host}]" if ":" in self._host else self._host, endpoint)

    async def start(self, control: str) -> None:
        """Join the cluster. Seeds that do not answer within a second are tried again later."""
        edge = self.edge
        self.node.roster.announce(self._environment.now_ns(), control=self._reachable(control))
        if await self.deletions.save():
            self._known.note_journal(self._files_id)
        await edge.start()
        await self.path.start(self._defer)
        for name, loop in self._loops().items():
            edge.spawn(self._agent.supervisor.keep(name, loop))
        _log.info("node %s of a cluster", self.node.mail.address)
        joins = [edge.spawn(edge.exchange(seed)) for seed in self._config.cluster.seeds]
        if self._config.cluster.etcd:
            joins.append(edge.spawn(self._settings.has_asked_etcd.wait()))
        if joins:
            await asyncio.wait(joins, timeout=_FIRST_JOIN_S)
        if not self.deletions.serves.is_set():
            await asyncio.wait([edge.spawn(self.deletions.serves.wait())], timeout=_FIRST_JOIN_S)

    def _loops(self) -> dict[str, Loop]:
        conversations = self._conversations
        deletions = self.deletions
        repairs = *self._repairs.steps, self._repair_blocks, self._values.end_older
        return {
            "announcements": self._announcer.keep_announcing,
            "watches on nodes": self._watcher.keep_watching,
            "recommended size": self.advisor.keep_advising,
            "cluster keys": self._settings.follow_key_file,
            "data keys": self._intake.data_keys.keep_learning,
            "etcd": partial(self._settings.follow_etcd, self._etcd),
            "forked conversations": conversations.keep_comparing,
            "uses of conversations": conversations.copies.keep_copying_uses,
            "list of nodes": partial(self._known.follow, self.node.roster),
            "deletions": partial(deletions.keep_learning, self._prepare_serving),
            "repairs": partial(self._copies.keep_repairing, deletions, repairs),
            **self.path.loops(),
        }

    async def _repair_blocks(self) -> int:
        return await self._copies.repair_blocks(self._values)

    async def stop(self) -> None:
        """Leave the cluster; the agent's tiers must still be open."""
        await self.edge.stop()
        self.node.follow_journal(self._environment.now_ns())
        await self.save_members()
        await self.path.stop()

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
                "no other node can take this agent's blocks, so it goes on serving; start or "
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
        causes = self._away() | self._unmet_seeds() | self._values.causes()
        for part in self.path, self.deletions, self._copies, self._settings, self._conversations:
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
        node = self.node
        now = self._environment.now_ns()
        return {
            **COUNTERS.zeros(),
            **(node.mail.counts + self.path.counts()),
            **{f"{name}_members": count for name, count in self.count_members().items()},
            "watched_members": self._watcher.watched_members,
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
        figures = self.drain.figures()
        progress = self._handover.progress
        is_preparing = "drain_running" in figures and not self._handover.is_running
        blocks = len(self.node.publisher.held) if is_preparing else progress.remaining_blocks
        return {
            **figures,
            "drain_remaining_blocks": blocks,
            "drain_remaining_seconds": progress.remaining_s,
        }

    def named_away(self) -> list[str]:
        """Return the members that the condition ``member_away`` names."""
        return named_away(self.node.roster)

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
            return await self.path.fetch(request.peer, request.owner or 0, request.packet.fetch)
        if request.peer.boot == self.node.mail.boot:
            enacting: asyncio.Task[Packet] = self.edge.spawn(self.deletions.enact(request.packet))
            return await asyncio.shield(enacting)
        return await self.edge.ask_again(request.peer.address, request.packet)

    def _away(self) -> dict[str, str]:
        cause = away_cause(self.node)
        return {"member_away": cause} if cause else {}

    def _unmet_seeds(self) -> dict[str, str]:
        node = self.node
        is_lone_seed = node.seeds.has_this_member and node.awaits_seed
        is_waiting = node.needs_all_seeds if node.roster.peers else node.lacks_cluster_clock
        if not ((is_waiting or is_lone_seed) and node.seeds.unmet):
            return {}
        effect = "this new node confirms no deletion" + " and no persistent write" * is_waiting
        return {"cluster_unreachable": f"{effect} until seed {min(node.seeds.unmet)} has answered"}

    def _note_member(self, old: Rumor | None, new: Rumor) -> None:
        self._values.note_member(old, new)
        self._known.changed.set()
        self.deletions.changed.set()
        self._settings.note_member(new)
        if new is self.node.roster.me and new.member.withholds and old and not old.member.withholds:
            self._withhold()
        if old is None or (old.boot, old.state) != (new.boot, new.state):
            _log.info("node %r is %s", new.address, STATE_NAMES[new.state])
        if new.state == SUSPECT and new.member.accuser == self.node.mail.boot:
            self.path.doubt(new.address)
        has_changed = old is None or (old.boot, old.state) != (new.boot, new.state)
        if new.state < DEAD and (has_changed or (old is not None and old.member.withholds)):
            self._conversations.uncompared.add(new.address)
        is_new = old is None or old.boot != new.boot or old.member.withholds
        is_new &= new.state < DEAD and not new.member.withholds
        if is_new and new.member.started_ms > self.node.roster.me.member.started_ms:
            self._shares.welcome(new)

    def watch_withholding(self, watcher: Callable[[], object]) -> None:
        """Call a function whenever the member stops serving, and now if it does not serve."""
        self._withholding_watchers.append(watcher)
        if not self.deletions.serves.is_set():
            watcher()

    def _withhold(self) -> None:
        """Stop serving, because the cluster has forgotten this member while it ran."""
        self.deletions.serves.clear()
        self._announcer.note_withdrawal()
        self.path.end_sessions()
        reason = "the cluster has forgotten this agent, which withholds its blocks"
        self.edge.spawn(self._agent.close_sessions(reason))
        for watcher in self._withholding_watchers:
            watcher()

    async def _apply(self, deletions: Sequence[Deletion]) -> Statuses:
        """Delete what is older than these deletions; return the statuses of all their keys."""
        keys = rows_of(b"".join(each.keys for each in deletions))
        counts = [len(each.keys) // KEY_BYTES for each in deletions]
        floors = np.repeat([each.stamp for each in deletions], counts)
        ended = rows_of(b"".join(each.keys for each in deletions if not each.has_successor))
        async with self._intake.turns.on(keys):
            self.own.store.cancel_stores(ended)
            statuses = await self.own.delete_older(keys, floors)
        if len(ended):
            await self.path.await_sends()  # so that a search then sees all copies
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
