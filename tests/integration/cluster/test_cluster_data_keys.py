"""Nodes that have the master key need no shared key directory."""

import shutil

import numpy as np
import pytest

from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.key_directory import KeyDirectory
from host_driver import KeyStatus, Namespace
from kvlane.customers import BY_SALT, customer_id, mark_keys
from tests.support.cluster.clusters import (
    BLOCK_BYTES,
    cluster_of,
    files_in,
    host_of,
    keys_of,
    restart,
    shared,
)
from tests.support.conversations.chats import heard, host, say, stats
from tests.support.offload.pipelines import AES, KeyPlace, tensors
from tests.support.waiting import wait_until

SHOP = Namespace(name=f"shop/model{BY_SALT}")
BLOCKS = tensors(4, BLOCK_BYTES // 2)
TWO_COPIES = shared(copies=2), "--set=cluster.network=local"


class Node(KeyPlace):
    """The files of one node. Without ``like`` it has a master key of its own."""

    def __init__(self, folder, like=None):
        folder.mkdir()
        if like is not None:
            shutil.copy(like.master, folder / "master.key")
        super().__init__(folder)
        self.encrypting = *self.agent_options, f"--set=offload.pipeline={AES}"
        self.options = *self.encrypting, *files_in(folder / "nvme")

    def alive(self, tenant):
        directory = KeyDirectory(OffloadConfig(**self.settings))
        return {key_id for keys in directory.covered_by(tenant) for key_id in keys.wrapped}


@pytest.fixture
def nodes(tmp_path):
    return (first := Node(tmp_path / "a")), Node(tmp_path / "b", first)


def keys_for(customer):
    mark_keys(keys := keys_of(customer, len(BLOCKS)), customer_id("shop", str(customer)))
    return keys


def read(dpu, keys):
    statuses = dpu.retrieve(keys, into := np.zeros_like(BLOCKS)).statuses
    assert (into == BLOCKS)[statuses == KeyStatus.OK].all()
    return {*statuses.tolist()}


def test_a_node_reads_the_first_blocks_of_new_customers_at_once(nodes):
    with cluster_of(0) as cluster:
        agents = cluster.add_together(each.encrypting for each in nodes)
        cluster.settle()
        with (
            host_of(agents[0], namespace=SHOP) as writer,
            host_of(agents[1], namespace=SHOP) as reader,
        ):
            for keys in map(keys_for, range(4)):
                assert writer.store(keys, BLOCKS).ok.all()
                wait_until(lambda keys=keys: reader.match(keys) == len(keys))
                assert read(reader, keys) == {KeyStatus.OK}


@pytest.mark.slow
def test_acknowledged_data_outlasts_the_node_that_made_its_keys(nodes):
    with cluster_of(0, *TWO_COPIES) as cluster:
        lost, other = cluster.add_together(each.options for each in nodes)
        cluster.settle()
        with host(lost) as dpu, host_of(lost, namespace=SHOP) as shop:
            assert shop.store(keys_for(1), BLOCKS, persistent=True).ok.all()
            said = say(chat := dpu.conversation("chat"), 0, 32, commits=False)
            nodes[0].run("rotate", "chat")
            said += say(chat, 1, 16)
            lost.kill()
        cluster.settle()
        with host(other) as dpu, host_of(other, namespace=SHOP) as shop:
            assert read(shop, keys_for(1)) == {KeyStatus.OK}
            assert heard(dpu.conversation("chat")) == said


@pytest.mark.slow
def test_a_destruction_reaches_running_nodes_at_once_and_one_that_was_away_later(nodes, tmp_path):
    nodes = *nodes, Node(tmp_path / "c", nodes[0])
    with cluster_of(0, *TWO_COPIES) as cluster:
        first, _, away = cluster.add_together(each.options for each in nodes)
        cluster.settle()
        with host_of(away, namespace=SHOP) as dpu:
            assert dpu.store(keys_for(1), BLOCKS, persistent=True).ok.all()
        wait_until(
            lambda: nodes[0].alive("shop") == nodes[1].alive("shop") == nodes[2].alive("shop")
        )
        former = nodes[0].alive("shop")
        away.kill()
        cluster.settle()
        nodes[1].run("rotate", "shop")  # the command's directory lacks these keys
        words = "destroy", "shop", "--yes", f"--target={first.control}"
        assert "not erased" in nodes[0].run(*words, exit_code=1)
        assert nodes[0].alive("shop") == nodes[1].alive("shop") == set()
        with host_of(restart(cluster, away, *nodes[2].options), namespace=SHOP) as dpu:
            assert read(dpu, keys_for(1)) == {KeyStatus.NOT_FOUND}
        assert not any(each.alive("shop") & former for each in nodes)


@pytest.mark.slow
@pytest.mark.parametrize("has_keys", [True, False], ids=["another master key", "no keys"])
def test_a_node_that_cannot_decrypt_misses_says_so_and_stores_again(tmp_path, has_keys):
    first, stranger = Node(tmp_path / "a"), Node(tmp_path / "b")
    with cluster_of(0) as cluster:
        agents = cluster.add_together([first.options, stranger.options if has_keys else ()])
        cluster.settle()
        with (
            host_of(agents[0], namespace=SHOP) as writer,
            host_of(agents[1], namespace=SHOP) as reader,
        ):
            keys = keys_for(1)
            assert writer.store(keys, BLOCKS).ok.all()
            wait_until(lambda: reader.match(keys) == len(keys))
            assert read(reader, keys) == {KeyStatus.NOT_FOUND}
            assert stats(agents[1]).traffic.keys_retrieved == 0
            wait_until(lambda: "keys_missing" in stats(agents[1]).conditions)
            assert reader.store(keys, BLOCKS).ok.all()
            assert read(reader, keys) == read(writer, keys) == {KeyStatus.OK}
            assert stats(agents[1]).traffic.keys_retrieved == len(keys)


@pytest.mark.slow
def test_a_healthy_node_names_the_node_with_another_master_key(tmp_path):
    with cluster_of(0) as cluster:
        healthy, odd = cluster.add_together(Node(tmp_path / name).options for name in "ab")
        with host_of(odd, namespace=SHOP) as dpu:
            assert dpu.store(keys_for(1), BLOCKS).ok.all()
        wait_until(lambda: "keys_missing" in stats(healthy).conditions)
        cause = stats(healthy).conditions["keys_missing"]
        assert f"node {odd.address} are refused: its master key differs" in cause
        assert str(tmp_path) not in cause


@pytest.mark.slow
def test_a_store_replaces_the_refused_replica_of_a_node_with_another_master_key(tmp_path):
    with cluster_of(0, *TWO_COPIES) as cluster:
        agents = cluster.add_together(Node(tmp_path / name).options for name in "ab")
        cluster.settle()
        with (
            host_of(agents[0], namespace=SHOP) as writer,
            host_of(agents[1], namespace=SHOP) as other,
        ):
            stored = writer.store(keys := keys_for(1), BLOCKS, persistent=True)
            assert {*stored.statuses.tolist()} == {KeyStatus.NOT_PERSISTENT}
            wait_until(lambda: "are refused" in stats(agents[1]).conditions["keys_missing"])
            agents[0].kill()
            assert other.store(keys, BLOCKS).ok.all()
            assert read(other, keys) == {KeyStatus.OK}
