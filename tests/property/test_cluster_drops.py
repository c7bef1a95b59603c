"""A drop is confirmed only if the members that have not heard of it cannot undo it."""

import pytest

from dpu_agent.cluster.conversations.heads import Head
from dpu_agent.cluster.protocol.node import Node
from dpu_agent.conversations.members import Members
from kvlane.control.conversations import ID_BYTES
from kvlane.control.v1.conversations_pb2 import ChangeConversationRequest
from kvlane.errors import ConversationUnavailableError
from tests.support.cluster.operated_cluster import (
    ADDRESSES,
    CHAT,
    ETCD,
    committed,
    drop_unconfirmed,
    forget,
    heal,
    part,
    records,
    stop,
    with_and_without_etcd,
)

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("rival", [None, Head(b"ab", "other")], ids=["clean-up", "commit"])
def test_a_drop_fails_for_a_racing_commit_but_not_for_a_clean_up(rival, new_cluster):
    first, _, third = committed(cluster := new_cluster(ADDRESSES, 2, ETCD), 3)
    part(cluster, third)
    heads, (record,) = first.agent.keeper.members.copies.heads, records(first)

    async def replace_after_rival(conversation, former, new):
        del heads.replace
        assert await heads.replace(conversation, former, rival)
        return await heads.replace(conversation, former, new)

    heads.replace = replace_after_rival
    if rival:
        with pytest.raises(ConversationUnavailableError, match="commits meanwhile"):
            cluster.change(first, drop=True)
    else:
        cluster.change(first, drop=True)
    assert bool(first.agent.loop.wait_for(heads.get(record.facts.id)).dropped_at) == (not rival)


@pytest.mark.parametrize("goes_on", [False, True], ids=["idle", "written"])
def test_with_one_copy_a_drop_in_a_partition_is_applied_but_not_confirmed(goes_on, new_cluster):
    first, _, third = committed(cluster := new_cluster(ADDRESSES, 1), 3)
    part(cluster, third)
    assert cluster.commit(third, skipped_tokens=1)
    cluster.wait(1)
    drop_unconfirmed(cluster, first)
    assert not records(first)
    assert first.agent.keeper.ledger.counts["dropped_total"] == 1
    cluster.wait(1)
    if goes_on:
        assert cluster.commit(third, skipped_tokens=2)
    heal(cluster)
    assert cluster.count_tokens(first) == (3 if goes_on else 0)


@pytest.mark.parametrize("etcd", [(), ETCD], ids=["stopped", "cut off with etcd"])
def test_with_one_copy_a_drop_is_confirmed_if_the_absent_member_cannot_go_on(etcd, new_cluster):
    first, _, third = committed(cluster := new_cluster(ADDRESSES, 1, etcd), 3)
    if not etcd:
        stop(third)
    part(cluster, third)
    cluster.change(first, drop=True)
    assert not records(first)


def test_a_member_that_has_not_found_its_cluster_confirms_no_drop(new_cluster, monkeypatch):
    committed(cluster := new_cluster(ADDRESSES, 1), 3)
    monkeypatch.setattr(Node, "lacks_cluster_clock", False)  # as for a member without files
    cluster.cut_off(3)
    (new,) = cluster.start(1)
    assert cluster.commit(new, skipped_tokens=1)
    drop_unconfirmed(cluster, new)


@with_and_without_etcd
@pytest.mark.parametrize("has_stopped", [False, True], ids=["cut off", "stopped"])
def test_a_drop_by_name_is_confirmed_only_for_all_namespaces(etcd, has_stopped, new_cluster):
    def change(**fields):
        changing = second.agent.conversations.change(ChangeConversationRequest(**fields))
        second.agent.loop.wait_for(changing)

    first, second, _ = committed(cluster := new_cluster(ADDRESSES, 1, etcd), 3)
    for letter in b"a", b"b":
        named = CHAT.named
        named.scope = letter * ID_BYTES
        change(conversation=named, hold={"ttl_ms": 600_000})
    if has_stopped:
        stop(first)
    part(cluster, first)
    with pytest.raises(ConversationUnavailableError, match="applied but not confirmed"):
        change(conversation={"name": CHAT.name}, drop=True)
    assert not records(second)
    if has_stopped:
        cluster.restart(first)
    heal(cluster)
    change(conversation={"name": CHAT.name}, drop=True)
    assert not any(map(records, cluster.machines))


