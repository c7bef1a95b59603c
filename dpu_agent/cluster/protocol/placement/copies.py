"""Copies of persistent blocks and conversations: how many are enough, who gets them, and when.

Invariants:
- The pause before a repair is repeated stays between the first and the last one.
- The schedule loses its patience only while copies are lacking.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from itertools import filterfalse, tee

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cluster.protocol.limits import RESTART_GRACE_NS, SECOND
from dpu_agent.cluster.protocol.membership.roster import DEAD, LEFT, Rumor
from dpu_agent.cluster.protocol.placement.homes import KeyPlacement

_SPARE_OFFERS = 3
"""A block is offered to so many more members than it needs, if some refuse."""
_MOST_OFFERS = 64
_FIRST_RANKED = 16
_SOON_NS, _FIRST_RETRY_NS, _LAST_RETRY_NS = 2 * SECOND, 4 * SECOND, 600 * SECOND
_ROUTINE_NS = 3600 * SECOND


def keeps_copies(rumor: Rumor) -> bool:
    """Return whether a member's copies count, and it takes new ones."""
    member = rumor.member
    return (
        rumor.state < DEAD and bool(member.files_id) and not (member.draining or member.withholds)
    )


class CopyPlan:
    """The members that keep copies. Each block needs ``copies`` of them, in as many zones and on
    as many machines as possible.

    A member that names no machine shares none with another. But it may share one in truth, so no
    block gets a further copy for its sake.
    """

    def __init__(self, present: Iterable[Rumor], copies: int) -> None:
        self.copies = copies
        self.members = {each.boot: each for each in present if keeps_copies(each)}
        self._zone_of = {boot: each.member.zone for boot, each in self.members.items()}
        self._machine_of: dict[int, str | int] = {
            boot: each.member.machine_name or boot for boot, each in self.members.items()
        }
        machines = set(self._machine_of.values())
        self.machines = len(machines)
        """The number of machines that the members may have."""
        self._least_zones = min(copies, len(set(self._zone_of.values())))
        self._least_machines = min(copies, sum(isinstance(each, str) for each in machines))
        self._placements: dict[int, KeyPlacement] = {}

    def is_enough(self, keepers: Iterable[int]) -> bool:
        """Return whether the copies of these members fulfil the plan."""
        counted = self.members.keys() & keepers
        return (
            len(counted) >= self.copies
            and len({self._zone_of[boot] for boot in counted}) >= self._least_zones
            and len({self._machine_of[boot] for boot in counted}) >= self._least_machines
        )

    def has_count(self, keepers: Iterable[int]) -> bool:
        """Return whether they are enough to acknowledge a write, wherever they are."""
        return len(self.members.keys() & keepers) >= self.copies

    def ranked(self, fingerprint: int) -> list[int]:
        """All members in the order in which they get a batch, by weighted rendezvous."""
        return self._first(len(self.members), fingerprint)

    def in_order(self, fingerprint: int) -> Iterator[int]:
        """Yield ``ranked``, of which most batches need only the first few."""
        yield from self._first(_FIRST_RANKED, fingerprint)
        if len(self.members) > _FIRST_RANKED:
            yield from self.ranked(fingerprint)[_FIRST_RANKED:]

    def _first(self, count: int, fingerprint: int) -> list[int]:
        if count not in self._placements:
            self._placements[count] = KeyPlacement(list(self.members.values()), count)
        placement = self._placements[count]
        boots: list[int] = placement.boots[placement.homes(np.array([fingerprint]))[0]].tolist()
        return boots

    def takers(self, keepers: Iterable[int], candidates: Iterable[int]) -> list[int]:
        """The first candidates that fill what the keepers lack: zones, machines, then the count."""
        counted, chosen = self.members.keys() & keepers, list[int]()
        while True:
            candidates, again = tee(candidates)
            if (boot := self._best_taker(counted, again)) is None:
                return chosen
            counted.add(boot)
            chosen.append(boot)

    def _best_taker(self, counted: set[int], candidates: Iterable[int]) -> int | None:
        """The first candidate that adds most, if any adds what is lacking."""
        zones = {self._zone_of[boot] for boot in counted}
        machines = {self._machine_of[boot] for boot in counted}
        lacks_copy, lacks_zone = len(counted) < self.copies, len(zones) < self._least_zones
        lacks_machine = len(machines) < (self.machines if lacks_copy else self._least_machines)
        if not (lacks_zone or lacks_machine or lacks_copy):
            return None
        best, best_gain = None, (False, False, False)
        for boot in filterfalse(counted.__contains__, candidates):
            machine = self._machine_of[boot]
            adds_machine = machine not in machines and (lacks_copy or isinstance(machine, str))
            adds_zone = self._zone_of[boot] not in zones
            gain = lacks_zone and adds_zone, lacks_machine and adds_machine, lacks_copy
            if gain == (lacks_zone, lacks_machine, lacks_copy):
                return boot
            if gain > best_gain:
                best, best_gain = boot, gain
        return best


