"""Members without room stop no writer, and lose no replica in silence."""

from contextlib import suppress
from dataclasses import replace
from unittest.mock import patch

import pytest

from dpu_agent.cluster.protocol.limits import MS
from dpu_agent.conversations.catalogue import OWN
from dpu_agent.core.local_blocks import LocalBlocks
from kvlane.capsule import KeyStatus
from kvlane.errors import KvlaneError
from tests.support.cluster.operated_cluster import (
    ADDRESSES,
    CHAT,
    KEY,
    heal,
    records,
    retrieve_value,
    stop,
    store_value,
)
from tests.world.agents import disk
from tests.world.agents.hosts import PLAIN, key_of
from tests.world.agents.lanes import BLOCK_BYTES

pytestmark = pytest.mark.slow


def fill(cluster):
    """Return a member with many conversations, one with their replicas, and an empty one."""
    first, second = cluster.start(2)
    assert all(cluster.commit(first, CHAT._replace(name=str(number))) for number in range(60))
    cluster.start(1)
    assert cluster.commit(second)
    return cluster.machines


def start_in_zones(cluster, zones):
    site = cluster.site
    for zone in zones:
        site.config = replace(site.config, cluster=replace(site.config.cluster, zone=zone))
        cluster.start(1)
    return cluster.machines


def crowd(cluster, machine, part=0.82):
    keeper, config = machine.agent.keeper, cluster.site.config
    most_bytes = int(keeper.ledger.catalogue.nbytes / part)
    section = replace(config.conversations, catalogue_bytes=most_bytes)
    machine.agent.loop.wait_for(keeper.reconfigure(replace(config, conversations=section)))


def test_a_crowded_catalogue_keeps_the_replicas_of_a_stopped_member(new_cluster):
    first, second, _ = fill(cluster := new_cluster(ADDRESSES, 2))
    first.agent.loop.wait_for(first.agent.stop())
    first.agent.kill()
    cluster.wait(5)
    crowd(cluster, second)
    cluster.wait()
    assert len(records(second)) == 61


def test_a_crowded_catalogue_passes_idle_replicas_on_and_keeps_a_new_conversation(new_cluster):
    _, second, third = fill(cluster := new_cluster(ADDRESSES, 2))
    crowd(cluster, second)
    heal(cluster)
    assert [len(records(each, OWN)) for each in cluster.machines] == [60, 1, 0]
    assert len(records(third)) > 1
    assert sum(len(records(each)) for each in cluster.machines) == 2 * 61


def test_replicas_of_restored_conversations_displace_none_of_another_member(new_cluster, tmp_path):
    first, second = (cluster := new_cluster(ADDRESSES, 2)).start(2)
    saved = [CHAT._replace(name=f"saved {number}") for number in range(60)]
    assert all(cluster.commit(first, chat) for chat in saved)
    first.agent.loop.wait_for(first.agent.back_up(tmp_path))
    for chat in saved:
        cluster.change(first, chat, drop=True)
    assert all(cluster.commit(second, CHAT._replace(name=str(number))) for number in range(20))
    cluster.wait()
    crowd(cluster, second, 0.76)
    first.agent.loop.wait_for(first.agent.restore(tmp_path))
    cluster.wait(60)
    assert [len(records(each, OWN)) for each in cluster.machines] == [60, 20]
    assert "copies_missing" in first.agent.causes()
    crowd(cluster, second, 0.1)
    cluster.wait(120)
    assert len(records(second)) == 80


@pytest.mark.parametrize("fault", ["link", "disk"])
def test_the_only_member_of_a_zone_stops_no_writer_and_gets_its_replicas_later(fault, new_cluster):
    first, _, only = start_in_zones(cluster := new_cluster(ADDRESSES, 2), "aab")
    only.disk.is_full = fault == "disk"
    if fault == "link":
        cluster.site.network.cuts.append((frozenset([first.host]), frozenset([only.host])))
    assert cluster.store(first) == KeyStatus.OK
    assert cluster.commit(first)
    cluster.wait(60)
    assert any("copies_missing" in each.causes() for each in cluster.running())
    only.disk.is_full = False
    heal(cluster)
    assert KEY in only.disk.blocks
    assert records(only)


