"""Tells the other members of this one's load, and turns all loads into advice."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from dpu_agent.cluster.journal.known_members import KnownMembers
from dpu_agent.cluster.protocol.membership.roster import ALIVE, Rumor
from dpu_agent.cluster.protocol.scaling import Advice, ScalingRule, counted_members
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.core.load_meter import LoadMeter
from kvlane.cluster.v1.cluster_pb2 import Contact, ListMembersResponse
from kvlane.cluster.v1.gossip_pb2 import Load

_LOOK_EVERY_S = 1.0


class Advisor:
    """Gives operators a number of members, and hosts the members with their loads."""

    def __init__(
        self,
        edge: Edge,
        *,
        meter: LoadMeter,
        kept_bytes: Callable[[], int],
        known: KnownMembers,
    ) -> None:
        """``kept_bytes()`` gives the bytes of the persistent and the held blocks."""
        self._edge, self._node = edge, edge.node
        self._meter, self._kept_bytes = meter, kept_bytes
        self._rule, self._kept = ScalingRule(), 0.0
        self._known = known
        self._advice = Advice(0, "")
        self._advised_for: tuple[int, int] | None = None

    def _load(self) -> Load:
        return Load(**self._meter.recent()._asdict(), kept=self._kept)

    def _serving(self) -> list[Rumor]:
        present = self._node.roster.by_boot.values()
        return [each for each in present if not (each.member.draining or each.member.withholds)]

    async def keep_advising(self) -> None:
        """Take a reading each second."""
        while True:
            self._kept = self._kept_bytes() / self._meter.room_bytes
            self._advise()
            await asyncio.sleep(_LOOK_EVERY_S)

    def _count(self) -> tuple[int, int]:
        """Return the number of members that serve, and of those that are down."""
        known = self._known
        counted = counted_members(self._node.roster, known.counted, self._advice.members)
        known.note_counted(counted)
        serving = len(self._serving())
        return serving, len(counted) - serving

    def _advise(self) -> None:
        node = self._node
        own = self._load()
        node.membership.tell_load(own)
        known = node.membership.loads | {node.mail.boot: own}
        loads = [known[each.boot] for each in self._serving() if each.boot in known]
        serving, down = self._advised_for = self._count()
        self._advice = self._rule.advise(serving, loads, node.settings, self._edge.now_ns(), down)

    @property
    def advice(self) -> Advice:
        """The advice for the present members."""
        if self._advised_for != self._count():
            self._advise()
        return self._advice

    def contacts(self) -> ListMembersResponse:
        """This member, and the others that take sessions."""
        me, loads = self._node.roster.me, self._node.membership.loads
        others = [each for each in self._serving() if each is not me and each.state == ALIVE]
        return ListMembersResponse(
            own=_contact_of(me, self._load()),
            others=[
                _contact_of(each, loads.get(each.boot)) for each in others if each.member.control
            ],
        )


def _contact_of(rumor: Rumor, load: Load | None) -> Contact:
    return Contact(control=rumor.member.control, zone=rumor.member.zone, load=load)
