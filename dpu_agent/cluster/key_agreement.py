"""Brings all members to the same ``KeyRules``, because they follow the data and not the settings.

Each member gossips a summary of its rules. One with other rules takes those of the highest rank,
unless they would hide its persistent or held blocks; it then says that it needs its own, which
outranks all members that do not. A member serves no tenant whose keys differ at such a member, or
at one of a higher rank.

Invariants: the gossiped summary is that of the rules in force, whenever a round begins.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from hashlib import blake2b
from typing import NamedTuple

from dpu_agent.base.tenant_names import names_of
from dpu_agent.cluster.transport.edge import TCP_TIMEOUT_S, Edge
from dpu_agent.cluster.transport.sockets import PEER_ERRORS, Channel
from dpu_agent.core.feature import AgentParts
from dpu_agent.data.fairness.key_rules import KeyRules
from dpu_agent.upkeep.isolation.feature import Isolation, Peers
from kvlane.cluster.v1.gossip_pb2 import Packet

_ROUND_S, _AGREES_WITHIN_S = 0.25, 60.0
_REMEDY = (
    "stop the nodes of one side, and empty their nvme directories; an agent outside the cluster "
    "can still serve those"
)


class _Rank(NamedTuple):
    is_needed: bool
    names: int
    digest: int


def _digest_of(rules: KeyRules) -> int:
    return int.from_bytes(blake2b(rules.text.encode(), digest_size=8).digest(), "little")


class KeyAgreement(Peers):
    """Lives on the agent's loop."""

    def __init__(self, parts: AgentParts, edge: Edge) -> None:
        self._parts, self._edge, self._isolation = parts, edge, parts.feature(Isolation)
        self._roster = edge.node.roster
        self._heard: dict[int, KeyRules] = {}
        """The rules of other members, by their digest."""
        self._refused: set[int] = set()
        """The digests of those that would hide blocks here."""
        self._lasting = ""
        self._has_news = asyncio.Event()
        likely = KeyRules.of_quotas(parts.fairness.tenants)
        self._assumed = likely if self._isolation.is_new else KeyRules()
        """The rules of members of release 0.3.0 and before, which tell none."""
        edge.serve("key_rules", self._on_question)
        edge.watch_contacts(lambda *_: self._has_news.set())
        self._isolation.join(self)
        self._announce()

    def _own(self) -> _Rank:
        rules = self._isolation.rules
        return _Rank(self._isolation.needs_rules, len(rules.names), _digest_of(rules))

    def _announce(self) -> None:
        own, me = self._own(), self._roster.me.member
        if own != (me.needs_key_rules, me.key_rules_names, me.key_rules_digest):
            self._roster.announce(
                self._edge.now_ns(),
                needs_key_rules=own.is_needed,
                key_rules_names=own.names,
                key_rules_digest=own.digest,
            )
            self._edge.flush()

    def _told(self) -> Iterator[tuple[_Rank, str]]:
        """Yield the rank and the address of each member that tells its rules."""
        for address in self._roster.peers:
            each = self._roster.members[address].member
            if each.key_rules_digest:
                rank = _Rank(each.needs_key_rules, each.key_rules_names, each.key_rules_digest)
                yield rank, address

    def _differing(self) -> list[tuple[_Rank, str]]:
        own = _digest_of(self._isolation.rules)
        return [(rank, address) for rank, address in self._told() if rank.digest != own]

    def _rivals(self) -> list[tuple[_Rank, str]]:
        """Return those of them that will not take this member's rules, the highest first."""
        own = self._own()
        found = [(rank, at) for rank, at in self._differing() if rank.is_needed or rank > own]
        return sorted(found, reverse=True)

    def _older(self) -> list[str]:
        members = self._roster.members
        return [at for at in self._roster.peers if not members[at].member.key_rules_digest]

    def _disputed(self, rank: _Rank) -> set[str]:
        return self._isolation.rules.differences(self._heard[rank.digest])

    def dispute(self, namespace: str) -> str:
        """Name a member that keeps other keys for the namespace, or may."""
        tenant = names_of(namespace)[-1]
        if tenant in self._assumed.differences(KeyRules()) and self._older():
            return f"the agent is adopting its cluster's keys for tenant {tenant!r}; connect again"
        for rank, address in self._rivals():
            if rank.digest not in self._heard:
                return f"node {address} has not told its keys of tenants; see `kvlane status`"
            if tenant in self._disputed(rank):
                return f"{_cause(address, tenant)}; {_REMEDY}"
        return ""

    async def objection(self) -> str:
        """Tell the rules, and wait until all members have them or one needs others."""
        if older := self._older():
            return f"node {older[0]} has an older release"
        self._announce()
        until_s = self._edge.now_s() + _AGREES_WITHIN_S
        while differing := max(self._differing(), default=None):
            if differing[0].is_needed:
                return f"node {differing[1]} has persistent or held blocks under other keys"
            if self._edge.now_s() >= until_s:
                return f"node {differing[1]} does not take the backup's keys"
            await asyncio.sleep(_ROUND_S)
        return ""

    def causes(self) -> dict[str, str]:
        """Return the condition while a member needs rules that this one does not take."""
        return {"cluster_keys_differ": self._lasting} if self._lasting else {}

    async def keep_agreeing(self) -> None:
        """Follow the other members, for ever."""
        while True:
            self._has_news.clear()
            self._announce()
            await self._round()
            self._announce()
            with suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._has_news.wait(), _ROUND_S)

    async def _round(self) -> None:
        if self._assumed.names and self._older():
            if not (self._isolation.rules.names or self._isolation.needs_rules):
                await self._isolation.switch(self._assumed)
            self._assumed = KeyRules()
        rivals = self._rivals()
        digests = {rank.digest for rank, _ in rivals}
        self._heard = {each: self._heard[each] for each in digests & self._heard.keys()}
        self._refused &= digests
        for rank, address in rivals:
            if rank.digest not in self._heard:
                await self._ask(address)
            if rank.digest in self._heard:
                await self._isolation.end_sessions(self._disputed(rank))
        best = max(self._told(), default=(self._own(), ""))[0].digest
        is_open = best in self._heard and best not in (*self._refused, self._own().digest)
        if is_open and not self._is_restoring() and await self._isolation.switch(self._heard[best]):
            self._refused.add(best)
        lasting = (
            _cause(address, min(self._disputed(rank)))
            for rank, address in self._rivals()
            if rank.is_needed and rank.digest in self._heard
        )
        self._lasting = next(lasting, "")

    def _is_restoring(self) -> bool:
        return any(task.name == "restore" for task in self._parts.tasks.running)

    async def _ask(self, address: str) -> None:
        try:
            asked = self._edge.ask(address, Packet(key_rules=""))
            rules = KeyRules.parse((await asyncio.wait_for(asked, TCP_TIMEOUT_S)).key_rules)
        except (*PEER_ERRORS, ValueError) as error:
            self._edge.warn("%s does not tell its keys of tenants (%r)", address, error)
        else:
            self._heard[_digest_of(rules)] = rules

    async def _on_question(self, _packet: Packet, channel: Channel) -> None:
        channel.send(Packet(key_rules=self._isolation.rules.text))


def _cause(address: str, tenant: str) -> str:
    return (
        f"node {address} has other keys for tenant {tenant!r}, because an older release rewrote "
        f"them under stored_bytes on only one of both"
    )
