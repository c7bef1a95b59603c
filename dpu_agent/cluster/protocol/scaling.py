"""The rule that turns the members' loads into a recommended number of members.

Each signal is a demand in members, which hardly changes when members come and go. The cluster grows
when a demand stays above its size, and shrinks by one when on average all would fit three
quarters of the smaller cluster. Between the two it stays, so a steady load causes no oscillation.
It never shrinks while a member is down, because an autoscaler would remove a healthy one.

Invariants:
- The advice for the serving members exceeds ``copies``.
- It is at most one below their number, and at most twice that unless ``copies`` needs more.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from dpu_agent.cluster.protocol.limits import SECOND
from dpu_agent.cluster.protocol.membership.roster import DEAD, Roster
from dpu_agent.cluster.protocol.settings import SharedSettings
from kvlane.cluster.v1.gossip_pb2 import Load

_MOST_KEPT = 0.7
"""Persistent and held blocks are to fill no more than this part of the lowest tiers."""
_MARGIN = 0.75
_GROWTH_PART = 5
"""Growth needs only this part of the window."""


class Advice(NamedTuple):
    """A number of members, and the reason for it."""

    members: int
    reason: str


class _Demand(NamedTuple):
    members: float
    cause: str


def counted_members(roster: Roster, before: Sequence[str], wanted: int) -> list[str]:
    """Return the addresses that make up the cluster's size: present members, and those down.

    A member that counted ``before`` counts until it leaves or is forgotten, or until a newcomer
    replaces it. Newcomers replace nobody while they bring the cluster to its ``wanted`` size.
    """
    staying = {
        address: each
        for address, each in roster.members.items()
        if not (each.member.leaves or each.member.forgotten_files)
    }
    present = [address for address, each in staying.items() if each.state < DEAD]
    files_here = {staying[address].member.files_id for address in present} - {0}
    counted = [staying[address] for address in before if address in staying]
    down = [e.address for e in counted if e.state >= DEAD and e.member.files_id not in files_here]
    size = len({roster.me.address, *(each.address for each in counted)})
    vacancies = max(size, wanted) - len(present)
    return sorted(present + down[: max(vacancies, 0)])


class ScalingRule:
    """``advise`` is to be called about once a second."""

    def __init__(self) -> None:
        self._members = self._since = 0
        self._readings: deque[tuple[int, float, float]] = deque()
        """Time, pressing demand and whole demand, since the last change of the members."""

    def _assert_invariants(self, advice: Advice, copies: int) -> None:
        assert advice.members > copies
        assert advice.members >= self._members - 1
        assert advice.members <= max(2 * self._members, copies + 1)

    def advise(
        self, members: int, loads: Sequence[Load], shared: SharedSettings, now: int, down: int = 0
    ) -> Advice:
        """Advise a cluster of so many serving members, and of further ones that are ``down``.

        ``loads`` are of some or all serving members.
        """
        advice = self._advise_serving(members, loads, shared, now)
        self._assert_invariants(advice, shared.copies)
        size = members + down
        if not down:
            return advice
        if advice.members > size:  # by one, so that no newcomer is taken for a replacement
            return Advice(size + 1, advice.reason)
        return Advice(size, f"only {members} of them serve; start, replace or forget the others")

    def _advise_serving(
        self, members: int, loads: Sequence[Load], shared: SharedSettings, now: int
    ) -> Advice:
        least = shared.copies + 1  # writes go on while one member restarts
        window_ns = shared.scaling_window_s * SECOND
        if members != self._members or not loads:
            self._members, self._since = members, now
            self._readings.clear()
        if members < least:
            return Advice(least, f"copies is {shared.copies}, and a restart needs one node more")
        if not loads:
            return Advice(members, "no load is known yet")
        pressing, whole = _demands(members, loads, shared)
        self._readings.append((now, pressing.members, whole.members))
        while self._readings[0][0] < now - window_ns:
            self._readings.popleft()
        growth_ns = window_ns // _GROWTH_PART
        needed = min(each for at, each, _ in self._readings if at >= now - growth_ns)
        if now - self._since >= growth_ns and needed > members:
            return Advice(min(math.ceil(needed), 2 * members), pressing.cause)
        fits = _MARGIN * (members - 1)
        if members == least:
            return Advice(members, f"the fewest that are recommended; {whole.cause}")
        mean = fmean(each for _, _, each in self._readings)  # files are written in bursts
        if whole.members > (fits if mean > fits else members - 1):
            return Advice(members, whole.cause)
        if now - self._since < window_ns or mean > fits:
            return Advice(members, f"the load has not been low for {shared.scaling_window_s} s yet")
        return Advice(members - 1, f"fewer would do; {whole.cause}")


def _demands(
    members: int, loads: Sequence[Load], shared: SharedSettings
) -> tuple[_Demand, _Demand]:
    """Return the highest demand that presses now, and the highest of all.

    The time in which new blocks would fill a tier foretells the age of evicted blocks, which lags.
    """
    busy, kept = fmean(each.busy for each in loads), fmean(each.kept for each in loads)
    lasting = [
        _Demand(
            members * busy / shared.target_busy,
            f"lanes are busy {busy:.0%} of the time, and the target is {shared.target_busy:.0%}",
        ),
        _Demand(
            members * kept / _MOST_KEPT,
            f"persistent and held blocks fill {kept:.0%}, and the limit is {_MOST_KEPT:.0%}",
        ),
    ]

    def by_age(what: str, ages_s: Sequence[float]) -> _Demand:
        rate, target_s = fmean(age_s and 1 / age_s for age_s in ages_s), shared.target_evicted_age_s
        cause = f"{what} after {1 / (rate or 1):,.0f} s, and the target is {target_s:,} s"
        return _Demand(members * rate * target_s, cause)

    evicted_s = [each.evicted_age_s and max(each.evicted_age_s, each.turnover_s) for each in loads]
    pressing = by_age("blocks are evicted", evicted_s)
    coming = by_age("new blocks fill the lowest tiers", [each.turnover_s for each in loads])
    return _highest(*lasting, pressing), _highest(*lasting, pressing, coming)


def _highest(*demands: _Demand) -> _Demand:
    return max(demands, key=lambda each: each.members)
