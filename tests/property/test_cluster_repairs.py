"""A part of a repair that fails does not keep the others from running."""

import pytest

from kvlane.capsule import KeyStatus
from tests.support.operated_cluster import ADDRESSES, KEY

pytestmark = pytest.mark.slow


def lose_without_etcd(cluster, lost):
    """Return the disks that are left."""
    cluster.site.etcd.unreachable_from |= {each.host for each in cluster.machines}
    lost.agent.kill()
    cluster.wait(60)
    return [each.disk for each in cluster.machines if each is not lost]


@pytest.mark.parametrize("lost", range(3))
def test_blocks_get_new_replicas_while_etcd_is_away(lost, new_cluster):
    machines = (cluster := new_cluster(ADDRESSES, 2, ("etcd:2379",))).start(3)
    assert cluster.commit(machines[0])
    keys = [bytes([number]) + KEY[1:] for number in range(12)]
    for machine, key in zip(machines * 4, keys, strict=True):
        assert cluster.call(machine, "store", {key: key}, persistent=True) == KeyStatus.OK
    disks = lose_without_etcd(cluster, machines[lost])
    assert all(key in disk.blocks for disk in disks for key in keys)


def test_a_conversation_gets_a_new_replica_while_etcd_is_away(new_cluster):
    first, *others = (cluster := new_cluster(ADDRESSES, 2, ("etcd:2379",))).start(3)
    assert cluster.commit(first)
    (keeper,) = [each for each in others if each.disk.commits]
    assert all(disk.commits for disk in lose_without_etcd(cluster, keeper))
