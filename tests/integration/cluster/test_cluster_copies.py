"""With copies, persistent blocks and commits outlive the loss of machines with their files."""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from dpu_agent.cluster.protocol.membership.roster import ALIVE
from dpu_agent.nvmeof.wire import NvmeStatusError, Status
from host_driver import KeyStatus, Namespace, errors
from host_driver.cluster import ClusterClient
from kvlane_tools.nvme_host import NvmeHost
from kvlane_tools.replay.payload import fill
from tests.support.agent.metrics_page import scrape
from tests.support.backup.backups import run
from tests.support.cluster.clusters import (
    BLOCK_BYTES,
    SLOTS,
    await_repair,
    cluster_of,
    command,
    destroy,
    files_in,
    host_of,
    keys_of,
    restart,
    retrieved,
    shared,
    store,
)
from tests.support.conversations.chats import figure, heard, host, say, stats
from tests.support.offload.pipelines import AES, KeyPlace, tensors
from tests.support.waiting import wait_until

TWO_COPIES = shared(copies=2), "--set=cluster.network=local"
ENGINE = Namespace(name="team-a/vllm Qwen/Qwen3-8B rank 0")


def holders(agent, key):
    return set(ClusterClient(agent.control).locate(bytes(key)).holders)


def away_at(agent):
    return stats(agent).conditions.get("member_away", "")


