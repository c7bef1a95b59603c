"""Requests to other members, in rounds that always end in time.

A call is a generator that yields a list of requests and goes on when all are answered or overdue.

Invariants:
- A call runs exactly while it has unanswered requests, and their numbers lead to it.
- A running call is due by its deadline.
- A round sends each datagram at most three times.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Generator
from dataclasses import dataclass, field
from itertools import islice

from dpu_agent.cluster.protocol.limits import NEVER, SECOND
from dpu_agent.cluster.protocol.membership.mail import Mail
from dpu_agent.cluster.protocol.membership.roster import Rumor
from kvlane.cluster.v1.gossip_pb2 import Packet

_TRIES = 3
_KNOCKS = 9
"""A transfer is given up when its member has ignored so many datagrams in a row."""
_SHUN_NS = 5 * SECOND


@dataclass(slots=True)
class MemberRequest:
    """One packet to one member, about the keys at some positions of a command."""

    peer: Rumor
    packet: Packet
    positions: list[int]
    owner: int | None = None
    """The owner of the command, for a request over TCP; None for a datagram."""
    answer: Packet | None = None
    knocks: int = 0


Rounds = Generator[list[MemberRequest], None, None]


def in_windows(rounds: Rounds, size: int, present: Container[int]) -> Rounds:
    """Split rounds into ``size`` requests at a time. A member that fails one gets no further."""
    failed: set[int] = set()
    for requests in rounds:
        left = (e for e in requests if e.peer.boot in present and e.peer.boot not in failed)
        while window := list(islice(left, size)):
            yield window
            failed.update(each.peer.boot for each in window if each.answer is None)


@dataclass(slots=True, eq=False)
class _Call:
    rounds: Rounds
    done: Callable[[], None]
    deadline: int
    retry_ns: int
    due_at: int = 0
    began_at: int = 0
    tries_left: int = 0
    unanswered: dict[int, MemberRequest] = field(default_factory=dict)


class Requests:
    """Runs calls, and remembers the members that have failed one."""

    def __init__(self, mail: Mail) -> None:
        self._mail = mail
        self.transfers: list[MemberRequest] = []
        """Requests for the edge to send over TCP; it ends each with ``settle``."""
        self.abandoned: list[int] = []
        """Numbers of transfers to a silent member, for the edge to break off."""
        self.silent: dict[int, int] = {}
        """Members that left a datagram unanswered, until a time or their next packet."""
        self._failed: dict[int, int] = {}
        """Members whose transfer failed, until a time."""
        self._delivered_at: dict[int, int] = {}
        self._calls: dict[_Call, None] = {}
        self._call_of: dict[int, _Call] = {}
        self._now = 0
        self.handlers = {"holders": self._on_answer, "found": self._on_answer}

    def _assert_invariants(self, call: _Call) -> None:
        assert (call in self._calls) == bool(call.unanswered)
        if call.unanswered:
            assert self._call_of.get(next(reversed(call.unanswered))) is call
            assert call.due_at <= call.deadline
        assert 0 <= call.tries_left < _TRIES

    @property
    def due_at(self) -> int:
        """The time of the next ``tick``."""
        return min(call.due_at for call in self._calls) if self._calls else NEVER

    def is_shunned(self, boot: int) -> bool:
        """True while calls pass a member over, so that only the first one waits for it."""
        return max(self.silent.get(boot, -NEVER), self._failed.get(boot, -NEVER)) > self._now

    def shunned(self) -> list[int]:
        """Return the members for which ``is_shunned`` is true."""
        return [boot for boot in self.silent | self._failed if self.is_shunned(boot)]

    def note_time(self, now: int) -> None:
        """Let shunning end without a call, because wants ask ``is_shunned`` and are no calls."""
        self._now = now

    def forget(self, boot: int) -> None:
        """Forget the failures of a member that is gone."""
        self.silent.pop(boot, None)
        self._failed.pop(boot, None)
        self._delivered_at.pop(boot, None)

    def run(
        self, rounds: Rounds, done: Callable[[], None], deadline: int, answer_ns: int, now: int
    ) -> None:
        """Start a call; ``done`` is called by the deadline at the latest."""
        call = _Call(rounds, done, deadline, answer_ns // _TRIES)
        self._calls[call] = None
        self._next_round(call, now)
        self._assert_invariants(call)

    def settle(self, number: int, answer: Packet | None, now: int) -> None:
        """End a request with its answer, or with None for a failure. A late answer is ignored."""
        if (call := self._call_of.pop(number, None)) is None:
            return
        request = call.unanswered.pop(number)
        request.answer, boot = answer, request.peer.boot
        self._mail.counts["unanswered_total"] += answer is None
        if answer is not None:
            if request.owner is not None:
                self._delivered_at[boot] = now
        elif request.owner is None or request.knocks >= _KNOCKS:
            self.silent[boot] = now + _SHUN_NS
        elif self._delivered_at.get(boot, -NEVER) < call.began_at:  # else it is only busy
            self._failed[boot] = now + _SHUN_NS
        if not call.unanswered:
            self._next_round(call, now)
        self._assert_invariants(call)

    def tick(self, now: int) -> None:
        """Repeat datagrams, and give up overdue requests."""
        for call in [call for call in self._calls if now >= call.due_at]:
            if now < call.deadline and next(iter(call.unanswered.values())).owner is not None:
                self._knock(call, now)
            elif call.tries_left and now < call.deadline:
                self._send_datagrams(call, now)
            else:
                for number in list(call.unanswered):
                    self.settle(number, None, now)

    def _next_round(self, call: _Call, now: int) -> None:
        self._now = call.began_at = now
        requests = next(filter(None, call.rounds), None)
        if requests is None or now >= call.deadline:
            del self._calls[call]
            call.done()
            return
        self._mail.counts["hops_total"] += 1
        for request in requests:
            number = request.packet.number = self._mail.new_number()
            request.packet.receiver = request.peer.boot
            call.unanswered[number], self._call_of[number] = request, call
        if requests[0].owner is None:
            call.tries_left = _TRIES
            self._send_datagrams(call, now)
        else:
            call.due_at = min(now + call.retry_ns, call.deadline)
            self.transfers += requests

    def _send_datagrams(self, call: _Call, now: int) -> None:
        call.tries_left -= 1
        call.due_at = min(now + call.retry_ns, call.deadline)
        for request in call.unanswered.values():
            self._mail.send(request.peer.address, request.packet)

    def _knock(self, call: _Call, now: int) -> None:
        """Ask whether the members of slow transfers still run, so that others can stand in."""
        call.due_at = min(now + call.retry_ns, call.deadline)
        for number, request in list(call.unanswered.items()):
            if request.knocks >= _KNOCKS:
                self.abandoned.append(number)
                self.settle(number, None, now)
            else:
                request.knocks += 1
                knock = Packet(holds=b"", number=number, receiver=request.peer.boot)
                self._mail.send(request.peer.address, knock)

    def _on_answer(self, packet: Packet, now: int) -> None:
        if (call := self._call_of.get(packet.number)) is not None:
            request = call.unanswered[packet.number]
            request.knocks = 0
            if request.owner is None:
                self.settle(packet.number, packet, now)
