"""Failure detection and gossip: SWIM with Lifeguard's additions (Dadgar et al., 2018).

Invariants:
- A probe has at most four indirect rounds, and its timer stops exactly after the last.
- A probe misses no more nacks than it has relays.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from dpu_agent.cluster.protocol.limits import MAX_BODY_BYTES, NEVER
from dpu_agent.cluster.protocol.membership.mail import Mail
from dpu_agent.cluster.protocol.membership.roster import ALIVE, DEAD, LEFT, SUSPECT, Roster, Rumor
from dpu_agent.cluster.protocol.membership.timing import Timing
from kvlane.base.seams import Rng
from kvlane.cluster.v1.gossip_pb2 import Load, Packet

_NACK_PART = 0.8
"""A relay gives up after this part of the probe timeout, so that its nack comes in time."""
_RECONNECT_PROBES = 2
"""Every so many probe intervals a node looks for members that it has lost."""
_FAREWELLS = 16
_INDIRECT_ROUNDS = 4
"""With one round, 25 % loss would fail every seventh probe. memberlist pings over TCP instead."""


@dataclass(slots=True)
class _Probe:
    target: Rumor
    number: int
    sent_at: int
    indirect_at: int
    missing_nacks: int = 0
    has_relays: bool = False
    rounds: int = 0


@dataclass(slots=True)
class _Relay:
    request: Packet
    nack_at: int


class Membership:
    """Probes one member at a time, spreads rumors, and looks for lost members."""

    def __init__(
        self, roster: Roster, mail: Mail, timing: Timing, seeds: Sequence[str], rng: Rng, now: int
    ) -> None:
        self._roster, self._mail, self._timing, self._rng = roster, mail, timing, rng
        self._seeds = [seed for seed in seeds if seed != mail.address]
        self.round_trips_ns: dict[str, int] = {}
        self.load: Load | None = None
        """This member's load, which pings and their acks carry."""
        self.loads: dict[int, Load] = {}
        """The last load of each other member, by its boot number."""
        self._unprobed: list[str] = []
        self._probe: _Probe | None = None
        self._relays: dict[int, _Relay] = {}
        self._probe_at = now + rng.randrange(0, timing.probe_ns)
        self._gossip_at = self._reconnect_at = now
        self._push_pull_at = now + rng.randrange(0, timing.push_pull_ns)
        self.handlers = {
            "ping": self._on_ping,
            "ack": self._on_ack,
            "ping_request": self._on_ping_request,
            "nack": self._on_nack,
        }

    def _assert_invariants(self) -> None:
        if (probe := self._probe) is not None:
            assert probe.rounds <= _INDIRECT_ROUNDS
            assert (probe.indirect_at == NEVER) == (probe.rounds == _INDIRECT_ROUNDS)
            assert probe.missing_nacks <= self._timing.indirect_probes * probe.has_relays

    def tell_load(self, load: Load) -> None:
        """Have pings and their acks carry this load."""
        self.load = load

    def due_at(self) -> int:
        """The time of the next ``tick``."""
        return min(
            self._probe_at,
            self._reconnect_at,
            self._roster.verdict_at,
            self._gossip_at if self._roster.unsent else NEVER,
            self._probe.indirect_at if self._probe else NEVER,
            next(iter(self._relays.values())).nack_at if self._relays else NEVER,
        )

    def tick(self, now: int) -> None:
        """Do what is due."""
        if self._probe is not None and now >= self._probe.indirect_at:
            self._probe_indirectly(self._probe, now)
        if now >= self._probe_at:
            self._end_probe(now)
            self._begin_probe(now)
        if self._relays:
            self._end_relays(now)
        if now >= self._roster.verdict_at:
            self._roster.judge(now)
        if now >= self._gossip_at and self._roster.unsent:
            self._gossip(now)
        if now >= self._reconnect_at:
            self._reconnect(now)
        self._assert_invariants()

    def leave(self, now: int, *, for_good: bool = False) -> None:
        """Tell some members that this one stops; they tell the rest."""
        files_id = self._roster.me.member.files_id
        farewell = {"files_id": 0, "forgotten_files": files_id} if for_good else {}
        self._roster.announce(now, state=LEFT, **farewell)
        chosen = self._some(self._roster.peers, _FAREWELLS)
        self._mail.send_to_all(chosen, Packet(rumors=[self._roster.me.raw]))

    def _send(self, address: str, **fields: Any) -> None:
        """Send a packet with as many rumors as fit.

        These do not count as transmissions: more loss means more probes, and so more copies.
        A member that is suspect or dead is told so first (Lifeguard, section IV-C).
        """
        known = self._roster.members.get(address)
        if known is not None and known.state != ALIVE and self._timing.lifeguard:
            rumors = [known.raw, *self._roster.take_rumors(0, MAX_BODY_BYTES - len(known.raw))]
        else:
            rumors = self._roster.take_rumors(0) if self._roster.unsent else []
        self._mail.send(address, Packet(rumors=rumors, **fields))

    def _some(self, addresses: Sequence[str], count: int) -> Sequence[str]:
        if len(addresses) <= count:
            return addresses
        chosen: dict[int, None] = {}
        while len(chosen) < count:
            chosen[int(self._rng.random() * len(addresses))] = None
        return [addresses[index] for index in chosen]

    def _gossip(self, now: int) -> None:
        self._gossip_at = now + self._timing.gossip_ns
        peers, gone, fanout = self._roster.peers, self._roster.gone, self._timing.fanout
        chosen, oldest = self._some(peers, fanout), now - self._timing.gossip_to_dead_ns
        packet = Packet(rumors=self._roster.take_rumors(len(chosen)))
        # The lately dead come on top: after many restarts they would use up all transmissions.
        if late := [each for each, since in gone.items() if since > oldest]:
            chosen = [*chosen, *(each for each in self._some(peers + late, fanout) if each in gone)]
        self._mail.send_to_all(chosen, packet)

    # Probing

    def _begin_probe(self, now: int) -> None:
        """Probe the members in turn, in a random order (SWIM, section 4.3)."""
        slowness = self._roster.awareness + 1
        self._probe_at = now + self._timing.probe_ns * slowness
        self._unprobed = self._unprobed or list(self._roster.peers)
        while self._unprobed:
            address = self._unprobed.pop(self._rng.randrange(0, len(self._unprobed)))
            target = self._roster.members.get(address)
            if target is not None and target.state < DEAD:
                indirect_at = now + self._timing.probe_timeout_ns * slowness
                self._probe = _Probe(target, self._mail.new_number(), now, indirect_at)
                self._send(
                    address,
                    ping=True,
                    number=self._probe.number,
                    receiver=target.boot,
                    load=self.load,
                )
                return

    def _probe_indirectly(self, probe: _Probe, now: int) -> None:
        if self._timing.lifeguard:
            self._probe_at += now - probe.indirect_at  # a late timer takes no time from the relays
        timing, target = self._timing, probe.target
        probe.rounds += 1
        pause_ns = (timing.probe_ns - timing.probe_timeout_ns) // _INDIRECT_ROUNDS
        probe.indirect_at = now + pause_ns if probe.rounds < _INDIRECT_ROUNDS else NEVER
        self._send(target.address, ping=True, number=probe.number, receiver=target.boot)
        chosen = self._some(self._roster.peers, timing.indirect_probes + 1)
        relays = [each for each in chosen if each != target.address][: timing.indirect_probes]
        for address in relays:
            self._send(address, ping_request=target.address, number=probe.number)
        if probe.rounds == 1:  # nacks of later rounds may come after the probe's end
            probe.missing_nacks, probe.has_relays = len(relays), bool(relays)

    def _end_probe(self, now: int) -> None:
        probe, self._probe = self._probe, None
        if probe is not None:
            self._roster.note_health(max(probe.missing_nacks, 0) if probe.has_relays else 1)
            self._roster.apply(probe.target.but(state=SUSPECT, accuser=self._mail.boot), now)

    def _end_relays(self, now: int) -> None:
        for number in [each for each, relay in self._relays.items() if now >= relay.nack_at]:
            request = self._relays.pop(number).request
            if self._timing.lifeguard:
                self._answer(request, nack=True)

    def _answer(self, request: Packet, **fields: Any) -> None:
        self._send(request.sender, number=request.number, receiver=request.boot, **fields)

    def _on_ping(self, packet: Packet, _now: int) -> None:
        self._note_load(packet)
        self._answer(packet, ack=True, load=self.load)

    def _note_load(self, packet: Packet) -> None:
        if packet.HasField("load") and packet.boot in self._roster.by_boot:
            self.loads[packet.boot] = packet.load

    def _on_ping_request(self, packet: Packet, now: int) -> None:
        number = self._mail.new_number()
        self._relays[number] = _Relay(packet, now + int(_NACK_PART * self._timing.probe_timeout_ns))
        self._send(packet.ping_request, ping=True, number=number)

    def _on_ack(self, packet: Packet, now: int) -> None:
        self._note_load(packet)
        probe = self._probe
        if probe is not None and packet.number == probe.number:
            self._probe = None
            self._roster.note_health(-1)
            sample = now - probe.sent_at
            known = self.round_trips_ns.get(probe.target.address, sample)
            self.round_trips_ns[probe.target.address] = (3 * known + sample) // 4
        elif (relay := self._relays.pop(packet.number, None)) is not None:
            self._answer(relay.request, ack=True)

    def _on_nack(self, packet: Packet, _now: int) -> None:
        if self._probe is not None and packet.number == self._probe.number:
            self._probe.missing_nacks -= 1

    # Push-pull

    def _reconnect(self, now: int) -> None:
        """Choose members for an exchange: seeds, a dead one, and now and then any.

        All nodes together try each dead member about once an interval, which heals partitions.
        """
        roster, exchanges = self._roster, self._mail.exchanges
        self._reconnect_at = now + _RECONNECT_PROBES * self._timing.probe_ns
        roster.forget(now)
        lost = [address for address in roster.gone if roster.members[address].state == DEAD]
        lost += [seed for seed in self._seeds if seed not in roster.members or seed in roster.gone]
        if not roster.peers:
            exchanges += self._some(lost, self._timing.fanout)
        elif self._rng.random() * len(roster.peers) < len(lost):
            exchanges += self._some(lost, 1)
        if now >= self._push_pull_at:
            self._push_pull_at = now + self._timing.push_pull_every_ns(len(roster.by_boot))
            exchanges += self._some(roster.peers, 1)
