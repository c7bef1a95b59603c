"""The promises of a cluster, checked against the world's own truth."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from hashlib import blake2b

import numpy as np

from kvlane.capsule import KeyStatus, Opcode
from kvlane.cluster.limits import MS
from kvlane.cluster.node import WAYS
from kvlane.cluster.placement import fingerprints_of
from kvlane.cluster.roster import ALIVE
from kvlane.cluster.search import Search
from kvlane_tools.world.machine import Machine, key_rows
from kvlane_tools.world.world import World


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
        self.faults: list[str] = []
        self.calls = self.remote_hits = 0

    def store(self, machine: Machine, keys: Sequence[bytes]) -> None:
        """Store the right bytes of some keys."""
        self._stored |= dict.fromkeys(keys, self._world.network.now)
        machine.store({key: block_of(key) for key in keys})
        machine.flush()

    def call(self, machine: Machine, opcode: Opcode, keys: Sequence[bytes]) -> dict[bytes, int]:
        """Start a command. The result receives the status of each key that was searched."""
        if opcode is Opcode.DELETE:
            machine.remove(keys)
        asked = [key for key in keys if key not in machine.blocks]
        statuses: dict[bytes, int] = {}
        begun_at = self._world.network.now

        def done(search: Search) -> None:
            statuses.update(zip(asked, search.statuses.tolist(), strict=True))
            for position in np.flatnonzero(search.statuses == KeyStatus.OK):
                self._check_hit(machine, opcode, asked[position])
            if opcode is Opcode.DELETE:
                confirmed = [key for key in asked if statuses[key] != KeyStatus.ABORTED]
                self._check_gone(machine, confirmed, begun_at)

        if asked:
            self.calls += 1
            machine.node.search(WAYS[opcode], key_rows(asked), 0, done, machine.now)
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
        """A confirmed DELETE leaves no copy on a machine that its agent has ever heard of."""
        older = {key for key in keys if self._stored.get(key, 0) < begun_at}
        for machine in self._world.up():
            known = asker.node.roster.members.get(machine.address)
            if known and known.boot == machine.node.mail.boot and older & machine.blocks.keys():
                self.faults.append(f"a confirmed DELETE has left a copy at {machine.address}")

    def _check_end(self, machine: Machine, statuses: dict[bytes, int]) -> None:
        """Only the failure of a host's own agent excuses a call; the driver's deadline ends it."""
        if not statuses and machine.is_up and self._world.network.now > machine.frozen_until:
            self.faults.append(f"a call at {machine.address} is beyond its deadline")
