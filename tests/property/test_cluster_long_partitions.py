"""A partition outlasts the journal of deletions, and fences the right members."""

from unittest.mock import patch

import pytest

from dpu_agent.cluster.journal.deletions import Deletions
from dpu_agent.cluster.journal.journal_file import JournalFile
from dpu_agent.cluster.protocol.deletions import deletion_log, inquiries
from dpu_agent.cluster.protocol.limits import SECOND
from dpu_agent.cluster.protocol.membership import roster
from kvlane.capsule import KeyStatus
from kvlane.errors import KvlaneError
from tests.support.cluster.operated_cluster import (
    ADDRESSES,
    CHAT,
    committed,
    drop_blocks,
    drop_unconfirmed,
    forget,
    heal,
    part,
    records,
    retrieve_value,
    stop,
    store_value,
)

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(new_cluster, monkeypatch):
    monkeypatch.setattr(roster, "FORGET_NS", 20 * SECOND)
    monkeypatch.setattr(deletion_log, "MAX_DELETIONS", 8)
    cluster = new_cluster(ADDRESSES, 2)
    cluster.share(deletions_kept_s=100)
    return cluster


def fenced_after_healing(cluster):
    cluster.site.network.cuts.clear()
    cluster.wait(60)
    return [each for each in cluster.machines if not each.agent.serves]


def test_refused_deletes_and_expiries_do_not_fence_the_larger_side(cluster):
    first, *_ = committed(cluster, 3, CHAT._replace(idle_s=25))
    part(cluster, first)
    assert cluster.delete(first) == KeyStatus.ABORTED
    cluster.wait(120)
    assert fenced_after_healing(cluster) == [first]  # it has missed the other side's expiry


def test_a_member_whose_own_journal_has_overflowed_applies_a_missed_drop(cluster):
    first, keeper, _ = committed(cluster, 3)
    part(cluster, first)
    drop_unconfirmed(cluster, keeper)
    cluster.wait(2)
    assert {cluster.delete(first) for _ in range(10)} == {KeyStatus.ABORTED}
    assert fenced_after_healing(cluster) in ([], [first])
    assert cluster.count_tokens(keeper) == 0


@pytest.mark.parametrize("call", ["drop", "Store"])
@pytest.mark.parametrize("away_s", [1, 120])
def test_a_call_before_a_death_is_noticed_fences_only_a_late_member(call, away_s, cluster):
    first, keeper, _ = committed(cluster, 3)
    cluster.cut_off(cluster.machines.index(keeper))
    if call == "drop":
        drop_unconfirmed(cluster, first)
    else:
        store_value(first)
    cluster.wait(away_s)
    if away_s == 1:
        heal(cluster)
    assert fenced_after_healing(cluster) == [keeper] * (away_s > 1)
    assert cluster.count_tokens(first) == 2 * (call != "drop")


@pytest.mark.parametrize("restarts", [(), (0, 1), (2,)], ids=["none", "others", "itself"])
def test_a_forgotten_member_is_fenced_however_late_it_returns(restarts, cluster):
    first, _, forgotten = machines = cluster.start(3)
    assert cluster.store(forgotten) == KeyStatus.OK
    part(cluster, forgotten)
    forget(first, forgotten)
    cluster.wait(5)
    assert cluster.delete(first) == KeyStatus.OK
    cluster.wait(150)
    for number in restarts:
        machines[number].agent.kill()
        cluster.restart(machines[number])
    cluster.wait(5)
    assert fenced_after_healing(cluster) == [forgotten]
    assert cluster.retrieve(first) is None
    drop_blocks(forgotten)
    heal(cluster)


def test_a_refused_drop_fences_no_member(cluster):
    first, *_ = committed(cluster, 3)
    cluster.cut_off(0)
    with pytest.raises(KvlaneError, match="may or may not last"):
        cluster.change(first, drop=True)
    cluster.wait(120)
    assert fenced_after_healing(cluster) == []


