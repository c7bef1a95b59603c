"""Persistent blocks regain their replicas, and the checker notices a broken rule of replication."""

from dataclasses import replace
from random import Random

import pytest
from click.testing import CliRunner

from dpu_agent.cluster.protocol.limits import RESTART_GRACE_NS, SECOND
from dpu_agent.cluster.protocol.placement.copies import CopyPlan
from kvlane.capsule import KeyStatus
from tests.support.cluster.operated_cluster import ADDRESSES, KEY, part
from tests.world.__main__ import main
from tests.world.agents.hosts import Blocks, Hosts
from tests.world.agents.story import run_seed

pytestmark = pytest.mark.slow


def keepers_among(machines):
    return [each for each in machines if KEY in each.disk.blocks]


@pytest.mark.parametrize("lost_zone", "ab")
def test_a_repair_puts_the_new_replica_into_the_zone_of_the_lost_one(lost_zone, new_cluster):
    cluster = new_cluster(ADDRESSES, 2)
    site = cluster.site
    zones = {}
    for zone in "aaabb":
        site.config = replace(site.config, cluster=replace(site.config.cluster, zone=zone))
        zones[cluster.add()] = zone
    cluster.wait()
    assert cluster.store(cluster.machines[0]) == KeyStatus.OK
    (lost,) = (each for each in keepers_among(zones) if zones[each] == lost_zone)
    lost.agent.kill(loses_power=True)
    del zones[lost]
    cluster.wait(60)
    assert sorted(map(zones.get, keepers_among(zones))) == ["a", "b"]


@pytest.mark.parametrize("cut_off", [1, 2], ids=["alone", "with the other keeper"])
def test_a_keeper_that_drains_during_a_partition_is_replaced(cut_off, new_cluster):
    cluster = new_cluster(ADDRESSES, 2)
    draining, *staying = cluster.start(3)
    assert cluster.store(draining) == KeyStatus.OK
    part(cluster, *keepers_among(cluster.machines)[:cut_off])
    agent = draining.agent
    agent.loop.call_soon(agent.member.node.drain, agent.parts.environment.now_ns())
    cluster.wait()
    cluster.site.network.cuts.clear()
    cluster.wait(RESTART_GRACE_NS // SECOND + 120)
    assert keepers_among(staying) == staying


@pytest.mark.parametrize("is_planted", [False, True], ids=["product", "planted"])
def test_a_store_with_too_few_replicas_is_not_acknowledged(is_planted, new_cluster, monkeypatch):
    cluster = new_cluster(ADDRESSES, 2)
    writer, *_ = cluster.start(3)
    part(cluster, writer)
    if is_planted:
        monkeypatch.setattr(CopyPlan, "has_count", lambda *_: True)
    hosts = Hosts(cluster.site.network, Random(0), 2, has_etcd=False)
    storing = Blocks(hosts, cluster.count_synced).contest(writer.agent, 0, persistent=True)
    writer.agent.loop.wait_for(storing)
    assert bool(hosts.faults) == is_planted


PLANTED = {
    "deletions.journal.DeletionJournal.missed": (
        lambda *_: [],
        "a confirmed deletion is undone",
        11,
    ),
    "placement.copies.CopyPlan.is_enough": (lambda *_: True, "a copy is missing", 11),
    "placement.copies.RepairSchedule.due_at": (1 << 62, "a copy is missing", 11),
}
"""For each part: its fault, the complaint, and a seed that has found it before."""


@pytest.mark.parametrize("name", PLANTED)
def test_a_planted_fault_is_found_and_its_command_replays_it(name, monkeypatch):
    fault, complaint, likely_seed = PLANTED[name]
    monkeypatch.setattr(f"dpu_agent.cluster.protocol.{name}", fault)
    verdicts = map(run_seed, sorted(range(200), key=likely_seed.__ne__))
    told = str(next(each for each in verdicts if complaint in "".join(each.faults)))
    replayed = CliRunner().invoke(main, told.rpartition("tests.world ")[2])
    assert replayed.exit_code == 1
    assert told in replayed.output
