"""Holds and forks keep their promises over lost members and partitions."""

from dataclasses import replace

import pytest

from dpu_agent.conversations import parcels
from kvlane.control.v1.conversations_pb2 import ConversationHold, ConversationRecord
from kvlane.errors import ConversationUnavailableError
from kvlane.limits import MAX_LEASES
from tests.support.cluster.operated_cluster import (
    ADDRESSES,
    ETCD,
    committed,
    heal,
    hold,
    part,
    records,
    with_and_without_etcd,
)

pytestmark = pytest.mark.slow


def leases(machines):
    """Return the leases of the conversation and of each copy."""
    return [set(record.facts.leases) for each in machines for record in records(each)]


@with_and_without_etcd
def test_a_hold_without_its_copies_is_refused_and_a_release_is_not(etcd, new_cluster):
    first, *_ = committed(cluster := new_cluster(ADDRESSES, 2, etcd), 3)
    part(cluster, first)
    with pytest.raises(ConversationUnavailableError, match="synced the hold"):
        hold(cluster, first)
    hold(cluster, first, ttl_ms=0)
    assert leases([first]) == [set()]


@with_and_without_etcd
def test_a_hold_outlasts_a_side_that_loses(etcd, new_cluster):
    first, keeper, third, _ = committed(cluster := new_cluster(ADDRESSES, 2, etcd), 4)
    part(cluster, first, third)
    hold(cluster, first)
    assert cluster.commit(keeper)
    heal(cluster)
    assert leases(cluster.machines) == [{""}] * 2


def test_a_hold_outlasts_the_takeover_by_an_older_copy(new_cluster):
    first, keeper, third, _ = committed(cluster := new_cluster(ADDRESSES, 2), 4)
    part(cluster, first, third)
    hold(cluster, first)
    first.agent.kill()
    third.agent.kill()
    cluster.site.network.cuts.clear()
    assert cluster.commit(keeper)
    cluster.restart(third)
    cluster.wait(60)
    assert leases(cluster.machines[1:]) == [{""}] * 2


def test_a_hold_before_the_first_commit_reaches_another_member_s_conversation(new_cluster):
    first, second, _ = (cluster := new_cluster(ADDRESSES, 1, ETCD)).start(3)
    part(cluster, first)
    hold(cluster, first)
    assert cluster.commit(second)
    heal(cluster)
    assert leases(cluster.machines) == leases([second]) == [{""}]


def test_the_leases_of_two_sides_add_up_and_can_be_released(new_cluster):
    first, keeper, third, _ = committed(cluster := new_cluster(ADDRESSES, 2), 4)
    part(cluster, first, third)
    names = [str(number) for number in range(2 * MAX_LEASES)]
    for machine, name in zip([first, keeper] * MAX_LEASES, names, strict=True):
        hold(cluster, machine, name)
    heal(cluster)
    hold(cluster, first, names[0], ttl_ms=0)
    assert leases(cluster.machines) == [set(names[1:])] * 2


@pytest.mark.parametrize("ttl_ms", [0, 1000], ids=["released", "shortened"])
def test_an_old_copy_brings_no_ended_hold_back(ttl_ms, new_cluster):
    first, keeper, _ = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    hold(cluster, first)
    keeper.agent.kill()
    cluster.wait()
    hold(cluster, first, ttl_ms=ttl_ms)
    cluster.restart(keeper)
    heal(cluster)
    assert leases(cluster.machines) == [set()] * 2


def test_sides_that_become_the_same_fork_keep_all_their_holds(new_cluster):
    first, *_ = committed(cluster := new_cluster(ADDRESSES, 1), 3)
    keeper, (record,) = first.agent.keeper, records(first)
    ledger, parcel = keeper.ledger, parcels.pack(keeper.ledger, record)
    winner = ConversationRecord(facts={"versions": [{"number": 2, "stamp": b"other"}]}, tips=[1])
    winner.born = record.born
    ledger.remove([record])
    for name in "abc":
        parcels.unpack(ledger, parcel)
        side = ledger.catalogue.load(record.facts.id)
        ledger.hold(side, ConversationHold(lease=name, ttl_ms=3_600_000), keeper.now_ms())
        assert not parcels.settle(ledger, side, winner, [False, False], is_first=True)
    first.agent.member.node.repairs.ask(first.clock.now_ns())
    cluster.wait()
    assert leases(cluster.machines) == [set("abc")]