def test_a_refused_delete_does_not_hide_a_missed_store(cluster):
    first, _, last = cluster.start(3)
    part(cluster, last)
    store_value(first)
    with pytest.raises(KvlaneError):
        first.agent.loop.wait_for(first.agent.nvme.delete(b"key"))
    cluster.wait(120)
    assert fenced_after_healing(cluster) == [last]


def test_a_key_that_is_overwritten_beside_a_broken_link_counts_once(cluster):
    first, _, last = cluster.start(3)
    cluster.site.network.cuts.append((frozenset([first.host]), frozenset([last.host])))
    for _ in range(5):
        store_value(first)
    assert len(first.agent.member.node.journal) == 1


@pytest.mark.parametrize("forgets", [False, True])
@pytest.mark.parametrize("is_cut_off", [False, True])
def test_newcomers_are_fenced_only_if_they_are_cut_off_with_their_seed(
    forgets, is_cut_off, cluster
):
    first, keeper, _ = committed(cluster, 3)
    cluster.cut_off(0, 3, 4, 5)
    cluster.wait()
    newcomers = cluster.start(3)
    if not is_cut_off:
        heal(cluster)
        part(cluster, first)
    if forgets:
        forget(keeper, first)
        cluster.change(keeper, drop=True)
    else:
        drop_unconfirmed(cluster, keeper)
    cluster.wait(130)
    assert fenced_after_healing(cluster) == [first, *newcomers * is_cut_off]
    assert cluster.count_tokens(keeper) == 0


def test_a_forgotten_machine_that_boots_again_fences_no_other(cluster):
    forgotten, second, _, restarted = cluster.start(2) + cluster.start(2)
    forgotten.agent.kill(loses_power=True)
    cluster.wait(110)
    forget(second, forgotten)
    cluster.wait(3)
    restarted.agent.kill()
    cluster.restart(forgotten)
    cluster.wait(5)
    cluster.restart(restarted)
    assert fenced_after_healing(cluster) == [forgotten]


@pytest.mark.parametrize("side", [0, 1], ids=["conversation", "replica"])
def test_a_late_member_spreads_no_dropped_conversation_before_it_is_fenced(side, cluster):
    *sides, third = committed(cluster, 3)
    part(cluster, late := sides[side])
    drop_unconfirmed(cluster, third)
    cluster.wait(120)
    with (
        patch.object(inquiries.Inquiries, "take", return_value=[]),
        patch.object(Deletions, "learn_from", return_value=False),
    ):
        assert fenced_after_healing(cluster) == []
        assert cluster.count_tokens(third) == 0
    assert fenced_after_healing(cluster) == [late]
    assert [each for each in cluster.machines if records(each)] == [late]


@pytest.mark.parametrize("call", ["drop", "Store"])
def test_a_call_fails_if_no_journal_syncs_that_a_member_has_missed_it(call, cluster, monkeypatch):
    first, keeper, _ = committed(cluster, 3)
    cluster.cut_off(cluster.machines.index(keeper))
    write = JournalFile.write

    def write_without_names(file, part, *, whole):
        return not any(each.away for each in part.deletions) and write(file, part, whole=whole)

    monkeypatch.setattr(JournalFile, "write", write_without_names)
    with pytest.raises(KvlaneError, match=r"too few nodes have synced|INTERNAL_ERROR"):
        cluster.change(first, drop=True) if call == "drop" else store_value(first)


@pytest.mark.parametrize("leaves", [False, True], ids=["forgotten", "left"])
def test_newcomers_are_fenced_although_their_seed_is_gone(leaves, cluster):
    first, keeper, _ = committed(cluster, 3)
    cluster.cut_off(0, 3, 4)
    cluster.wait()
    newcomers = cluster.start(2)
    drop_unconfirmed(cluster, keeper)
    cluster.wait(130)
    assert not leaves or first.agent.loop.wait_for(first.agent.leave())
    stop(first)
    cluster.wait(2)
    if not leaves:
        forget(newcomers[0], first)
    assert fenced_after_healing(cluster)[-2:] == newcomers
    assert cluster.count_tokens(keeper) == 0


