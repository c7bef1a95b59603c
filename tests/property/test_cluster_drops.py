"""A drop is confirmed only if the members that have not heard of it cannot undo it."""

import pytest

from dpu_agent.features.cluster.heads import Head
from kvlane.cluster.node import Node
from kvlane.control.conversations import ID_BYTES
from kvlane.control.v1.conversations_pb2 import ChangeConversationRequest
from kvlane.errors import ConversationUnavailableError
from tests.support.operated_cluster import (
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


@pytest.mark.parametrize("fate", ["stopped", "killed", "forgotten"])
def test_a_drop_is_confirmed_without_a_member_that_cannot_commit(fate, new_cluster):
    first, keeper, third = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    if fate == "stopped":
        stop(first)
    elif fate == "killed":
        first.agent.kill()
    else:
        part(cluster, first)
        forget(keeper, first)
    cluster.wait()
    cluster.change(keeper, drop=True)
    assert not records(keeper) + records(third)
