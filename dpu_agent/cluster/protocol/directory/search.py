"""One command's way through the cluster: homes name holders, and holders send or delete.

Invariants:
- ``statuses`` has one status for each key.
- Only a member that was asked for a block has denied it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import reduce
from itertools import chain, islice
from operator import xor
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cluster.protocol.directory.lookup import (
    QUESTIONS_AT_ONCE,
    Groups,
    Lookup,
    Surroundings,
)
from dpu_agent.cluster.protocol.limits import FETCH_BYTES, KEYS_PER_QUESTION
from dpu_agent.cluster.protocol.membership.requests import MemberRequest, Rounds
from dpu_agent.cluster.protocol.stamps import VERSION, Versions
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.cluster.v1.gossip_pb2 import Deletion, Lease, Packet
from kvlane.limits import MAX_KEYS_PER_CAPSULE

_OK, _NOT_FOUND, _ABORTED = int(KeyStatus.OK), int(KeyStatus.NOT_FOUND), int(KeyStatus.ABORTED)

Statuses = NDArray[np.uint8]


class Search:
    """``statuses`` is right at any moment, so a deadline may end the rounds wherever they are."""

    def __init__(
        self,
        around: Surroundings,
        keys: KeyArray,
        owner: int,
        now: int,
        block_bytes: int = 0,
    ) -> None:
        """``block_bytes`` bounds the blocks to fetch, if they may exceed the nominal size here."""
        self._block_bytes = max(block_bytes, around.roster.me.member.block_bytes, 1)
        self._around, self._keys, self._owner = around, keys, owner
        self.lookup = Lookup(around, keys, now)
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
        self.journals = 0
        """After ``spread``: the members that have synced the deletion."""
        self.custodians = 0
        """After ``spread``: the journals that the members which are away will ask."""
        self.voters = 0
        """After ``spread`` and ``ask_for_lease``: the members that count for a majority."""
        self.leased_ns = 0
        """After ``spread``: the time for which members that are away may read without it."""
        self.missed: dict[int, int] = {}
        """After ``ask_for_lease``: the ``Lease.missed`` of each member that has refused."""
        self.views: dict[int, str] = {}
        """After ``spread`` of a drop: a member's address for each digest of present members."""
        self._removed = np.full_like(self.statuses, _NOT_FOUND)
        self.unmoved = 0
        """The number of found blocks that this member had, or was writing, when they were sent."""
        self.without_room: set[int] = set()
        """The positions of blocks that exist, but have found no slot at their holder or here."""

    def _assert_invariants(self) -> None:
        assert len(self.statuses) == len(self._keys)
        assert len(self._denied) <= len(self._tried)

    def match(self) -> Rounds:
        """Find the longest prefix of a chain. Later keys may stay NOT_FOUND although they exist."""
        yield from self.lookup.along_chain(self._missing(), ends_at_miss=True)
        self._believe_hints()

    def exist(self) -> Rounds:
        """Find every key in the directory."""
        yield from self.lookup.at_homes(self._missing())
        self._believe_hints()

    def retrieve(self) -> Rounds:
        """Have every block stored into this member by its nearest holder."""
        yield from self.lookup.along_chain(self._missing(), ends_at_miss=False)
        yield from self._follow_hints()
        yield from self.lookup.at_homes(self._missing())  # they know the other holders
        yield from self._follow_hints()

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
            questions = self._requests(asked)
            answers = self.statuses.copy()
            yield from self._ask_who_holds(questions, holders, answers)
            if not holders:
                unasked = around.roster.by_boot.keys() - asked.keys() - {me}
                have_denied = all((boot, first) in self._denied for boot in unasked)
                self.is_conclusive = have_denied and bool(answers[first] != _ABORTED)
                return
            for position in missing:
                self.lookup.hints.setdefault(position, []).extend(holders)
            yield from self._follow_hints()

    def name_holders(self) -> Rounds:
        """Put each key's nearest holder into ``holders``, without asking it."""
        everything = list(range(len(self._keys)))
        yield from self.lookup.along_chain(everything, ends_at_miss=False)
        self.holders = self._nearest_holders(everything)

    def locate(self) -> Rounds:
        """Find every holder. ABORTED marks a key that an unreachable member may hold."""
        everything = list(range(len(self._keys)))
        self.statuses[:], final = _ABORTED, np.full_like(self.statuses, _NOT_FOUND)
        # All members are asked where that is cheap, and where hints are missing or cut short.
        if not self._around.is_mirror:
            yield from self.lookup.at_all_homes(everything)
        sure = set(filter(self.lookup.has_all_holders, everything))
        unsure, roster = sorted({*everything} - sure), self._around.roster
        groups = {boot: unsure.copy() for boot in roster.by_boot if boot != roster.me.boot}
        for position in sure:
            for boot in self.lookup.hints[position]:
                groups.get(boot, []).append(position)
        yield from self._ask_who_holds(self._requests(groups), self.holders, final)
        self.statuses[:] = final

    def count_keepers(self) -> Rounds:
        """Find the others that keep these blocks of this member as persistent.

        ABORTED marks a key of which a holder has not answered.
        """
        everything = list(range(len(self._keys)))
        self.statuses[:], final = _ABORTED, np.full_like(self.statuses, _NOT_FOUND)
        plan, me = self._around.copies, self._around.roster.me.boot
        others = [boot for boot in plan.members if boot != me]
        yield from self.lookup.at_all_homes(everything)
        hinted = self._hinted()
        groups = {boot: hinted[boot] for boot in others}
        questions = self._requests(groups, asks_kept=True, asks_versions=True)
        yield from self._ask_who_holds(questions, self.holders, final)
        if self._around.is_mirror:  # the directory may lag, and asking all is cheap here
            found = enumerate(self.keepers())
            lacking = {at for at, keepers in found if not plan.is_enough({me, *keepers})}
            groups = {boot: sorted(lacking.difference(hinted[boot])) for boot in others}
            questions = self._requests(groups, asks_kept=True, asks_versions=True)
            # The silence of a member that is no known holder must not stop the repair.
            yield from self._ask_who_holds(questions, self.holders, final.copy())
        self.statuses[:] = final

    def survey_holders(self) -> Rounds:
        """Ask the other holders for their versions, also of cache.

        ABORTED marks a key of which a holder is silent, or may be unknown.
        """
        yield from self.lookup.at_all_homes(everything := list(range(len(self._keys))))
        groups: Groups = defaultdict(list)
        for position in everything:
            if (boots := self.lookup.possible_holders(position)) is None:
                self.statuses[position] = _ABORTED
            for boot in boots or ():
                groups[boot].append(position)
        present, me = self._around.roster.by_boot.values(), self._around.roster.me
        serving = [each.boot for each in present if each is not me and not each.member.withholds]
        questions = self._requests({boot: groups[boot] for boot in serving}, asks_versions=True)
        yield from self._ask_who_holds(questions, self.holders, self.statuses)

    def keepers(self) -> list[set[int]]:
        """The members in ``holders``, for each key."""
        found: list[set[int]] = [set() for _ in self._keys]
        for boot, positions in self.holders.items():
            for position in positions:
                found[position].add(boot)
        return found

    def survey(self, *, asks_kept: bool = False) -> Rounds:
        """Ask all other members for their versions. ``unheard`` has those that cannot tell.

        With ``asks_kept``, only persistent blocks count.
        """
        roster, everything = self._around.roster, list(range(len(self._keys)))
        groups = {boot: everything for boot in roster.by_boot if boot != roster.me.boot}
        questions = self._requests(groups, asks_kept=asks_kept, asks_versions=True)
        self.unheard = {*groups, *(away := self._away())}
        yield from self._ask_who_holds(questions, self.holders, self.statuses)
        self.unheard = self._doubtful | away

    def _away(self) -> set[int]:
        """They are not asked, even if they return before the answers have come."""
        return {each.boot for each in self._around.roster.absent()}

    def ask_for_lease(self, questions: Mapping[int, Lease]) -> Rounds:
        """Ask members for a lease. ``unheard`` has those that have granted none, or are away."""
        present = [self._around.roster.by_boot[boot] for boot in questions]
        self.unheard = {each.boot for each in present} | self._away()
        for first in range(0, len(present), QUESTIONS_AT_ONCE):
            requests = [
                MemberRequest(each, Packet(holds=b"", lease=questions[each.boot]), [])
                for each in present[first : first + QUESTIONS_AT_ONCE]
            ]
            yield requests
            for request in requests:
                self._note_grant(request)

    def _note_grant(self, request: MemberRequest) -> None:
        if (answer := request.answer) is None:
            return
        if answer.lease.missed == request.packet.lease.missed:
            self.unheard.discard(request.peer.boot)
            self.voters += not answer.is_newcomer
        else:
            self.missed[request.peer.boot] = answer.lease.missed

    def spread(self, deletion: Deletion, keys: bytes = b"") -> Rounds:
        """Have all present members apply and note a deletion. ``unheard`` has those that have not.

        A deletion without keys of its own has ``keys``. A member that it names as away learns it
        from a journal, together with all earlier ones.
        """
        by_boot, named = self._around.roster.by_boot, set(deletion.away)
        present = [each for each in by_boot.values() if each.identity not in named]
        self.unheard = {*by_boot} | self._away()
        self.journals = self.custodians = self.voters = 0
        for first in range(0, len(present), QUESTIONS_AT_ONCE):
            peers = present[first : first + QUESTIONS_AT_ONCE]
            positions = list(range(len(self._keys)))
            requests = [
                MemberRequest(each, Packet(remove=keys, deletion=deletion), positions, 0)
                for each in peers
            ]
            yield requests
            for request in requests:
                self._note_removal(request)

    def _note_removal(self, request: MemberRequest) -> None:
        if request.answer is not None and _ABORTED not in request.answer.found:
            self.unheard.discard(request.peer.boot)
            self.journals += request.answer.is_synced
            self.custodians += request.answer.has_custody
            self.voters += not request.answer.is_newcomer
            self.leased_ns = max(self.leased_ns, request.answer.leased_ns)
            if request.answer.HasField("asked_members"):
                self.views[request.answer.asked_members] = request.peer.address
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
            questions = chain.from_iterable(self._checks(b, left, deletion, facts) for b in boots)
            yield from self._ask_who_holds(questions, holders, final)
            are_held = set[int]().union(*holders.values())
            left = [each for each in left if each in are_held and final[each] != _ABORTED]
            self.statuses[:] = final
            self.statuses[left] = _ABORTED

    def _checks(
        self, boot: int, left: list[int], deletion: Deletion, facts: dict[str, Any]
    ) -> Iterator[MemberRequest]:
        """Ask a member for a deletion's keys, which it has just got, without sending them again."""
        count = len(self._keys)
        has_keys = boot in self._around.roster.by_boot and boot not in self.unheard
        if has_keys and len(left) > KEYS_PER_QUESTION and count <= MAX_KEYS_PER_CAPSULE:
            packet = Packet(holds=b"", asked_deletion=deletion.id, **facts)
            return self._around.requests({boot: list(range(count))}, count, lambda _: packet)
        return self._requests({boot: left}, **facts)

    def _hinted(self) -> Groups:
        groups: Groups = defaultdict(list)
        for position, boots in self.lookup.hints.items():
            for boot in boots:
                groups[boot].append(position)
        return groups

    def _ask_who_holds(
        self, questions: Iterator[MemberRequest], holders: Groups, final: Statuses
    ) -> Rounds:
        """Add to ``holders``, and mark the keys for which a member does not vouch as ABORTED."""
        while requests := list(islice(questions, QUESTIONS_AT_ONCE)):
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
        if raw and len(raw) == len(request.positions) * VERSION.itemsize:
            if (boot := request.peer.boot) not in self.versions:
                self.versions[boot] = np.zeros(len(self._keys), VERSION)
            self.versions[boot][request.positions] = np.frombuffer(raw, VERSION)

    def _missing(self) -> list[int]:
        return [position for position, status in enumerate(self._statuses) if status != _OK]

    def _believe_hints(self) -> None:
        """No holder is asked, since each withdraws its entries before a DELETE ends."""
        for positions in self._nearest_holders(self._missing()).values():
            self.statuses[positions] = _OK

    def _follow_hints(self) -> Rounds:
        while groups := self._nearest_holders(self._missing()):
            yield from self._fetch_from(groups)

    def _nearest_holders(self, positions: Iterable[int]) -> Groups:
        groups: Groups = defaultdict(list)
        distances: dict[int, int | None] = {}
        for position in positions:
            best, least = 0, None
            for boot in self.lookup.hints.get(position, ()):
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

    def _fetch_from(self, groups: Groups) -> Rounds:
        self._tried.update((boot, each) for boot in groups for each in groups[boot])
        requests = list(self._fetches(groups))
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
        self._assert_invariants()

    def _requests(self, groups: Groups, **fields: Any) -> Iterator[MemberRequest]:
        """Yield the datagrams that ask members whether they hold some keys."""
        return self._around.requests(
            groups,
            KEYS_PER_QUESTION,
            lambda part: Packet(holds=self._keys[part].tobytes(), **fields),
        )

    def _fetches(self, groups: Groups) -> Iterator[MemberRequest]:
        size = min(MAX_KEYS_PER_CAPSULE, FETCH_BYTES // self._block_bytes or 1)
        for request in self._around.requests(
            groups, size, lambda part: Packet(fetch=self._keys[part].tobytes())
        ):
            request.owner = self._owner
            yield request


def _answers(request: MemberRequest) -> Iterator[tuple[int, int]]:
    """Each position of a request with its status; ABORTED where none has come."""
    found = b"" if request.answer is None else request.answer.found
    filled = found.ljust(len(request.positions), bytes([_ABORTED]))
    return zip(request.positions, filled, strict=False)
