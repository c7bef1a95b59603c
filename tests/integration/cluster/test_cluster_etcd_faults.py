"""A changed, absent, restored or full etcd costs no copy and no conversation."""

import shutil
from contextlib import contextmanager

import grpc
import pytest
from aetcd import rpc

from host_driver import errors
from tests.support.cluster.clusters import (
    await_repair,
    cluster_of,
    command,
    conditions_of,
    files_in,
    shared,
    wait_for_cause,
)
from tests.support.cluster.etcd_server import etcd
from tests.support.conversations.chats import figure, heard, host, say
from tests.support.waiting import wait_until

KEY = b"/kvlane/settings"
LOCAL = "--set=cluster.network=local"


@contextmanager
def serving(folder, address, *options):
    """An etcd that answers, as a channel to it."""
    with etcd(folder, f"http://{address}", options=options) as channel:
        rpc.KVStub(channel).Range(rpc.RangeRequest(key=KEY), timeout=60, wait_for_ready=True)
        yield channel


def put(channel, cluster, document):
    """Write the shared settings, and wait until all members use them."""
    answer = rpc.KVStub(channel).Put(rpc.PutRequest(key=KEY, value=document.encode()))
    revision = answer.header.revision
    cluster.wait_for(lambda rows: all(each["settings_revision"] == revision for each in rows))


def setting(agent, name):
    return command(agent, "status", "--json")["settings"][name]


@pytest.mark.slow
@pytest.mark.parametrize(("in_files", "first_document"), [(2, "{}"), (1, "{copies: 2}")])
def test_only_a_document_that_names_copies_lowers_them(tmp_path, address, in_files, first_document):
    options = shared(copies=in_files, directory_replicas=3), f"--set=cluster.etcd={address}", LOCAL
    with serving(tmp_path / "etcd", address) as channel, cluster_of(0, *options) as cluster:
        writer, keeper = cluster.add_together([files_in(tmp_path / name) for name in "ab"])
        cluster.settle()
        put(channel, cluster, first_document)
        put(channel, cluster, "{key_epoch: 1}")
        with host(writer) as dpu:
            say(dpu.conversation("a"), 0, 21)
        assert figure(keeper, "copies") == 1
        cluster.add()
        cluster.settle()
        for agent in cluster.agents:
            assert (setting(agent, "copies"), setting(agent, "directory_replicas")) == (2, 3)
        put(channel, cluster, "{copies: 1}")
        wait_until(lambda: figure(keeper, "copies") == 0)


@pytest.mark.slow
def test_members_that_start_without_etcd_keep_its_settings_and_their_copies(tmp_path, address):
    folders = [files_in(tmp_path / name) for name in "ab"]
    with cluster_of(0, f"--set=cluster.etcd={address}", LOCAL) as cluster:
        with serving(tmp_path / "etcd", address) as channel:
            writer, _ = cluster.add_together(folders)
            cluster.settle()
            put(channel, cluster, "{copies: 2, directory_replicas: 3}")
            with host(writer) as dpu:
                say(dpu.conversation("a"), 0, 21)
        for agent in cluster.agents:
            agent.process.terminate()
            assert agent.process.wait() == 0
        restarted = cluster.add_together(folders)
        newcomer = cluster.add()
        await_repair(cluster)
        for agent in restarted:
            assert (setting(agent, "copies"), setting(agent, "directory_replicas")) == (2, 3)
        assert setting(newcomer, "copies") == 2
        assert sum(figure(agent, "copies") for agent in restarted) == 1


@pytest.mark.slow
def test_a_member_whose_file_lacks_copies_keeps_those_of_others(tmp_path):
    with cluster_of(0, LOCAL) as cluster:
        writer = cluster.add(*files_in(tmp_path / "a"), shared(copies=2))
        keeper = cluster.add(*files_in(tmp_path / "b"), shared(copies=2))
        cluster.settle()
        with host(writer) as dpu:
            say(dpu.conversation("a"), 0, 21)
        keeper.kill()
        keeper = cluster.add(*files_in(tmp_path / "b"))
        wait_until(lambda: keeper.figures()["lacking_copies"])  # its first repair has ended
        assert figure(keeper, "copies") == 1


@pytest.mark.slow
@pytest.mark.parametrize("copies", [1, 2])
def test_conversations_go_on_after_etcd_is_restored(tmp_path, address, copies):
    later_commits = {"near": 2, "beyond the kept versions": 20, "orphaned": 2}
    with cluster_of(0, shared(copies=copies), f"--set=cluster.etcd={address}", LOCAL) as cluster:
        writer, other, _ = cluster.add_together([files_in(tmp_path / name) for name in "abc"])
        cluster.settle()
        with host(writer) as dpu:
            with serving(tmp_path / "etcd", address):
                said = {name: say(dpu.conversation(name), 0, 21) for name in later_commits}
            shutil.copytree(tmp_path / "etcd", tmp_path / "snapshot")
            with serving(tmp_path / "etcd", address):
                for name, count in later_commits.items():
                    for turn in range(count):
                        said[name] += say(dpu.conversation(name), turn, 3)
        with serving(tmp_path / "snapshot", address), host(other) as dpu:
            for name, tokens in said.items():
                if name == "orphaned" and copies == 2:
                    writer.kill()
                assert tokens + say(chat := dpu.conversation(name), 99, 5) == heard(chat)


def fill(store):
    while True:
        store.Put(rpc.PutRequest(key=b"filler", value=bytes(1 << 17)))


def compact(channel):
    """Do as the condition's remedy says."""
    store, maintenance = rpc.KVStub(channel), rpc.MaintenanceStub(channel)
    header = store.Range(rpc.RangeRequest(key=KEY)).header
    store.Compact(rpc.CompactionRequest(revision=header.revision, physical=True))
    maintenance.Defragment(rpc.DefragmentRequest())
    disarm = rpc.AlarmRequest(action="DEACTIVATE", memberID=header.member_id, alarm="NOSPACE")
    maintenance.Alarm(disarm)


@pytest.mark.slow
def test_a_full_etcd_is_a_condition_until_it_is_compacted(tmp_path, address):
    with (
        serving(tmp_path / "etcd", address, f"--quota-backend-bytes={1 << 20}") as channel,
        cluster_of(0, shared(copies=2), f"--set=cluster.etcd={address}") as cluster,
    ):
        writer, _ = cluster.add_together([files_in(tmp_path / name) for name in "ab"])
        cluster.settle()
        with pytest.raises(grpc.RpcError, match="space exceeded"):
            fill(rpc.KVStub(channel))
        with host(writer) as dpu:
            chats = [dpu.conversation(name) for name in "ab"]
            for chat in chats:
                said = say(chat, 0, 21, commits=False)
                with pytest.raises(errors.ConversationUnavailableError, match="auto-compaction"):
                    chat.commit()
            assert not chats[1].versions()
            wait_for_cause(writer, "etcd_full", "etcdctl compact")
            compact(channel)
            wait_until(lambda: "etcd_full" not in conditions_of(writer))
            assert [(chat.commit(), heard(chat)) for chat in chats] == [(1, said)] * 2
