"""No member reads an NVMe value that an acknowledged Store has overwritten."""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from dpu_agent.cluster.protocol.limits import SECOND
from kvlane.errors import KvlaneError
from tests.support.cluster.operated_cluster import (
    ADDRESSES,
    forget,
    heal,
    part,
    retrieve_value,
    stop,
    store_value,
)
from tests.world.agents.cluster import host_of


def read_or_refusal(machine):
    with suppress(KvlaneError):
        return retrieve_value(machine)
    return "refused"


def with_old_value(cluster, count):
    """Each member has the value, and a lease."""
    machines = cluster.start(count)
    store_value(machines[0], b"old")
    assert [retrieve_value(each) for each in machines] == [b"old"] * count
    return machines


@pytest.mark.parametrize("copies", [1, 2])
@pytest.mark.parametrize("wait_s", [0, 20], ids=["at once", "once declared dead"])
def test_a_member_that_is_cut_off_refuses_and_later_reads_the_new_value(
    copies, wait_s, new_cluster
):
    cluster = new_cluster(ADDRESSES, copies)
    writer, other, lonely = with_old_value(cluster, 3)
    cluster.cut_off(2)
    cluster.wait(wait_s)
    store_value(writer, b"new")
    assert [read_or_refusal(each) for each in (lonely, other)] == ["refused", b"new"]
    with pytest.raises(KvlaneError):
        store_value(lonely, b"refused", key=b"other key")
    cluster.wait()
    assert "reaches 1 of 3" in lonely.agent.causes()["majority_missing"]
    assert "majority_missing" not in writer.agent.causes()
    heal(cluster)
    assert retrieve_value(lonely) == b"new"


@pytest.mark.parametrize("pause_s", [0, 20])
def test_the_first_read_after_a_pause_is_not_the_old_value(pause_s, new_cluster):
    cluster = new_cluster(ADDRESSES, 2)
    writer, _, paused = with_old_value(cluster, 3)
    paused.agent.loop.pause()
    cluster.cut_off(2)  # or the Store's packets would wait in its sockets
    cluster.wait(pause_s)
    store_value(writer, b"new")
    cluster.site.network.cuts.clear()
    paused.agent.loop.resume()
    assert retrieve_value(paused) == b"new"


def test_a_store_waits_for_a_lease_that_a_third_member_has_granted(new_cluster):
    cluster = new_cluster(ADDRESSES, 2)
    writer, _, reader = with_old_value(cluster, 3)
    ends = frozenset([host_of(0)]), frozenset([host_of(2)])
    cluster.site.network.cuts += [ends, ends[::-1]]
    for number in range(4):
        assert retrieve_value(reader) is not None
        store_value(writer, b"%d" % number)
        assert retrieve_value(reader) == b"%d" % number


def test_newcomers_do_not_make_a_majority(new_cluster):
    cluster = new_cluster(ADDRESSES, 1)
    lonely, writer, _ = with_old_value(cluster, 3)
    cluster.cut_off(0, 3, 4)
    cluster.wait()
    newcomers = cluster.start(2)
    store_value(writer, b"new")
    for machine in (lonely, *newcomers):
        assert read_or_refusal(machine) == "refused"
        with pytest.raises(KvlaneError):
            store_value(machine, b"refused")


def test_two_members_that_are_parted_read_and_store_nothing_until_one_is_forgotten(new_cluster):
    cluster = new_cluster(ADDRESSES, 1)
    machines = with_old_value(cluster, 2)
    part(cluster, machines[1])
    for machine in machines:
        with pytest.raises(KvlaneError):
            store_value(machine, b"refused")
        assert retrieve_value(machine) == b"old"
    machines[1].agent.kill()
    forget(*machines)
    store_value(machines[0], b"new")
    assert retrieve_value(machines[0]) == b"new"


def test_the_last_member_serves_after_the_others_have_stopped_in_order(new_cluster):
    cluster = new_cluster(ADDRESSES, 1)
    last, *others = with_old_value(cluster, 3)
    for each in others:
        stop(each)
    cluster.wait()
    store_value(last, b"new")
    assert retrieve_value(last) == b"new"


async def keep_reading(agent, cluster, reads):
    while True:
        begin = cluster.site.network.now
        with suppress(KvlaneError):
            reads.append((begin, await agent.nvme.retrieve(b"key")))
        await asyncio.sleep(0.1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_no_read_is_older_than_an_acknowledged_store_while_links_break(seed, new_cluster):
    rng, cluster = Random(seed), new_cluster(ADDRESSES, 1 + seed % 2)
    network, machines = cluster.site.network, cluster.start(rng.choice([3, 4, 5]))
    store_value(machines[0], b"0")
    reads, acknowledged = [], [(0, 0)]
    readers = [e.agent.loop.create_task(keep_reading(e.agent, cluster, reads)) for e in machines]
    for number in range(1, 30):
        network.cuts.clear()
        for _ in range(rng.randrange(3)):
            hosts = rng.sample([*map(host_of, range(len(machines)))], len(machines))
            ends = frozenset(hosts[:1]), frozenset(hosts[1 : rng.randint(2, len(hosts))])
            network.cuts += [ends, ends[::-1]]
        network.run(int(rng.choice([0, 1, 10]) * rng.random() * SECOND))
        with suppress(KvlaneError):
            store_value(rng.choice(machines), b"%d" % number)
            acknowledged.append((network.now, number))
    for reader in readers:
        reader.cancel()
    assert len(acknowledged) > 10
    assert len(reads) > 100
    for begin, value in reads:
        assert int(value) >= max(number for end, number in acknowledged if end <= begin)
