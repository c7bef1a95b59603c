"""Conversations in a cluster of real agents: moves, drains, partitions and etcd."""

import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from aetcd import rpc

from host_driver import errors
from host_driver.cluster import ClusterClient
from tests.support.cluster import clusters
from tests.support.cluster.clusters import cluster_of, files_in, restart
from tests.support.cluster.etcd_server import etcd
from tests.support.conversations.chats import (
    chain,
    command,
    figure,
    flood,
    heard,
    host,
    say,
    stats,
    tokens_of,
)
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.waiting import wait_until


def counts(*agents):
    return [figure(agent, "kept") for agent in agents]


@pytest.mark.slow
def test_any_member_reaches_a_conversation_and_a_writer_brings_it_along(tmp_path):
    options = *KeyPlace(tmp_path).agent_options, f"--set=tenants.chat={{pipeline: {AES}}}"
    with cluster_of(2, *options) as cluster:
        one, two = cluster.agents
        with host(one) as first, host(two) as second:
            chat = first.conversation("a")
            said = say(chat, 0, 21) + say(chat, 1, 300)
            cluster.settle()
            there = second.conversation("a")
            there.hold(600)
            there.prefetch()
            fork = there.fork("b", 1)
            assert (heard(there), heard(fork), counts(one, two)) == (said, said[:21], [2, 0])
            said += say(there, 2, 7)
            assert (counts(one, two), figure(one, "held_bytes")) == ([1, 1], 0)
            with pytest.raises(errors.StaleVersionError):
                say(chat, 3, 1)
            flood(first, 12 << 20)
            flood(second, 12 << 20, seed=98)
            assert (heard(chat), heard(there, 1)) == (said, said[:21])
            assert [each["name"] for each in command(two, "list", "--json")] == ["a", "b"]
            command(two, "drop", "b")
            there.drop()
            assert counts(one, two) == [0, 0]
            wait_until(lambda: not first.exist(chain(first, said)).any())


@pytest.mark.slow
def test_writers_at_all_members_lose_no_commit():
    with cluster_of(3) as cluster:

        def write(number):
            with host(cluster.agents[number]) as dpu:
                chat = dpu.conversation("a")
                for turn in range(5):
                    while True:
                        try:
                            if chat.read().is_whole:
                                say(chat, (number, turn), 7)
                                break
                        except errors.StaleVersionError:
                            pass

        with ThreadPoolExecutor(3) as threads:
            list(threads.map(write, range(3)))
        cluster.settle()
        with host(cluster.agents[0]) as dpu:
            said = heard(dpu.conversation("a"))
        wanted = [t for n in range(3) for turn in range(5) for t in tokens_of((n, turn), 7)]
        assert (sorted(said), sum(counts(*cluster.agents))) == (sorted(wanted), 1)


@pytest.mark.slow
def test_a_drain_hands_conversations_to_a_member_with_files(tmp_path):
    with cluster_of(0) as cluster:
        giver, _ = cluster.add(*files_in(tmp_path / "giver")), cluster.add()
        cluster.settle()
        with host(giver) as dpu:
            said = say(chat := dpu.conversation("a"), 0, 21) + say(chat, 1, 600)
            chat.fork("b", 1)
            chat.hold(600)
        held_bytes = figure(giver, "held_bytes")
        assert "2 conversations are left" in clusters.command(giver, "drain", exit_code=1)
        heir = cluster.add(*files_in(tmp_path / "heir"))
        cluster.settle()
        assert clusters.command(giver, "drain", "--json")["handed_conversations"] == 2
        for agent in cluster.agents:
            agent.kill()
        heir = cluster.add(*files_in(tmp_path / "heir"))
        with host(heir) as dpu:
            assert heard(dpu.conversation("a")) == said
            assert heard(dpu.conversation("a"), 1) == heard(dpu.conversation("b")) == said[:21]
        assert figure(heir, "held_bytes") == held_bytes


@pytest.mark.slow
def test_without_etcd_a_fork_by_a_partition_is_reported_and_both_sides_stay(tmp_path):
    with cluster_of(0, "--set=cluster.network=local") as cluster:
        one, two = cluster.add(*files_in(tmp_path)), cluster.add()
        cluster.settle()
        with host(one) as dpu:
            older = say(chat := dpu.conversation("a"), 0, 21) + say(chat, 1, 5)
        one.kill()
        with host(two) as dpu:
            chat = dpu.conversation("a")
            assert not chat.read().is_whole
            with pytest.raises(errors.ConversationUnavailableError, match=one.address):
                chat.drop()
            assert "does not answer" in command(two, "list", exit_code=1)
            newer = say(chat, 2, 9)
            restart(cluster, one, *files_in(tmp_path))
            wait_until(lambda: "conversation_forked" in stats(two).conditions)
            cluster.settle()
            _, rival = (each["name"] for each in command(two, "list", "--json"))
            assert (heard(chat), heard(dpu.conversation(rival))) == (older, newer)
            command(two, "drop", rival)
            wait_until(lambda: "conversation_forked" not in stats(two).conditions)