def test_a_write_finds_the_only_other_member_with_room(new_cluster):
    first, _, *full = (cluster := new_cluster(ADDRESSES, 2)).start(9)
    for machine in full:
        machine.disk.is_full = True
    for number in range(8):
        key = key_of(PLAIN, number)
        assert cluster.call(first, "store", {key: key}, persistent=True) == KeyStatus.OK
        assert cluster.commit(first, CHAT._replace(name=str(number)))


@pytest.mark.parametrize("terms", [{}, {"may_evict": False}, {"leaves": True}], ids=str)
def test_a_drain_displaces_no_persistent_block(terms, new_cluster, monkeypatch):
    monkeypatch.setattr(disk, "CAPACITY_BYTES", 128 * BLOCK_BYTES)
    first, _, last = machines = (cluster := new_cluster(ADDRESSES, 2)).start(3)
    keys = [key_of(PLAIN, number) for number in range(141)]
    for machine, key in zip(machines * 47, keys, strict=True):
        block = {key: key.ljust(BLOCK_BYTES)}
        assert cluster.call(machine, "store", block, persistent=True) == KeyStatus.OK
    last.agent.loop.wait_for(last.agent.member.hand_over(**terms))
    assert all(cluster.call(first, "retrieve", [key]) for key in keys)


def test_a_crowded_catalogue_keeps_the_replicas_behind_a_broken_link(new_cluster):
    first, second, _ = fill(cluster := new_cluster(ADDRESSES, 2))
    cluster.site.network.cuts.append((frozenset([second.host]), frozenset([first.host])))
    crowd(cluster, second)
    cluster.wait()
    assert len(records(second)) == 61


def test_a_commit_within_one_zone_leaves_the_older_replica_in_the_other(new_cluster):
    first, _, only = start_in_zones(cluster := new_cluster(ADDRESSES, 2), "aab")
    assert cluster.commit(first)
    only.disk.is_full = True
    assert cluster.commit(first)
    cluster.wait()
    assert records(only)
    only.disk.is_full = False
    heal(cluster)
    assert [len(records(each)) for each in cluster.machines] == [1, 0, 1]


def test_a_leave_waits_for_a_member_that_drains_for_maintenance(new_cluster):
    leaving, _, draining = (cluster := new_cluster(ADDRESSES, 2)).start(3)
    draining.agent.loop.wait_for(draining.agent.member.hand_over())
    assert cluster.store(leaving) == KeyStatus.OK
    assert leaving.agent.loop.wait_for(leaving.agent.member.hand_over(leaves=True)).left_persistent


def test_a_nearly_full_catalogue_makes_room_beside_a_broken_link(new_cluster):
    first, second, _ = fill(cluster := new_cluster(ADDRESSES, 2))
    cluster.site.network.cuts.append((frozenset([second.host]), frozenset([first.host])))
    crowd(cluster, second, 1.01)
    cluster.wait(60)
    assert cluster.commit(second)


def test_a_store_that_finds_no_room_shows_in_the_status(new_cluster):
    first, full = (cluster := new_cluster(ADDRESSES, 2)).start(2)
    full.disk.is_full = True
    assert cluster.store(first) == KeyStatus.NOT_PERSISTENT
    assert "room" in first.agent.causes()["copies_missing"]
    full.disk.is_full = False
    heal(cluster)


def test_a_member_whose_files_refuse_a_missed_deletion_says_so(new_cluster):
    full, second, _ = (cluster := new_cluster(ADDRESSES, 2)).start(3)
    assert cluster.store(full) == KeyStatus.OK
    stop(full)
    cluster.wait(2)
    assert cluster.delete(second) == KeyStatus.OK
    with patch.object(LocalBlocks, "delete", return_value=KeyStatus.ABORTED):
        cluster.restart(full)
        cluster.wait()
    assert "SSD tier takes no deletion" in full.agent.causes()["blocks_withheld"]
    heal(cluster)


def test_a_store_whose_value_was_not_written_ends_no_other(new_cluster):
    full, second, third = (cluster := new_cluster(ADDRESSES, 2)).start(3)
    keys = [b"%d" % number for number in range(100)]
    for key in keys:
        store_value(full, b"former", key)
    full.disk.is_full = True
    for number, key in enumerate(keys):
        second.agent.loop.create_task(second.agent.nvme.store(key, b"one", 0))
        cluster.site.network.run(number * MS // 8)
        with suppress(KvlaneError):
            store_value(full, b"other", key)
        assert retrieve_value(third, key) in (b"one", b"other")
