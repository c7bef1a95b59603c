"""The majorities behind NVMe values, and the leases that spare each read from asking one.

A Store needs more than half of the members, and a read a lease from at least half. So one member
takes part in both. It grants no lease to a member that has missed a Store, and the Store waits
for the end of the leases that it has granted before.

A **voter** is a member that has answered, and that all others know. A newcomer is none, or both
sides of a partition could grow into a majority.

Invariants:
- The grants are in the order of their ends.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import reduce
from operator import xor

from dpu_agent.cluster.protocol.deletions.journal import DeletionJournal
from dpu_agent.cluster.protocol.limits import LEASE_NS
from dpu_agent.cluster.protocol.membership.roster import Roster, Rumor
from dpu_agent.cluster.protocol.membership.stops import WitnessedStops
from kvlane.cluster.v1.gossip_pb2 import Lease


class Majority:
    """One member's votes and grants."""

    def __init__(
        self, roster: Roster, journal: DeletionJournal, stops: WitnessedStops, now: int
    ) -> None:
        self._roster = roster
        self._journal = journal
        self._stops = stops
        self._granted_until: dict[int, int] = {}
        self._earlier_run_until = now + LEASE_NS

    def _assert_invariants(self, until: int) -> None:
        assert next(iter(self._granted_until.values()), until) <= until

    @property
    def is_newcomer(self) -> bool:
        """True while some member may not know this one."""
        sponsors = self._journal.sponsors
        if not sponsors.learnt:
            return False
        members = self._roster.members.values()
        counted = (each for each in members if each.is_away or each.boot in self._roster.by_boot)
        return any(each.identity not in sponsors.known_by for each in counted)

    def may_store(self, voters: int, unheard: Sequence[Rumor]) -> bool:
        """A stopped member reads nothing, and learns the Store before it serves again."""
        return voters > len(unheard) or all(each.has_stopped for each in unheard)

    def may_read(self, voters: int, unheard: Sequence[Rumor]) -> bool:
        """Members that have stopped without a witness may have stored before."""
        return voters >= len(unheard) or all(each in self._stops for each in unheard)

    def grant(self, question: Lease, now: int) -> Lease:
        """Answer a member. It has the lease if the answer repeats its ``missed``."""
        last_missed = self._journal.log.last_missed
        missed = reduce(xor, (last_missed.get(each, 0) for each in question.members), 0)
        grants = self._granted_until
        while grants and next(iter(grants.values())) <= now:
            del grants[next(iter(grants))]
        for identity in question.members if missed == question.missed else ():
            grants.pop(identity, None)
            grants[identity] = now + LEASE_NS
        self._assert_invariants(now + LEASE_NS)
        return Lease(missed=missed)

    def leased_ns(self, identities: Iterable[int], now: int) -> int:
        """Return the time for which one of these members may still read by a grant from here."""
        ends = (self._granted_until.get(each, self._earlier_run_until) for each in identities)
        return max(0, max(ends, default=now) - now)
