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
    forget,
    heal,
    hold,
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
    with pytest.raises(ConversationUnavailableError, match="applied but not confirmed"):
        cluster.change(first, drop=True)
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
    with pytest.raises(ConversationUnavailableError, match="applied but not confirmed"):
        cluster.change(new, drop=True)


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


@pytest.mark.parametrize("was_paused", [False, True], ids=["cut off", "paused"])
def test_a_lower_number_of_copies_undoes_no_drop(was_paused, new_cluster):
    first, keeper, _ = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    if was_paused:
        first.agent.loop.pause()
    part(cluster, first)
    cluster.change(keeper, drop=True)
    cluster.share(copies=1)
    first.agent.loop.resume()
    with pytest.raises(ConversationUnavailableError, match="copies was lowered"):
        hold(cluster, first)
    assert not cluster.commit(first, skipped_tokens=1)
    heal(cluster)
    assert cluster.count_tokens(keeper) == 0
    assert cluster.commit(first, skipped_tokens=2)


@pytest.mark.parametrize("copies", [2, 3])
def test_a_restart_with_fewer_copies_undoes_no_drop(copies, new_cluster):
    first, keeper, *_, last = committed(cluster := new_cluster(ADDRESSES, copies), copies + 2)
    stop(first)
    cluster.wait(2)
    part(cluster, first, last)
    cluster.change(keeper, drop=True)
    cluster.share(copies=1)
    cluster.restart(first)
    cluster.wait()
    assert "copies was lowered" in first.agent.causes()["member_away"]
    assert not cluster.commit(first, skipped_tokens=1)
    heal(cluster)
    assert cluster.count_tokens(keeper) == 0


@pytest.mark.parametrize("other", ["serves", "stopped", "forgotten", "silent later"])
def test_a_lower_number_of_copies_stops_no_commit_if_all_drops_are_known(other, new_cluster):
    first, keeper = committed(cluster := new_cluster(ADDRESSES, 2), 2)
    if other == "stopped":
        stop(keeper)
    if other == "forgotten":
        part(cluster, keeper)
        forget(first, keeper)
    cluster.share(first, copies=1)
    if other == "silent later":
        cluster.wait(2)
        part(cluster, keeper)
    assert cluster.commit(first, skipped_tokens=1)


def test_a_drop_is_refused_while_a_silent_member_has_fewer_copies(new_cluster):
    first, second, third = committed(cluster := new_cluster(ADDRESSES, 1), 3)
    part(cluster, third)
    cluster.share(first, second, copies=2)
    with pytest.raises(ConversationUnavailableError, match="the drop is refused"):
        cluster.change(first, drop=True)
