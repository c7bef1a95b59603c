"""The transport to each holder: the first of this member's that passes a probe."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import takewhile

from dpu_agent.cluster.fetching.path_check import (
    PathCheck,
    ask_for_session,
    require_served,
)
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.cluster.transport.sockets import PEER_ERRORS, reason_of
from kvlane.cluster.v1.gossip_pb2 import Packet
from kvlane.errors import TransferError
from kvlane.transport.verbs.transports import RDMA

_HEAD_START = 0.25
"""The part of a call's time for which a probe runs alone, before the next transport's begins."""
_log = logging.getLogger(__name__)


@dataclass(eq=False)
class Survey:
    """The probes of the transports to one address."""

    address: str
    patience_s: float
    """The time for each probe."""
    boot: int = 0
    """The agent that must answer; 0 for any."""
    answers: list[Packet] = field(default_factory=list)
    passed: list[str] = field(default_factory=list)
    failures: dict[str, Exception] = field(default_factory=dict)
    decided: asyncio.Event = field(default_factory=asyncio.Event)
    """Is set when the first probe has passed, or all have ended."""

    def reasons(self) -> str:
        """Name each failed transport with its reason."""
        return ", ".join(f"{name}: {reason_of(error)}" for name, error in self.failures.items())


@dataclass(slots=True)
class _Choice:
    transport: str
    passed_over: dict[str, str]
    """The reason against each better transport."""
    is_doubted: bool = False


class TransportChoice:
    """Remembers the last survey of each holder. The checkup repeats them, apart from fetches."""

    def __init__(self, edge: Edge, checks: Mapping[str, PathCheck]) -> None:
        """``checks`` has this member's transports, the best one first."""
        self._edge = edge
        self._checks = checks
        self._choices: dict[int, _Choice] = {}
        self._surveys: dict[int, Survey] = {}
        """The running surveys that fetches have begun, by the holder's boot number."""
        self._watchers: list[Callable[[int, str], None]] = []

    def watch(self, watcher: Callable[[int, str], None]) -> None:
        """Tell a function of each choice, by the holder's boot number and the transport."""
        self._watchers.append(watcher)

    async def transport_to(self, holder: Rumor) -> str:
        """Return the transport for a new session. A survey goes on if its caller gives up."""
        if len(self._checks) == 1:
            return next(iter(self._checks))
        choice = self._choices.get(holder.boot)
        if choice is not None and not choice.is_doubted:
            return choice.transport
        if (survey := self._surveys.get(holder.boot)) is None:
            survey = Survey(holder.address, self._edge.call_timeout_s, holder.boot)
            self._surveys[holder.boot] = survey
            running = self._edge.spawn(self.run(survey))
            running.add_done_callback(lambda _: self._surveys.pop(holder.boot))
        await survey.decided.wait()
        if not survey.passed:
            raise TransferError(f"no transport works ({survey.reasons()}); check the network")
        return self._best_of(survey)

    def doubt(self, boot: int, transport: str) -> None:
        """Probe again before the next session with a holder, because one has failed."""
        if (choice := self._choices.get(boot)) is not None and choice.transport == transport:
            choice.is_doubted = True

    def causes(self) -> dict[str, str]:
        """Return the condition of a step down from RDMA, and forget holders that are gone."""
        present = self._edge.node.roster.by_boot
        self._choices = {boot: each for boot, each in self._choices.items() if boot in present}
        lowered = [boot for boot, each in self._choices.items() if RDMA in each.passed_over]
        if not lowered:
            return {}
        first = self._choices[lowered[0]]
        more = f" and {len(lowered) - 1} more" if len(lowered) > 1 else ""
        who = f"node {present[lowered[0]].address}{more}"
        cause = f"blocks of {who} come over {first.transport} ({first.passed_over[RDMA]})"
        return {"rdma_not_used": cause}

    async def run(self, survey: Survey) -> None:
        """Probe the transports in order until one passes, and choose the best that has."""
        probes = []
        former = self._choices.get(survey.boot)
        try:
            for transport in self._checks:
                probe = self._edge.spawn(self._probe(survey, transport))
                probes.append(probe)
                if former is not None and transport in former.passed_over:
                    continue  # no fetch waits for a transport that has failed before
                await asyncio.wait([probe], timeout=_HEAD_START * self._edge.call_timeout_s)
                if survey.passed or (probe.done() and not self._has_met_peer(survey)):
                    break
            await asyncio.gather(*probes)
            if survey.passed:
                self._choose(survey)
        finally:
            survey.decided.set()

    def _has_met_peer(self, survey: Survey) -> bool:
        return any(each.sender != self._edge.node.mail.address for each in survey.answers)

    async def _probe(self, survey: Survey, transport: str) -> None:
        try:
            await asyncio.wait_for(self._read(survey, transport), survey.patience_s)
        except PEER_ERRORS as error:
            survey.failures[transport] = error

    async def _read(self, survey: Survey, transport: str) -> None:
        with contextlib.closing(await self._edge.connect(survey.address)) as channel:
            answer = await ask_for_session(channel, transport, survey.boot, is_probe=True)
            survey.answers.append(answer)
            if answer.sender == self._edge.node.mail.address:
                raise TransferError("the holder has this node's address; give it another")
            survey.boot = answer.boot
            require_served(answer.attach)
            await self._checks[transport].read(channel, answer.attach, survey.address)
        survey.passed.append(transport)
        survey.decided.set()

    def _best_of(self, survey: Survey) -> str:
        return next(name for name in self._checks if name in survey.passed)

    def _choose(self, survey: Survey) -> None:
        transport = self._best_of(survey)
        better = takewhile(lambda name: name != transport, self._checks)
        passed_over = {name: reason_of(survey.failures[name]) for name in better}
        former = self._choices.get(survey.boot)
        self._choices[survey.boot] = _Choice(transport, passed_over)
        if former is None or former.transport != transport:
            reason = survey.reasons() if passed_over else "this node's first choice"
            _log.info("blocks of node %s come over %s (%s)", survey.address, transport, reason)
            if passed_over:  # a short stall may be the cause, so the checkup soon tries again
                self._edge.note_contact(survey.address, None)
        for watcher in self._watchers:
            watcher(survey.boot, transport)
