"""Finds the members that hold some keys, from the keys' homes and from the holders themselves.

A home's hit is believed. Its miss is final unless it says that it still lacks entries of some
holders. Then the other homes and the former ones are asked, and in the end those holders.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import count, islice

import numpy as np

from dpu_agent.cluster.protocol.directory import _chain_kernels as chains
from dpu_agent.cluster.protocol.directory.home import Directory, Doubt, most_holders
from dpu_agent.cluster.protocol.limits import (
    KEYS_PER_QUESTION,
    MAX_ASKED_HOLDERS,
    RECORDS_PER_BATCH,
)
from dpu_agent.cluster.protocol.membership.requests import MemberRequest, Rounds
from dpu_agent.cluster.protocol.membership.roster import Roster
from dpu_agent.cluster.protocol.placement.copies import CopyPlan
from dpu_agent.cluster.protocol.placement.homes import (
    FormerHomes,
    PartitionPlacement,
    fingerprints_of,
    pack,
)
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.cluster.v1.gossip_pb2 import Deletion, Packet

QUESTIONS_AT_ONCE = 256

Groups = dict[int, list[int]]
"""Positions of keys by a member's boot number."""
_SURE = frozenset[int]()


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The parts of a node that a search reads."""

    roster: Roster
    directory: Directory
    placement: PartitionPlacement
    former_homes: FormerHomes
    is_mirror: bool
    """True when this node is a home of every key."""
    unsure_until: int
    """Until then a home may not have heard that it lacks entries."""
    distance: Callable[[int], int | None]
    """A member's distance by its boot number; None for one that is gone or shunned."""
    members_digest: int
    """The XOR of the present members' boot numbers."""
    copies: CopyPlan
    new_deletion: Callable[[], Deletion]
    """Gives a deletion with a new stamp."""
    may_ask_all: Callable[[int], bool]
    """Says whether a lookup may send each member a question at this time, and counts them."""

    def requests(
        self, groups: Groups, size: int, packet_of: Callable[[list[int]], Packet]
    ) -> Iterator[MemberRequest]:
        """Yield requests to the present members, for up to ``size`` positions each."""
        for boot, positions in groups.items():
            if (peer := self.roster.by_boot.get(boot)) is not None:
                for start in range(0, len(positions), size):
                    part = positions[start : start + size]
                    yield MemberRequest(peer, packet_of(part), part)


