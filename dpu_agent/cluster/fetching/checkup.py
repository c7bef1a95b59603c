"""Find out why a member cannot work with others: try each of their ports, and compare settings.

A member that answers nobody has failed, which is the failure detector's business. The checkup names
those that answer only others or only on some ports, and the seeds of a member that is alone.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from ipaddress import IPv6Address

from dpu_agent.cluster.fetching.transport_choice import Survey, TransportChoice
from dpu_agent.cluster.protocol.limits import MAX_DATAGRAM_BYTES, SECOND
from dpu_agent.cluster.protocol.membership.roster import ALIVE, LEFT, Rumor
from dpu_agent.cluster.protocol.membership.timing import Timing
from dpu_agent.cluster.protocol.settings import differing_names
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.cluster.transport.sockets import (
    PEER_ERRORS,
    endpoint_text,
    is_refusal,
    reason_of,
)
from dpu_agent.cluster.transport.troubles import (
    ADDRESS_SHARED,
    MOST_SUBJECTS,
    PORT_BLOCKED,
    REFUSED,
    RELEASE_REFUSED,
    SETTINGS_DIFFER,
    UNREACHABLE,
)
from kvlane.cluster.v1.gossip_pb2 import Packet
from kvlane.errors import VersionMismatchError
from kvlane.transport.verbs.transports import ROCE, transports_for

_ROUND_S = 2.0
_AGAIN_S = 30.0
"""A member that has passed is not tried for so long, unless something fails."""
_AT_ONCE = 8
_PATIENCE_PROBES = 6
_OVERRULED_TIMES = 3
"""A former start of this agent may overrule it once or twice; only a running twin goes on."""
_RUMOR_LASTS_S = 90.0
"""Longer than the pause between two exchanges, which alone may bring news of a twin."""
_OF_AN_ADDRESS = (UNREACHABLE, REFUSED, ADDRESS_SHARED, PORT_BLOCKED, RELEASE_REFUSED)

Finding = tuple[str, str]
"""A condition and its cause."""


class Checkup:
    """Each round tries one member, and the addresses that have failed lately."""

    def __init__(
        self, edge: Edge, choice: TransportChoice, seeds: Sequence[str], timing: Timing
    ) -> None:
        self._edge, self._choice, self._seeds = edge, choice, seeds
        self._roster, self._troubles = edge.node.roster, edge.troubles
        self._patience_s = _PATIENCE_PROBES * timing.probe_timeout_ns / SECOND
        self._is_seed = edge.node.mail.address in seeds
        self._doubted = dict.fromkeys(seeds)
        self._tried_at_s: dict[int, float] = {}
        self._members_at: dict[str, str] = {}
        """The member that has last answered at each seed."""
        self._overruled = 0
        edge.watch_contacts(self._note_contact)

    def causes(self) -> dict[str, str]:
        """The member's conditions; this is asked once a second."""
        self._compare_settings()
        self._look_for_twin()
        if self._roster.peers:
            for subject in self._troubles.subjects(UNREACHABLE):
                self._troubles.end(UNREACHABLE, subject)
            self._troubles.end(REFUSED, "")
        return self._troubles.causes()

    def doubt(self, address: str) -> None:
        """Try an address in one of the next rounds."""
        if len(self._doubted) < MOST_SUBJECTS:
            self._doubted[address] = None

    async def keep_checking(self) -> None:
        """Run rounds for ever."""
        while True:
            await asyncio.sleep(_ROUND_S)
            now_s, known = self._edge.now_s(), self._roster.by_boot
            tried = self._tried_at_s.items()
            self._tried_at_s = {boot: at_s for boot, at_s in tried if now_s - at_s < _AGAIN_S}
            if due := [boot for boot in known if boot not in self._tried_at_s]:
                self._tried_at_s[boot := self._edge.random.choice(due)] = now_s
                self.doubt(known[boot].address)
            await asyncio.gather(*map(self._check, list(self._doubted)[:_AT_ONCE]))

    def _note_contact(self, address: str, answer: Packet | None) -> None:
        if answer is None:
            if address in self._seeds or address in self._roster.members:
                self.doubt(address)
        elif self._edge.is_twin(answer):
            self.doubt(address)
        elif address in self._seeds and answer.boot != self._roster.me.boot:
            self._members_at[address] = answer.sender

    async def _check(self, address: str) -> None:
        member = self._roster.members.get(self._members_at.get(address, address))
        # Incarnation 0 is no farewell, but this agent's own note from before its start.
        has_left = member and member.state == LEFT and member.member.incarnation
        finding = None if has_left else await self._examine(address)
        del self._doubted[address]
        for name in _OF_AN_ADDRESS:
            if finding is not None and finding[0] == name:
                self._troubles.note(name, address, finding[1])
                self._doubted[address] = None
            else:
                self._troubles.end(name, address)

    async def _examine(self, address: str) -> Finding | None:
        edge, me = self._edge, self._roster.me
        survey = Survey(address, self._patience_s)
        answers = survey.answers
        has_gossip = False
        try:
            survey.address = await asyncio.wait_for(edge.resolve(address), self._patience_s)
            pinging = edge.spawn(edge.ping(survey.address, self._patience_s))
            await self._choice.run(survey)
            has_gossip = await pinging
            failure = next(iter(survey.failures.values()), None)
        except PEER_ERRORS as error:
            failure = error
        if answers and edge.is_twin(answers[0]):
            return ADDRESS_SHARED, f"the agent at {address} also advertises {me.address}"
        if address == me.address or (answers and answers[0].boot == me.boot):
            self._is_seed |= address in self._seeds
            return None
        if not answers:
            assert failure is not None
            if self._troubles.lasts(PORT_BLOCKED, address):
                edge.note_unreachable(address)
            return self._without_stream(address, failure, has_gossip)
        if not has_gossip:
            gossip = f"gossip (UDP) between {me.address} and {address}"
            size = f"in datagrams of {MAX_DATAGRAM_BYTES} bytes"
            return PORT_BLOCKED, f"{gossip} is lost {size}, though TCP passes"
        if not survey.passed:
            source = f"{_nic_in(answers)}node {address}"
            cause = f"no block comes over the data path from {source} ({survey.reasons()})"
            return PORT_BLOCKED, cause
        return None

    def _without_stream(self, address: str, error: Exception, has_gossip: bool) -> Finding | None:
        reason = reason_of(error)
        if isinstance(error, VersionMismatchError):
            return RELEASE_REFUSED, reason
        if is_refusal(error):
            hint = "its TLS differs" if has_gossip else "its keys, its name or its TLS differ"
            return REFUSED, f"the node at {address} takes no connection, so {hint} ({reason})"
        if has_gossip:
            return PORT_BLOCKED, f"TCP to {address} fails ({reason}), though gossip (UDP) passes"
        if (member := self._roster.members.get(address)) is not None and member.state == ALIVE:
            return PORT_BLOCKED, f"{address} answers other nodes, but not this one ({reason})"
        # A seed may be the first to start, and any member may be the last one that runs.
        may_be_alone = self._is_seed or bool(self._roster.gone)
        if self._roster.peers or (may_be_alone and isinstance(error, ConnectionRefusedError)):
            return None
        return UNREACHABLE, f"this node is alone, and cannot reach {address} ({reason})"

    def _compare_settings(self) -> None:
        me, found = self._roster.me, {}
        for peer in self._roster.by_boot.values():
            if names := _differences(me, peer):
                found[peer.address] = f"node {peer.address} has another {', '.join(names)}"
        for address in set(self._troubles.subjects(SETTINGS_DIFFER)) - found.keys():
            self._troubles.end(SETTINGS_DIFFER, address)
        for address, cause in found.items():
            self._troubles.note(SETTINGS_DIFFER, address, cause)

    def _look_for_twin(self) -> None:
        overruled = max(self._roster.overruled.values(), default=0)
        if overruled > self._overruled and overruled >= _OVERRULED_TIMES:
            self._edge.note_twin("an agent that other nodes know", _RUMOR_LASTS_S)
        self._overruled = overruled


def _differences(me: Rumor, peer: Rumor) -> list[str]:
    ours, theirs = me.member, peer.member
    return [f"cluster.shared.{n}" for n in differing_names(ours.shared_sums, theirs.shared_sums)]


def _nic_in(answers: Sequence[Packet]) -> str:
    """The address and UDP port of a NIC that a holder has named, to stand before the holder."""
    for answer in answers:
        nic = answer.attach.endpoint
        if transports_for(nic.gid) == ROCE:
            with contextlib.suppress(ValueError):
                gid = IPv6Address(nic.gid)
                return f"UDP {endpoint_text(str(gid.ipv4_mapped or gid), nic.udp_port)} of "
    return ""
