"""A simulated agent: a real node, on a processor and a clock that can fail, over a model cache."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property, partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cluster.protocol.limits import MAX_DATAGRAM_BYTES, MS, NEVER
from dpu_agent.cluster.protocol.membership.key_ring import SEAL_BYTES
from dpu_agent.cluster.protocol.membership.requests import MemberRequest
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.protocol.node import Node
from dpu_agent.cluster.protocol.placement.homes import fingerprints_of, rows_of
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.cluster.v1.gossip_pb2 import Packet
from tests.world.lane import SimulatedLane
from tests.world.network import Network

_IP_AND_UDP_BYTES = 28
_SOCKET_DATAGRAMS = 256
_BACKLOG_NS = MS // 10
"""The time for one datagram that has waited while the machine was frozen."""


def key_rows(keys: Iterable[bytes]) -> KeyArray:
    """Keys as a node takes them."""
    return rows_of(b"".join(keys))


class Machine:
    """One run of an agent, from its start to its crash."""

    node: Node

    def __init__(self, address: str, network: Network, machines: Mapping[str, Machine]) -> None:
        self.address = address
        self._network, self._machines = network, machines
        self.blocks: dict[bytes, bytes] = {}
        """The store, oldest block first."""
        self.arrived: dict[bytes, bytes] = {}
        """Every block that was ever in the store."""
        self.is_up = True
        self.refuses = False
        """True if the agent has ended, and its machine refuses connections."""
        self.clock_offset_ns, self.clock_rate = 0, 1.0
        self.frozen_until = 0
        self.slowness_ns = 0
        """The time that each incoming message takes."""
        self.traffic_bytes = 0
        """Bytes sent and received, with IP and UDP headers."""
        self._timer_at, self._seen_abandoned = NEVER, 0
        self._fetching: dict[int, int] = {}
        """The member of each transfer that is not settled, by its number."""
        self._backlog: deque[tuple[Callable[..., None], tuple[Any, ...]]] = deque()

    @property
    def now(self) -> int:
        """The time on this machine's clock."""
        return self.clock_offset_ns + int(self._network.now * self.clock_rate)

    @property
    def serves(self) -> bool:
        """True if the machine runs, and takes the calls of hosts."""
        return self.is_up and not self.node.roster.me.member.withholds

    @cached_property
    def lane(self) -> SimulatedLane:
        """The lane that takes the commands of hosts."""
        return SimulatedLane(self)

    def after(self, delay_ns: int, function: Callable[..., None], *arguments: Any) -> None:
        """Call a function later, as a timer of the agent would."""

        def fire() -> None:
            if self._network.now < self.frozen_until:
                self._network.at(self.frozen_until, fire)
            elif self.is_up:
                function(*arguments)
                self.flush()

        self._network.at(self._network.now + delay_ns, fire)

    def kill(self) -> None:
        """End the agent. Its machine closes the watches on it, and refuses connections."""
        self.is_up, self.refuses = False, True
        for other in self._machines.values():
            if other.is_up and self.node.mail.boot in other.node.watches.wanted():
                self._tell(other, "_note_end", self)

    def _note_end(self, peer: Machine) -> None:
        self.node.watches.note_end(peer.address, peer.node.mail.boot)

    def fetch(self, boot: int, keys: KeyArray, done: Callable[[], None]) -> None:
        """Copy the blocks that a member has; if it does not answer, ``done`` is never called."""
        if (holder := self._machine_of(self.node.roster.by_boot.get(boot))) is not None:
            self._tell(holder, "_tell", self, "_read", holder, keys, lambda _answer: done())

    def look_up_at(self, boot: int, message: NDArray[np.int64]) -> None:
        """Send a datagram of the lookup thread."""
        if (peer := self._machine_of(self.node.roster.by_boot.get(boot))) is not None:
            self._send_lookup(peer, message)

    def _send_lookup(self, peer: Machine, message: NDArray[np.int64]) -> None:
        self.traffic_bytes += message.nbytes + SEAL_BYTES + _IP_AND_UDP_BYTES
        self._network.datagram(self.address, peer.address, peer._run, peer._look_up, self, message)

    def _look_up(self, sender: Machine, message: NDArray[np.int64]) -> None:
        self.traffic_bytes += message.nbytes + SEAL_BYTES + _IP_AND_UDP_BYTES
        if self.lane.queries.take(answer := message.copy()):
            self._send_lookup(sender, answer)

    def _machine_of(self, member: Rumor | None) -> Machine | None:
        machine = self._machines.get(member.address) if member else None
        return machine if machine and member and machine.node.mail.boot == member.boot else None

    def exist(self, keys: KeyArray) -> NDArray[np.uint8]:
        """The status of each key in the store."""
        found = [key.tobytes() in self.blocks for key in keys]
        return np.array([KeyStatus.OK if each else KeyStatus.NOT_FOUND for each in found], np.uint8)

    def store(self, blocks: Mapping[bytes, bytes]) -> None:
        """Keep blocks, and evict the oldest beyond the capacity."""
        new = {key: block for key, block in blocks.items() if key not in self.blocks}
        self.blocks |= new
        self.arrived |= new
        self.node.publish(key_rows(new), key_rows([]), self.now)
        excess = len(self.blocks) - self.node.roster.me.member.capacity_blocks
        if excess > 0:
            self.remove(list(self.blocks)[:excess])

    def remove(self, keys: Iterable[bytes]) -> None:
        """Delete blocks."""
        removed = [key for key in keys if self.blocks.pop(key, None) is not None]
        self.node.publish(key_rows([]), key_rows(removed), self.now)

    def flush(self) -> None:
        """Do an edge's work after a call of the node."""
        node, network = self.node, self._network
        if "lane" in self.__dict__:
            self.lane.routes.follow(self.now)
            for number in node.requests.abandoned[self._seen_abandoned :]:
                self.lane.close_route(self._fetching.pop(number, 0))
            self._seen_abandoned = len(node.requests.abandoned)
        if node.mail.datagrams:
            for address, datagram in node.take_datagrams(self.now):
                assert len(datagram) <= MAX_DATAGRAM_BYTES, f"a datagram of {len(datagram)} bytes"
                self.traffic_bytes += len(datagram) + _IP_AND_UDP_BYTES
                if (peer := self._machines.get(address)) is not None:
                    network.datagram(self.address, address, peer._run, peer._receive, datagram)
        while node.mail.exchanges:
            self._push(node.mail.exchanges.pop(), pull=True)
        while node.requests.transfers:
            request = node.requests.transfers.pop()
            self._fetching[request.packet.number] = request.peer.boot
            if (peer := self._machine_of(request.peer)) is not None:
                self._tell(peer, "_serve", self, request)
        due_at = math.ceil((node.due_at() - self.clock_offset_ns) / self.clock_rate) + 1
        if due_at < self._timer_at:
            self._set_timer(max(due_at, network.now))

    def _set_timer(self, time: int) -> None:
        self._timer_at = time
        self._network.at(time, self._tick)

    def _tick(self) -> None:
        """After a freeze the overdue timer fires before the socket is read, as in asyncio."""
        if not self.is_up or self._network.now != self._timer_at:
            return
        if self._network.now < self.frozen_until:
            self._set_timer(self.frozen_until)
            return
        self._timer_at = NEVER
        self.node.tick(self.now)
        self.flush()

    def _run(self, function: Callable[..., None], *arguments: Any) -> None:
        """Handle an incoming message now, or when the processor has time."""
        if self._backlog or self.slowness_ns or self._network.now < self.frozen_until:
            if not self._backlog:
                self._await_processor()
            if len(self._backlog) < _SOCKET_DATAGRAMS:
                self._backlog.append((function, arguments))
        elif self.is_up:
            function(*arguments)
            self.flush()

    def _await_processor(self) -> None:
        start = max(self._network.now, self.frozen_until)
        self._network.at(start + max(self.slowness_ns, _BACKLOG_NS), self._work_off)

    def _work_off(self) -> None:
        if self.is_up and self._network.now >= self.frozen_until:
            function, arguments = self._backlog.popleft()
            function(*arguments)
            self.flush()
        if self.is_up and self._backlog:
            self._await_processor()

    def _tell(self, peer: Machine, method: str, *arguments: Any) -> None:
        call = (peer._run, getattr(peer, method), *arguments)
        self._network.message(self.address, peer.address, *call)

    def _receive(self, datagram: bytes) -> None:
        self.traffic_bytes += len(datagram) + _IP_AND_UDP_BYTES
        self.node.receive(datagram, self.now)

    def _push(self, address: str, *, pull: bool) -> None:
        peer = self._machines.get(address)
        if peer is not None and self._network.is_rejected(self.address, address):
            self._network.at(self._network.now, self._run, self._note_refusal, peer)
        elif peer is not None and peer.refuses:
            self._network.message(address, self.address, self._run, self._note_refusal, peer)
        elif peer is not None:
            sealed = self.node.mail.seal(self.node.all_members())
            self.traffic_bytes += len(sealed)
            self._tell(peer, "_merge", sealed, pull)

    def _note_refusal(self, peer: Machine) -> None:
        if self._machines[peer.address] is peer:
            self.node.note_refusal(peer.address, self.now)

    def _merge(self, sealed: bytes, pull: bool) -> None:
        self.traffic_bytes += len(sealed)
        packet = self.node.mail.open(sealed)
        self.node.merge(packet, self.now)
        if pull:
            self._push(packet.sender, pull=False)

    def _serve(self, asker: Machine, request: MemberRequest) -> None:
        """Answer a fetch or a removal."""
        packet, rows = request.packet, rows_of(request.packet.fetch or request.packet.remove)
        if packet.fetch:
            self._tell(asker, "_read", self, rows, partial(asker._settle, packet.number))
            return
        answer = Packet(found=self.exist(rows).tobytes())
        self.remove(row.tobytes() for row in rows)
        self.node.publisher.hurry(self.now)
        if packet.HasField("deletion"):
            packet.deletion.keys = packet.remove
            self.node.follow_journal(self.now)
            answer.has_custody = self.node.journal.note(packet.deletion)
        until = self.now + self.node.answer_timeout_ns

        def answer_once_unlisted() -> None:
            if self.now < until and self.node.publisher.may_be_listed(fingerprints_of(rows)).any():
                self.after(5 * MS, answer_once_unlisted)
            else:
                self._tell(asker, "_settle", packet.number, answer)

        answer_once_unlisted()

    def _read(self, holder: Machine, rows: KeyArray, done: Callable[[Packet], None]) -> None:
        """Copy blocks in one instant, so that no send is under way when a holder deletes."""
        keys = [row.tobytes() for row in rows]
        answer = Packet(found=holder.exist(rows).tobytes())
        if holder.is_up and not holder.node.roster.me.member.withholds:
            self.store({key: holder.blocks[key] for key in keys if key in holder.blocks})
            self.lane.open_route(holder.node.mail.boot)
            done(answer)

    def _settle(self, number: int, answer: Packet) -> None:
        self._fetching.pop(number, None)
        self.node.requests.settle(number, answer, self.now)
