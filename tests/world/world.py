"""A world: machines on a network, all driven by one seed."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from dpu_agent.cluster.protocol.limits import MS, PROTOCOL_VERSION, SECOND
from dpu_agent.cluster.protocol.membership.key_ring import SECRET_BYTES, KeyRing
from dpu_agent.cluster.protocol.membership.timing import TIMINGS, Timing
from dpu_agent.cluster.protocol.node import Node
from dpu_agent.cluster.protocol.settings import SharedSettings
from kvlane.cluster.v1.gossip_pb2 import Member
from tests.world.machine import Machine
from tests.world.network import Network

SEED_MACHINES = 2
_EPOCH_MS = 1 << 40
"""A start time with as many digits as a real one, so that rumors have their real size."""
_FACTS: dict[str, Any] = {
    "capacity_blocks": 1 << 10,
    "learns_deletions": True,
    "knows_partitions": True,
    "answers_lookups": True,
}


def address_of(number: int) -> str:
    """The address of a machine."""
    return f"agent-{number:04}:50058"


class World:
    """Starts machines; the first two are the seeds of all."""

    def __init__(
        self, seed: int, timing: Timing = TIMINGS["lan"], settings: SharedSettings | None = None
    ) -> None:
        self.rng = Random(seed)
        """The generator of faults and calls. The protocol's choices never draw from it."""
        self.network = Network(Random(self.rng.random()))
        self.timing, self.settings = timing, settings or SharedSettings()
        self.secrets = {1: self.rng.randbytes(SECRET_BYTES)}
        self.machines: dict[str, Machine] = {}

    def up(self) -> list[Machine]:
        """The machines that have not crashed."""
        return [machine for machine in self.machines.values() if machine.is_up]

    def start(
        self,
        number: int,
        *,
        drift: float = 0.0,
        version: int = PROTOCOL_VERSION,
        **facts: Any,
    ) -> Machine:
        """Start a machine, or start it again; ``facts`` are fields of its ``Member``."""
        address, rng = address_of(number), Random(self.rng.random())
        if address in self.machines:
            self.machines[address].is_up = False
        machine = self.machines[address] = Machine(address, self.network, self.machines)
        machine.clock_offset_ns, machine.clock_rate = rng.randrange(3600 * SECOND), 1 + drift
        me = Member(
            address=address,
            boot=rng.randrange(1, 1 << 64),
            control=address,
            block_bytes=1 << 20,
            started_ms=_EPOCH_MS + self.network.now // MS,
            **_FACTS | facts,
        )
        me.capacity_bytes = me.capacity_blocks * me.block_bytes
        ring, seeds = (
            KeyRing(self.secrets, rng, version),
            list(map(address_of, range(SEED_MACHINES))),
        )
        machine.node = Node(me, ring, self.timing, seeds, machine.exist, rng, machine.now)
        machine.node.configure(self.settings, machine.now)
        machine.flush()
        return machine

    def start_settled(self, count: int, **facts: Any) -> list[Machine]:
        """Start machines that know each other already, as in a cluster that has run for long."""
        machines = [self.start(number, **facts) for number in range(count)]
        rumors = [machine.node.roster.me.raw for machine in machines]
        for machine in machines:
            roster = machine.node.roster
            roster.hear(rumors, machine.now)
            roster.unsent.clear()
            roster.changes.clear()
            machine.node.journal.fencing.end_founding()
        return machines

    def run_until(self, holds: Callable[[], object], limit_ns: int, step_ns: int = SECOND) -> bool:
        """Let time pass until a condition holds; False when it has not within the limit."""
        end = self.network.now + limit_ns
        while not holds():
            if self.network.now >= end:
                return False
            self.network.run(step_ns)
        return True