@with_and_without_etcd
@pytest.mark.parametrize("event", ["join", "restart", "fewer copies"])
def test_a_drop_is_confirmed_only_if_it_ends_no_later_commit(event, etcd, new_cluster):
    first, keeper, _, last = committed(cluster := new_cluster(ADDRESSES, 2, etcd), 4)
    stop(last)
    cluster.wait(2)
    cluster.cut_off(0, cluster.machines.index(last), 4)
    cluster.wait()
    if etcd:
        cluster.change(keeper, drop=True)
    else:
        drop_unconfirmed(cluster, keeper)
        with pytest.raises(ConversationUnavailableError):
            cluster.change(keeper, drop=True)
    if event == "join":
        cluster.add()
    elif event == "restart":
        cluster.restart(last)
    else:
        cluster.share(copies=1)
    cluster.wait()
    assert first.agent.serves
    assert cluster.commit(first, skipped_tokens=1)
    if event != "restart":
        cluster.restart(last)
    heal(cluster)
    if etcd:
        assert cluster.count_tokens(keeper) == 2  # the prompt, and the later commit
    cluster.change(keeper, drop=True)
    assert not any(map(records, cluster.machines))


@pytest.mark.parametrize("fate", ["stopped", "forgotten"])
def test_a_drop_is_confirmed_without_a_member_that_cannot_commit(fate, new_cluster):
    first, keeper, third = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    if fate == "stopped":
        stop(first)
    else:
        part(cluster, first)
        forget(keeper, first)
    cluster.wait()
    cluster.change(keeper, drop=True)
    assert not records(keeper) + records(third)
    if fate == "stopped":
        cluster.restart(first)
        heal(cluster)
        assert not records(first)


def test_a_drop_is_refused_while_the_silent_side_can_commit(new_cluster):
    first, keeper, *_ = committed(cluster := new_cluster(ADDRESSES, 2), 4)
    part(cluster, first, keeper)
    with pytest.raises(ConversationUnavailableError, match="the drop is refused"):
        cluster.change(first, drop=True)
    assert cluster.count_tokens(first) == 2


@with_and_without_etcd
@pytest.mark.parametrize(
    ("hidden", "sponsor"),
    [("new", "stops"), ("new", "returns"), ("restarted", "returns"), ("restarted", "is forgotten")],
)
def test_a_drop_allows_for_members_that_a_cut_off_one_has_admitted(
    hidden, sponsor, etcd, new_cluster
):
    first, keeper, _ = committed(cluster := new_cluster(ADDRESSES, 2, etcd), 3)
    stopped = cluster.start(2) if hidden == "restarted" else []
    for machine in stopped:
        stop(machine)
    cluster.wait(2)
    cluster.cut_off(0, 3, 4)
    cluster.wait()
    for machine in stopped:
        cluster.restart(machine)
    writer, _ = stopped + cluster.start(2 - len(stopped))
    assert cluster.commit(writer, skipped_tokens=1)
    stop(first)
    cluster.wait(2)
    cluster.site.network.cuts.clear()
    cluster.cut_off(3, 4)
    cluster.wait(60)
    if sponsor == "returns":
        cluster.restart(first)
    if sponsor == "is forgotten":
        forget(keeper, first)
    cluster.wait()
    if not etcd:
        drop_unconfirmed(cluster, keeper)
        return
    cluster.change(keeper, drop=True)
    cluster.wait(90)
    assert cluster.count_tokens(writer) == 0


def test_a_drop_reaches_a_member_that_only_others_have_met(new_cluster, monkeypatch):
    first, keeper, _ = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    stop(keeper)
    cluster.wait(2)
    with monkeypatch.context() as patch:
        patch.setattr(first.agent.member.node.roster, "apply", lambda *_: None)
        cluster.restart(keeper)
        cluster.wait(5)
    assert keeper.agent.serves
    assert records(keeper)
    assert first.agent.member.node.roster.away()
    cluster.change(first, drop=True)
    assert not records(keeper)


