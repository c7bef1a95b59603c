"""Conversations keep each commit once, while their writer goes on during a fault."""

import pytest

from host_driver import ConversationClient, errors
from host_driver.cluster import ClusterClient
from host_driver.conversations.calls import ConversationCalls
from tests.support.cluster.clusters import await_repair, cluster_of, files_in, shared
from tests.support.conversations.chats import figure, heard, host, lose_answer, say, stats
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.waiting import wait_until

TWO_COPIES = shared(copies=2), "--set=cluster.network=local"


def members(cluster, folder, names):
    agents = cluster.add_together([files_in(folder / name) for name in names])
    cluster.settle()
    return agents


@pytest.mark.hard
@pytest.mark.slow
def test_a_turn_right_after_a_crash_continues_the_copy(tmp_path):
    with cluster_of(0, *TWO_COPIES) as cluster:
        lost, *others = members(cluster, tmp_path, "abc")
        with host(lost) as dpu:
            said = {name: say(dpu.conversation(name), ord(name), 21) for name in "uvwxyz"}
        with host(others[0]) as dpu:
            lost.kill()
            for name, tokens in said.items():
                tokens += say(dpu.conversation(name), 1, 5)
        for agent in others:
            with host(agent) as dpu:
                assert {name: heard(dpu.conversation(name)) for name in said} == said
            assert figure(agent, "forked") == 0


@pytest.mark.slow
def test_the_last_copy_outlives_a_namesake_that_began_while_it_was_away(tmp_path):
    with cluster_of(0, *TWO_COPIES) as cluster:
        lost, keeper = members(cluster, tmp_path, "ab")
        with host(lost) as dpu:
            older = say(chat := dpu.conversation("a"), 0, 21) + say(chat, 1, 5)
        writer, other = members(cluster, tmp_path, "cd")
        await_repair(cluster)
        lost.kill()
        keeper.kill()
        cluster.settle()
        with host(writer) as dpu:
            newer = say(dpu.conversation("a"), 2, 9)
            members(cluster, tmp_path, "b")
            # The fork may be made from the writer's replica, and only its holder reports it.
            both = (writer, other)
            wait_until(lambda: any("conversation_forked" in stats(one).conditions for one in both))
            await_repair(cluster)
            client = ConversationClient(writer.control)
            wait_until(lambda: len(client.find().conversations) == 2)
            names = sorted({each.name for each in client.find().conversations})
            assert [heard(dpu.conversation(name)) for name in names] == [older, newer]


@pytest.mark.slow
def test_a_commit_that_lacked_its_copy_counts_once_and_gets_the_copy(tmp_path):
    with cluster_of(0, shared(copies=2), "--set=cluster.network=lan") as cluster:
        writer, keeper = members(cluster, tmp_path, "ab")
        with host(writer) as dpu:
            said = say(chat := dpu.conversation("a"), 0, 21) + say(chat, 1, 300, commits=False)
            keeper.kill()
            for _ in range(2):
                with pytest.raises(errors.ConversationUnavailableError):
                    chat.commit()
            (keeper,) = members(cluster, tmp_path, "b")
            assert chat.commit() == 2
        writer.kill()
        with host(keeper) as dpu:
            assert heard(dpu.conversation("a")) == said


@pytest.fixture(scope="module")
def dpu():
    with cluster_of(1) as cluster, host(cluster.agents[0]) as connection:
        yield connection


@pytest.mark.slow
@pytest.mark.parametrize("terms", [{}, {"window_tokens": 32, "drop_middle": True}], ids=len)
@pytest.mark.parametrize("later", [0, 3, 300])
@pytest.mark.parametrize("unanswered", [3, 20, 300])
@pytest.mark.parametrize("first", [0, 21])
def test_a_commit_whose_answer_was_lost_counts_once(dpu, request, first, unanswered, later, terms):
    chat = dpu.conversation(request.node.name, **terms)
    said = say(chat, 0, first, commits=bool(first)) + say(chat, 1, unanswered, commits=False)
    lose_answer(chat)
    said += say(chat, 2, later, commits=False)
    lose_answer(chat)
    assert chat.commit() == 1 + bool(first) + bool(later)
    said += say(chat, 3, 5)
    dropped = chat.read().dropped
    assert heard(chat) == said[: dropped.start] + said[dropped.stop :]