def test_with_etcd_a_hold_after_a_missed_drop_holds_the_new_conversation(new_cluster):
    first, keeper, third, _ = committed(cluster := new_cluster(ADDRESSES, 2, ETCD), 4)
    part(cluster, first, third)
    cluster.change(keeper, drop=True)
    hold(cluster, first)
    heal(cluster)
    assert cluster.commit(first)
    assert leases(cluster.machines) == [{""}] * 2


@pytest.mark.parametrize("missed", ["commit", "drop"])
def test_with_etcd_an_outdated_side_is_not_forked(missed, new_cluster):
    first, keeper, third, _ = committed(cluster := new_cluster(ADDRESSES, 2, ETCD), 4)
    part(cluster, first, third)
    assert cluster.commit(keeper)
    if missed == "drop":
        cluster.change(keeper, drop=True)
    with pytest.raises(ConversationUnavailableError):
        cluster.change(first, fork={"name": "fork"})


@pytest.mark.parametrize("is_renewed_on_both", [False, True])
def test_a_renewal_outlasts_an_earlier_release_on_another_side(is_renewed_on_both, new_cluster):
    first, keeper, third, _ = committed(cluster := new_cluster(ADDRESSES, 2), 4)
    hold(cluster, first, "lease", ttl_ms=7_200_000)
    part(cluster, first, third)
    if is_renewed_on_both:
        hold(cluster, keeper, "lease")
    hold(cluster, keeper, "lease", ttl_ms=0)
    assert cluster.commit(keeper)
    hold(cluster, first, "lease")
    heal(cluster)
    assert leases(cluster.machines) == [{"lease"}] * 2


def limit_holds(cluster, machine, nbytes):
    keeper, config = machine.agent.keeper, cluster.site.config
    section = replace(config.conversations, held_share=nbytes / keeper.ledger.tier_bytes)
    machine.agent.loop.wait_for(keeper.reconfigure(replace(config, conversations=section)))


def test_a_hold_that_exceeds_the_winner_s_limit_stays_on_its_copies(new_cluster):
    first, keeper, third, _ = committed(cluster := new_cluster(ADDRESSES, 2), 4)
    part(cluster, first, third)
    hold(cluster, first)
    for machine in cluster.machines:
        limit_holds(cluster, machine, first.agent.keeper.ledger.holds.nbytes)
    assert cluster.commit(keeper)
    cluster.site.network.cuts.clear()
    cluster.wait(60)
    assert leases([first, third]) == [{""}] * 2
    assert any("copies_missing" in each.agent.causes() for each in cluster.machines)
    for machine in cluster.machines:
        limit_holds(cluster, machine, 100_000)
    cluster.wait(120)
    heal(cluster)
    assert leases(cluster.machines) == [{""}] * 2


def test_a_newer_backup_is_restored_with_a_hold_that_exceeds_the_limit(new_cluster, tmp_path):
    first, *_ = committed(cluster := new_cluster(ADDRESSES, 1), 3)
    agent, wait_for = first.agent, first.agent.loop.wait_for
    for name in ("older", "newer"):
        (tmp_path / name).mkdir()
    wait_for(agent.back_up(tmp_path / "older"))
    assert cluster.commit(first)
    wait_for(agent.back_up(tmp_path / "newer"))
    cluster.change(first, drop=True)
    wait_for(agent.restore(tmp_path / "older"))
    hold(cluster, first)
    limit_holds(cluster, first, agent.keeper.ledger.holds.nbytes)
    wait_for(agent.restore(tmp_path / "newer"))
    assert [len(each.facts.versions) for each in records(first)] == [2]
    assert leases([first]) == [{""}]