@pytest.mark.parametrize("is_twice", [False, True])
def test_a_run_is_fenced_once_for_each_time_that_it_is_forgotten(is_twice, cluster):
    first, _, forgotten = cluster.start(3)
    part(cluster, forgotten)
    forget(first, forgotten)
    assert fenced_after_healing(cluster) == [forgotten]
    drop_blocks(forgotten)
    cluster.wait(5)
    part(cluster, forgotten)
    if is_twice:
        forget(first, forgotten)
    cluster.wait(120)
    cluster.restart(forgotten)
    assert fenced_after_healing(cluster) == [forgotten] * is_twice


def restart_all(cluster, machines):
    for machine in machines:
        machine.agent.kill()
    for machine in machines:
        cluster.restart(machine)
    cluster.wait()


@pytest.mark.parametrize("is_missed", [False, True])
@pytest.mark.parametrize("stops", [False, True])
def test_a_member_that_was_forgotten_twice_is_not_awaited(stops, is_missed, new_cluster):
    *others, lost = (cluster := new_cluster(ADDRESSES, 2)).start(3)
    part(cluster, lost)
    forget(others[0], lost)
    cluster.site.network.cuts.clear()
    cluster.wait(45)
    if stops:
        lost.agent.kill()
        cluster.wait()
    else:
        part(cluster, lost)
    if is_missed:
        others[1].agent.kill()
    forget(others[0], lost)
    cluster.wait()
    restart_all(cluster, others[1:])
    restart_all(cluster, others)
    assert all(each.agent.serves for each in others)


def test_a_late_rumor_of_a_member_that_has_left_does_not_make_it_awaited(new_cluster):
    *others, leaver = (cluster := new_cluster(ADDRESSES, 2)).start(3)
    late = leaver.agent.member.node.roster.me
    assert leaver.agent.loop.wait_for(leaver.agent.leave())
    stop(leaver)
    cluster.wait()
    (new,) = cluster.start(1)
    node, now = new.agent.member.node, new.agent.member.edge.now_ns()

    async def hear(rumor):
        node.roster.apply(rumor, now)
        node._take_changes(now)
        node.follow_journal(now)

    for rumor in late, leaver.agent.member.node.roster.me:
        new.agent.loop.wait_for(hear(rumor))
    cluster.wait()
    restart_all(cluster, [*others, new])
    assert all(each.agent.serves for each in (*others, new))


@pytest.mark.parametrize("call", ["DELETE", "NVMe Delete", "drop"])
@pytest.mark.parametrize("is_late", [False, True], ids=["in time", "late"])
def test_newcomers_of_a_stopped_member_bring_nothing_deleted_back(call, is_late, cluster):
    first, keeper, _ = committed(cluster, 3)
    assert cluster.store(first) == KeyStatus.OK
    store_value(first)
    cluster.cut_off(0, 3, 4)
    cluster.wait()
    newcomers = cluster.start(2)
    stop(first)
    cluster.wait(2)
    cluster.site.network.cuts.clear()
    cluster.cut_off(3, 4)
    cluster.wait(15)
    if call == "DELETE":
        assert cluster.delete(keeper) == KeyStatus.OK
    elif call == "NVMe Delete":
        keeper.agent.loop.wait_for(keeper.agent.nvme.delete(b"key"))
    else:
        drop_unconfirmed(cluster, keeper)
    cluster.wait(130 * is_late)
    cluster.restart(first)
    assert fenced_after_healing(cluster) == [first, *newcomers] * is_late
    for machine in [first, *newcomers] * is_late:
        drop_blocks(machine)
    heal(cluster)
    read = {"DELETE": cluster.retrieve, "NVMe Delete": retrieve_value, "drop": cluster.count_tokens}
    assert not any(map(read[call], cluster.machines))
