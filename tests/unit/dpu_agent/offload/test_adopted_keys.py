"""A key directory takes another node's keys, and its work does not grow with its files."""

import os
import shutil
from itertools import permutations
from unittest.mock import patch

import pytest

from dpu_agent.offload import tenant_key_files
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.key_directory import KeyDirectory
from kvlane.errors import ConfigError, StorageError
from tests.support.offload.pipelines import KeyPlace


def node_in(folder, master=None):
    folder.mkdir()
    if master is not None:
        shutil.copy(master, folder / "master.key")
    directory = KeyDirectory(OffloadConfig(**KeyPlace(folder).settings))
    directory.prepare()
    return directory


@pytest.fixture
def nodes(tmp_path):
    first = node_in(tmp_path / "a")
    return first, *(node_in(tmp_path / name, first.config.master_key_file) for name in "bc")


def exchange(*nodes):
    for teller, learner in permutations(nodes, 2):
        for keys in teller.files.read_all():
            learner.adopt(keys)


def writing_key(node):
    return next(reversed(node.read("t").wrapped))


def test_nodes_that_have_all_keys_have_equal_digests(nodes):
    for node in nodes:
        node.add_key("t")
    assert nodes[0].files.index.digests != nodes[1].files.index.digests
    exchange(*nodes)
    assert [len(node.read("t").wrapped) for node in nodes] == [3, 3, 3]
    assert len({tuple(node.files.index.digests) for node in nodes}) == 1


def test_a_rotation_is_followed_and_a_late_older_key_does_not_undo_it(nodes):
    rotated, other, late = nodes
    late.add_key("t")
    rotated.add_key("t")
    exchange(rotated, other)
    rotated.add_key("t")
    newest = writing_key(rotated)
    exchange(rotated, other)
    exchange(*nodes)
    assert {*map(writing_key, nodes)} == {newest}


def test_a_destruction_wins_in_any_order(nodes):
    first, second, newcomer = nodes
    first.add_key("t")
    exchange(first, second)
    alive = second.read("t")
    first.destroy("t")
    for node in second, newcomer:
        for keys in first.read("t"), alive:
            node.adopt(keys)
        assert node.read("t") == first.read("t")
        assert next(iter(alive.wrapped)) in node.destroyed


def test_a_key_of_another_master_key_is_refused(nodes, tmp_path):
    (stranger := node_in(tmp_path / "stranger")).add_key("t")
    with pytest.raises(ConfigError, match="wrong master key"):
        nodes[0].adopt(stranger.read("t"))
    assert nodes[0].tenants() == []


def test_an_unmounted_directory_takes_no_key(nodes):
    nodes[0].add_key("t")
    shutil.rmtree(nodes[1].path)
    nodes[1].path.mkdir()
    with pytest.raises(StorageError, match="mount or restore"):
        nodes[1].adopt(nodes[0].read("t"))


@pytest.mark.slow
@pytest.mark.parametrize("finishing", [1, 3], ids=["on one node", "on every node"])
def test_a_new_master_key_wraps_the_keys_of_all_nodes(nodes, finishing):
    def copy_master():
        for node in nodes[1:]:
            shutil.copy(nodes[0].config.master_key_file, node.config.master_key_file)

    def finish():
        for node in nodes[:finishing]:
            node.rotate_master(add=False)

    for step in lambda: nodes[0].rotate_master(keep_old=True), copy_master, finish, copy_master:
        for node in nodes:
            node.add_key("t")
        exchange(*nodes)
        step()
        exchange(*nodes)
    for node in nodes:
        node.prepare()  # which unwraps every key
        assert [len(each) for each in node.read("t").wrapped.values()] == [1] * 12


def test_a_sweep_notices_the_changes_of_a_command_a_few_files_at_a_time(nodes, monkeypatch):
    monkeypatch.setattr(tenant_key_files, "_SWEPT_FILES", 2)
    agent, command = nodes[0], KeyDirectory(nodes[0].config)
    for name in "abcde":
        command.add_key(name)
    agent.files.sweep()
    assert len(agent.files.index) <= 3
    agent.files.sweep()
    agent.files.sweep()
    assert len(agent.files.index) == 6


def test_a_new_key_and_a_question_for_a_destroyed_one_list_no_directory(nodes):
    agent, other, _ = nodes
    agent.add_key("t")
    other.add_key("u")
    key_id = writing_key(agent)
    KeyDirectory(agent.config).destroy("t")
    with patch.object(os, "listdir", side_effect=AssertionError):
        agent.add_key("v")
        agent.adopt(other.read("u"))
        assert key_id in agent.destroyed
        assert bytes(8) not in agent.destroyed
