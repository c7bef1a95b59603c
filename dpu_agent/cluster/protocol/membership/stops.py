"""The stopped members behind which no other member can be serving.

A member that is cut off admits newcomers and restarted members, and these go on after its end.
So a stop is **witnessed** only if its member has announced it, and since then no member has been
away in any other way.

Invariants:
- A known member that is declared dead has no witnessed stop.
- At most 4,096 stops are kept.
"""

from __future__ import annotations

from dpu_agent.cluster.protocol.membership.roster import ALIVE, DEAD, LEFT, Rumor

_MOST_STOPS = 4096


class WitnessedStops:
    """Follows one member's roster. It knows no stop from before that member's start."""

    def __init__(self) -> None:
        self._boots: dict[str, int] = {}

    def _assert_invariants(self, changed: Rumor) -> None:
        assert changed.state != DEAD or changed.address not in self._boots
        assert len(self._boots) <= _MOST_STOPS

    def __contains__(self, member: Rumor) -> bool:
        return self._boots.get(member.address) == member.boot

    def note_member(self, old: Rumor | None, new: Rumor) -> None:
        """Follow a change of the membership."""
        if old is None:
            return
        if old.state >= DEAD:
            if old.is_away and old not in self:  # it may have admitted them until now
                self._boots.clear()
            elif new.state != LEFT or not new.is_away:
                self._boots.pop(new.address, None)
        elif _is_announced_stop(old, new):
            self._boots[new.address] = new.boot
            if len(self._boots) > _MOST_STOPS:
                del self._boots[next(iter(self._boots))]
        elif new.state >= DEAD or new.boot != old.boot:
            self._boots.clear()
        self._assert_invariants(new)


def _is_announced_stop(old: Rumor, new: Rumor) -> bool:
    has_left = (old.boot, old.state, new.state) == (new.boot, ALIVE, LEFT)
    return has_left and not new.may_run_forgotten