class Copying:
    """One batch on its way to enough members. The edge makes ``offers`` until there are none."""

    def __init__(
        self,
        plan: CopyPlan,
        candidates: Iterable[int],
        keepers: Sequence[Collection[int]],
        is_last_resort: Callable[[int], bool] = lambda _boot: False,
    ) -> None:
        """``keepers`` has the members that have synced each block.

        ``candidates`` are in order. They are iterated anew for all ``offers``, as far as needed.
        One that ``is_last_resort`` is tried only for the count, and not for its zone or machine.
        """
        self._plan, self._candidates, self._silent = plan, candidates, set[int]()
        self.keepers = list(map(frozenset, keepers))
        self._tried = [frozenset[int]()] * len(keepers)
        self._is_last_resort, self._most_offers = is_last_resort, plan.copies + _SPARE_OFFERS

    def allow_another(self) -> None:
        """Make up for an offer to a member that has turned out to be full."""
        self._most_offers = min(self._most_offers + 1, _MOST_OFFERS)

    def offers(self) -> dict[int, list[int]]:
        """The positions to offer next, by the taker's boot number; ``note`` ends each offer."""
        groups, offers = defaultdict(list), defaultdict[int, list[int]](list)
        for position, state in enumerate(zip(self.keepers, self._tried, strict=True)):
            groups[state].append(position)
        for (keepers, tried), positions in groups.items():
            if len(tried) < self._most_offers:
                for boot in self._takers(keepers, tried):
                    offers[boot] += positions
        return offers

    def _takers(self, keepers: frozenset[int], tried: frozenset[int]) -> list[int]:
        def untried() -> Iterator[int]:
            return filterfalse((tried | self._silent).__contains__, self._candidates)

        takers = self._plan.takers(keepers, filterfalse(self._is_last_resort, untried()))
        if takers or self._plan.has_count(keepers):
            return takers
        return self._plan.takers(keepers, untried())

    def note(self, boot: int, positions: Sequence[int], synced: Iterable[object] | None) -> None:
        """Count a member's answer for each position; None stands for no answer."""
        if synced is None:
            self._silent.add(boot)
            synced = [False] * len(positions)
        only = frozenset([boot])
        for position, is_synced in zip(positions, synced, strict=True):
            self._tried[position] |= only
            if is_synced:
                self.keepers[position] |= only
            else:
                self.keepers[position] -= only

    def retain(self, present: Container[int]) -> None:
        """Stop counting the keepers that have gone. Their repair may have run before this write."""
        keepers = frozenset[int]().union(*set(self.keepers))
        if gone := {boot for boot in keepers if boot not in present}:
            self.keepers = [each - gone for each in self.keepers]

    def are_enough(self) -> NDArray[np.bool_]:
        """True for each block that has its copies."""
        return self._judge(self._plan.is_enough)

    def have_count(self) -> NDArray[np.bool_]:
        """True for each block that may be acknowledged. A repair adds a zone or machine."""
        return self._judge(self._plan.has_count)

    def _judge(self, holds: Callable[[frozenset[int]], bool]) -> NDArray[np.bool_]:
        judged = {each: holds(each) for each in set(self.keepers)}
        return np.array([judged[each] for each in self.keepers], np.bool_)


