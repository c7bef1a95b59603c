"""The promises of a cluster, checked against the world's own truth."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from hashlib import blake2b

from dpu_agent.cluster.protocol.limits import MS
from dpu_agent.cluster.protocol.membership.roster import ALIVE
from dpu_agent.cluster.protocol.placement.homes import fingerprints_of
from kvlane.capsule import KeyStatus, Opcode
from tests.world.machine import Machine, key_rows
from tests.world.world import World


def block_of(key: bytes) -> bytes:
    """The only right bytes of a key."""
    return blake2b(key, digest_size=8).digest()


def membership_faults(world: World) -> Iterator[str]:
    """Each running machine must know exactly the running machines, as alive."""
    truth = {machine.node.mail.boot: ALIVE for machine in world.up()}
    for machine in world.up():
        if {boot: each.state for boot, each in machine.node.roster.by_boot.items()} != truth:
            yield f"membership has not converged at {machine.address}"


def directory_faults(world: World) -> Iterator[str]:
    """Each home must list exactly the blocks that are placed on it."""
    machines = world.up()
    placement = machines[0].node.around().placement
    wanted: dict[str, set[tuple[int, int]]] = {address: set() for address in world.machines}
    for holder in machines:
        fingerprints = fingerprints_of(key_rows(holder.blocks))
        for each, homes in zip(fingerprints.tolist(), placement.homes(fingerprints), strict=True):
            for home in homes:
                wanted[placement.members[home].address].add((holder.node.mail.boot, each))
    for machine in machines:
        if machine.node.mail.counts["mended_buckets_total"]:  # no fault damages an entry
            yield f"a digest of {machine.address} has differed"
        if machine.node.directory.is_filling:
            yield f"the directory of {machine.address} still awaits entries"
        entries = machine.node.directory.entries()
        listed = {(boot, each) for boot in entries for each in entries[boot].tolist()}
        if listed != (right := wanted[machine.address]):
            yield (
                f"the directory has not converged at {machine.address}: {len(right - listed)} "
                f"entries are missing, {len(listed - right)} are stale"
            )


class Hosts:
    """Makes the calls of hosts, and checks their bytes and their deadlines."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._stored: dict[bytes, int] = {}
        """The time at which each key was last stored."""
        self.deleted: set[bytes] = set()
        """The keys whose DELETE was confirmed, and that were not stored since."""
        self.faults: list[str] = []
        self.calls = self.remote_hits = 0

    def store(self, machine: Machine, keys: Sequence[bytes]) -> None:
        """Store the right bytes of some keys."""
        self._stored |= dict.fromkeys(keys, self._world.network.now)
        self.deleted.difference_update(keys)
        machine.store({key: block_of(key) for key in keys})
        machine.flush()

    def call(self, machine: Machine, opcode: Opcode, keys: Sequence[bytes]) -> dict[bytes, int]:
        """Start a command. The result receives the status of each key that the machine lacks."""
        begun_at = self._world.network.now
        if opcode is Opcode.DELETE:
            machine.remove(keys)
        asked = [key for key in keys if key not in machine.blocks]
        statuses, gone = dict[bytes, int](), self.deleted.intersection(asked)

        def done(answers: Sequence[int]) -> None:
            statuses.update(zip(asked, answers, strict=True))
            for key in (key for key in asked if statuses[key] == KeyStatus.OK):
                self._check_hit(machine, opcode, key)
                if opcode is not Opcode.DELETE and key in gone and key in self.deleted:
                    self.faults.append(f"{machine.address} reports a block after its DELETE")
            if opcode is Opcode.DELETE:
                confirmed = [key for key in asked if statuses[key] != KeyStatus.ABORTED]
                self._check_gone(machine, confirmed, begun_at)
                self._check_unlisted(self.deleted.intersection(confirmed))

        if asked:
            self.calls += 1
            machine.lane.call(opcode, key_rows(asked), done)
            limit_ns = int(self._world.settings.call_timeout_ms * MS / machine.clock_rate)
            network = self._world.network
            network.at(network.now + limit_ns + MS, self._check_end, machine, statuses)
        machine.flush()
        return statuses

    def _check_hit(self, machine: Machine, opcode: Opcode, key: bytes) -> None:
        self.remote_hits += 1
        lacks_bytes = opcode is Opcode.RETRIEVE and machine.arrived.get(key) != block_of(key)
        if key not in self._stored or lacks_bytes:
            self.faults.append(f"wrong bytes for {key.hex()} at {machine.address}")

    def _check_gone(self, asker: Machine, keys: Sequence[bytes], begun_at: int) -> None:
        """A confirmed DELETE leaves no copy on a serving machine that its agent has heard of."""
        older = {key for key in keys if self._stored.get(key, 0) < begun_at}
        roster, knows_all = asker.node.roster, True
        for machine in self._world.machines.values():
            known = roster.members.get(machine.address)
            is_known = known is not None and known.boot == machine.node.mail.boot
            if machine.is_up and is_known and machine.serves and older & machine.blocks.keys():
                self.faults.append(f"a confirmed DELETE has left a copy at {machine.address}")
            knows_all &= is_known or not machine.is_up
        if knows_all:
            self.deleted |= older

    def _check_unlisted(self, keys: set[bytes]) -> None:
        fingerprints = fingerprints_of(key_rows(keys))
        for machine in self._world.up() if keys else ():
            node = machine.node
            if machine.serves and node.directory.holders(fingerprints, node.roster.me, 1)[0]:
                self.faults.append(f"{machine.address} lists a block after its DELETE")

    def deletion_faults(self) -> Iterator[str]:
        """No serving machine may have a block whose DELETE was confirmed."""
        for machine in self._world.up():
            if machine.serves and self.deleted & machine.blocks.keys():
                yield f"a deleted block is back at {machine.address}"

    def _check_end(self, machine: Machine, statuses: dict[bytes, int]) -> None:
        """Only the failure of a host's own agent excuses a call; the driver's deadline ends it."""
        if not statuses and machine.is_up and self._world.network.now > machine.frozen_until:
            self.faults.append(f"a call at {machine.address} is beyond its deadline")
