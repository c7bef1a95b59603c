"""All members overwrite one NVMe key within milliseconds, while disks fill and members restart."""

import asyncio
import zlib
from contextlib import suppress
from random import Random

import pytest

from dpu_agent.cluster.protocol.limits import SECOND
from dpu_agent.cluster.protocol.placement.homes import rows_of
from dpu_agent.cluster.replication.offers import OfferTerms
from dpu_agent.nvmeof.values import ties as tied_values
from kvlane.capsule import KeyStatus
from kvlane.errors import KvlaneError
from tests.support.cluster.operated_cluster import (
    ADDRESSES,
    KEY,
    heal,
    retrieve_value,
    store_value,
)

ROUNDS, WITHIN_S = 40, 0.02


async def store_later(agent, value, delay_s):
    await asyncio.sleep(delay_s)
    with suppress(KvlaneError):
        await agent.nvme.store(b"key", value, 0)
        return True


def store_together(cluster, rng, agents, within_s):
    """Return the values of some simultaneous Stores, and whether any is acknowledged."""
    tasks = {}
    for agent in agents:
        value = rng.randbytes(rng.choice([8, 100, 1000]))
        tasks[value] = agent.loop.create_task(store_later(agent, value, rng.uniform(0, within_s)))
    cluster.site.network.run_until(lambda: all(each.done() for each in tasks.values()))
    return set(tasks), any(each.result() for each in tasks.values())


def race_freely(cluster, rng):
    agents = rng.choices(cluster.running(), k=rng.randint(1, 4))
    return store_together(cluster, rng, agents, WITHIN_S)


def choose_stamp(patch, node, stamp):
    """Have Stores choose ``stamp`` until one has ended with it. No clock would repeat it then."""
    new_stamp = node.clock.new_stamp

    def chosen():
        floor = max(node.journal.floors._stamps.values(), default=0)
        return stamp if floor < stamp else new_stamp()

    node.clock.hear(stamp)
    patch.setattr(node.clock, "new_stamp", chosen)


def race_with_one_stamp(cluster, rng):
    """The raised stamps often tie again."""
    nodes = [each.member.node for each in cluster.running()]
    stamp = max(each.clock.read() for each in nodes) + SECOND // 10
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tied_values, "_RAISED_BY_NS", 4)
        for node in nodes:
            choose_stamp(patch, node, stamp)
        return store_together(cluster, rng, rng.sample(cluster.running(), rng.randint(2, 3)), 0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(24))
@pytest.mark.parametrize("race", [race_freely, race_with_one_stamp])
def test_a_key_always_has_a_value_that_no_acknowledged_store_has_ended(race, seed, new_cluster):
    rng, cluster = Random(seed), new_cluster(ADDRESSES, 1 if seed % 4 == 3 else 2)
    machines, allowed = cluster.start(3), {b"first"}
    store_value(machines[0], b"first")
    for _ in range(ROUNDS):
        for machine in machines:
            machine.disk.is_full = rng.random() < 0.3
        values, is_acknowledged = race(cluster, rng)
        allowed = values if is_acknowledged else allowed | values
        if rng.random() < 0.15:
            for machine in machines:
                machine.agent.kill()
                machine.disk.is_full = False
            for machine in machines:
                cluster.restart(machine)
            cluster.wait(8)
            assert retrieve_value(rng.choice(machines)) in allowed
        elif rng.random() < 0.5:
            with suppress(KvlaneError):
                assert retrieve_value(rng.choice(machines)) in allowed


def store_in_one_nanosecond(cluster, machines, *, lists_differ=True, refused=0):
    """Return the values, which have one checksum. The first ``refused`` Stores fail."""
    moment, tasks = machines[0].agent.member.node.clock.read() + SECOND, {}
    with pytest.MonkeyPatch.context() as patch:
        for number, agent in enumerate(each.agent for each in machines):
            patch.setattr(agent.member.node.clock, "read", lambda: moment)
            if lists_differ:
                patch.setattr(agent.member.node.clock, "position", (0, 1))
            value = bytes([number]) + zlib.crc32(bytes([number])).to_bytes(4, "little")
            tasks[value] = agent.loop.create_task(store_later(agent, value, 0))
        cluster.site.network.run_until(lambda: all(each.done() for each in tasks.values()))
    assert [not each.result() for each in tasks.values()] == [
        number < refused for number in range(len(tasks))
    ]
    return set(tasks)


@pytest.mark.slow
@pytest.mark.parametrize("lists_differ", [False, True])
@pytest.mark.parametrize("copies", [1, 2, 3])
def test_members_agree_after_stores_in_the_same_nanosecond(copies, lists_differ, new_cluster):
    machines = (cluster := new_cluster(ADDRESSES, copies)).start(3)
    stored = store_in_one_nanosecond(cluster, machines, lists_differ=lists_differ)
    (value,) = set(map(retrieve_value, machines))
    assert value in stored
    for machine in machines[: copies - 1]:
        cluster.renew_disk(machine)
    cluster.wait(10)
    survivor = machines[-1].agent
    for lost in survivor.member.node.roster.away():  # their successors make no majority
        survivor.loop.wait_for(survivor.forget(lost))
    cluster.wait(10)
    assert set(map(retrieve_value, machines)) == {value}


@pytest.mark.slow
@pytest.mark.parametrize("then", ["nothing", "outage", "store"])
@pytest.mark.parametrize("place", ["same", "other"])
def test_members_agree_after_both_sides_have_stored_with_one_stamp(place, then, new_cluster):
    first, second, _ = machines = (cluster := new_cluster(ADDRESSES, 1)).start(3)
    cluster.cut_off(0)  # its Stores take effect until it has noticed that, and then fail
    if place == "other":
        first.agent.loop.wait_for(store_later(first.agent, b"value", 0))
    stored = store_in_one_nanosecond(cluster, [first, second], refused=1)
    if then == "store":
        store_value(second, b"later")
        stored = {b"later"}
    if then == "outage":
        cluster.site.network.cuts.clear()
        cluster.site.network.run_until(lambda: first.agent.member.node.journal.tied_keys)
        for machine in machines:
            machine.agent.kill(loses_power=True)
            cluster.restart(machine)
    heal(cluster)
    (value,) = set(map(retrieve_value, machines))
    assert value in stored
    assert not any(each.agent.member.node.journal.tied_keys for each in machines)


@pytest.mark.slow
def test_the_offer_of_a_block_that_has_no_stamp_yet_counts_for_no_write(new_cluster):
    first, second = (cluster := new_cluster(ADDRESSES, 2)).start(2)
    assert cluster.delete(first) == KeyStatus.NOT_FOUND
    assert cluster.call(first, "store", {KEY: KEY}, persistent=False) == KeyStatus.OK
    taker, terms = second.agent.member.node.roster.me, OfferTerms(persistent=True, least_stamp=1)
    offer = first.agent.member._copies._offers.make(taker, 0, rows_of(KEY), terms)
    assert not first.agent.loop.wait_for(offer).any()
