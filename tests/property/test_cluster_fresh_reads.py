"""Without etcd, a read or a fork has every acknowledged commit, or is refused."""

from contextlib import suppress

import pytest

from dpu_agent.cluster.conversations import members
from dpu_agent.cluster.conversations.freshness import Freshness
from dpu_agent.cluster.conversations.members import ConversationMembers
from dpu_agent.cluster.protocol.limits import SECOND
from dpu_agent.conversations.catalogue import COPIES, OWN
from kvlane.cluster.v1.conversation_calls_pb2 import ConversationAnswer
from kvlane.errors import ConversationUnavailableError
from tests.support.cluster.operated_cluster import (
    ADDRESSES,
    CHAT,
    committed,
    forget,
    heal,
    part,
    records,
    stop,
)
from tests.world.agents.chats import Chats

pytestmark = pytest.mark.slow


def require_refusals(cluster, machine):
    with pytest.raises(ConversationUnavailableError):
        cluster.count_tokens(machine)
    with pytest.raises(ConversationUnavailableError):
        cluster.change(machine, fork={"name": "branch"})


def watch_reads(cluster, machine, tokens):
    """Read while the sides meet. Only the last read must succeed."""
    for _ in range(60):
        with suppress(ConversationUnavailableError):
            assert cluster.count_tokens(machine) == tokens
        cluster.site.network.run(SECOND // 4)
    assert cluster.count_tokens(machine) == tokens


@pytest.mark.parametrize("companions", [0, 1], ids=["alone", "with a new replica"])
def test_a_cut_off_node_gives_no_old_version(companions, new_cluster):
    first, keeper, _, *rest = committed(cluster := new_cluster(ADDRESSES, 2), 3 + companions)
    part(cluster, first, *rest)
    cluster.wait(60)
    assert all(records(each, COPIES) for each in rest)
    assert cluster.commit(keeper, skipped_tokens=1)
    require_refusals(cluster, first)
    cluster.site.network.cuts.clear()
    watch_reads(cluster, first, 3)


def test_a_paused_node_gives_no_old_version(new_cluster):
    first, keeper, _ = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    first.agent.loop.pause()
    cluster.wait()
    assert cluster.commit(keeper, skipped_tokens=1)
    first.agent.loop.resume()
    watch_reads(cluster, first, 3)


def test_a_cut_off_replica_gives_no_old_version(new_cluster):
    first, keeper, _ = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    part(cluster, keeper)
    assert cluster.commit(first, skipped_tokens=1)
    assert cluster.count_tokens(first) == 3
    require_refusals(cluster, keeper)
    cluster.site.network.cuts.clear()
    watch_reads(cluster, keeper, 3)


def test_a_broken_move_of_the_only_copy_gives_no_old_version(new_cluster, monkeypatch):
    first, taker = committed(cluster := new_cluster(ADDRESSES, 1), 2)
    send = members.send

    def cut_before_the_confirmation(channel, message):
        if message == ConversationAnswer() and records(taker, OWN):
            cluster.cut_off(0)
        else:
            send(channel, message)

    with monkeypatch.context() as patched:
        patched.setattr(members, "send", cut_before_the_confirmation)
        assert cluster.commit(taker, skipped_tokens=1)
    assert records(first, OWN)
    require_refusals(cluster, first)
    cluster.site.network.cuts.clear()
    watch_reads(cluster, first, 3)


def test_the_only_copy_is_read_while_its_former_node_is_away(new_cluster):
    first, taker = committed(cluster := new_cluster(ADDRESSES, 1), 2)
    assert cluster.commit(taker, skipped_tokens=1)
    part(cluster, first)
    assert cluster.count_tokens(taker) == 3


def test_two_sides_are_read_once_they_have_met(new_cluster):
    first, keeper, _, fourth = committed(cluster := new_cluster(ADDRESSES, 2), 4)
    part(cluster, first, fourth)
    assert cluster.commit(first, skipped_tokens=1)
    assert all(cluster.commit(keeper, skipped_tokens=each) for each in (2, 3))
    cluster.site.network.cuts.clear()
    watch_reads(cluster, first, 4)
    cluster.wait(60)
    assert set(map(cluster.count_tokens, cluster.machines)) == {4}


def test_a_read_asks_only_the_keepers_however_many_others_are_lost(new_cluster, monkeypatch):
    first, _, *rest = committed(cluster := new_cluster(ADDRESSES, 2), 5)
    for each in rest:
        each.agent.kill()
    cluster.wait(60)
    monkeypatch.delattr(ConversationMembers, "_ask_all")
    assert cluster.count_tokens(first) == 2


def test_a_frozen_keeper_delays_a_read_by_about_one_call_timeout(new_cluster):
    first, keeper, _ = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    keeper.agent.loop.pause()
    begin = cluster.site.network.now
    assert cluster.count_tokens(first) == 2
    timeout_ms = cluster.site.config.cluster.shared.call_timeout_ms
    assert cluster.site.network.now - begin < 1.2 * timeout_ms * SECOND / 1000


def test_clean_stops_leave_a_conversation_readable(new_cluster):
    first, *rest = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    for each in rest:
        stop(each)
        cluster.wait(2)
    assert cluster.count_tokens(first) == 2


def test_the_last_replica_is_read_once_a_lost_node_is_forgotten(new_cluster):
    first, keeper, third = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    for each in first, third:
        each.agent.kill()
    cluster.wait()
    with pytest.raises(ConversationUnavailableError, match="kvlane cluster forget"):
        cluster.count_tokens(keeper)
    forget(keeper, first)
    assert cluster.count_tokens(keeper) == 2


def test_the_checker_complains_of_an_old_read_in_a_partition(new_cluster, monkeypatch):
    first, second = (cluster := new_cluster(ADDRESSES, 2)).start(3)[:2]
    chats = Chats(cluster._hosts, cluster)
    assert first.agent.loop.wait_for(chats.append(first.agent, CHAT))
    part(cluster, first)
    assert second.agent.loop.wait_for(chats.append(second.agent, CHAT))
    cluster.wait(1)
    monkeypatch.setattr(Freshness, "fresh_record", lambda self, name: self._keeper.load(name))
    first.agent.loop.wait_for(chats.read(first.agent, CHAT))
    assert "a read gives an old version" in cluster._hosts.faults.pop()


@pytest.mark.parametrize("copies", [1, 2])
def test_a_restored_conversation_is_not_read_while_its_holder_may_go_on(copies, new_cluster):
    cluster = new_cluster(ADDRESSES, copies)
    holder, _, lonely = committed(cluster, 3)
    holder.agent.loop.wait_for(holder.agent.back_up(holder.backups))
    part(cluster, lonely)
    lonely.agent.loop.wait_for(lonely.agent.restore(holder.backups))
    assert cluster.commit(holder)
    with pytest.raises(ConversationUnavailableError, match="may have a newer version"):
        cluster.count_tokens(lonely)
    heal(cluster)
    assert cluster.count_tokens(lonely) == cluster.count_tokens(holder) == 3
