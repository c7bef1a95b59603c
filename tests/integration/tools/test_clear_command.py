"""``kvlane clear`` evicts cache, and leaves persistent blocks and held conversations."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from threading import Event

import numpy as np
import pytest

from dpu_agent.security.cluster_key_file import add_key
from host_driver import AdminClient, KeyStatus
from host_driver.cluster import ClusterClient
from host_driver.control import ControlClient
from host_driver.conversations.calls import ConversationCalls
from kvlane.control.v1.durability_pb2 import RunTaskRequest
from kvlane.errors import AgentUnreachableError, ConfigError
from tests.support.agent.replays import kvlane
from tests.support.agent.secured_agent import HOST, SecuredAgent
from tests.support.backup.backups import BLOCK_BYTES, disks, found, run, running, store
from tests.support.cluster import clusters
from tests.support.conversations.chats import heard, host, say
from tests.support.repeating import repeating
from tests.support.waiting import wait_until

CACHE, KEPT = list(range(200)), list(range(200, 230))


def test_a_clear_asks_first_and_keeps_a_held_conversation():
    with running() as agent, host(agent) as dpu:
        store(agent, CACHE, persistent=False)
        said = say(held := dpu.conversation("held"), 0, 32)
        held.hold(600)
        say(unheld := dpu.conversation("unheld"), 1, 16)
        declined = kvlane("clear", agent.control, typed="n\n", exit_code=1)
        assert f"all tenants on {agent.control}?" in declined.stderr
        assert found(agent, CACHE) == CACHE
        figures = json.loads(kvlane("clear", agent.control, "--json", typed="y\n").stdout)
        assert (figures["cleared_blocks"], figures["kept_blocks"]) == (len(CACHE) + 1, 2)
        assert (found(agent, CACHE), heard(held), heard(unheld)) == ([], said, [])
        assert (store(agent, CACHE, persistent=False) == KeyStatus.OK).all()


@pytest.mark.slow
@pytest.mark.parametrize("layout", [(), ("--set=hbm.capacity_bytes=1MiB",)], ids=["two", "three"])
def test_a_tenant_is_cleared_from_all_tiers_for_good(tmp_path, layout):
    options = *disks(tmp_path / "files"), "--set=tenants.team-a/big={share: 0.3}", *layout
    names = "team-a/model", "team-a/big", "team-ab"
    with running(*options, memory="1MiB") as agent:
        for name in names:
            store(agent, CACHE, name, persistent=False)
        store(agent, KEPT, names[0])
        agent.process.terminate()  # which writes the memory out
        agent.process.wait()
    with running(*options, memory="1MiB") as agent:
        assert [found(agent, CACHE, name) for name in names] == [CACHE] * 3
        assert "knows 'team-a', 'team-ab')" in run(agent, "clear --yes --tenant=team", 2)
        progress = []
        client = AdminClient(agent.control)
        with pytest.raises(ConfigError, match="tenant 'team' is unknown"):
            client.clear(tenant="team")
        outcome = client.clear(tenant="team-a", on_progress=lambda *told: progress.append(told))
        assert dict(outcome.figures) == {
            "cleared_blocks": 2 * len(CACHE),
            "cleared_bytes": 2 * len(CACHE) * BLOCK_BYTES,
            "kept_blocks": len(KEPT),
        }
        assert progress[-1][0] == progress[-1][1] > 0
    with running(*options, memory="1MiB") as agent:
        assert [found(agent, CACHE, name) for name in names] == [[], [], CACHE]
        assert found(agent, KEPT, names[0]) == KEPT


@pytest.mark.slow
def test_clears_beside_writers_remove_nothing_that_was_acknowledged(tmp_path):
    has_ended = Event()

    def keep_clearing():
        while not has_ended.is_set():
            AdminClient(agent.control).clear()

    with (
        running(*disks(tmp_path / "files")) as agent,
        host(agent) as dpu,
        ThreadPoolExecutor() as pool,
    ):
        clearing, acknowledged, chats = pool.submit(keep_clearing), [], {}
        try:
            for number in range(60):
                if store(agent, [number])[0] == KeyStatus.OK:
                    acknowledged.append(number)
                (chat := dpu.conversation(str(number))).hold(600)
                chats[chat] = say(chat, number, 40)
        finally:
            has_ended.set()
        clearing.result()
        assert found(agent, acknowledged) == acknowledged == list(range(60))
        assert all(heard(chat) == said for chat, said in chats.items())


@pytest.mark.slow
@pytest.mark.parametrize("has_files", [False, True], ids=["memory", "files"])
@pytest.mark.parametrize("increment_tokens", [1, 256], ids=["appends", "commits"])
def test_a_clear_before_each_write_costs_a_held_conversation_no_row(
    tmp_path, monkeypatch, has_files, increment_tokens
):
    write = ConversationCalls.write

    def write_after_a_clear(calls, blocks, **fields):
        AdminClient(agent.control).clear()
        return write(calls, blocks, **fields)

    monkeypatch.setattr(ConversationCalls, "write", write_after_a_clear)
    with running(*disks(tmp_path / "files") if has_files else ()) as agent, host(agent) as dpu:
        (chat := dpu.conversation("held", increment_tokens=increment_tokens)).hold(600)
        said = []
        for seed, count in enumerate([20, 4, 8, 3, 40]):  # some finish a block that has parts
            said += say(chat, seed, count)
        assert heard(chat) == said
        chat.drop()
        assert AdminClient(agent.control).clear().figures["kept_blocks"] == 0


@pytest.mark.slow
def test_only_an_administrator_clears_and_is_audited(tmp_path):
    with SecuredAgent(tmp_path) as agent, agent.connect("ann") as ann, agent.connect("bob") as bob:
        keys = [bytes(range(32))]
        for dpu in ann, bob:
            dpu.store(keys, [b"block"])
        words = "clear", agent.control, "--yes", "--tenant=ann"
        refused = kvlane(*words, f"--tls-directory={tmp_path}/ann", exit_code=2)
        assert "administer" in refused.stderr
        kvlane(*words, "--tls-directory", tmp_path / "root")
        assert (ann.get(keys[0]), bob.get(keys[0])) == (None, b"block")
        agent.await_record(identity=f"{HOST}root", target="clear ann", outcome="ok")


@pytest.mark.slow
def test_all_nodes_are_cleared_and_one_that_is_away_is_named():
    with clusters.cluster_of(3) as cluster:
        first, second, third = cluster.agents
        keys = [clusters.keys_of(seed, 20) for seed in range(2)]
        with clusters.host_of(first) as here, clusters.host_of(second) as there:
            clusters.store(here, keys[0])
            clusters.store(there, keys[1])
            assert run(first, "clear --yes")["cleared_blocks"] == 40
            assert not any(clusters.retrieved(here, keys[0]) + clusters.retrieved(here, keys[1]))
        third.kill()
        (note,) = run(first, "clear --yes --all-nodes", 1)["notes"]
        assert "not cleared" in note


@pytest.mark.slow
def test_a_node_with_tls_audits_the_administrator_of_a_passed_clear(tmp_path):
    add_key(key_file := tmp_path / "cluster.keys")
    member = "--set=cluster.listen=127.0.0.1:0", f"--set=cluster.key_file={key_file}"
    with (
        SecuredAgent(tmp_path, *member) as near,
        SecuredAgent(tmp_path, *member, f"--set=cluster.seeds={near.cluster}", name="far") as far,
        far.connect("ann") as ann,
    ):
        view = ClusterClient(near.control, tls_directory=tmp_path / "root").view
        wait_until(lambda: len(view().members) == 2)
        ann.store([key := bytes(range(32))], [b"block"])
        assert "administer" in run(near, f"clear --yes --tls-directory={tmp_path}/ann", 2)
        run(near, f"clear --yes --tenant=ann --tls-directory={tmp_path / 'root'}")
        assert ann.get(key) is None
        record = far.await_record(identity=f"{HOST}root", target="clear ann", outcome="ok")
        assert near.cluster in record.values()


@pytest.mark.slow
def test_only_the_tasks_of_a_clear_are_passed_on_and_only_to_nodes():
    def ask(agent, **fields):
        with closing(ControlClient(agent.control, 60_000)) as command:
            list(command.run_task(RunTaskRequest(**fields)))

    with clusters.cluster_of(2) as cluster, running() as alone:
        first, second = cluster.agents
        with pytest.raises(ConfigError, match="not passed on"):
            ask(first, task="scrub", node=second.address)
        with pytest.raises(AgentUnreachableError, match="unknown"):
            ask(first, task="clear", node=alone.control)
        with pytest.raises(ConfigError, match="in no cluster"):
            ask(alone, task="clear", node=second.address)
        with pytest.raises(ConfigError, match="namespaces"):
            ask(first, task="clear namespaces", node=second.address)


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["command", "node"])
def test_a_passed_pause_ends_with_its_command_or_with_the_node_that_passed_it(ending):
    with clusters.cluster_of(2) as cluster:
        near, far = cluster.agents
        with closing(ControlClient(near.control, 60_000)) as command:
            pause = command.run_task(RunTaskRequest(task="pause for clear", node=far.address))
            assert any(told.progress.done_bytes for told in pause)
            assert AdminClient(far.control).storage().tasks
            if ending == "node":
                near.kill()
        wait_until(lambda: not AdminClient(far.control).storage().tasks)


@pytest.mark.slow
def test_a_tenant_is_known_by_its_blocks_after_a_restart(tmp_path):
    options = disks(tmp_path / "files")
    with running(*options) as agent:
        store(agent, KEPT)
    with running(*options) as agent:
        assert "'team_a' is unknown" in run(agent, "clear --yes --tenant=team_a", 2)
        assert run(agent, "clear --yes --tenant=team-a")["kept_blocks"] == len(KEPT)


@pytest.mark.slow
def test_a_tenant_that_only_another_node_knows_is_cleared_twice():
    with clusters.cluster_of(2) as cluster:
        first, second = cluster.agents
        with host(second, "team-a/chat") as dpu:
            clusters.store(dpu, clusters.keys_of(0, 20))
        assert "knows 'team-a'" in run(first, "clear --yes --all-nodes --tenant=team_a", 2)
        for count in 20, 0:
            assert run(first, "clear --yes --all-nodes --tenant=team-a")["cleared_blocks"] == count


@pytest.mark.slow
@pytest.mark.parametrize("has_files", [False, True], ids=["memory", "files"])
@pytest.mark.parametrize("tenant", ["", "--tenant=team-a"], ids=["all", "tenant"])
def test_blocks_that_hosts_are_reading_are_cleared_from_all_nodes(tmp_path, has_files, tenant):
    with clusters.cluster_of(0) as cluster, ExitStack() as stack:
        for number in range(3):
            cluster.add(*clusters.files_in(tmp_path / str(number)) if has_files else ())
        cluster.settle()
        hosts = [stack.enter_context(host(each, "team-a")) for each in cluster.agents]
        for seed, holder in enumerate(hosts):
            clusters.store(holder, keys := clusters.keys_of(seed, 16))
            cluster.settle()
            with repeating(*(partial(clusters.retrieved, each, keys) for each in hosts)):
                run(cluster.agents[0], f"clear --yes {tenant}")
            assert not any(any(clusters.retrieved(each, keys)) for each in hosts)


@pytest.mark.slow
def test_a_pause_stops_only_what_is_to_go_and_ends_with_its_caller(tmp_path):
    with clusters.cluster_of(0, clusters.shared(copies=1)) as cluster:
        holder, reader = (cluster.add(*clusters.files_in(tmp_path / name)) for name in "ab")
        cluster.settle()
        warm, cache, kept, others = (clusters.keys_of(seed, 8) for seed in range(4))
        with host(holder, "team-a") as own, host(holder, "team-b") as other:
            clusters.store(own, np.concatenate([warm, cache]))
            clusters.store(own, kept, persistent=True)
            clusters.store(other, others)
        cluster.settle()
        with host(reader, "team-a") as own, host(reader, "team-b") as other:
            assert all(clusters.retrieved(own, warm))  # the next fetches are direct
            with closing(ControlClient(holder.control, 60_000)) as command:
                pause = command.run_task(RunTaskRequest(task="pause for clear", tenant="team-a"))
                assert any(told.progress.done_bytes for told in pause)
                assert not any(clusters.retrieved(own, cache))
                mixed = np.concatenate([cache, kept])
                assert clusters.retrieved(own, mixed) == [False] * 8 + [True] * 8
                assert all(clusters.retrieved(other, others))
                refusal = run(reader, "clear --yes --all-nodes", 2)
                assert f"node {holder.control} refuses" in refusal
                assert own.exist(warm).all()
            wait_until(lambda: all(clusters.retrieved(own, cache)))


@pytest.mark.slow
def test_replicas_are_made_beside_clears_of_all_nodes(tmp_path):
    with clusters.cluster_of(0, clusters.shared(copies=2)) as cluster:
        first, second, _ = (cluster.add(*clusters.files_in(tmp_path / name)) for name in "abc")
        cluster.settle()
        keys, said = clusters.keys_of(0, 40), []
        with host(first) as dpu, repeating(partial(run, second, "clear --yes --all-nodes")):
            (chat := dpu.conversation("held")).hold(600)
            for number in range(len(keys)):
                clusters.store(dpu, keys[number : number + 1], persistent=True)
                said += say(chat, number, 20)
        first.kill()
        clusters.await_repair(cluster)
        with host(second) as dpu:
            assert all(clusters.retrieved(dpu, keys))
            assert heard(dpu.conversation("held")) == said
