"""One command's way through the cluster: homes name holders, and holders send or delete."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import reduce
from itertools import islice
from operator import xor
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.capsule import KeyArray, KeyStatus
from kvlane.cluster.copies import CopyPlan
from kvlane.cluster.directory import Directory, most_holders
from kvlane.cluster.limits import FETCH_BYTES, KEYS_PER_QUESTION
from kvlane.cluster.placement import KeyPlacement, fingerprints_of, pack
from kvlane.cluster.requests import MemberRequest, Rounds
from kvlane.cluster.roster import Roster
from kvlane.cluster.stamps import VERSION, Versions, versions_in
from kvlane.cluster.v1.gossip_pb2 import Deletion, Packet
from kvlane.limits import MAX_KEYS_PER_CAPSULE

_OK, _NOT_FOUND, _ABORTED = int(KeyStatus.OK), int(KeyStatus.NOT_FOUND), int(KeyStatus.ABORTED)
_QUESTIONS_AT_ONCE = 256

Statuses = NDArray[np.uint8]
Groups = dict[int, list[int]]
"""Positions of keys by a member's boot number."""


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The parts of a node that a search reads."""

    roster: Roster
    directory: Directory
    placement: KeyPlacement
    is_mirror: bool
    """True when this node is a home of every key."""
    distance: Callable[[int], int | None]
    """A member's distance by its boot number; None for one that is gone or shunned."""
    members_digest: int
    """The XOR of the present members' boot numbers."""
    copies: CopyPlan
    new_deletion: Callable[[], Deletion]
    """Gives a deletion with a new stamp."""


