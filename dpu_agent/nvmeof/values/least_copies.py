"""The number of replicas that each member's NVMe values are sure to have.

It tells how many silent members may hide a value. A loss anywhere lowers it, and a member's own
repair raises it. Others lower it for a member that has not heard of the loss.

Invariants:
- No loss lowers a number below 1, because 0 stands for a member that tells none.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from dpu_agent.cluster.protocol.membership.roster import ALIVE, DEAD, Rumor
from dpu_agent.cluster.transport.edge import Edge

_HEARD_AFTER_S = 600.0
"""A member that is still present so long after a loss has heard of it."""


class LeastCopies:
    """Lives on the agent's loop."""

    def __init__(self, edge: Edge, *, has_blocks: bool) -> None:
        """Blocks from before the start may have lost replicas meanwhile."""
        self._edge, self._node, self._roster = edge, edge.node, edge.node.roster
        self._own = 1 if has_blocks else self._node.settings.copies
        self._after_repair = self._own
        self._lowered: dict[int, int] = {}
        """The numbers of the present members that have said nothing since a loss."""
        self._lowered_until_s = 0.0
        edge.call_before_flush(self._announce)

    def _assert_invariants(self, lowered: Iterable[int] = ()) -> None:
        assert self._own >= 1
        assert self._after_repair >= 1
        assert all(number >= 1 for number in lowered)

    def among(self, boots: Collection[int]) -> int:
        """Return the lowest number of these members."""
        members = self._roster.members.values() if boots else ()
        told = [self._number_of(each) for each in members if each.boot in boots]
        return min([self._node.settings.copies, *filter(None, told)])

    def _number_of(self, rumor: Rumor) -> int:
        return self._lowered.get(rumor.boot, rumor.member.least_copies)

    def begin_repair(self) -> None:
        """Note that a repair begins. It mends only the losses so far."""
        self._after_repair = self._node.settings.copies

    def end_repair(self) -> None:
        """Note that the repair has left no replica lacking."""
        self._own = self._after_repair
        self._edge.flush()

    def note_member(self, old: Rumor | None, new: Rumor) -> None:
        """Follow a change of the membership."""
        if old is None:
            return
        if new.state >= DEAD and (lowered := self._lowered.pop(old.boot, 0)):
            self._roster.lower_copies(new.address, lowered, self._edge.now_ns())
        elif new.state == ALIVE or old.boot != new.boot:
            self._lowered.pop(old.boot, None)
        is_forgotten = old.is_away and new.member.forgotten_files
        # Incarnation 0 is from the saved list of members, which has no losses.
        has_lost = old.member.incarnation and old.member.losses != new.member.losses
        if old.boot == new.boot and (is_forgotten or has_lost):
            self._after_repair = self._own = max(1, self._own - 1)
            self._lowered_until_s = self._edge.now_s() + _HEARD_AFTER_S
            for boot, each in self._roster.by_boot.items():
                if (number := self._number_of(each)) > 1:
                    self._lowered[boot] = number - 1
            self._assert_invariants(self._lowered.values())

    def _announce(self) -> None:
        """A raised number of copies holds for this member's values only after a repair."""
        if self._lowered and self._edge.now_s() > self._lowered_until_s:
            self._lowered.clear()
        me, copies = self._roster.me.member, self._node.settings.copies
        self._own, self._after_repair = min(self._own, copies), min(self._after_repair, copies)
        self._assert_invariants()
        if self._own != me.least_copies and me.files_id:
            self._node.announce(self._edge.now_ns(), least_copies=self._own)
