"""All nodes find the blocks whose keys release 0.3.0 has rewritten, or refuse their tenant."""

import pytest

from kvlane.errors import DrainingError
from tests.support.backup.backups import keys_of, target_in
from tests.support.cluster.clusters import cluster_of, command, conditions_of, wait_for_cause
from tests.support.storage.quota_files import NUMBERS, QUOTAS, Access, files_at, unpack
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def access(tmp_path):
    return Access(tmp_path, has_policy=False)


@pytest.mark.parametrize("order", ["files first", "files last", "restore_from", "restore"])
def test_every_node_finds_old_data_without_the_quotas(tmp_path, access, order):
    old = unpack(tmp_path)
    keeper = {
        "restore_from": (*files_at(tmp_path / "new"), target_in(old / "target", "restore_from")),
        "restore": (*files_at(tmp_path / "new"), target_in(old / "target")),
    }.get(order, files_at(old / "files"))
    nodes = [keeper, files_at(tmp_path / "empty")]
    with cluster_of(0) as cluster:
        agents = [cluster.add(*each) for each in nodes[:: 1 if order == "files first" else -1]]
        cluster.settle()
        if order == "restore":
            access.run(agents[-1], "backup restore")
        agents.append(cluster.add(*QUOTAS))  # it has no files
        cluster.settle()
        for agent in agents:
            access.require_all(agent)
        with access.host(agents[-1], "a/chat") as dpu:
            assert not dpu.delete(keys_of(NUMBERS, "a/chat")).any()
        assert not any(access.count(agent, "a/chat") for agent in agents)


def test_nodes_with_and_without_a_quota_share_their_blocks(tmp_path, access):
    with cluster_of(0) as cluster:
        first, second = cluster.add(*files_at(tmp_path), *QUOTAS), cluster.add()
        cluster.settle()
        access.fill(first)
        cluster.settle()
        access.require_all(second)


def test_a_tenant_with_data_under_two_kinds_of_keys_is_refused(tmp_path, access):
    with cluster_of(0) as cluster:
        new, empty = cluster.add(*files_at(tmp_path / "new")), cluster.add()
        cluster.settle()
        access.store(new, "a/other", NUMBERS)
        old = cluster.add(*files_at(unpack(tmp_path) / "files"))
        for agent in (new, old):
            wait_for_cause(agent, "cluster_keys_differ", "other keys for tenant 'a'")
        for agent in (new, old, empty):
            with pytest.raises(DrainingError, match="empty their nvme directories"):
                access.count(agent, "a/other")
            assert access.count(agent, "c") == 0
        old.kill()
        wait_until(lambda: "cluster_keys_differ" not in conditions_of(new))
        command(new, "forget", old.address)
        cluster.settle()
        assert [access.count(agent, "a/other") for agent in (new, empty)] == [len(NUMBERS)] * 2


def test_a_restore_that_would_hide_the_blocks_of_another_node_is_refused(tmp_path, access):
    with cluster_of(0) as cluster:
        first = cluster.add(*files_at(tmp_path / "first"))
        second = cluster.add(*files_at(tmp_path / "second"), target_in(unpack(tmp_path) / "target"))
        cluster.settle()
        access.store(first, "a/other", NUMBERS)
        assert first.address in access.run(second, "backup restore", 2)
        assert [access.count(agent, "a/other") for agent in (first, second)] == [len(NUMBERS)] * 2
