"""Members with new disks promise nothing while a cluster may run without them."""

import asyncio

import pytest

from dpu_agent.conversations.keeper import Keeper
from kvlane.capsule import KeyStatus
from kvlane.errors import ConversationUnavailableError
from tests.support.cluster.operated_cluster import ADDRESSES, KEY, NAME, stop
from tests.world.agents.cluster import host_of
from tests.world.agents.etcd import SETTINGS_KEY
from tests.world.agents.sockets import PORT

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seeds", [NAME, ADDRESSES], ids=["name", "addresses"])
def test_a_replaced_member_and_a_newcomer_found_no_second_cluster(seeds, new_cluster):
    cluster = new_cluster(seeds, copies=2)
    replaced, other, _ = cluster.start(3)
    assert cluster.store(other) == KeyStatus.OK
    cluster.cut_off(0, 3)
    cluster.renew_disk(replaced)
    cluster.add()
    cluster.wait(60)
    assert cluster.store(replaced) == KeyStatus.NOT_PERSISTENT
    assert cluster.delete(replaced) == KeyStatus.ABORTED
    assert f"until seed {other.host}" in replaced.agent.causes()["cluster_unreachable"]
    cluster.site.network.cuts.clear()
    cluster.wait()
    assert not any(each.agent.member.node.awaits_seed for each in cluster.machines)


@pytest.mark.parametrize("seeds", [NAME, ADDRESSES], ids=["name", "addresses"])
@pytest.mark.parametrize("copies", [1, 2])
def test_newcomers_acknowledge_no_write_before_they_have_the_cluster_s_clock(
    copies, seeds, new_cluster
):
    cluster = new_cluster(seeds, copies)
    cluster.start(3)
    cluster.cut_off(3, 4)
    new, _ = cluster.start(2)
    cluster.wait(60)
    assert bool(new.agent.member.node.roster.peers) == (seeds is NAME)
    assert (cluster.store(new), cluster.commit(new)) == (KeyStatus.NOT_PERSISTENT, False)
    assert "no persistent write" in new.agent.causes()["cluster_unreachable"]
    cluster.site.network.cuts.clear()
    cluster.wait()
    assert (cluster.store(new), cluster.commit(new)) == (KeyStatus.EXISTS, True)


@pytest.mark.parametrize("copies", [1, 2])
@pytest.mark.parametrize("etcd", [(), ("etcd:2379",)], ids=["alone", "etcd"])
def test_an_earlier_drop_ends_no_hold_of_a_newcomer_with_a_slow_clock(etcd, copies, new_cluster):
    cluster, hold = new_cluster(ADDRESSES, copies, etcd), {"ttl_ms": 600_000}
    first, *_ = cluster.start(3)
    cluster.cut_off(3)
    first.clock.skew_ms = 2000
    (new := cluster.add()).clock.skew_ms = -2000
    cluster.wait()
    assert cluster.commit(first)
    cluster.change(first, drop=True)
    with pytest.raises(ConversationUnavailableError):
        cluster.change(new, hold=hold)
    cluster.site.network.cuts.clear()
    cluster.wait()
    cluster.change(new, hold=hold)
    cluster.wait()
    assert [len(each.leases) for each in cluster.change(new, prefetch=True).conversations] == [1]


def test_a_newcomer_that_joins_during_a_commit_acknowledges_no_rows_with_its_own_stamps(
    new_cluster, monkeypatch
):
    cluster, secure = new_cluster(ADDRESSES, copies=2), Keeper.secure

    async def join_after_the_stamps(*arguments, **keywords):
        is_whole = await secure(*arguments, **keywords)
        cluster.site.network.cuts.clear()
        await asyncio.sleep(20)
        return is_whole

    cluster.start(3)
    cluster.cut_off(3)
    (new,) = cluster.start(1)
    monkeypatch.setattr(Keeper, "secure", join_after_the_stamps)
    assert not cluster.commit(new)


def test_an_address_that_leaves_a_seed_s_name_is_not_awaited(new_cluster):
    cluster = new_cluster(NAME, copies=2)
    (failed := cluster.add()).agent.kill()
    first, _ = cluster.start(2)
    assert cluster.delete(first) == KeyStatus.ABORTED
    del cluster.site.loops[failed.host]
    cluster.wait(5)
    assert cluster.delete(first) == KeyStatus.NOT_FOUND


def test_a_name_gives_the_own_address_only_if_it_has_no_other(new_cluster):
    cluster = new_cluster(NAME, copies=1)
    for number in range(2):
        cluster.start(1)
        agent = cluster.machines[0].agent
        calls = (agent.member.edge.resolve(f"members:{PORT}") for _ in range(20))
        assert set(map(agent.loop.wait_for, calls)) == {f"{host_of(number)}:{PORT}"}
        assert cluster.delete(cluster.machines[0]) == KeyStatus.NOT_FOUND