def test_a_repeated_commit_is_refused_if_the_version_with_its_blocks_has_gone(dpu):
    say(chat := dpu.conversation("gone"), 0, 300, commits=False)
    lose_answer(chat)
    lose_answer(chat)
    dpu.conversation("gone").drop()
    with pytest.raises(errors.StaleVersionError):
        chat.commit()


def test_a_repeated_commit_is_recognised_behind_that_of_another_writer(dpu):
    said = say(chat := dpu.conversation("followed"), 0, 300, commits=False)
    lose_answer(chat)
    said += say(dpu.conversation("followed"), 1, 5)
    assert chat.commit() == 1
    with pytest.raises(errors.StaleVersionError, match="append again"):
        say(chat, 2, 5)
    assert heard(chat) == said


def test_a_stale_commit_says_that_its_earlier_try_may_have_lasted(dpu):
    said = say(chat := dpu.conversation("overtaken"), 0, 21, commits=False)
    lose_answer(chat)
    said += say(dpu.conversation("overtaken"), 1, 5)
    with pytest.raises(errors.StaleVersionError, match="only the tokens that it lacks"):
        say(chat, 2, 5)
    assert heard(chat) == said


@pytest.mark.slow
def test_a_conversation_that_arrives_with_a_destroyed_key_erases_no_shared_tokens(tmp_path):
    keys = KeyPlace(tmp_path)
    options = *keys.agent_options, f"--set=tenants.chat={{pipeline: {AES}}}"
    with cluster_of(2, *options) as cluster:
        giver, heir = cluster.agents
        with host(giver) as dpu:
            say(dpu.conversation("old"), 0, 32)
        keys.destroy("chat")
        with host(heir) as dpu:
            said = say(live := dpu.conversation("live"), 0, 32) + say(live, 1, 5)
            assert ClusterClient(giver.control).drain().handed_conversations == 1
            assert heard(live) == said


@pytest.mark.slow
def test_the_rows_of_a_silent_member_are_not_reported_as_lost(monkeypatch):
    hasty = shared(answer_timeout_ms=30, call_timeout_ms=1000)
    with cluster_of(0, "--set=cluster.network=wan") as cluster:
        reader = cluster.add(hasty)  # it comes first, because a newcomer is given blocks
        holder = cluster.add()
        with host(holder) as dpu:
            say(dpu.conversation("a"), 0, 21)
            listed = ConversationCalls(dpu._switch, dpu.root_key, "a").read()
        cluster.settle()
        monkeypatch.setattr(ConversationCalls, "read", lambda *_: listed)
        with host(reader) as dpu:
            holder.kill()  # between the list of blocks and their transfer
            with pytest.raises(errors.ConversationUnavailableError, match="does not answer"):
                dpu.conversation("a").read()


@pytest.mark.slow
def test_a_restart_leaves_no_fork_of_a_conversation_that_has_moved_often(tmp_path):
    with cluster_of(0, *TWO_COPIES) as cluster:
        restarting, one, two = members(cluster, tmp_path, "abc")
        with host(restarting) as dpu:
            said = say(dpu.conversation("a"), 0, 21)
        restarting.process.terminate()
        assert restarting.process.wait() == 0
        with host(one) as first, host(two) as second:
            for turn, dpu in enumerate([first, second] * 10, 1):
                said += say(dpu.conversation("a"), turn, 3)
        (restarted,) = members(cluster, tmp_path, "a")
        with host(restarted) as dpu:
            assert heard(dpu.conversation("a")) == said
        assert figure(restarted, "kept") == 0
