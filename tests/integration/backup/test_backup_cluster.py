"""Backups where they meet permissions and etcd."""

from aetcd import rpc

from tests.support.agent.secured_agent import HOST, SecuredAgent
from tests.support.backup.backups import run, target_in
from tests.support.cluster.clusters import cluster_of
from tests.support.cluster.etcd_server import etcd
from tests.support.conversations.chats import heard, host, say


def test_only_an_administrator_runs_tasks_and_each_is_audited(tmp_path):
    with SecuredAgent(tmp_path, target_in(tmp_path / "target")) as agent:
        for words in ("backup create", "backup list", "backup restore", "storage status"):
            assert "administer" in run(agent, f"{words} --tls-directory {tmp_path / 'ann'}", 2)
        run(agent, f"backup create --tls-directory {tmp_path / 'root'}")
        agent.await_record(identity=f"{HOST}root", action="RunTask", target="create", outcome="ok")


def test_a_restored_conversation_commits_although_etcd_has_a_newer_head(tmp_path, address):
    options = f"--set=cluster.etcd={address}", target_in(tmp_path / "target")
    with etcd(tmp_path / "etcd", f"http://{address}") as channel:
        rpc.KVStub(channel).Range(rpc.RangeRequest(key=b"a"), timeout=60, wait_for_ready=True)
        with cluster_of(1, *options) as cluster, host(cluster.agents[0]) as dpu:
            said = say(chat := dpu.conversation("a"), 0, 21)
            run(cluster.agents[0], "backup create")
            say(chat, 1, 5)
        recovering = *options, target_in(tmp_path / "target", "restore_from")
        with cluster_of(1, *recovering) as cluster, host(cluster.agents[0]) as dpu:
            chat = dpu.conversation("a")
            assert said + say(chat, 2, 7) == heard(chat)