@pytest.mark.parametrize("copies", [1, 3])
@pytest.mark.parametrize("reached", ["etcd", "cluster"])
def test_a_new_member_acknowledges_no_store_before_it_knows_the_copies(
    reached, copies, new_cluster
):
    cluster = new_cluster(ADDRESSES, copies=1, etcd=("etcd:2379",))
    etcd = cluster.site.etcd
    etcd.put(SETTINGS_KEY, b"{copies: 3}" if copies == 3 else None)
    cluster.start(3)
    cluster.cut_off(3)
    etcd.unreachable_from.add(host_of(3))
    (new,) = cluster.start(1)
    assert cluster.store(new) == KeyStatus.NOT_PERSISTENT
    assert "assumes 2" in new.agent.causes()["copies_missing"]
    (etcd.unreachable_from if reached == "etcd" else cluster.site.network.cuts).clear()
    cluster.wait()
    assert new.agent.member.node.settings.copies == copies
    is_refused = cluster.store(new) == KeyStatus.NOT_PERSISTENT
    assert is_refused == (reached == "etcd")


@pytest.mark.parametrize("document", [None, b"{replicas: 1}"])
def test_a_lone_member_remembers_over_a_restart_that_etcd_names_no_copies(document, new_cluster):
    cluster = new_cluster(NAME, copies=1, etcd=("etcd:2379",))
    cluster.site.etcd.put(SETTINGS_KEY, document)
    (lone,) = cluster.start(1)
    cluster.site.etcd.unreachable_from.add(lone.host)
    cluster.restart(lone)
    cluster.wait()
    assert (cluster.store(lone), cluster.delete(lone)) == (KeyStatus.OK, KeyStatus.OK)


def test_a_delete_at_a_replaced_seed_holds_when_the_stopped_members_return(new_cluster):
    cluster = new_cluster(ADDRESSES[:1], copies=1)
    replaced, *others = cluster.start(3)
    assert cluster.store(others[0]) == KeyStatus.OK
    for each in others:
        each.agent.kill()
    cluster.renew_disk(replaced)
    cluster.wait()
    assert cluster.delete(replaced) == KeyStatus.NOT_FOUND
    for each in others:
        cluster.restart(each)
    cluster.wait()
    assert not any(each.agent.serves for each in others)
    (lost_files,) = (agent := others[0].agent).member.node.roster.away()
    agent.loop.wait_for(agent.forget(lost_files))
    cluster.wait()
    assert all(each.agent.serves for each in others)
    assert list(map(cluster.retrieve, cluster.machines)) == [None] * 3


@pytest.mark.parametrize("event", ["none", "a newcomer joins", "its seed dies"])
def test_a_restored_member_waits_for_the_members_that_know_of_a_deletion(event, new_cluster):
    cluster = new_cluster(ADDRESSES, copies=2)
    behind, restored, informed = cluster.start(3)
    assert cluster.store(restored) == KeyStatus.OK
    restored.agent.loop.wait_for(restored.agent.back_up(restored.backups))
    stop(behind)
    cluster.wait(2)
    assert cluster.delete(informed) == KeyStatus.OK
    stop(restored)
    stop(informed)
    cluster.restart(behind)
    if event == "a newcomer joins":
        cluster.start(1)
    restored.restores_at_start = True
    cluster.renew_disk(restored)
    cluster.wait()
    if event == "its seed dies":
        behind.agent.kill()
        cluster.restart(restored)
        cluster.wait()
    assert not restored.agent.serves
    assert informed.host in restored.agent.causes()["blocks_withheld"]
    cluster.restart(informed)
    cluster.wait()
    assert cluster.retrieve(restored) is None


def test_a_restored_cluster_serves_once_all_its_seeds_have_started(new_cluster):
    cluster = new_cluster(ADDRESSES, copies=2)
    first, late, third = cluster.start(3)
    assert cluster.store(first) == KeyStatus.OK
    for each in cluster.machines:
        each.agent.loop.wait_for(each.agent.back_up(each.backups))
    for each in cluster.machines:
        cluster.replace_disk(each, cluster.new_disk())
        each.restores_at_start = True
    cluster.restart(first)
    cluster.restart(third)
    cluster.wait()
    assert not first.agent.serves
    assert f"until seed {late.host}" in first.agent.causes()["cluster_unreachable"]
    cluster.restart(late)
    cluster.wait()
    assert list(map(cluster.retrieve, cluster.machines)) == [KEY] * 3
