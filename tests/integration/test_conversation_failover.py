"""Conversations keep each commit once, while their writer goes on during a fault."""

import pytest

from host_driver import ConversationClient
from tests.support.chats import figure, heard, host, say, stats
from tests.support.clusters import await_repair, cluster_of, files_in, shared
from tests.support.waiting import wait_until

TWO_COPIES = shared(copies=2), "--set=cluster.network=local"


def members(cluster, folder, names):
    agents = cluster.add_together([files_in(folder / name) for name in names])
    cluster.settle()
    return agents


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
        writer, _ = members(cluster, tmp_path, "cd")
        await_repair(cluster)
        lost.kill()
        keeper.kill()
        cluster.settle()
        with host(writer) as dpu:
            newer = say(dpu.conversation("a"), 2, 9)
            members(cluster, tmp_path, "b")
            wait_until(lambda: "conversation_forked" in stats(writer).conditions)
            await_repair(cluster)
            client = ConversationClient(writer.control)
            wait_until(lambda: len(client.find().conversations) == 2)
            names = sorted({each.name for each in client.find().conversations})
            assert [heard(dpu.conversation(name)) for name in names] == [older, newer]
