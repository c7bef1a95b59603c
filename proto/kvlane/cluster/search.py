"""One command's way through the cluster: homes name holders, and holders decide."""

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
from kvlane.cluster.directory import Directory, most_holders
from kvlane.cluster.limits import FETCH_BYTES, KEYS_PER_QUESTION
from kvlane.cluster.placement import KeyPlacement, fingerprints_of, pack
from kvlane.cluster.requests import MemberRequest, Rounds
from kvlane.cluster.roster import Roster
from kvlane.cluster.v1.gossip_pb2 import Packet
from kvlane.limits import MAX_KEYS_PER_CAPSULE

_OK, _NOT_FOUND, _ABORTED = int(KeyStatus.OK), int(KeyStatus.NOT_FOUND), int(KeyStatus.ABORTED)
_QUESTIONS_AT_ONCE = 256
_SAMPLES = 4
"""A chain's holders are looked up by so many of its keys, since a holder has runs of it."""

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
    has_route: Callable[[int, int], bool]
    """True for a holder's boot number and an owner whose blocks a want can fetch."""
    members_digest: int = 0
    """The XOR of the present members' boot numbers."""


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
        self._statuses = bytearray([_NOT_FOUND]) * len(keys)
        self.statuses = np.frombuffer(self._statuses, np.uint8)
        self.holders: Groups = defaultdict(list)
        """The positions that each member has confirmed."""
        self.has_asked_homes = False
        self.unmoved = 0
        """The number of found blocks that this member had, or was writing, when they were sent."""
        self.without_room: set[int] = set()
        """The positions of blocks that exist, but have found no slot at their holder or here."""
        self._may_want, self.want_from = False, 0
        """The boot number of the holder to which ``retrieve_or_want`` leaves all keys, or 0."""

    def match(self) -> Rounds:
        """Find the keys up to the first one that no member holds."""
        yield from self._follow_chain(fetch=False)

    def exist(self) -> Rounds:
        """Find every key."""
        yield from self._find_all(fetch=False)

    def retrieve(self) -> Rounds:
        """Have every block stored into this member by its nearest holder."""
        yield from self._find_all(fetch=True)

    def retrieve_or_want(self) -> Rounds:
        """Do as ``retrieve``, but only name the holder if a want can fetch all blocks from it."""
        self._may_want = True
        yield from self.retrieve()

    def locate(self) -> Rounds:
        """Find every holder. ABORTED marks a key that an unreachable member may hold."""
        everything, self._wants_all = list(range(len(self._keys))), True
        self.statuses[:] = _ABORTED
        # All members are asked where that is cheap, and where hints are missing or cut short.
        if not self._around.is_mirror:
            yield from self._look_up(everything)
        sure = self._hints.keys() - self._cut_short
        unsure, roster = sorted({*everything} - sure), self._around.roster
        groups = {boot: unsure.copy() for boot in roster.by_boot if boot != roster.me.boot}
        for position in sure:
            for boot in self._hints[position]:
                groups.get(boot, []).append(position)
        final = np.full_like(self.statuses, _NOT_FOUND)
        yield from self._ask_who_holds(self._requests(groups, "holds"), self.holders, final)
        self.statuses[:] = final

    def delete(self) -> Rounds:
        """Delete every copy. ABORTED marks a key of which one may be left.

        The directory lags, and a holder may pass a copy on before it deletes its own. So every
        member is asked, this one too, and asked again until none has had a copy.
        """
        left, around = list(range(len(self._keys))), self._around
        self.statuses[:], final = _ABORTED, np.full_like(self.statuses, _NOT_FOUND)
        if not around.is_mirror:  # asking all may take too long, so the known copies go first
            self._wants_all, known = True, defaultdict(list)
            yield from self._look_up(left)
            for position, boots in self._hints.items():
                for boot in boots:
                    known[boot].append(position)
            yield from self._remove(known, final)
        while left:
            # This member answers last, and so notices one that goes during the round.
            boots = sorted(around.roster.by_boot, key=around.roster.me.boot.__eq__)
            holders: Groups = defaultdict(list)
            everybody = dict.fromkeys(boots, left)
            questions = self._requests(everybody, "holds", asked_members=reduce(xor, boots))
            yield from self._ask_who_holds(questions, holders, final)
            yield from self._remove(holders, final)
            left = sorted({p for held in holders.values() for p in held if final[p] != _ABORTED})
            self.statuses[:] = final
            self.statuses[left] = _ABORTED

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

    def _remove(self, holders: Groups, final: Statuses) -> Rounds:
        """Have the holders delete, and note their answers in ``final``."""
        requests = list(self._requests(holders, "remove"))
        yield requests
        for request in requests:
            for position, status in _answers(request):
                if status != _NOT_FOUND and final[position] != _ABORTED:
                    final[position] = status

    def _missing(self) -> list[int]:
        return [position for position, status in enumerate(self._statuses) if status != _OK]

    def _find_all(self, *, fetch: bool) -> Rounds:
        if not self._around.is_mirror:
            yield from self._follow_chain(fetch=fetch)
            if self.want_from:
                return
        yield from self._look_up(self._missing())
        while groups := self._nearest_holders(self._missing()):
            yield from self._ask(groups, fetch=fetch)

    def _follow_chain(self, *, fetch: bool) -> Rounds:
        """Ask the holders of a few keys for the rest too, while that finds more than those keys."""
        is_thorough = self._around.is_mirror
        while missing := self._missing():
            step = 1 if is_thorough else -(-len(missing) // _SAMPLES)
            yield from self._look_up(missing[::step])
            if not self._nearest_holders(missing[:1]):
                return
            groups = self._nearest_holders(missing[::step])
            if step > 1:
                groups = _with_followers(groups, missing, step)
            boot, positions = next(iter(groups.items()))
            is_whole = self._may_want and not self._tried and len(positions) == len(self._keys)
            if is_whole and self._around.has_route(boot, self._owner):
                self.want_from = boot
                return
            yield from self._ask(groups, fetch=fetch)
            is_thorough = is_thorough or 2 * len(self._missing()) > len(missing)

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
            groups: Groups = defaultdict(list)
            for position in positions:
                usable = [b for b in homes[position] if b != me and around.distance(b) is not None]
                for home in usable if asks_all else usable[: position not in self._hints]:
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
        roster, is_transfer = self._around.roster, kind in ("fetch", "remove")
        size = MAX_KEYS_PER_CAPSULE if is_transfer else KEYS_PER_QUESTION
        if kind == "fetch":
            size = min(size, FETCH_BYTES // self._block_bytes or 1)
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


def _with_followers(groups: Groups, missing: list[int], step: int) -> Groups:
    """Give each sample's holder the keys up to the next sample too."""
    runs = {missing[start]: missing[start : start + step] for start in range(0, len(missing), step)}
    return {boot: [p for sample in groups[boot] for p in runs[sample]] for boot in groups}


def _answers(request: MemberRequest) -> Iterator[tuple[int, int]]:
    """Each position of a request with its status; ABORTED where none has come."""
    found = b"" if request.answer is None else request.answer.found
    filled = found.ljust(len(request.positions), bytes([_ABORTED]))
    return zip(request.positions, filled, strict=False)