def test_the_head_of_a_drop_goes_after_a_killed_member_has_returned(new_cluster):
    first, _, third = committed(cluster := new_cluster(ADDRESSES, 2, ETCD), 3)
    heads, (record,) = first.agent.keeper.members.copies.heads, records(first)
    third.agent.kill()
    cluster.wait()
    cluster.change(first, drop=True)
    cluster.wait(90)
    assert first.agent.loop.wait_for(heads.get(record.facts.id)).dropped_at
    cluster.restart(third)
    cluster.wait(90)
    assert not first.agent.loop.wait_for(heads.get(record.facts.id)).revision


def test_with_etcd_newcomers_of_a_forgotten_member_serve_no_dropped_conversation(new_cluster):
    first, keeper, _ = committed(cluster := new_cluster(ADDRESSES, 2, ETCD), 3)
    cluster.cut_off(0, 3, 4)
    cluster.wait()
    writer, _ = cluster.start(2)
    assert cluster.commit(writer, skipped_tokens=1)
    first.agent.kill(loses_power=True)
    forget(keeper, first)
    cluster.wait()
    cluster.change(keeper, drop=True)
    with pytest.raises(ConversationUnavailableError, match="may have been dropped"):
        cluster.count_tokens(writer)
    writer.agent.keeper.members.require_fresh = Members().require_fresh  # it has read earlier
    assert not cluster.commit(writer, skipped_tokens=2)


@pytest.mark.parametrize(
    ("copies", "age_s", "joins_after_s", "then"),
    [(2, 0, 30, "at once"), (2, 0, 0, "later"), (2, 90, 0, "restarted"), (1, 0, 30, "at once")],
)
def test_without_etcd_newcomers_of_a_forgotten_member_commit_nothing(
    copies, age_s, joins_after_s, then, new_cluster
):
    first, keeper, _ = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    cluster.wait(age_s)
    cluster.cut_off(0, 3, 4)
    cluster.wait(joins_after_s)
    writer, _ = cluster.start(2)
    cluster.wait(30)
    assert cluster.commit(writer, skipped_tokens=1)
    first.agent.kill(loses_power=True)
    forget(keeper, first)
    cluster.wait(1 if then == "at once" else 150)
    cluster.change(keeper, drop=True)
    if then == "restarted":
        stop(writer)
        cluster.restart(writer)
        cluster.wait(30)
    if copies == 1:
        cluster.share(copies=1)
    assert writer.agent.serves
    with pytest.raises(ConversationUnavailableError, match="without knowing the new nodes"):
        cluster.change(writer, hold={"ttl_ms": 600_000})
    assert not cluster.commit(writer, skipped_tokens=2)
    cluster.site.network.cuts.clear()
    cluster.wait(60)
    assert cluster.count_tokens(writer) == 0
    assert cluster.commit(writer)


def test_a_newcomer_commits_beside_any_member_that_the_lost_ones_know(new_cluster):
    first, keeper, third = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    third.agent.kill(loses_power=True)
    cluster.wait()
    writer, _ = cluster.start(2)
    assert cluster.commit(writer, skipped_tokens=1)
    first.agent.kill(loses_power=True)
    cluster.wait()
    assert cluster.commit(writer, skipped_tokens=2)
    keeper.agent.kill(loses_power=True)
    cluster.wait()
    assert not cluster.commit(writer, skipped_tokens=3)
    forget(writer, third)
    assert cluster.commit(writer, skipped_tokens=3)


def test_a_drop_trusts_no_stop_from_the_time_of_a_partition(new_cluster):
    first, keeper, _, last = committed(cluster := new_cluster(ADDRESSES, 2), 4)
    part(cluster, first)
    stop(last)
    cluster.wait(2)
    forget(keeper, first)
    cluster.wait()
    drop_unconfirmed(cluster, keeper)
