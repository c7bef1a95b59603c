"""Only the end of a watch, with a refused connection, tells that a member has stopped."""

import pytest

from dpu_agent.cluster.protocol.membership import watches
from dpu_agent.cluster.transport import watcher
from kvlane.capsule import KeyStatus
from tests.support.cluster.operated_cluster import ADDRESSES

pytestmark = pytest.mark.slow


def count_watched(machine):
    return machine.agent.loop.wait_for(machine.agent.member.figures())["watched_members"]


@pytest.mark.parametrize("has_restarted", [False, True])
def test_a_delete_is_aborted_while_a_firewall_rejects_a_member(has_restarted, new_cluster):
    cluster = new_cluster(ADDRESSES, copies=1)
    asker, _, holder = cluster.start(3)
    assert cluster.store(holder) == KeyStatus.OK
    if has_restarted:
        cluster.restart(holder)
        cluster.wait()
    cluster.site.network.rejects = True
    cluster.cut_off(2)
    cluster.wait(60)
    assert cluster.delete(asker) == KeyStatus.ABORTED


def test_a_kill_during_a_partition_is_known_after_it(new_cluster):
    cluster = new_cluster(ADDRESSES, copies=1)
    asker, _, killed = cluster.start(3)
    cluster.cut_off(2)
    cluster.wait()
    killed.agent.kill()
    cluster.wait()
    assert cluster.delete(asker) == KeyStatus.ABORTED
    cluster.site.network.cuts.clear()
    cluster.wait()
    assert cluster.delete(asker) == KeyStatus.NOT_FOUND


def test_members_without_a_watch_hear_of_each_stop(new_cluster, monkeypatch):
    monkeypatch.setattr(watches, "WATCHED_MEMBERS", 2)
    cluster = new_cluster(ADDRESSES, copies=1)
    asker, *others = cluster.start(7)
    assert {count_watched(each) for each in cluster.machines} == {2}
    for pair in others[2:4], others[4:]:
        for each in pair:
            each.agent.kill()
        cluster.wait(30)
        assert cluster.delete(asker) == KeyStatus.NOT_FOUND


def test_a_declined_watch_tells_of_no_stop(new_cluster, monkeypatch):
    """A member of an earlier release closes the connection in the same way."""
    monkeypatch.setattr(watcher, "MOST_ACCEPTED_WATCHES", 0)
    cluster = new_cluster(ADDRESSES, copies=1)
    asker, _ = cluster.start(2)
    assert count_watched(asker) == 0
    cluster.site.network.rejects = True
    cluster.cut_off(1)
    cluster.wait(60)
    assert cluster.delete(asker) == KeyStatus.ABORTED


@pytest.mark.parametrize("copies", [1, 2])
def test_an_empty_seed_behind_a_firewall_confirms_nothing(copies, new_cluster):
    cluster = new_cluster(ADDRESSES, copies)
    seed, holder, _ = cluster.start(3)
    assert cluster.store(holder) == KeyStatus.OK
    cluster.site.network.rejects = True
    cluster.cut_off(0)
    cluster.renew_disk(seed)
    cluster.wait(60)
    assert cluster.delete(seed) == KeyStatus.ABORTED
    assert cluster.store(seed) == KeyStatus.NOT_PERSISTENT
    assert f"until seed {holder.host}" in seed.agent.causes()["cluster_unreachable"]