@pytest.mark.hard
@pytest.mark.slow
def test_blocks_and_commits_of_a_tenant_outlive_two_machines_in_turn(tmp_path):
    secret = *KeyPlace(tmp_path).agent_options, f"--set=tenants.team-a={{pipeline: {AES}}}"
    keys, plain, blocks = keys_of(1, 2 * SLOTS), keys_of(2, 4), tensors(2 * SLOTS, BLOCK_BYTES // 2)
    with cluster_of(0, *TWO_COPIES, *secret) as cluster:
        zones = [
            (*files_in(tmp_path / str(n)), f"--set=cluster.zone={z}") for n, z in enumerate("aabb")
        ]
        first, near, *far = cluster.add_together(zones)
        await_repair(cluster)  # the one for their arrival may add a replica to a running STORE's
        with (
            host_of(first, namespace=ENGINE) as dpu,
            host_of(first) as other,
            host(first, "team-a") as talker,
        ):
            assert dpu.store(keys, blocks, persistent=True).ok.all()
            store(other, plain)
            assert KeyStatus.ABORTED not in dpu.delete(keys[:3])
            said = say(chat := talker.conversation("a"), 0, 21) + say(chat, 1, 300)
            chat.hold(600)
            chat.fork("b", 1)
            chat.fork("dropped").drop()
            said += say(chat, 2, 5)
        (keeper,) = (each for each in far if each.address in holders(first, keys[9]))
        assert holders(first, keys[9]) == {first.address, keeper.address}
        assert holders(first, plain[0]) == {first.address}
        assert [figure(each, "kept") for each in cluster.agents] == [2, 0, 0, 0]
        assert sum(figure(each, "copies") for each in far) == 2

        for lost in (first, keeper):
            destroy(lost, tmp_path / str(cluster.agents.index(lost)))
            await_repair(cluster)
        with host_of(near, namespace=ENGINE) as dpu, host(near, "team-a") as talker:
            came = dpu.retrieve(keys, into := np.zeros_like(blocks)).ok
            assert (came.tolist(), np.array_equal(into[3:], blocks[3:])) == (
                [False] * 3 + [True] * (len(keys) - 3),
                True,
            )
            with pytest.raises(errors.ConversationUnavailableError, match="cluster forget"):
                talker.conversation("a").read()  # the two could be cut off, and commit
            ClusterClient(near.control).forget(first.address)
            wait_until(
                lambda: all(first.address not in away_at(each) for each in cluster.running())
            )
            chat = talker.conversation("a")
            assert heard(chat) == said
            assert heard(chat, 1) == heard(talker.conversation("b")) == said[:21]
            assert talker.conversation("dropped").version == 0
            assert said + say(chat, 3, 9) == heard(chat)
        assert all(figure(each, "held_bytes") for each in cluster.running())


@pytest.mark.hard
@pytest.mark.slow
def test_persistent_blocks_outlive_both_members_of_a_machine(tmp_path):
    keys = keys_of(4, 48)
    names = [f"{'a-long-name.' * 20}{each}" for each in "xxyy"]  # as Kubernetes allows them
    with cluster_of(0, *TWO_COPIES) as cluster:
        members = cluster.add_together(
            (
                *files_in(tmp_path / str(number)),
                *(f"--set=cluster.{each}={name}" for each in ("machine", "zone")),
            )
            for number, name in enumerate(names)
        )
        await_repair(cluster)
        for writer, some in zip(members, np.split(keys, 4), strict=True):
            with host_of(writer) as dpu:
                for key in some:  # a batch is placed as a whole
                    store(dpu, key[np.newaxis], persistent=True)
        assert not any("machines_missing" in stats(each).conditions for each in members)
        for number in 0, 1:
            destroy(members[number], tmp_path / str(number))
        await_repair(cluster)
        with host_of(members[2]) as dpu:
            assert all(retrieved(dpu, keys))
            store(dpu, keys_of(5, 4), persistent=True)
        wait_until(lambda: "machines_missing" in stats(members[2]).conditions)


@pytest.mark.slow
def test_members_find_that_they_share_a_machine_and_say_so(tmp_path):
    name = f"boot-{Path('/proc/sys/kernel/random/boot_id').read_text()[:8]}"
    with cluster_of(0, *TWO_COPIES, "--set=metrics.listen=127.0.0.1:0") as cluster:
        first, _ = cluster.add_together(files_in(tmp_path / each) for each in "ab")
        wait_until(lambda: "machines_missing" in stats(first).conditions)
        told = command(first, "status", "--json")["conditions"]["machines_missing"]
        assert f"only 1 machine (2 on {name}); start a node with SSDs on another machine" in told
        assert scrape(first.metrics).value("kvlane_condition", condition="machines_missing") == 1
        assert command(first, "members").count(name) == 2


@pytest.mark.slow
def test_too_few_members_are_named_by_status_and_a_newcomer_gets_the_copies(tmp_path):
    keys = keys_of(3, 8)
    with cluster_of(0, *TWO_COPIES) as cluster:
        alone = cluster.add(*files_in(tmp_path / "alone"))
        with host_of(alone) as dpu, host(alone) as talker:
            stored = dpu.store(keys, np.ones((8, BLOCK_BYTES), np.uint8), persistent=True)
            assert set(stored.statuses.tolist()) == {KeyStatus.NOT_PERSISTENT}
            chat = talker.conversation("a")
            with pytest.raises(errors.ConversationUnavailableError, match="nothing is committed"):
                say(chat, 0, 21)
            wait_until(lambda: "only 1 of" in stats(alone).conditions.get("copies_missing", ""))
            newcomer = cluster.add(*files_in(tmp_path / "newcomer"))
            wait_until(lambda: alone.figures()["repaired_blocks_total"] == 8)
            wait_until(lambda: "copies_missing" not in stats(alone).conditions)
            assert (chat.commit(), figure(newcomer, "copies")) == (1, 1)


@pytest.mark.slow
def test_a_replaced_member_confirms_and_denies_nothing_until_it_has_found_its_cluster(tmp_path):
    namespaces = "--set=nvmeof.namespaces={kv: {id: 1, hosts: any, persistent: true}}"
    with cluster_of(0, *TWO_COPIES, "--nvmeof=tcp://127.0.0.1:0", namespaces) as cluster:
        lost, other = cluster.add_together(files_in(tmp_path / name) for name in "ab")
        cluster.settle()
        with host(lost) as talker, NvmeHost(lost.nvmeof[0]) as device:
            said = say(talker.conversation("a"), 0, 21)
            device.store(b"key", b"value")
        destroy(lost, tmp_path / "a")
        other.kill()
        seeds = f"--set=cluster.seeds={lost.address},{other.address}"
        empty = restart(cluster, lost, seeds, *files_in(tmp_path / "new"))
        wait_until(lambda: "no deletion" in stats(empty).conditions.get("copies_missing", ""))
        cluster.add(seeds, *files_in(tmp_path / "newcomer"))
        wait_until(lambda: other.address in stats(empty).conditions.get("cluster_unreachable", ""))
        with host(empty) as talker, NvmeHost(empty.nvmeof[0]) as device:
            assert set(talker.delete(keys_of(4, 2)).tolist()) == {KeyStatus.ABORTED}
            with pytest.raises(errors.ConversationUnavailableError, match="another node"):
                talker.conversation("a").drop()
            with pytest.raises(NvmeStatusError) as refusal:
                device.exist(b"key")
            assert refusal.value.status == Status.INTERNAL_ERROR

            other = restart(cluster, other, *files_in(tmp_path / "b"))
            wait_until(lambda: "/" in stats(empty).conditions.get("member_away", ""))
            lost_files = re.search(r"\S+/\w+", stats(empty).conditions["member_away"])[0]
            ClusterClient(empty.control).forget(lost_files)
            await_repair(cluster)
            assert heard(talker.conversation("a")) == said
            assert device.retrieve(b"key")[0] == b"value"


def test_a_conversation_goes_on_while_its_member_restarts_and_is_dropped_for_good(tmp_path):
    folders = [files_in(tmp_path / name) for name in "abc"]
    with cluster_of(0, *TWO_COPIES) as cluster:
        one, two, _ = cluster.add_together(folders)
        cluster.settle()
        with host(one) as dpu:
            said = say(dpu.conversation("a"), 0, 21)
            say(dpu.conversation("dropped"), 1, 21)
        one.process.terminate()
        assert one.process.wait() == 0
        cluster.settle()
        with host(two) as dpu:
            said += say(chat := dpu.conversation("a"), 2, 40)
            dpu.conversation("dropped").drop()
            with host(one := cluster.add(*folders[0])) as returned:
                there = returned.conversation("a")
                assert heard(there) == said
                assert returned.conversation("dropped").version == 0
                said += say(there, 3, 5)
            chat.read()
            assert said + say(chat, 4, 5) == heard(chat)
        cluster.wait_for(
            lambda _: (
                [sum(figure(e, n) for e in cluster.running()) for n in ("kept", "copies", "forked")]
                == [1, 1, 0]
            )
        )


@pytest.mark.slow
def test_a_drop_is_refused_while_fewer_journals_than_copies_can_note_it(tmp_path):
    with cluster_of(0, *TWO_COPIES) as cluster:
        one, two = cluster.add_together([files_in(tmp_path / name) for name in "ab"])
        cluster.settle()
        with host(one) as dpu:
            said = say(chat := dpu.conversation("a"), 0, 21)
            two.process.terminate()
            assert two.process.wait() == 0
            cluster.settle()
            with pytest.raises(errors.ConversationUnavailableError, match="cluster forget"):
                chat.drop()
            assert heard(chat) == said
            command(one, "forget", two.address)
            chat.drop()
            assert dpu.conversation("a").version == 0


@pytest.mark.slow
def test_members_that_restart_together_know_that_all_serve_and_promote_no_copy(tmp_path):
    folders, said = [files_in(tmp_path / name) for name in "abc"], []
    with cluster_of(0, *TWO_COPIES) as cluster:
        for turn in range(3):
            agents = cluster.add_together(folders)
            cluster.settle()
            with host(agents[0]) as one, host(agents[1]) as two, host(agents[2]) as three:
                for agent in agents:
                    members = ClusterClient(agent.control).view().members
                    assert not any(each.withholds for each in members if each.state == ALIVE)
                said += say((one, two, three)[turn].conversation("a"), turn, 21)
                assert [heard(dpu.conversation("a")) for dpu in (one, two, three)] == [said] * 3
            assert sum(figure(agent, "kept") for agent in agents) == 1
            for agent in agents:
                agent.kill()


@pytest.mark.slow
def test_a_member_that_leaves_hands_its_copies_over_and_returns_empty(tmp_path):
    folders, keys = [files_in(tmp_path / name) for name in "abc"], keys_of(4, 40)
    with cluster_of(0, *TWO_COPIES) as cluster:
        stays, leaves = cluster.add_together(folders[:2])
        cluster.settle()
        with host_of(stays) as dpu, host(stays) as talker:
            store(dpu, keys, persistent=True)
            said = say(talker.conversation("a"), 0, 21)
        assert command(leaves, "leave", "--if-surplus", "--json")["state"] == "staying"
        heir = cluster.add(*folders[2])
        cluster.settle()
        assert command(leaves, "leave", "--json")["left_persistent_blocks"] == 0
        leaves.process.terminate()
        assert leaves.process.wait() == 0
        destroy(stays, tmp_path / "a")  # before any repair
        cluster.settle()
        command(heir, "forget", stays.address)
        with host_of(heir) as dpu, host(heir) as talker:
            assert all(retrieved(dpu, keys))
            assert heard(talker.conversation("a")) == said
            assert set(dpu.delete(keys).tolist()) == {KeyStatus.OK}
        with host_of(cluster.add(*folders[1])) as dpu:
            assert not any(retrieved(dpu, keys))


@pytest.mark.slow
@pytest.mark.parametrize("finder", ["read", "scrub"])
def test_damaged_blocks_are_replaced_from_another_member(tmp_path, finder):
    keys, blocks = keys_of(1, 8), np.empty((8, BLOCK_BYTES), np.uint8)
    fill(blocks, keys)
    with cluster_of(0, *TWO_COPIES) as cluster:
        harmed, sound = cluster.add_together([files_in(tmp_path / name) for name in "ab"])
        cluster.settle()
        with host_of(harmed) as dpu:
            store(dpu, keys, persistent=True)
        harmed.process.terminate()
        harmed.process.wait()
        for path in (tmp_path / "a").glob("segment-*"):
            raw = path.read_bytes()
            for block in blocks:
                raw = raw.replace(block.tobytes(), block[::-1].tobytes())
            path.write_bytes(raw)
        harmed = restart(cluster, harmed, *files_in(tmp_path / "a"))
        await_repair(cluster)
        if finder == "read":
            with host_of(harmed) as dpu:
                assert all(retrieved(dpu, keys))
        else:
            assert run(harmed, "storage scrub")["renewed_blocks"] == len(keys)
        sound.kill()
        with host_of(harmed) as dpu:
            assert all(retrieved(dpu, keys))


@pytest.mark.slow
def test_a_full_member_refuses_copies_and_keeps_those_that_it_has_taken(tmp_path):
    keys, blocks = keys_of(1, 1024), np.zeros((64, BLOCK_BYTES), np.uint8)
    with cluster_of(0, *TWO_COPIES) as cluster:
        small = *files_in(tmp_path / "b"), "--nvme-capacity=12MiB", "--nvme-segment=1MiB"
        large, full = cluster.add_together([files_in(tmp_path / "a"), small])
        cluster.settle()
        with host_of(large) as dpu:
            parts = np.split(keys, len(keys) // len(blocks))
            is_ok = np.concatenate([dpu.store(e, blocks, persistent=True).ok for e in parts])
        assert 256 < is_ok.sum() < len(keys)
        large.kill()
        cluster.settle()
        with host_of(full) as dpu:
            assert dpu.exist(keys[is_ok]).all()


@pytest.mark.slow
def test_racing_nvme_stores_leave_one_value_on_all_members_also_after_their_restart(tmp_path):
    namespaces = "--set=nvmeof.namespaces={kv: {id: 1, hosts: any, persistent: true}}"
    names = [b"key %d" % number for number in range(20)]

    def values(agents):
        with ExitStack() as undo:
            devices = [undo.enter_context(NvmeHost(each.nvmeof[0])) for each in agents]
            return [{each.retrieve(name)[0] for each in devices} for name in names]

    def write(agent):
        with NvmeHost(agent.nvmeof[0]) as device:
            for name in names:
                device.store(name, agent.address.encode())

    with cluster_of(0, *TWO_COPIES, "--nvmeof=tcp://127.0.0.1:0", namespaces) as cluster:
        files = [files_in(tmp_path / name) for name in "abc"]
        agents = cluster.add_together(files)
        cluster.settle()
        with ThreadPoolExecutor(3) as threads:
            list(threads.map(write, agents))
        found = values(agents)
        assert {len(each) for each in found} == {1}
        agents = [restart(cluster, each, *its) for each, its in zip(agents, files, strict=True)]
        await_repair(cluster)
        assert values(agents) == found


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("transport", ["tcp", "rdma"])
def test_a_member_reads_its_encrypted_nvme_values_without_python_also_from_ssd(transport, tmp_path):
    namespaces = "--set=nvmeof.namespaces={kv: {id: 1, hosts: any, persistent: true}}"
    secret = *KeyPlace(tmp_path).agent_options, f"--set=tenants.kv={{pipeline: {AES}}}"
    options = *TWO_COPIES, f"--nvmeof={transport}://127.0.0.1:0", namespaces, *secret
    values = {b"key %d" % number: b"v" * 500 * number for number in range(8)}

    def steps_for_reads(agent):
        before = stats(agent).device_counters["nvmeof_member_steps"]
        with NvmeHost(agent.nvmeof[0]) as device:
            assert {key: device.retrieve(key)[0] for key in values} == values
        return stats(agent).device_counters["nvmeof_member_steps"] - before

    with cluster_of(0, *options) as cluster:
        files = [files_in(tmp_path / name) for name in "ab"]
        writer, reader = cluster.add_together(files)
        cluster.settle()
        with NvmeHost(writer.nvmeof[0]) as device:
            for key, value in values.items():
                device.store(key, b"former")
                device.store(key, value)
        wait_until(lambda: steps_for_reads(reader) == 0)
        await_repair(cluster)  # a repair would wait out the tests' long timeout for a killed member
        reader = restart(cluster, reader, *files[1])
        await_repair(cluster)
        wait_until(lambda: steps_for_reads(reader) == 0)


@pytest.mark.slow
def test_a_tenant_beyond_its_share_loses_no_block_with_replicas(tmp_path):
    shares = "--set=tenants.small={share: 0.1}", "--set=tenants.large={share: 0.9}"
    batches = [keys_of(number, 50) for number in range(32)]
    with cluster_of(0, *TWO_COPIES, *shares) as cluster:
        agents = cluster.add_together([files_in(tmp_path / name) for name in "ab"])
        cluster.settle()
        with host_of(agents[0], namespace=Namespace(name="small")) as small:
            for keys in batches[:16]:
                store(small, keys, persistent=True)
            for first, agent in zip((1000, 2000), agents, strict=True):
                with host_of(agent, namespace=Namespace(name="large")) as large:
                    for number in range(first, first + 90):
                        store(large, keys_of(number, 50))
            for keys in batches[16:]:
                wait_until(partial(is_persisted, small, keys))
            assert all(all(retrieved(small, keys)) for keys in batches)


def is_persisted(dpu, keys):
    fill(blocks := np.empty((len(keys), BLOCK_BYTES), np.uint8), keys)
    return dpu.store(keys, blocks, persistent=True).ok.all()