class Search:
    """``statuses`` is right at any moment, so a deadline may end the rounds wherever they are."""

    def __init__(
        self,
        around: Surroundings,
        keys: KeyArray,
        owner: int,
        is_settling: bool,
        block_bytes: int = 0,
    ) -> None:
        """``is_settling`` says that members have changed lately. ``block_bytes`` bounds the
        blocks to fetch, where they may exceed this member's nominal size."""
        self._block_bytes = max(block_bytes, around.roster.me.member.block_bytes, 1)
        self._is_settling, self._wants_all = is_settling, False
        self._cut_short: set[int] = set()
        """Positions that may have more holders than their hints."""
        self._around, self._keys, self._owner = around, keys, owner
        self._fingerprints = fingerprints_of(keys)
        self._hints: dict[int, list[int]] = {}
        """The holders of each position that was looked up."""
        self._tried: set[tuple[int, int]] = set()
        self._denied: set[tuple[int, int]] = set()
        """Each member and position for which a fetch was answered with NOT_FOUND."""
        self.is_conclusive = False
        """After ``seek``: every present member has said that it lacks the first missing block."""
        self._statuses = bytearray([_NOT_FOUND]) * len(keys)
        self.statuses = np.frombuffer(self._statuses, np.uint8)
        self.holders: Groups = defaultdict(list)
        """The positions that each member has confirmed."""
        self.versions: dict[int, Versions] = {}
        """The versions at those positions, by each member that has told them."""
        self.unheard: set[int] = set()
        self._doubtful: set[int] = set()
        """The members that have not vouched for some key."""
        self.custodians = 0
        """After ``spread``: the journals that the members which are away will ask."""
        self._removed = np.full_like(self.statuses, _NOT_FOUND)
        self.has_asked_homes = False
        self.unmoved = 0
        """The number of found blocks that this member had, or was writing, when they were sent."""
        self.without_room: set[int] = set()
        """The positions of blocks that exist, but have found no slot at their holder or here."""

    def exist(self) -> Rounds:
        """Find every key in the directory. Only holders of earlier releases are asked too."""
        yield from self._find_all(fetch=False)

    def retrieve(self) -> Rounds:
        """Have every block stored into this member by its nearest holder."""
        yield from self._find_all(fetch=True)

    def seek(self) -> Rounds:
        """Retrieve a chain, although the directory may lag.

        All members are asked for the first missing block, and its holders for the rest.
        """
        yield from self.retrieve()
        around, me = self._around, self._around.roster.me.boot
        while (missing := self._missing()) and (first := missing[0]) not in self.without_room:
            untried = [
                b for b in around.roster.by_boot if b != me and (b, first) not in self._tried
            ]
            asked = {boot: [first] for boot in untried if around.distance(boot) is not None}
            holders: Groups = defaultdict(list)
            questions = self._requests(asked, "holds")
            answers = self.statuses.copy()
            yield from self._ask_who_holds(questions, holders, answers)
            if not holders:
                unasked = around.roster.by_boot.keys() - asked.keys() - {me}
                have_denied = all((boot, first) in self._denied for boot in unasked)
                self.is_conclusive = have_denied and bool(answers[first] != _ABORTED)
                return
            for position in missing:
                self._hints.setdefault(position, []).extend(holders)
            yield from self.retrieve()

    def name_holders(self) -> Rounds:
        """Put each key's nearest holder into ``holders``, without asking it."""
        yield from self._look_up(everything := list(range(len(self._keys))))
        self.holders = self._nearest_holders(everything)

    def locate(self) -> Rounds:
        """Find every holder. ABORTED marks a key that an unreachable member may hold."""
        everything, self._wants_all = list(range(len(self._keys))), True
        self.statuses[:], final = _ABORTED, np.full_like(self.statuses, _NOT_FOUND)
        # All members are asked where that is cheap, and where hints are missing or cut short.
        if not self._around.is_mirror:
            yield from self._look_up(everything)
        sure = self._hints.keys() - self._cut_short
        unsure, roster = sorted({*everything} - sure), self._around.roster
        groups = {boot: unsure.copy() for boot in roster.by_boot if boot != roster.me.boot}
        for position in sure:
            for boot in self._hints[position]:
                groups.get(boot, []).append(position)
        yield from self._ask_who_holds(self._requests(groups, "holds"), self.holders, final)
        self.statuses[:] = final

    def count_keepers(self) -> Rounds:
        """Find the others that keep these blocks of this member as persistent.

        ABORTED marks a key of which a holder has not answered.
        """
        everything, self._wants_all = list(range(len(self._keys))), True
        self.statuses[:], final = _ABORTED, np.full_like(self.statuses, _NOT_FOUND)
        plan, me = self._around.copies, self._around.roster.me.boot
        # A member of an earlier release would vouch for a block in its memory.
        able = [b for b, each in plan.members.items() if each.member.learns_deletions and b != me]
        yield from self._look_up(everything)
        hinted = self._hinted()
        groups = {boot: hinted[boot] for boot in able}
        questions = self._requests(groups, "holds", asks_kept=True, asks_versions=True)
        yield from self._ask_who_holds(questions, self.holders, final)
        if self._around.is_mirror:  # the directory may lag, and asking all is cheap here
            found = enumerate(self.keepers())
            lacking = {at for at, keepers in found if not plan.is_enough({me, *keepers})}
            groups = {boot: sorted(lacking.difference(hinted[boot])) for boot in able}
            questions = self._requests(groups, "holds", asks_kept=True, asks_versions=True)
            yield from self._ask_who_holds(questions, self.holders, final)
        self.statuses[:] = final

    def keepers(self) -> list[set[int]]:
        """The members in ``holders``, for each key."""
        found: list[set[int]] = [set() for _ in self._keys]
        for boot, positions in self.holders.items():
            for position in positions:
                found[position].add(boot)
        return found

    def survey(self) -> Rounds:
        """Ask all other members for their versions. ``unheard`` has those that cannot tell."""
        roster, everything = self._around.roster, list(range(len(self._keys)))
        groups = {boot: everything for boot in roster.by_boot if boot != roster.me.boot}
        questions = self._requests(groups, "holds", asks_versions=True)
        self.unheard = {*groups, *(away := self._away())}
        yield from self._ask_who_holds(questions, self.holders, self.statuses)
        self.unheard = self._doubtful | away

    def _away(self) -> set[int]:
        """They are not asked, even if they return before the answers have come."""
        roster = self._around.roster
        return {roster.members[address].boot for address in roster.away()}

    def spread(self, deletion: Deletion, former_keys: bytes) -> Rounds:
        """Have all present members apply and note a deletion. ``unheard`` has those that have not.

        A member of an earlier release deletes ``former_keys``, whatever their age.
        """
        present = list(self._around.roster.by_boot.values())
        self.unheard, self.custodians = {each.boot for each in present} | self._away(), 0
        for first in range(0, len(present), _QUESTIONS_AT_ONCE):
            peers = present[first : first + _QUESTIONS_AT_ONCE]
            positions = list(range(len(self._keys)))
            requests = [
                MemberRequest(each, Packet(remove=former_keys, deletion=deletion), positions, 0)
                for each in peers
            ]
            yield requests
            for request in requests:
                self._note_removal(request)

    def _note_removal(self, request: MemberRequest) -> None:
        if request.answer is not None and _ABORTED not in request.answer.found:
            self.unheard.discard(request.peer.boot)
            self.custodians += request.answer.has_custody
        for position, status in _answers(request):
            if status != _NOT_FOUND and self._removed[position] != _ABORTED:
                self._removed[position] = status

    def delete(self) -> Rounds:
        """Delete every copy. ABORTED marks a key of which one may be left.

        A holder may have passed a copy on before it deleted its own, so every member is then asked,
        this one too. That repeats until none has a copy.
        """
        left, around, final = list(range(len(self._keys))), self._around, self._removed
        self.statuses[:], keys = _ABORTED, self._keys.tobytes()
        while left:
            deletion, witnesses = around.new_deletion(), set(around.roster.by_boot)
            yield from self.spread(deletion, keys)
            # A deletion must outlast the loss of as many members as a block does.
            is_noted = self.custodians >= around.copies.copies
            # This member answers last, and so notices one that goes during the round.
            boots = sorted(around.roster.by_boot, key=around.roster.me.boot.__eq__)
            if not witnesses.issuperset(boots):
                continue
            holders: Groups = defaultdict(list)
            facts = {"asked_members": reduce(xor, boots)}
            facts["noted_members"] = reduce(xor, deletion.away, 0) * is_noted
            questions = self._requests(dict.fromkeys(boots, left), "holds", **facts)
            yield from self._ask_who_holds(questions, holders, final)
            left = sorted({p for held in holders.values() for p in held if final[p] != _ABORTED})
            self.statuses[:] = final
            self.statuses[left] = _ABORTED

    def _hinted(self) -> Groups:
        groups: Groups = defaultdict(list)
        for position, boots in self._hints.items():
            for boot in boots:
                groups[boot].append(position)
        return groups

    def _ask_who_holds(
        self, questions: Iterator[MemberRequest], holders: Groups, final: Statuses
    ) -> Rounds:
        """Add to ``holders``, and mark the keys for which a member does not vouch as ABORTED."""
        while requests := list(islice(questions, _QUESTIONS_AT_ONCE)):
            yield requests
            for request in requests:
                for position, status in _answers(request):
                    if status == _OK:
                        holders[request.peer.boot].append(position)
                    elif status != _NOT_FOUND:
                        final[position] = _ABORTED
                        self._doubtful.add(request.peer.boot)
                self._note_versions(request)

    def _note_versions(self, request: MemberRequest) -> None:
        raw = b"" if request.answer is None else request.answer.versions
        if (told := versions_in(raw, len(request.positions))) is not None:
            if (boot := request.peer.boot) not in self.versions:
                self.versions[boot] = np.zeros(len(self._keys), VERSION)
            self.versions[boot][request.positions] = told

    def _missing(self) -> list[int]:
        return [position for position, status in enumerate(self._statuses) if status != _OK]

    def _find_all(self, *, fetch: bool) -> Rounds:
        yield from self._look_up(self._missing())
        known = self._around.roster.by_boot
        while groups := self._nearest_holders(self._missing()):
            for boot in [b for b in groups if not fetch and known[b].member.learns_deletions]:
                self.statuses[groups.pop(boot)] = _OK
            yield from self._ask(groups, fetch=fetch)

    def _nearest_holders(self, positions: Iterable[int]) -> Groups:
        groups: Groups = defaultdict(list)
        distances: dict[int, int | None] = {}
        for position in positions:
            best, least = 0, None
            for boot in self._hints.get(position, ()):
                if boot not in distances:
                    distances[boot] = self._around.distance(boot)
                distance = distances[boot]
                if distance is None or (boot, position) in self._tried:
                    continue
                if least is None or distance < least:
                    best, least = boot, distance
            if best:
                groups[best].append(position)
        return groups

    def _ask(self, groups: Groups, *, fetch: bool) -> Rounds:
        self._tried.update((boot, each) for boot in groups for each in groups[boot])
        requests = list(self._requests(groups, "fetch" if fetch else "holds"))
        yield requests
        for request in requests:
            self.unmoved += 0 if request.answer is None else request.answer.unmoved
            for position, status in _answers(request):
                if status == _OK:
                    self._statuses[position] = _OK
                elif status == KeyStatus.NO_SPACE:
                    self.without_room.add(position)
                elif status == _NOT_FOUND:
                    self._denied.add((request.peer.boot, position))

    def _look_up(self, positions: list[int]) -> Rounds:
        """Get hints from this node where it is a home, else from the first home that answers."""
        around, me = self._around, self._around.roster.me.boot
        positions = [position for position in positions if position not in self._hints]
        if around.is_mirror:
            self._look_up_here(positions)
            return
        members = around.placement.members
        rows = around.placement.homes(self._fingerprints[positions]).tolist()
        homes = {p: [members[i].boot for i in row] for p, row in zip(positions, rows, strict=True)}
        self._look_up_here([position for position in positions if me in homes[position]])
        asks_all = self._is_settling or self._wants_all
        for _ in range(around.placement.replicas):
            if not (positions := [p for p in positions if asks_all or p not in self._hints]):
                break
            others = {boot for position in positions for boot in homes[position]} - {me}
            reachable = {boot for boot in others if around.distance(boot) is not None}
            groups: Groups = defaultdict(list)
            for position in positions:
                usable = [boot for boot in homes[position] if boot in reachable]
                if not asks_all:  # a home that is asked anyway saves a datagram
                    usable = ([boot for boot in usable if boot in groups] or usable)[:1]
                for home in usable:
                    homes[position].remove(home)
                    groups[home].append(position)
            requests = list(self._requests(groups, "where"))
            self.has_asked_homes |= bool(requests)
            yield requests
            for request in requests:
                if (answer := request.answer) is not None:
                    self._note(request.positions, answer.holders.positions, answer.holders.boots)

    def _look_up_here(self, positions: list[int]) -> None:
        if positions:
            around, most = self._around, most_holders(len(positions), self._wants_all)
            found = around.directory.holders(self._fingerprints[positions], around.roster.me, most)
            self._note(positions, *found)

    def _note(self, positions: list[int], indices: Iterable[int], boots: Iterable[int]) -> None:
        """Add one home's answer to the hints."""
        hints = [self._hints.setdefault(position, []) for position in positions]
        most = most_holders(len(positions), self._wants_all)
        for index, boot in zip(indices, boots, strict=False):
            if index < len(hints):
                if boot not in hints[index]:
                    hints[index].append(boot)
                if len(hints[index]) >= most:
                    self._cut_short.add(positions[index])

    def _requests(self, groups: Groups, kind: str, **fields: Any) -> Iterator[MemberRequest]:
        """The requests of one kind of packet, cut to the size of a datagram or a capsule."""
        roster, is_transfer = self._around.roster, kind == "fetch"
        size = KEYS_PER_QUESTION
        if is_transfer:
            size = min(MAX_KEYS_PER_CAPSULE, FETCH_BYTES // self._block_bytes or 1)
        for boot, positions in groups.items():
            if (peer := roster.by_boot.get(boot)) is None:
                continue
            for start in range(0, len(positions), size):
                part, packet = positions[start : start + size], Packet(**fields)
                if kind == "where":
                    packet.where, packet.wants_all = pack(self._fingerprints[part]), self._wants_all
                else:
                    setattr(packet, kind, self._keys[part].tobytes())
                yield MemberRequest(peer, packet, part, self._owner if is_transfer else None)


def _answers(request: MemberRequest) -> Iterator[tuple[int, int]]:
    """Each position of a request with its status; ABORTED where none has come."""
    found = b"" if request.answer is None else request.answer.found
    filled = found.ljust(len(request.positions), bytes([_ABORTED]))
    return zip(request.positions, filled, strict=False)
