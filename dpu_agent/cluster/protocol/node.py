"""One member of a cluster as a state machine.

An edge calls ``receive``, ``tick`` and ``search`` with the time. After each call it sends
``take_datagrams()``, starts ``mail.exchanges`` and ``requests.transfers``, and sets its timer to
``due_at()``. ``dpu_agent.cluster`` and ``tests.world.machine`` are the two edges.

Invariants:
- Once changes are taken in, a member whose journal is not current withholds its blocks.
- The cached surroundings plan as many copies as the settings demand.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import reduce
from operator import xor
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cluster.protocol.deletions.inquiries import Inquiries
from dpu_agent.cluster.protocol.deletions.journal import DeletionJournal
from dpu_agent.cluster.protocol.deletions.majority import Majority
from dpu_agent.cluster.protocol.directory.home import Directory
from dpu_agent.cluster.protocol.directory.lookup import Surroundings
from dpu_agent.cluster.protocol.directory.publisher import Publisher
from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.limits import (
    BROAD_BURST_NS,
    BROAD_QUESTIONS_PER_S,
    MAX_MIRRORED_BLOCKS,
    MS,
    NEVER,
    SECOND,
    SETTLING_NS,
)
from dpu_agent.cluster.protocol.membership.gossip import Membership
from dpu_agent.cluster.protocol.membership.key_ring import KeyRing
from dpu_agent.cluster.protocol.membership.mail import Mail
from dpu_agent.cluster.protocol.membership.requests import Requests, Rounds, in_windows
from dpu_agent.cluster.protocol.membership.roster import DEAD, SUSPECT, Roster, Rumor
from dpu_agent.cluster.protocol.membership.seeds import Seeds
from dpu_agent.cluster.protocol.membership.stops import WitnessedStops
from dpu_agent.cluster.protocol.membership.timing import TIMINGS, Timing
from dpu_agent.cluster.protocol.membership.watches import Watches
from dpu_agent.cluster.protocol.placement.copies import CopyPlan, RepairSchedule, keeps_copies
from dpu_agent.cluster.protocol.placement.homes import (
    FormerHomes,
    PartitionPlacement,
    fingerprints_of,
    rows_of,
)
from dpu_agent.cluster.protocol.settings import SharedSettings
from dpu_agent.cluster.protocol.stamps import StampClock, Versions
from kvlane.base.seams import Rng
from kvlane.capsule import KeyArray, KeyStatus, Opcode
from kvlane.cluster.v1.gossip_pb2 import Deletion, Journal, Member, Packet
from kvlane.errors import ConfigError
from kvlane.limits import KEY_BYTES, MAX_KEYS_PER_CAPSULE

Way = Callable[[Search], Rounds]
WAYS: dict[Opcode, Way] = {
    Opcode.MATCH: Search.match,
    Opcode.EXIST: Search.exist,
    Opcode.RETRIEVE: Search.retrieve,
    Opcode.DELETE: Search.delete,
}
_WAYS_OF_REPAIRS = Search.count_keepers, Search.survey_holders
_REPAIR_WINDOW = 2
"""The questions in flight for one search of a repair. Those of hosts queue behind them."""
_REPAIR_PATIENCE = 3
"""A repair waits so many times as long for an answer as a host does."""
LAGGING, DOUBTFUL, FAILED = 1, 2, 3
"""The flaws of a member that may take copies."""
_OTHER_ZONE, _SUSPECTED = 100, 1000
"""Distances; a round trip adds one for each doubling above 2 ms."""


class Node:
    """Membership, directory and searches of one agent."""

    def __init__(  # noqa: PLR0913 - most are optional keywords
        self,
        me: Member,
        ring: KeyRing,
        timing: Timing,
        seeds: Sequence[str],
        exist: Callable[[KeyArray], NDArray[np.uint8]],
        rng: Rng,
        now: int,
        *,
        cluster: str = "",
        saved: Sequence[Journal] = (),
        clock: StampClock | None = None,
        on_change: Callable[[Rumor | None, Rumor], None] = lambda _old, _new: None,
        keeps: Callable[[KeyArray], NDArray[np.bool_]] | None = None,
        may_return: Callable[[KeyArray], NDArray[np.bool_]] | None = None,
        versions: Callable[[KeyArray], Versions] | None = None,
    ) -> None:
        """``exist(keys)`` gives the ``KeyStatus`` of each key in the agent's own tiers. ``cluster``
        is the cluster's name, and ``saved`` the journal of deletions as the files have it."""
        self.settings, self._rng = SharedSettings(), rng
        self.mail = Mail(me.address, me.boot, ring, cluster, clock)
        self.clock = self.mail.clock
        self.journal = DeletionJournal(me, saved, now, self.clock)
        self.repairs = RepairSchedule(now)
        me.withholds = not self.journal.is_current
        self.roster = Roster(me, timing, forgotten_runs=self.journal.forgotten_runs)
        self.stops = WitnessedStops()
        self.majority = Majority(self.roster, self.journal, self.stops, now)
        self.watches = Watches(self.roster)
        self.inquiries = Inquiries(self.roster, self.journal, rng, now)
        self.membership = Membership(self.roster, self.mail, timing, seeds, rng, now)
        self.directory = Directory(self.roster, self.mail, rng)
        self._spread_ns = timing.spread_ns
        self.publisher = Publisher(
            self.roster, self.mail, lambda: self.around().placement, rng, timing.spread_ns
        )
        self.requests = Requests(self.mail)
        self.on_change = on_change
        self.on_placement: Callable[[], None] = lambda: None
        self.keeps = keeps
        """Says which blocks the agent's files have as persistent."""
        self.may_return = may_return
        """Says which blocks the agent's files would have after a crash."""
        self.versions = versions
        """Gives the version of each of the agent's blocks."""
        self._exist = exist
        self.seeds = Seeds(seeds, me.address, now)
        self.has_exchanged = False
        """True once another member has told all members that it knows."""
        self._around: Surroundings | None = None
        self._introduce_at, self._changed_at = now, now - SETTLING_NS
        self._questions_paid_at = now
        self._was_mirror, self._unsure_until = True, -NEVER
        self._wan_factor = max(1, timing.probe_timeout_ns // TIMINGS["lan"].probe_timeout_ns)
        self._handlers: dict[str | None, Callable[[Packet, int], None]] = {"holds": self._on_holds}
        for part in (self.membership, self.directory, self.publisher, self.requests):
            self._handlers.update(part.handlers.items())

    def _assert_invariants(self) -> None:
        assert self.journal.is_current or self.roster.me.member.withholds
        if self._around is not None:
            assert self._around.copies.copies == self.settings.copies

    def watch_directory(
        self, *, on_holders: Callable[[], None], on_rebuild: Callable[[], None]
    ) -> None:
        """Tell of each change of the placement or the holders, and of each new table in memory."""
        self.on_placement = on_holders
        self.directory.watch_holders(on_holders)
        self.directory.table.watch_rebuilds(on_rebuild)
        self.publisher.held.watch_rebuilds(on_rebuild)

    def due_at(self) -> int:
        """The time of the next ``tick``."""
        parts = (self.directory.due_at, self.publisher.due_at, self.requests.due_at)
        return min(self.membership.due_at(), *parts)

    def tick(self, now: int) -> None:
        """Do what is due."""
        self.membership.tick(now)
        if self.needs_all_seeds and self.roster.peers:  # while it is alone, the membership calls
            self.mail.exchanges.extend(self.seeds.due_calls(now))
        self.requests.note_time(now)
        self._take_changes(now)
        for part in (self.directory, self.publisher, self.requests):
            if now >= part.due_at:
                part.tick(now)

    def receive(self, datagram: bytes, now: int) -> Packet:
        """Take in a datagram and return its packet; ``ProtocolError`` if no member has sent it."""
        packet = self.mail.open(datagram)
        self.roster.hear(packet.rumors, now)
        if self.roster.changes or self.roster.farewells:
            self._take_changes(now)
        boot = packet.boot
        self.requests.silent.pop(boot, None)
        is_for_us = packet.receiver in (0, self.mail.boot)
        if is_for_us and (handler := self._handlers.get(packet.WhichOneof("body"))):
            handler(packet, now)
        if (not is_for_us or boot not in self.roster.by_boot) and now >= self._introduce_at:
            # One of the two has missed the other's start or return.
            self._introduce_at = now + SECOND
            self.mail.exchanges.append(packet.sender)
        return packet

    def take_datagrams(self, now: int) -> list[tuple[str, bytes]]:
        """The datagrams for other members; those to this one are delivered here."""
        outgoing = []
        while queued := self.mail.take_datagrams():
            for datagram in queued:
                if datagram[0] == self.mail.address:
                    self.receive(datagram[1], now)
                else:
                    outgoing.append(datagram)
        return outgoing

    def all_members(self) -> Packet:
        """This node's half of an exchange."""
        rumors = [each.raw for each in self.roster.members.values()]
        return Packet(push_pull=True, rumors=rumors, is_founding=self.journal.is_founding)

    def merge(self, packet: Packet, now: int) -> None:
        """Take in the other half of an exchange."""
        was_alone = not self.roster.peers
        self.has_exchanged |= packet.boot != self.mail.boot
        self.seeds.unmet.discard(packet.sender)
        if not packet.is_founding:
            self.journal.fencing.end_founding()
        self.roster.merge(packet.rumors, now)
        if was_alone:  # the others know each other already
            self.roster.gossip_only_self()
        self._take_changes(now)

    def configure(self, settings: SharedSettings, now: int) -> None:
        """Use other cluster-wide settings."""
        if settings.copies != self.settings.copies:
            self.repairs.ask(now)
        self.settings = settings
        self._note_placement(now)

    def drain(self, now: int, *, draining: bool = True, leaves: bool = False) -> None:
        """Have other members take over this node's directory entries, or take them back."""
        self.announce(now, draining=draining, leaves=leaves)

    def announce(self, now: int, **fields: Any) -> None:
        """Tell the cluster that fields of this member have changed."""
        self.roster.announce(now, **fields)
        self._take_changes(now)

    def write_off(self, address: str, now: int) -> None:
        """Declare that a member never returns with its blocks; ``ConfigError`` if it is here."""
        if address not in self.roster.gone:
            known = "is running" if address in self.roster.members else "is unknown"
            away = ", ".join(self.roster.away()) or "none"
            raise ConfigError(f"node {address!r} {known}; name one that is away ({away})")
        roster = self.roster
        named = roster.members[address]
        files_id = named.member.files_id
        # Its files may still be listed at an earlier address, or it may have been a clone.
        same = [each for each in roster.members.values() if each.member.files_id == files_id != 0]
        gone = [each for each in same if each.address in roster.gone]
        ended = [each for each in gone if not each.may_serve_beside(named)]
        for_good = len(ended) == len(same)
        for each in ended or [named]:
            roster.write_off(each.address, now, for_good=for_good)
        if files_id and for_good:
            roster.lower_copies_of_away(now)
        self._take_changes(now)

    def note_refusal(self, address: str, now: int) -> None:
        """Take in that a connection to this address was refused."""
        if self.watches.has_ended(address):  # else a firewall may refuse for a member that runs
            self.roster.note_refusal(address, now)
            self._take_changes(now)

    def reaches_all(self, noted: int = 0) -> bool:
        """False while a member may serve blocks that a DELETE from here would miss.

        ``noted`` is the XOR of the members for which the DELETE is noted. That suffices only for
        those that have stopped, and will ask for it before they serve again.
        """
        away = self.roster.absent()
        if not all(each.has_surely_stopped for each in away):
            return False
        is_noted = reduce(xor, {each.identity for each in away}, 0) == noted
        return is_noted and not self.awaits_seed

    @property
    def awaits_seed(self) -> bool:
        """True while this member cannot tell whether a cluster runs without it."""
        return self.needs_all_seeds or self._may_be_cut_off()

    def _may_be_cut_off(self) -> bool:
        """A seed that is alone is not, if it remembers other members or is the only seed."""
        seeds = self.seeds
        if self.has_exchanged or self.roster.peers or not seeds.has_others:
            return False
        return not (seeds.has_this_member and (self.roster.gone or not seeds.silent))

    @property
    def needs_all_seeds(self) -> bool:
        """True while this member has met only new ones, which may all lack a running cluster.

        They may replace lost members, or have met through a name. Among all seeds, and as many
        members as there are copies, one would remember that cluster.
        """
        if not self.journal.is_founding:
            return False
        return self.settings.copies > 1 or self.seeds.may_list_newcomers

    @property
    def lacks_cluster_clock(self) -> bool:
        """True while an earlier deletion could outrank the stamp of a durable write from here."""
        is_durable = self.settings.copies > 1 or bool(self.roster.me.member.files_id)
        return self.journal.is_founding and is_durable and self.awaits_seed

    @property
    def settled_at(self) -> int:
        """The time until which the directory may lack entries, because members have changed."""
        return NEVER if self.directory.is_filling else self._changed_at + SETTLING_NS

    def has_whole_directory(self, now: int) -> bool:
        """Return whether this member's own entries can answer every lookup."""
        return self.around().is_mirror and not self.is_unsure(now, self.mail.boot)

    def is_unsure(self, now: int, asker: int = 0) -> bool:
        """Return whether entries of holders other than the asker may still be on their way."""
        return now < self.around().unsure_until or self.directory.doubt(asker) != frozenset()

    def confirms_deletions(self) -> bool:
        """Return whether a DELETE from here can be confirmed, as far as this member knows."""
        away, present = self.new_deletion().away, self.roster.by_boot.values()
        keepers = [each for each in present if each.member.files_id and not each.member.withholds]
        may_note = len(keepers) >= self.settings.copies
        return self.reaches_all(reduce(xor, away, 0) * may_note)

    def new_deletion(self) -> Deletion:
        """Return a deletion with a new stamp, and with the members that are away now."""
        absent = self.roster.absent()
        away = sorted({each.identity for each in absent})
        deletion = Deletion(id=self._rng.getrandbits(64), clock_ms=self.journal.clock_ms, away=away)
        deletion.stamp = self.clock.new_stamp()
        if all(each.has_surely_stopped for each in absent):
            # It will be confirmed, although members that those have admitted may still run.
            deletion.is_binding = any(each not in self.stops for each in absent)
        return deletion

    def follow_journal(self, now: int) -> None:
        """Bring the journal's clock and standing up to date."""
        is_alone = self.seeds.has_others and not self.has_exchanged
        lacks_seeds = self.needs_all_seeds and bool(self.seeds.unmet)
        self.journal.follow(self.roster, awaits_seed=is_alone or lacks_seeds)
        self.journal.advance(now, 1000 * self.settings.deletions_kept_s)
        self._withhold_if_given_up(now)
        self._assert_invariants()

    def _withhold_if_given_up(self, now: int) -> None:
        if not (self.journal.is_current or self.roster.me.member.withholds):
            self.roster.announce(now, withholds=True)
            self.publisher.withdraw_all(now)
            self._take_changes(now)

    def serve(self, now: int) -> None:
        """Tell the cluster that this member serves its blocks."""
        if self.roster.me.member.withholds and self.journal.is_current:
            self.roster.announce(now, withholds=False)
            self._take_changes(now)

    def copy_takers(
        self, plan: CopyPlan, fingerprint: int, flaw_of: Callable[[int], int] = lambda _boot: 0
    ) -> Iterator[int]:
        """Yield the others in the order in which they are offered a batch.

        Each is judged when its turn comes. Those with a flaw follow the rest, the least flawed
        first; a suspected or shunned member has the flaw ``DOUBTFUL`` at least.
        """
        later: dict[int, int] = {}
        for boot in plan.in_order(fingerprint):
            if boot == self.mail.boot:
                continue
            distance = self._distance(boot)
            is_doubtful = distance is None or distance >= _SUSPECTED
            if flaw := max(flaw_of(boot), DOUBTFUL * is_doubtful):
                later[boot] = flaw
            else:
                yield boot
        yield from sorted(later, key=later.__getitem__)

    def may_leave_to(self, keepers: Collection[int]) -> bool:
        """Return whether others keep a block well enough for this member to stop.

        One that leaves for good needs all copies that the remaining members could keep.
        """
        staying = self.around().copies.members.keys()
        if len(staying & keepers) >= self.settings.copies:
            return True
        present = (each.member for each in self.roster.by_boot.values())
        returning = sum(bool(e.files_id) and e.draining and not e.leaves for e in present)
        possible = min(self.settings.copies, len(staying) + returning + len(self.roster.away()))
        return len(staying & keepers) >= max(1, possible * self.roster.me.member.leaves)

    def to_repair(self, keepers: Sequence[Collection[int]], search: Search) -> list[int]:
        """The positions that lack a copy and are this member's to repair, after ``count_keepers``.

        A block stays as it is while a holder of it is silent, or another keeper has the first turn.
        """
        plan, is_patient = self.around().copies, self.repairs.is_patient
        return [
            at
            for at, each in enumerate(keepers)
            if not plan.is_enough(each)
            and search.statuses[at] != KeyStatus.ABORTED
            and not (is_patient and min(each) != self.mail.boot)
        ]

    def publish(self, stored: KeyArray, removed: KeyArray, now: int) -> None:
        """Tell the directory that the agent has gained and lost blocks."""
        if not self.roster.me.member.withholds:
            self.publisher.change(fingerprints_of(stored), fingerprints_of(removed), now)

    def search(
        self,
        way: Way,
        keys: KeyArray,
        owner: int,
        done: Callable[[Search], None],
        now: int,
        deadline: int = NEVER,
        block_bytes: int = 0,
    ) -> None:
        """Ask other members about keys; ``done`` is called within the call timeout at most.

        A repair's search has no deadline, since it goes as fast as the members answer.
        """
        search, counts = (
            Search(self.around(), keys, owner, now, block_bytes),
            self.mail.counts,
        )

        def end() -> None:
            if way not in _WAYS_OF_REPAIRS:
                counts["searches_total"] += 1
                counts["remote_lookups_total"] += search.lookup.has_asked_homes
            if way in (Search.match, Search.exist, Search.retrieve, Search.seek):
                is_fetch = way in (Search.retrieve, Search.seek)
                found = int(np.count_nonzero(search.statuses == int(KeyStatus.OK)))
                new = max(found - search.unmoved, 0)
                counts["fetched_blocks_total" if is_fetch else "hits_total"] += new
                counts["misses_total"] += len(keys) - found
            done(search)

        rounds, answer_ns = way(search), self.answer_timeout_ns
        if way in _WAYS_OF_REPAIRS:
            rounds = in_windows(rounds, _REPAIR_WINDOW * self._wan_factor, self.roster.by_boot)
            answer_ns *= _REPAIR_PATIENCE
        else:
            deadline = min(deadline, now + self.settings.call_timeout_ms * MS)
        self.requests.run(rounds, end, deadline, answer_ns, now)

    @property
    def answer_timeout_ns(self) -> int:
        """The time that another member has for an answer."""
        return self.settings.answer_timeout_ms * MS * self._wan_factor

    def around(self) -> Surroundings:
        """The placement over the present members, with all else that a search reads."""
        if self._around is None:
            present = list(self.roster.by_boot.values())
            homes = [each for each in present if not each.member.draining] or present
            is_small = len(present) <= self.settings.mirror_members and (
                sum(each.member.capacity_blocks for each in present) <= MAX_MIRRORED_BLOCKS
            )
            replicas = self.settings.directory_replicas
            placement = PartitionPlacement(homes, len(homes) if is_small else replicas)
            is_mirror = placement.replicas == len(homes) and self.roster.me in homes
            if not (is_mirror and self._was_mirror):  # a mirror that stays one gains no key
                self._unsure_until = self._changed_at + self._spread_ns
            self._was_mirror = is_mirror
            self._around = Surroundings(
                self.roster,
                self.directory,
                placement,
                FormerHomes(present, replicas),
                is_mirror,
                self._unsure_until,
                self._distance,
                reduce(xor, self.roster.by_boot),
                CopyPlan(present, self.settings.copies),
                self.new_deletion,
                self._may_ask_all,
            )
        return self._around

    def _may_ask_all(self, now: int) -> bool:
        if self._questions_paid_at > now + BROAD_BURST_NS:
            self.mail.counts["unsure_lookups_total"] += 1
            return False
        cost_ns = len(self.roster.peers) * SECOND // BROAD_QUESTIONS_PER_S
        self._questions_paid_at = max(self._questions_paid_at, now) + cost_ns
        return True

    def _distance(self, boot: int) -> int | None:
        peer = self.roster.by_boot.get(boot)
        if peer is None or self.requests.is_shunned(boot):
            return None
        distance = (self.membership.round_trips_ns.get(peer.address, 0) // (2 * MS)).bit_length()
        distance += _OTHER_ZONE * (peer.member.zone != self.roster.me.member.zone)
        return distance + _SUSPECTED * (peer.state == SUSPECT)

    def _take_changes(self, now: int) -> None:
        if not self.seeds.unmet and len(self.roster.members) >= max(2, self.settings.copies):
            self.journal.fencing.end_founding()
        for old, new in self.roster.take_changes():
            self.stops.note_member(old, new)
            self.watches.note_member(old, new)
            if old is None or _role_of(old) != _role_of(new):
                self._note_placement(now)
                self.directory.note_member(old, new, now)
                self.publisher.note_member(new, now)
                if old is not None:
                    self.requests.forget(old.boot)
                    self.membership.round_trips_ns.pop(old.address, None)
                    self.membership.loads.pop(old.boot, None)
            elif old.member.withholds != new.member.withholds:
                self._around = None
                self.on_placement()
            self.journal.note_farewell(new, old)
            self.inquiries.note_member(old, new)
            if not self._is_clone(new):  # repairs would wait for its restart
                self.repairs.note_member(old, new, now)
            self.on_change(old, new)
        while self.roster.farewells:
            self.journal.hear_farewell(self.roster.farewells.pop())
        self._withhold_if_given_up(now)
        self._assert_invariants()

    def _is_clone(self, rumor: Rumor) -> bool:
        """Return whether a member withholds files from which another one serves."""
        if not rumor.member.withholds:
            return False
        keepers = filter(keeps_copies, self.roster.by_boot.values())
        return any(each.member.files_id == rumor.member.files_id for each in keepers)

    def _note_placement(self, now: int) -> None:
        self._around, self._changed_at = None, now
        self.publisher.note_placement(now)
        self.on_placement()

    def _on_holds(self, packet: Packet, now: int) -> None:
        asked = packet.holds
        if packet.HasField("asked_deletion"):
            asked = self.journal.keys_of(packet.asked_deletion) or b""
            if not 0 < len(asked) <= MAX_KEYS_PER_CAPSULE * KEY_BYTES:  # the DELETE is repeated
                found_all = bytes([KeyStatus.OK]) * MAX_KEYS_PER_CAPSULE
                unsure = Packet(receiver=packet.boot, number=packet.number, found=found_all)
                self.mail.send(packet.sender, unsure)
                return
        found = self._exist(keys := rows_of(asked))
        if packet.HasField("asked_members"):
            if self.may_return is not None:
                found[self.may_return(keys)] = KeyStatus.OK
            knows_others = packet.asked_members != self.around().members_digest
            if knows_others or not self.reaches_all(packet.noted_members):
                found[found != KeyStatus.OK] = KeyStatus.ABORTED
            else:  # lookups believe the directory, so its entries must be gone too
                found[self.publisher.may_be_listed(fingerprints_of(keys))] = KeyStatus.OK
        elif self.roster.me.member.withholds and packet.asks_versions and not packet.asks_kept:
            found[:] = KeyStatus.ABORTED
        elif self.roster.me.member.withholds or (packet.asks_kept and self.keeps is None):
            found[:] = KeyStatus.NOT_FOUND
        elif packet.asks_kept and self.keeps is not None:
            found[~self.keeps(keys)] = KeyStatus.NOT_FOUND
        answer = Packet(receiver=packet.boot, number=packet.number, found=found.tobytes())
        if packet.asks_versions and self.versions is not None:
            answer.versions = self.versions(keys).tobytes()
        if packet.HasField("lease"):
            answer.lease.CopyFrom(self.majority.grant(packet.lease, now))
            answer.is_newcomer = self.majority.is_newcomer
        self.mail.send(packet.sender, answer)


def _role_of(member: Rumor) -> tuple[int, bool, bool]:
    """The facts of a member that the directory depends on."""
    return member.boot, member.state >= DEAD, member.member.draining
