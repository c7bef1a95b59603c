"""One seed's story: a cluster under calls and all kinds of faults, then in peace, then judged."""

from __future__ import annotations

from dataclasses import dataclass, field
from hashlib import sha256
from itertools import cycle
from random import Random

from dpu_agent.cluster.protocol.limits import MS, PROTOCOL_VERSION, SECOND
from dpu_agent.cluster.protocol.node import WAYS
from dpu_agent.cluster.protocol.settings import SharedSettings
from kvlane.capsule import KeyStatus, Opcode
from tests.world.checkers import Hosts, directory_faults, membership_faults
from tests.world.machine import Machine
from tests.world.world import SEED_MACHINES, World, address_of

_TROUBLE_NS, _SETTLING_NS = 40 * SECOND, 120 * SECOND
_FAULTS, _CALLS, _CONVERSATIONS, _DOOMED = 12, 60, 8, 2
_SHUNNING_OVER_NS = 8 * SECOND


@dataclass
class Verdict:
    """The result of one seed."""

    seed: int
    story: list[str] = field(default_factory=list)
    faults: list[str] = field(default_factory=list)
    calls: int = 0
    remote_hits: int = 0

    def __str__(self) -> str:
        replay = f"replay it: python -m tests.world faults --seed {self.seed} --seeds 1"
        return "\n".join([*self.story, *self.faults, *([replay] if self.faults else [])])


def chain_of(conversation: int, length: int) -> list[bytes]:
    """The first keys of a conversation."""
    return [sha256(f"{conversation} {turn}".encode()).digest() for turn in range(length)]


def run_seed(seed: int) -> Verdict:
    """Play and judge one story; an exception of the protocol's code is a fault too."""
    story = _Story(seed)
    try:
        story.play()
    except Exception as error:
        story.verdict.faults.append(f"the protocol's code raised {error!r}")
    return story.verdict


