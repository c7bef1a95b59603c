"""Measurements of the protocol at scale, in virtual time. Each returns figures by name."""

from __future__ import annotations

import math
import time
from collections import Counter
from dataclasses import replace
from functools import partial

import numpy as np

from dpu_agent.cluster.protocol.limits import FINGERPRINT_BITS, MS, SECOND
from dpu_agent.cluster.protocol.membership.roster import DEAD, Rumor, rumor_of
from dpu_agent.cluster.protocol.membership.timing import TIMINGS
from dpu_agent.cluster.protocol.placement.homes import PartitionPlacement, fingerprints_of, rows_of
from kvlane.capsule import Opcode
from kvlane.cluster.v1.gossip_pb2 import Member
from kvlane.limits import KEY_BYTES
from tests.world.checkers import Hosts
from tests.world.fault_mix import chain_of
from tests.world.machine import Machine
from tests.world.world import World, address_of

Figures = dict[str, float]
_UPDATE_EVERY_NS = 275 * MS
_TAIL_NS = 5 * SECOND
"""200 updates and their tail fill one minute."""
_CHAIN = 64


def spread(seed: int, nodes: int, loss: float, updates: int = 200) -> Figures:
    """The time in which one member's update reaches all others, and the traffic meanwhile."""
    world = World(seed)
    network, machines = world.network, world.start_settled(nodes)
    network.loss = loss
    began: dict[str, int] = {}
    reached: Counter[str] = Counter()
    took_s: list[float] = []

    def note(old: Rumor | None, new: Rumor) -> None:
        if new.address in began and old is not None and old.member.zone != new.member.zone:
            reached[new.address] += 1
            if reached[new.address] == nodes:
                took_s.append((network.now - began.pop(new.address)) / SECOND)

    for machine in machines:
        machine.node.on_change = note
    processor_s = time.process_time()
    for machine in world.rng.sample(machines, min(updates, nodes)):
        began[machine.address] = network.now
        machine.node.roster.announce(machine.now, zone="new")
        machine.flush()
        network.run(_UPDATE_EVERY_NS)
    network.run(_TAIL_NS)
    took_s = sorted(took_s) + [math.inf] * len(began)
    rates = [machine.traffic_bytes / 1000 / (network.now / SECOND) for machine in machines]
    return {
        "median_s": took_s[len(took_s) // 2],
        "p99_s": took_s[math.ceil(0.99 * len(took_s)) - 1],
        "mean_kb_per_s": sum(rates) / nodes,
        "highest_kb_per_s": max(rates),
        "simulated_s": network.now / SECOND,
        "processor_s": time.process_time() - processor_s,
    }


def false_deaths(seed: int, nodes: int, seconds: int, *, lifeguard: bool) -> int:
    """The number of times that a member declares a healthy one dead by its own verdict.

    A tenth of the members lose their processor for 5 to 20 s, again and again, and have it for 1 ms
    to 1 s in between, after the interval experiment of the Lifeguard paper.
    """
    world = World(seed, replace(TIMINGS["lan"], lifeguard=lifeguard))
    network, machines, rng = world.network, world.start_settled(nodes), world.rng
    starved = rng.sample(machines, math.ceil(nodes / 10))
    healthy = world.machines.keys() - {machine.address for machine in starved}
    verdicts: list[Rumor] = []

    def freeze(machine: Machine) -> None:
        machine.frozen_until = network.now + rng.randrange(5 * SECOND, 20 * SECOND)
        network.at(machine.frozen_until + int(MS * 1000 ** rng.random()), freeze, machine)

    def note(boot: int, _old: Rumor | None, new: Rumor) -> None:
        if new.state == DEAD and new.address in healthy and new.member.accuser == boot:
            verdicts.append(new)

    for machine in machines:
        machine.node.on_change = partial(note, machine.node.mail.boot)
    for machine in starved:
        network.at(rng.randrange(5 * SECOND), freeze, machine)
    network.run(seconds * SECOND)
    return len(verdicts)


def balance(seed: int, nodes: int, keys: int, replicas: int) -> Figures:
    """The evenness of the placement, and the entries that one more member moves."""
    members = [rumor_of(Member(address=address_of(n), capacity_bytes=1)) for n in range(nodes + 1)]
    fingerprints = fingerprints_of(rows_of(np.random.default_rng(seed).bytes(keys * KEY_BYTES)))
    before = PartitionPlacement(members[:-1], replicas).homes(fingerprints)
    after = PartitionPlacement(members, replicas).homes(fingerprints)
    loads = np.bincount(before.ravel(), minlength=nodes)
    moved = ~(after[:, :, None] == before[:, None, :]).any(axis=2)
    return {
        "highest_to_mean_load": float(loads.max() / loads.mean()),
        "moved_times_nodes": float(moved.mean() * nodes),
    }


def directory_costs(seed: int, nodes: int, blocks_per_s: int, seconds: int = 5) -> Figures:
    """The costs of one member's stores, and of other members' lookups, in a settled cluster."""
    world = World(seed)
    holder, *others = world.start_settled(nodes, capacity_blocks=1 << 17)
    network, hosts = world.network, Hosts(world)
    network.run(world.timing.spread_ns)  # members distrust their homes at first
    holder.traffic_bytes = 0
    chains = seconds * blocks_per_s // _CHAIN
    lags_ns = []
    for number in range(chains):
        hosts.store(holder, chain_of(number, _CHAIN))
        for _ in range(10):
            network.run(seconds * SECOND // chains // 10)
            lags_ns.append(holder.node.publisher.lag_ns(holder.now))
    network.run(SECOND)
    traffic_bytes = holder.traffic_bytes
    askers = [world.rng.choice(others) for _ in range(chains)]
    for number, asker in enumerate(askers):
        hosts.call(asker, Opcode.MATCH, chain_of(number, _CHAIN + 4))
    network.run(SECOND)
    counts = Counter[str]()
    for asker in dict.fromkeys(askers):
        counts += asker.node.mail.counts + asker.lane.routes.lookups.counts()
    return {
        "bytes_per_stored_block": traffic_bytes / len(holder.blocks),
        "highest_staleness_s": max(lags_ns) / SECOND,
        "found_part": hosts.remote_hits / len(holder.blocks),
        "round_trips_per_match": counts["hops_total"] / chains,
        "matches_that_ask_a_home": counts["remote_lookups_total"] / chains,
        "computed_false_positives_at_a_million_blocks_each": nodes * 1e6 / 2**FINGERPRINT_BITS,
    }
