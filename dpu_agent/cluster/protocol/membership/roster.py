"""The members that one node knows, the rules by which rumors change them, and rumors to pass on.

The rules are those of SWIM (Das, Gupta and Motivala, 2002), section 4.2.

Invariants:
- This member is listed at its own address, and is never gone.
- Another member is gone exactly while it is dead or has left.
- A member has a suspicion exactly while it is suspect, and ``verdict_at`` is no later than its end.
- The awareness stays below ``MAX_AWARENESS``, and is never negative.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import DecodeError

from dpu_agent.cluster.protocol.limits import MAX_BODY_BYTES, MAX_MEMBER_BYTES, NEVER, SECOND
from dpu_agent.cluster.protocol.membership.timing import MAX_AWARENESS, Timing
from kvlane.cluster.v1 import gossip_pb2
from kvlane.cluster.v1.gossip_pb2 import Member

ALIVE, SUSPECT = gossip_pb2.MEMBER_STATE_ALIVE, gossip_pb2.MEMBER_STATE_SUSPECT
DEAD, LEFT = gossip_pb2.MEMBER_STATE_DEAD, gossip_pb2.MEMBER_STATE_LEFT
STATE_NAMES = {ALIVE: "alive", SUSPECT: "suspect", DEAD: "dead", LEFT: "left"}
FORGET_NS = 24 * 3600 * SECOND
_FIELD_BYTES = 3
"""Tag and length of a rumor in a packet."""
FAREWELL_INCARNATIONS = 1 << 16
"""A member that is given up may still run. No rumor of its own outranks a step of this size."""


@dataclass(frozen=True, slots=True)
class Rumor:
    """One statement about a member, with the fields that are read most."""

    member: Member
    raw: bytes
    address: str
    boot: int
    state: gossip_pb2.MemberState
    rank: tuple[int, int, int]
    """The rumor of higher rank wins."""

    @property
    def is_away(self) -> bool:
        """True for a member that is gone, and may return with blocks.

        A dead one may only be cut off. One that has stopped has lost its memory, not its files.
        """
        has_no_files = self.member.HasField("files_id") and not self.member.files_id
        return self.state >= DEAD and not (has_no_files and self.has_stopped)

    @property
    def has_stopped(self) -> bool:
        """True for a member that is known not to run, or known only from the list on disk."""
        return self.state == LEFT or (self.state == DEAD and self.member.has_stopped)

    @property
    def has_surely_stopped(self) -> bool:
        """True if gossip has told of the stop. A member from the list on disk has no flags."""
        return self.has_stopped and self.member.learns_deletions

    @property
    def has_left_empty(self) -> bool:
        """True for a member that has stopped without files, or was written off."""
        return self.state == LEFT and not self.is_away

    @property
    def may_run_forgotten(self) -> bool:
        """True for a member that an operator has given up, and whose machine was silent."""
        is_given_up = self.member.leaves and self.member.incarnation >= FAREWELL_INCARNATIONS
        return is_given_up and self.has_left_empty and not self.member.has_stopped

    @property
    def identity(self) -> int:
        """The number that stands for the member's blocks."""
        return self.member.files_id or self.boot

    @property
    def silent_machine(self) -> int:
        """The machine of a member that is away and may still serve; or else 0."""
        may_serve = self.is_away and not (self.has_surely_stopped or self.member.withholds)
        return self.member.machine if may_serve else 0

    def may_serve_beside(self, other: Rumor) -> bool:
        """Return whether this member may still serve, although another has started on its files.

        If that one is on another machine, it may have a clone, and a dead one may be only cut off.
        """
        if self.state < DEAD:
            return not self.member.withholds
        return len({self.silent_machine, other.member.machine} - {0}) > 1

    def but(self, **fields: Any) -> Rumor:
        """The same with other values; fields of a later version stay."""
        member = Member.FromString(self.raw)
        for name, value in fields.items():
            if isinstance(value, list):
                getattr(member, name)[:] = value
            else:
                setattr(member, name, value)
        return rumor_of(member)