@pytest.mark.slow
def test_a_copy_that_a_broken_move_has_left_gives_way_in_silence(tmp_path):
    with cluster_of(0, "--set=cluster.network=local") as cluster:
        one, two = cluster.add(*files_in(tmp_path / "one")), cluster.add()
        cluster.settle()
        with host(one) as first, host(two) as second:
            said = say(first.conversation("a"), 0, 21)
            shutil.copytree(tmp_path / "one", tmp_path / "before")
            chat = second.conversation("a")
            for turn in range(1, 20):  # more than it keeps versions
                said += say(chat, turn, 3)
            one = restart(cluster, one, *files_in(tmp_path / "before"))
            wait_until(lambda: counts(one, two) == [0, 1])
            assert (heard(chat), figure(two, "forked")) == (said, 0)


@pytest.mark.slow
def test_with_etcd_a_partition_cannot_fork_and_losing_etcd_stops_only_commits(tmp_path, address):
    options = f"--set=cluster.etcd={address}", "--set=cluster.network=local"
    everything = rpc.RangeRequest(key=b"\0", range_end=b"\0")
    with (
        cluster_of(2, *options, clusters.shared(call_timeout_ms=2000)) as cluster,
        ExitStack() as undo,
    ):
        one, two = cluster.agents
        first, second = undo.enter_context(host(one)), undo.enter_context(host(two))
        with etcd(tmp_path, f"http://{address}") as channel:
            read = rpc.KVStub(channel).Range
            read(everything, timeout=60, wait_for_ready=True)
            said = say(chat := first.conversation("a secret name"), 0, 21)
            chat.fork("b")
            kept = read(everything).SerializeToString()
            assert (kept.count(b"/heads/"), b"secret" in kept) == (2, False)
            assert tokens_of(0, 2).tobytes() not in kept
            first.close()
            one.process.send_signal(signal.SIGSTOP)
            with pytest.raises(errors.ConversationUnavailableError, match=one.address):
                say(second.conversation("a secret name"), 1, 5)
            one.process.send_signal(signal.SIGCONT)
            cluster.settle()
            said += say(chat := second.conversation("a secret name"), 2, 5)
        said += say(chat, 3, 300, commits=False)
        with pytest.raises(errors.ConversationUnavailableError, match="etcd fails"):
            chat.commit()
        chat.hold(600)
        assert heard(second.conversation("b")) == said[:21]
        second.conversation("b").drop()
        with etcd(tmp_path, f"http://{address}") as channel:
            read = rpc.KVStub(channel).Range
            wait_until(lambda: read(everything, timeout=60, wait_for_ready=True).count == 1)
            assert (chat.commit(), heard(chat)) == (3, said)


def test_with_etcd_two_clusters_that_never_met_cannot_both_commit(tmp_path, address):
    option = f"--set=cluster.etcd={address}"
    with etcd(tmp_path, f"http://{address}") as channel, cluster_of(0, option) as cluster:
        rpc.KVStub(channel).Range(rpc.RangeRequest(key=b"a"), timeout=60, wait_for_ready=True)
        one, two = cluster.add(), cluster.add("--set=cluster.seeds=[]")
        with host(one) as first, host(two) as second:
            said = say(first.conversation("a"), 0, 21)
            with pytest.raises(errors.ConversationUnavailableError):
                say(second.conversation("a"), 1, 5)
            ClusterClient(two.control).join([one.address])
            cluster.settle()
            assert said + say(chat := second.conversation("a"), 1, 5) == heard(chat)
        two.process.terminate()  # it has no files, so it hands the conversation back
        assert (two.process.wait(), counts(one)) == (0, [1])


@pytest.mark.slow
@pytest.mark.parametrize("mirror_members", [16, 0])
def test_a_read_is_whole_before_the_directory_lists_its_blocks(tmp_path, mirror_members):
    options = *KeyPlace(tmp_path).agent_options, f"--set=tenants.chat={{pipeline: {AES}}}"
    with (
        cluster_of(0, *options, clusters.shared(mirror_members=mirror_members)) as cluster,
        host(cluster.add(*files_in(tmp_path / "files"))) as writer,
    ):
        said = say(chat := writer.conversation("a"), 0, 12_005)  # more than a top tier takes
        for turn in range(1, 4):
            with host(cluster.add()) as newcomer:
                assert heard(there := newcomer.conversation("a")) == said
                said += say(chat, turn, 21)
                assert heard(there) == said