class _Story:
    def __init__(self, seed: int) -> None:
        rng = Random(seed)
        settings = SharedSettings(
            directory_replicas=rng.randint(1, 3),
            mirror_members=rng.choice((0, 0, 5, 16)),
        )
        self._world = World(rng.getrandbits(64), settings=settings)
        self._rng, self._network = self._world.rng, self._world.network
        self._hosts = Hosts(self._world)
        self._size = rng.randint(3, 9)
        self.verdict = Verdict(seed, [f"{self._size} machines, {settings}"], self._hosts.faults)

    def play(self) -> None:
        rng, network = self._rng, self._network
        for number in range(self._size):
            self._start(number)
        network.run(SECOND)
        for _ in range(_FAULTS):
            network.at(network.now + rng.randrange(_TROUBLE_NS), self._fault)
        for _ in range(_CALLS):
            network.at(network.now + rng.randrange(_TROUBLE_NS), self._call)
        for number in range(_DOOMED):
            keys = chain_of(_CONVERSATIONS + number, 4)
            network.at(network.now + rng.randrange(_TROUBLE_NS // 8), self._doom, keys)
        network.run(_TROUBLE_NS)
        self._make_peace()
        self._judge()
        self.verdict.calls, self.verdict.remote_hits = self._hosts.calls, self._hosts.remote_hits

    def _start(self, number: int) -> str:
        rng = self._rng
        machine = self._world.start(
            number,
            drift=rng.uniform(-0.05, 0.05),
            version=PROTOCOL_VERSION + rng.randrange(2),
            capacity_blocks=rng.choice((50, 100, 400)),
            zone=rng.choice("ab"),
        )
        return f"{machine.address} starts"

    def _call(self) -> None:
        machine = self._rng.choice(self._world.up())
        keys = chain_of(number := self._rng.randrange(_CONVERSATIONS), self._rng.randint(1, 48))
        on_keys = [each for each in Opcode if each is not Opcode.OFFLOAD]
        opcode = self._rng.choice([Opcode.STORE, Opcode.RETRIEVE, *on_keys])
        if not self._takes_calls(machine):
            return
        if opcode is Opcode.STORE:
            self._hosts.store(machine, keys)
        elif opcode is Opcode.DELETE and number % 2:  # these blocks must stay
            self._hosts.call(machine, Opcode.EXIST, keys)
        else:
            self._hosts.call(machine, opcode, keys)

    def _doom(self, keys: list[bytes]) -> None:
        """Store blocks once, make trouble, and delete them until that is confirmed."""
        rng, network, holder = self._rng, self._network, self._rng.choice(self._world.up())

        def trouble() -> None:
            if holder.is_up:
                self._tell(
                    rng.choice((self._stop, self._isolate, self._isolate, self._weather))(holder)
                )

        def delete() -> None:
            machine = rng.choice(self._world.up())
            if self._takes_calls(machine) and keys[0] not in self._hosts.deleted:
                self._hosts.call(machine, Opcode.DELETE, keys)

        if self._takes_calls(holder):
            self._hosts.store(holder, keys)
            network.at(network.now + SECOND, trouble)
            for seconds in (2, 10, 18, 30):
                network.at(network.now + seconds * SECOND, delete)

    def _takes_calls(self, machine: Machine) -> bool:
        return machine.serves and self._network.now >= machine.frozen_until

    def _tell(self, told: str) -> None:
        self.verdict.story.append(f"{self._network.now / SECOND:6.2f} s: {told}")

    def _fault(self) -> None:
        self.verdict.faults += self._hosts.deletion_faults()
        kinds = (
            self._stop,
            self._restart,
            self._stop,
            self._stop_all,
            self._freeze,
            self._slow,
            self._drain,
        )
        kind = self._rng.choice((*kinds, self._cut, self._cut, self._weather))
        self._tell(kind(self._rng.choice(self._world.up())))

    def _stop(self, machine: Machine) -> str:
        if len(self._world.up()) < 3:
            return self._restart(machine)
        if is_orderly := self._rng.random() < 0.3:
            machine.node.membership.leave(machine.now)
            machine.flush()
        machine.is_up = False
        if self._rng.random() < 0.7:  # else the machine has lost power
            machine.kill()
        return f"{machine.address} {'leaves' if is_orderly else 'crashes'}"

    def _stop_all(self, _: Machine) -> str:
        for each in self._world.up():
            each.is_up, each.refuses = False, True
        numbers = [n for n in range(self._size + 1) if address_of(n) in self._world.machines]
        for number in self._rng.sample(numbers, self._rng.randint(1, len(numbers))):
            self._start(number)
        return f"all lose power, and {[each.address for each in self._world.up()]} start"

    def _restart(self, _: Machine) -> str:
        return self._start(self._rng.randrange(self._size + 1))

    def _freeze(self, machine: Machine) -> str:
        seconds = self._rng.randint(1, 20)
        machine.frozen_until = max(machine.frozen_until, self._network.now + seconds * SECOND)
        return f"{machine.address} freezes for {seconds} s"

    def _slow(self, machine: Machine) -> str:
        machine.slowness_ns = self._rng.choice((0, 20, 200)) * MS
        return f"{machine.address} takes {machine.slowness_ns // MS} ms for a message"

    def _drain(self, machine: Machine) -> str:
        machine.node.drain(machine.now)
        machine.flush()
        return f"{machine.address} drains"

    def _cut(self, _: Machine) -> str:
        addresses = list(self._world.machines)
        some = frozenset(self._rng.sample(addresses, self._rng.randrange(len(addresses))))
        rest, ways = frozenset(addresses) - some, self._rng.randint(1, 2)
        self._network.cuts = [(some, rest), (rest, some)][:ways]
        self._network.rejects = self._rng.random() < 0.5
        how = "rejected" if self._network.rejects else "cut off"
        return f"{sorted(some)} are {how} in {ways} of 2 directions"

    def _isolate(self, machine: Machine) -> str:
        """A holder cannot withdraw its entries from one home, or seems dead to all."""
        others = sorted(self._world.machines.keys() - {machine.address})
        unreached = self._rng.sample(others, self._rng.choice((1, len(others))))
        self._network.cuts.append((frozenset([machine.address]), frozenset(unreached)))
        return f"{machine.address} cannot reach {sorted(unreached)}"

    def _weather(self, _: Machine) -> str:
        network = self._network
        network.loss, network.duplication = self._rng.choice((0, 0.05, 0.3)), 0.1
        network.jitter_ns = self._rng.choice((1, 30, 400)) * MS
        return f"{network.loss:.0%} loss, {network.jitter_ns // MS} ms of jitter"

    def _make_peace(self) -> None:
        """End all faults. The seeds run, so that all find each other."""
        network = self._network
        network.cuts, network.loss, network.jitter_ns = [], 0, MS
        for machine in self._world.up():
            machine.slowness_ns = 0
        for number in range(SEED_MACHINES):
            if not self._world.machines[address_of(number)].is_up:
                self._start(number)
        thaw = max(machine.frozen_until for machine in self._world.up())
        network.run(max(thaw - network.now, 0) + _SHUNNING_OVER_NS)

    def _judge(self) -> None:
        world = self._world

        def unsettled() -> list[str]:
            return [*membership_faults(world)] or [*directory_faults(world)]

        if not world.run_until(lambda: not [*membership_faults(world)], _SETTLING_NS):
            self.verdict.faults += unsettled()
            return
        if not world.run_until(self._write_off_the_lost, _SETTLING_NS):
            self.verdict.faults.append("a member is still away, or withholds its blocks")
            return
        self.verdict.faults += self._hosts.deletion_faults()
        if not world.run_until(lambda: not unsettled(), _SETTLING_NS):
            self.verdict.faults += unsettled()
            return
        for conversation, opcode in zip(range(_CONVERSATIONS), cycle(WAYS)):
            self._judge_call(opcode, chain_of(conversation, 48))

    def _write_off_the_lost(self) -> bool:
        """Act as an operator would; return whether all members can confirm a DELETE."""
        machines = self._world.up()
        if doubter := next((each for each in machines if each.node.roster.away()), None):
            doubter.node.write_off(doubter.node.roster.away()[0], doubter.now)
            doubter.flush()
        return all(each.node.reaches_all() and each.serves for each in machines)

    def _judge_call(self, opcode: Opcode, keys: list[bytes]) -> None:
        """In peace each call has exactly one right answer."""
        machines = self._world.up()
        asker = self._rng.choice(machines)
        held, found = (
            {k for k in keys for m in some if k in m.blocks} for some in (machines, [asker])
        )
        statuses = self._hosts.call(asker, opcode, keys)
        self._network.run(1500 * MS)
        found |= {key for key in keys if statuses.get(key) == KeyStatus.OK}
        if _prefix(keys, found) != _prefix(keys, held):
            self.verdict.faults.append(
                f"{opcode.name} at {asker.address} misses the longest prefix"
            )
        elif opcode is not Opcode.MATCH and found != held:
            self.verdict.faults.append(f"{opcode.name} at {asker.address} misses blocks")
        if opcode is Opcode.DELETE and any(held & machine.blocks.keys() for machine in machines):
            self.verdict.faults.append(f"DELETE at {asker.address} leaves a copy")


def _prefix(keys: list[bytes], present: set[bytes]) -> int:
    return next((length for length, key in enumerate(keys) if key not in present), len(keys))