def rumor_of(member: Member) -> Rumor:
    """The rumor that states ``member``."""
    rank = (member.incarnation, member.boot, member.state)
    raw = member.SerializeToString()
    return Rumor(member, raw, member.address, member.boot, member.state, rank)


def _farewell_to(rumor: Rumor, incarnation: int) -> Rumor:
    files = {"files_id": 0, "forgotten_files": rumor.member.files_id}
    return rumor.but(incarnation=incarnation, state=LEFT, leaves=True, **files)


@functools.lru_cache(maxsize=8192)
def read_rumor(raw: bytes) -> Rumor | None:
    """Parse a rumor, which comes a dozen times; None when it states nothing that is known here."""
    try:
        member = Member.FromString(raw)
    except DecodeError:
        return None
    is_whole = member.address and member.boot and member.state in STATE_NAMES
    return rumor_of(member) if is_whole and len(raw) <= 2 * MAX_MEMBER_BYTES else None


@dataclass(slots=True)
class _Suspicion:
    since: int
    accusers: set[int]
    verdict_at: int = NEVER


class Roster:
    """One node's list of members."""

    def __init__(
        self,
        me: Member,
        timing: Timing,
        *,
        forgotten_runs: Mapping[int, gossip_pb2.ForgottenRun] | None = None,
    ) -> None:
        self.me = rumor_of(me).but(state=ALIVE)
        self.members = {self.me.address: self.me}
        self.by_boot = {self.me.boot: self.me}
        """The members that are alive or suspect, this one included."""
        self.peers: list[str] = []
        """Addresses of the others among them."""
        self.gone: dict[str, int] = {}
        """The time at which each dead or departed member went."""
        self.awareness = 0
        """Lifeguard's local health multiplier: signs that this node itself is slow."""
        self.changes: list[tuple[Rumor | None, Rumor]] = []
        """Each change as (old, new), until the node takes the list."""
        self.farewells: list[Rumor] = []
        """The rumors that may give this member up, until the node takes the list."""
        self.forgotten_runs = {} if forgotten_runs is None else forgotten_runs
        """The journal's, by boot number."""
        self.unsent: dict[str, list[Any]] = {}
        """[transmissions so far, rumor's bytes] by the member's address."""
        self.overruled: Counter[int] = Counter()
        """How often a rumor of another boot number has claimed this member's address."""
        self.verdict_at = NEVER
        self._suspicions: dict[str, _Suspicion] = {}
        self._timing = timing

    def _assert_invariants(self, changed: Rumor) -> None:
        assert self.members[self.me.address] is self.me
        assert (changed.address in self.gone) == (changed.state >= DEAD and changed is not self.me)
        suspicion = self._suspicions.get(changed.address)
        assert (suspicion is not None) == (changed.state == SUSPECT)
        assert suspicion is None or self.verdict_at <= suspicion.verdict_at
        assert 0 <= self.awareness < MAX_AWARENESS

    def hear(self, rumors: Iterable[bytes], now: int) -> None:
        """Take in gossip."""
        for raw in rumors:
            rumor = read_rumor(raw)
            if rumor is not None and rumor is not self.members.get(rumor.address):
                self.apply(rumor, now)

    def merge(self, rumors: Iterable[bytes], now: int) -> None:
        """Take in another member's whole list.

        A death in it becomes a suspicion: the other member may have been cut off from the dead one.
        """
        for rumor in filter(None, map(read_rumor, rumors)):
            if rumor.state == DEAD and rumor.boot in self.by_boot:
                self.apply(rumor.but(state=SUSPECT), now)
            elif rumor is not self.members.get(rumor.address):
                self.apply(rumor, now)

    def apply(self, rumor: Rumor, now: int) -> None:
        """Believe a rumor if it outranks the known one."""
        known = self.members.get(rumor.address)
        if known is None:
            run = self.forgotten_runs.get(rumor.boot)
            if run is not None and rumor.member.incarnation < run.incarnation:
                self._replace(None, _farewell_to(rumor, run.incarnation), now)
            elif rumor.state < DEAD or rumor.is_away:
                self._replace(None, rumor, now)
            elif rumor.member.forgotten_files:
                self.farewells.append(rumor)
        elif rumor.rank <= known.rank:
            if rumor.state == SUSPECT and rumor.rank == known.rank:
                self._confirm(rumor)
        elif known is not self.me:
            self._replace(known, rumor, now)
        elif known.state != LEFT:
            if rumor.has_left_empty:
                self.farewells.append(rumor)
            self.note_health(int(rumor.boot == known.boot))
            self.overruled[rumor.boot] += rumor.boot != known.boot
            self.announce(now, incarnation=rumor.member.incarnation + 1)

    def announce(self, now: int, **fields: Any) -> None:
        """Tell the cluster of this member in a new incarnation, with changed fields."""
        old = self.me
        self.me = old.but(**{"incarnation": old.member.incarnation + 1, **fields})
        self._replace(old, self.me, now)

    def note_health(self, trouble: int) -> None:
        """Raise or lower the awareness (Lifeguard, section IV-A)."""
        if self._timing.lifeguard:
            self.awareness = min(max(self.awareness + trouble, 0), MAX_AWARENESS - 1)

    def _replace(self, old: Rumor | None, new: Rumor, now: int) -> None:
        address = new.address
        was_here = old is not None and self.by_boot.pop(old.boot, None) is not None
        self.members[address] = new
        self._suspicions.pop(address, None)
        if new.state < DEAD or new is self.me:
            self.by_boot[new.boot] = new
            self.gone.pop(address, None)
            if not was_here:
                self.peers.append(address)
        else:
            self.gone[address] = now
            if was_here:
                self.peers.remove(address)
        if new.state == SUSPECT:
            self._suspicions[address] = _Suspicion(now, set())
            self._confirm(new)
        self.unsent[address] = [0, new.raw]
        self.changes.append((old, new))
        self._assert_invariants(new)
        if old is not None and old.boot != new.boot:
            self._keep_files_away(old, new, now)

    def _keep_files_away(self, old: Rumor, new: Rumor, now: int) -> None:
        """List a member's files under a name of their own, if it has restarted without them."""
        files_id = old.member.files_id
        if files_id and new.member.HasField("files_id") and new.member.files_id != files_id:
            name = f"{old.address}/{old.boot:016x}"
            files = Member(address=name, boot=files_id, state=LEFT, files_id=files_id)
            files.learns_deletions = old.member.learns_deletions
            files.least_copies = old.member.least_copies
            self.apply(rumor_of(files), now)

    def _confirm(self, rumor: Rumor) -> None:
        """Shorten a suspicion for each independent accuser, and pass the first few on."""
        suspicion, count = self._suspicions[rumor.address], len(self.by_boot)
        confirmed = len(suspicion.accusers)
        if confirmed > self._timing.confirmations(count):
            return
        if rumor.member.accuser not in suspicion.accusers:
            suspicion.accusers.add(rumor.member.accuser)
            suspicion.verdict_at = suspicion.since + self._timing.suspicion_ns(count, confirmed)
            self.verdict_at = min(self.verdict_at, suspicion.verdict_at)
            self.unsent[rumor.address] = [0, rumor.raw]

    def judge(self, now: int) -> None:
        """Declare the members dead whose suspicion has run out."""
        for address, suspicion in list(self._suspicions.items()):
            if now >= suspicion.verdict_at:
                self.apply(self.members[address].but(state=DEAD, accuser=self.me.boot), now)
        self.verdict_at = min((s.verdict_at for s in self._suspicions.values()), default=NEVER)

    def suspects(self) -> list[int]:
        """The boot numbers of the members that are suspected."""
        return [self.members[address].boot for address in self._suspicions]

    def away(self) -> list[str]:
        """The addresses of the members that are away, unless their files are back elsewhere."""
        rumors = [rumor for address in self.gone if (rumor := self.members[address]).is_away]
        by_files = {each.member.files_id: each for each in self.by_boot.values()} if rumors else {}
        by_files.pop(0, None)

        def is_back(rumor: Rumor) -> bool:
            successor = by_files.get(rumor.member.files_id)
            return successor is not None and not rumor.may_serve_beside(successor)

        return sorted(each.address for each in rumors if not is_back(each))

    def absent(self) -> list[Rumor]:
        """The members at the addresses of ``away``."""
        return [self.members[address] for address in self.away()]

    def of_boots(self, boots: Collection[int]) -> list[Rumor]:
        """The members that have these boot numbers, also those that are gone."""
        return [each for each in self.members.values() if each.boot in boots] if boots else []

    def position(self) -> tuple[int, int]:
        """Return this member's index among all members, and their number.

        Those that are away count too, so that both sides of a partition have one list.
        """
        addresses = sorted({self.me.address, *self.peers, *self.away()})
        return addresses.index(self.me.address), len(addresses)

    def write_off(self, address: str, now: int, *, for_good: bool = False) -> None:
        """Tell the cluster that a member which is gone has no blocks any more.

        Unless it is ``for_good``, its files are back at another address.
        """
        if for_good:
            known = self.members[address]
            self.apply(_farewell_to(known, known.member.incarnation + FAREWELL_INCARNATIONS), now)
        else:
            self._amend(address, now, state=LEFT, files_id=0, forgotten_files=0)

    def lower_copies_of_away(self, now: int) -> None:
        """Tell the cluster that the members which are away cannot repair the loss of another."""
        for address in self.away():
            self.lower_copies(address, self.members[address].member.least_copies - 1, now)

    def lower_copies(self, address: str, copies: int, now: int) -> None:
        """Tell the cluster that the values of a member which is away may have only so many."""
        known = self.members[address]
        if known.is_away and 0 < copies < known.member.least_copies:
            self._amend(address, now, least_copies=copies)

    def note_refusal(self, address: str, now: int) -> None:
        """Tell the cluster that a dead member does not run, since its machine says so."""
        known = self.members.get(address)
        if known is not None and known.state == DEAD and not known.has_stopped:
            self._amend(address, now, has_stopped=True)

    def _amend(self, address: str, now: int, **fields: Any) -> None:
        known = self.members[address]
        self.apply(known.but(incarnation=known.member.incarnation + 1, **fields), now)

    def forget(self, now: int) -> None:
        """Remove the members that have had no blocks for a day."""
        away = set(self.away())
        for address, since in list(self.gone.items()):
            if address in away:
                continue
            if (known := self.members[address]).is_away:
                # Others may only believe by an outdated rumor that these files are back.
                if known.member.files_id == self.me.member.files_id:
                    self.write_off(address, now)
            elif now - since > FORGET_NS:
                del self.gone[address], self.members[address]

    def take_changes(self) -> list[tuple[Rumor | None, Rumor]]:
        """Return the changes since the last call."""
        changes = self.changes
        self.changes = []
        return changes

    def gossip_only_self(self) -> None:
        """Drop all unsent rumors but this member's own."""
        self.unsent = {self.me.address: [0, self.me.raw]}

    def take_rumors(self, transmissions: int, room: int = MAX_BODY_BYTES) -> list[bytes]:
        """The rumors for one packet, those sent least often first; count ``transmissions``."""
        taken = []
        limit = self._timing.transmissions(len(self.by_boot))
        for address in sorted(self.unsent, key=self.unsent.__getitem__):
            unsent = self.unsent[address]
            room -= len(unsent[1]) + _FIELD_BYTES
            if room < 0:
                break
            taken.append(unsent[1])
            unsent[0] += transmissions
            if unsent[0] >= limit:
                del self.unsent[address]
        return taken
