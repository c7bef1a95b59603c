"""The List command in a cluster, which merges the pages of all members."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from dpu_agent.cluster.conversations.calls import LONG_CALL_S
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.protocol.placement.homes import rows_of
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.cluster.transport.liveness import while_alive
from dpu_agent.cluster.transport.sockets import PEER_ERRORS, Channel
from dpu_agent.nvmeof.values.keys import KeyMap, name_of
from dpu_agent.nvmeof.values.listing import MAX_LISTED_KEYS
from kvlane.cluster.v1.gossip_pb2 import Packet, ValuePage
from kvlane.errors import CapacityError

OwnPage = Callable[[KeyMap, bytes, int], Awaitable[list[bytes]]]
"""Takes the first key and the most keys, and lists the values of this agent."""
_ROUNDS = 2
"""Members answer at different moments, so one round can miss a value that changes its member."""


class MemberListing:
    """Any member answers, because one without an NVMe target may have values too."""

    def __init__(self, edge: Edge, own_page: OwnPage) -> None:
        self._edge = edge
        self._own_page = own_page
        edge.serve("value_page", self._on_question)

    async def page(self, keys: KeyMap, first: bytes, most: int) -> tuple[list[bytes], set[int]]:
        """Return up to ``most`` keys from ``first`` on, and the members that are unheard.

        Stores can move a value past every question. The journal names the keys of those.
        """
        index = self._edge.node.journal.values
        with index.watching() as changed:
            found, unheard = await self._ask_all(keys, first, most)
        stored = rows_of(b"".join(each for each in changed if index.has_successor(each)))
        names = keys.names_in(stored).tolist()
        found.update(name[: name[-1]] for name in names if name >= name_of(first))
        return sorted(found, key=name_of)[:most], unheard

    async def _ask_all(self, keys: KeyMap, first: bytes, most: int) -> tuple[set[bytes], set[int]]:
        roster = self._edge.node.roster
        question = ValuePage(namespace=keys.namespace, first=first, most=most)
        found, unheard = set[bytes](), set[int]()

        async def ask(member: Rumor) -> None:
            with suppress(*PEER_ERRORS):
                found.update(await self._page_of(member, question))
                unheard.discard(member.boot)

        await self._edge.learn_members()
        for _ in range(_ROUNDS):
            others = [each for each in roster.by_boot.values() if each.boot != roster.me.boot]
            asked = [each for each in others if not (each.member.withholds or each.boot in unheard)]
            unheard.update(roster.members[address].boot for address in roster.away())
            unheard.update(each.boot for each in others)
            found.update(await self._own_page(keys, first, most))
            await asyncio.gather(*map(ask, asked))
        return found, unheard

    async def _page_of(self, member: Rumor, question: ValuePage) -> list[bytes]:
        packet = Packet(value_page=question, receiver=member.boot)
        asking = asyncio.ensure_future(self._edge.ask(member.address, packet))
        answer = await while_alive(self._edge, member.boot, asking, LONG_CALL_S)
        return list(answer.value_page.keys)

    async def _on_question(self, packet: Packet, channel: Channel) -> None:
        """Close the connection if the page is unknown, or may have deleted values."""
        asked = packet.value_page
        if not self._edge.node.roster.me.member.withholds:
            with suppress(CapacityError):
                most = min(asked.most, MAX_LISTED_KEYS)
                keys = await self._own_page(KeyMap(asked.namespace), asked.first, most)
                channel.send(Packet(value_page=ValuePage(keys=keys)))
                return
        channel.close()