class Lookup:
    """The hints of one search."""

    def __init__(self, around: Surroundings, keys: KeyArray, now: int) -> None:
        self._around, self._keys, self._me = around, keys, around.roster.me.boot
        self._believes_homes = now >= around.unsure_until
        self._fingerprints = fingerprints_of(keys)
        self.hints: dict[int, list[int]] = {}
        """The holders of each position for which a member has answered."""
        self._answered: set[int] = set()
        """The positions for which a home has answered."""
        self._cut_short: set[int] = set()
        """Positions that may have more holders than their hints."""
        self.has_asked_homes = False
        self._doubts: dict[int, Doubt] = {}
        """The least doubt among the homes of each position that was looked up."""
        self._lacking_many: set[int] = set()
        """The positions with a home that lacks more holders than it can name."""
        self._unlisted_holders: list[int] = []
        self._wants_all, self._now = False, now

    def has_all_holders(self, position: int) -> bool:
        """Return whether the hints of a position leave no holder out."""
        return self._doubts.get(position) == _SURE and position not in self._cut_short

    def possible_holders(self, position: int) -> Iterable[int] | None:
        """Return all members that may hold a key after ``at_all_homes``; None for too many."""
        doubt, present = self._doubts[position], self._around.roster.by_boot
        if doubt is None and len(present) > MAX_ASKED_HOLDERS + 1:
            return None
        if doubt is None or position in self._cut_short:
            return present.keys()
        return doubt.union(self.hints[position])

    def along_chain(self, positions: list[int], *, ends_at_miss: bool) -> Rounds:
        """Ask the homes of a few keys, and their holders for the keys in between."""
        if self._around.is_mirror:
            yield from self.at_homes(positions)
            return
        kind = chains.PREFIX if ends_at_miss else chains.CHAIN
        homes = len(self._around.placement.members)
        states = np.full(len(self._keys), chains.HERE)
        states[positions] = chains.UNKNOWN
        holders, targets = np.zeros((2, len(states)), np.uint64)
        for turn in count():
            if not chains.choose_samples(states, kind, turn, homes):
                return
            samples = np.flatnonzero(states == chains.CHOSEN).tolist()
            yield from self.at_homes(samples)
            holders[samples] = [(self._usable(position) or [0])[0] for position in samples]
            states[samples] = np.where(holders[samples] != 0, chains.SAMPLED, chains.MISSING)
            chains.choose_holders(states, kind, holders.view(np.int64), targets.view(np.int64))
            asked = np.flatnonzero(targets).tolist()
            yield from self._at_holders(dict(zip(asked, targets[asked].tolist(), strict=True)))
            states[[position for position in asked if position in self.hints]] = chains.FOUND

    def _at_holders(self, targets: dict[int, int]) -> Rounds:
        groups: Groups = defaultdict(list)
        for position, boot in targets.items():
            groups[boot].append(position)
        yield from self._ask_holders(
            groups, RECORDS_PER_BATCH, lambda part: Packet(lists=pack(self._fingerprints[part]))
        )

    def at_homes(self, positions: list[int]) -> Rounds:
        """Get hints from one home of each key, and from others where that one is not sure."""
        if not (positions := [position for position in positions if position not in self._doubts]):
            return
        homes = self._begin(positions)
        for _ in range(self._around.placement.replicas):
            groups: Groups = defaultdict(list)
            for position in (each for each in homes if each not in self._answered):
                usable = self._reachable(homes[position])
                # A home that is asked anyway saves a datagram.
                for home in ([boot for boot in usable if boot in groups] or usable)[:1]:
                    homes[position].remove(home)
                    groups[home].append(position)
            yield from self._ask_homes(groups)
        if positions := self._unsure_misses(positions):
            yield from self._at_former_homes(positions, homes)
            yield from self._at_doubted_holders(self._unsure_misses(positions))

    def at_all_homes(self, positions: list[int]) -> Rounds:
        """Get as many hints as fit, from all homes of each key."""
        self._wants_all = True
        yield from self._ask_homes(self._grouped(self._begin(positions)))

    def _begin(self, positions: list[int]) -> dict[int, list[int]]:
        """Look the keys up whose home this member is; return the other homes of all keys."""
        around = self._around
        self._doubts |= dict.fromkeys(positions)
        homes: dict[int, list[int]] = {}
        own = positions
        if not around.is_mirror:
            rows = around.placement.boots[around.placement.homes(self._fingerprints[positions])]
            homes = dict(zip(positions, rows.tolist(), strict=True))
            own = [position for position in positions if self._me in homes[position]]
        if own:
            self._look_up_here(own)
            self._note_doubt(own, around.directory.doubt(self._me))
        return homes

    def _at_former_homes(self, positions: list[int], homes: dict[int, list[int]]) -> Rounds:
        """``homes`` has the present homes that were not asked yet; they are asked too."""
        rows = self._around.former_homes.of(self._fingerprints[positions])
        former = dict(zip(positions, rows, strict=True))
        if own := [position for position in positions if self._me in former[position]]:
            self._look_up_here(own)
        others = self._grouped({p: [*homes.get(p, ()), *former[p]] for p in positions})
        yield from self._ask_homes(others, vouching=homes)

    def _at_doubted_holders(self, positions: list[int]) -> Rounds:
        present = self._around.roster.by_boot
        everyone = present.keys() if len(present) <= MAX_ASKED_HOLDERS + 1 else ()
        yield from self._ask_for_keys(
            {p: everyone if (doubt := self._doubts[p]) is None else doubt for p in positions}
        )
        if not everyone:
            yield from self._at_all_holders(self._unsure_misses(positions))

    def _at_all_holders(self, positions: list[int]) -> Rounds:
        """Search the keys whose homes lack too many holders to name them, as after a power cut.

        A chain lies together, so the holders of a few keys are asked for the others first.
        """
        left = [p for p in positions if p in self._lacking_many and self._doubts[p] is None]
        present = self._around.roster.by_boot
        while left:
            known = list(dict.fromkeys(self._unlisted_holders))[-MAX_ASKED_HOLDERS:]
            yield from self._ask_for_keys(dict.fromkeys(left, known))
            left = self._unsure_misses(left)
            some, left = left[:KEYS_PER_QUESTION], left[KEYS_PER_QUESTION:]
            if not (some and self._around.may_ask_all(self._now)):
                return
            yield from self._ask_for_keys(dict.fromkeys(some, present.keys()))
            self._unlisted_holders += [boot for p in some for boot in self._usable(p)[:1]]

    def _ask_for_keys(self, holders: Mapping[int, Iterable[int]]) -> Rounds:
        yield from self._ask_holders(
            self._grouped(holders),
            KEYS_PER_QUESTION,
            lambda part: Packet(holds=self._keys[part].tobytes()),
        )

    def _unsure_misses(self, positions: list[int]) -> list[int]:
        return [p for p in positions if self._doubts[p] != _SURE and not self._usable(p)]

    def _reachable(self, boots: Iterable[int]) -> list[int]:
        distance = self._around.distance
        return [boot for boot in boots if boot != self._me and distance(boot) is not None]

    def _usable(self, position: int) -> list[int]:
        """Return the holders of a position that answer, the nearest first."""
        holders = self._reachable(self.hints.get(position, ()))
        return sorted(holders, key=lambda boot: self._around.distance(boot) or 0)

    def _grouped(self, members: Mapping[int, Iterable[int]]) -> Groups:
        groups: Groups = defaultdict(list)
        for position, boots in members.items():
            for boot in dict.fromkeys(boots):
                groups[boot].append(position)
        return {boot: groups[boot] for boot in self._reachable(groups)}

    def _ask_homes(self, groups: Groups, vouching: dict[int, list[int]] | None = None) -> Rounds:
        """With ``vouching``, only the doubts of the members that it lists for a key count."""

        def where(part: list[int]) -> Packet:
            return Packet(where=pack(self._fingerprints[part]), wants_all=self._wants_all)

        requests = list(self._around.requests(groups, KEYS_PER_QUESTION, where))
        self.has_asked_homes |= bool(requests)
        yield requests
        for request in requests:
            if request.answer is not None:
                told, positions = request.answer.holders, request.positions
                self._note(positions, told.positions, told.boots)
                if vouching is not None:
                    positions = [p for p in positions if request.peer.boot in vouching.get(p, ())]
                self._note_doubt(positions, None if told.lacks_many else frozenset(told.lacks))

    def _ask_holders(
        self, groups: Groups, size: int, packet_of: Callable[[list[int]], Packet]
    ) -> Rounds:
        questions = self._around.requests(groups, size, packet_of)
        while requests := list(islice(questions, QUESTIONS_AT_ONCE)):
            yield requests
            for request in requests:
                found = b"" if request.answer is None else request.answer.found
                for position, status in zip(request.positions, found, strict=False):
                    if status == KeyStatus.OK:
                        self.hints.setdefault(position, []).append(request.peer.boot)

    def _look_up_here(self, positions: list[int]) -> None:
        around, most = self._around, most_holders(len(positions), self._wants_all)
        found = around.directory.holders(self._fingerprints[positions], around.roster.me, most)
        self._note(positions, *found)

    def _note_doubt(self, positions: list[int], doubt: Doubt) -> None:
        if doubt is None:
            self._lacking_many.update(positions)
        elif self._believes_homes:
            for position in positions:
                former = self._doubts[position]
                self._doubts[position] = doubt if former is None else former & doubt

    def _note(self, positions: list[int], indices: Iterable[int], boots: Iterable[int]) -> None:
        """Add one home's answer to the hints."""
        self._answered.update(positions)
        hints = [self.hints.setdefault(position, []) for position in positions]
        most = most_holders(len(positions), self._wants_all)
        for index, boot in zip(indices, boots, strict=False):
            if index < len(hints):
                if boot not in hints[index]:
                    hints[index].append(boot)
                if len(hints[index]) >= most:
                    self._cut_short.add(positions[index])