class RepairSchedule:
    """Says when a member counts the copies of all that it keeps, and makes the missing ones."""

    def __init__(self, now: int) -> None:
        self.lacking = 0
        """The blocks and conversations that lacked a copy after the last repair."""
        self.is_patient = True
        """True while a block is left to the first of its keepers, so that it gets no more copies
        than it needs."""
        self._wanted_at, self._retry_ns = now + _FIRST_RETRY_NS, _FIRST_RETRY_NS
        self._is_urgent = self._runs_urgently = False
        self._restarting: dict[int, int] = {}
        """The end of the grace of each member that restarts or drains, by its files."""

    def _assert_invariants(self) -> None:
        assert _FIRST_RETRY_NS <= self._retry_ns <= _LAST_RETRY_NS
        assert self.is_patient or self.lacking > 0

    @property
    def due_at(self) -> int:
        """The time of the next repair. Only a loss does not wait for the members that restart."""
        return max([self._wanted_at, *(() if self._is_urgent else self._restarting.values())])

    def ask(self, now: int) -> None:
        """Repair soon, because a copy may be missing."""
        self._wanted_at = min(self._wanted_at, now + _SOON_NS)

    def note_member(self, old: Rumor | None, new: Rumor, now: int) -> None:
        """Follow a change of the membership."""
        files_id, was_keeper = new.member.files_id, old is not None and keeps_copies(old)
        was_here = old is not None and old.state < DEAD
        is_withholding = new.member.withholds
        if was_keeper != keeps_copies(new) or (was_keeper and old and old.boot != new.boot):
            self._retry_ns = _FIRST_RETRY_NS  # earlier failures say nothing about the new keepers
        if new.member.forgotten_files or (files_id and new.state == DEAD and was_here):
            self._restarting.pop(files_id or new.member.forgotten_files, None)
            self._wanted_at, self._is_urgent, self.is_patient = now, True, True
        elif old is not None and old.boot == new.boot and old.member.losses != new.member.losses:
            self._is_urgent = True
            self.ask(now)
        elif keeps_copies(new):
            self._restarting.pop(files_id, None)
            if not was_keeper or (old is not None and old.boot != new.boot):
                self.ask(now)
        elif was_keeper or (files_id and ((new.state == LEFT and was_here) or is_withholding)):
            self._restarting.setdefault(files_id, now + RESTART_GRACE_NS)
            self.ask(now)
        self._assert_invariants()

    def begin(self, now: int) -> None:
        """Note that a repair begins; changes from now on need another."""
        is_overdue = any(end <= now for end in self._restarting.values())
        self._runs_urgently = self._is_urgent or is_overdue or self.lacking > 0
        self._wanted_at, self._is_urgent = now + _ROUTINE_NS, False
        self._restarting = {each: end for each, end in self._restarting.items() if end > now}

    @property
    def gives_way(self) -> bool:
        """True if the running repair shall end, because a member restarts and none is lost."""
        return bool(self._restarting) and not self._runs_urgently

    def end(self, lacking: int, now: int) -> None:
        """Note a repair's result, and try again later if copies are still missing."""
        is_stuck = 0 < self.lacking <= lacking
        self.lacking, self.is_patient = lacking, not is_stuck
        self._retry_ns = min(2 * self._retry_ns, _LAST_RETRY_NS) if is_stuck else _FIRST_RETRY_NS
        if lacking:
            self._wanted_at = min(self._wanted_at, now + self._retry_ns)
        self._assert_invariants()
