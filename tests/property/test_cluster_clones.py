"""A member's files at another address replace that member only if it cannot be running."""

import pytest

from kvlane.capsule import KeyStatus
from kvlane_tools.world.agents.loop import VirtualEnvironment
from tests.support.operated_cluster import ADDRESSES, forget, heal, part, stop

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(new_cluster):
    return new_cluster(ADDRESSES, 2)


@pytest.mark.parametrize("starts", ["before", "during"])
def test_a_clone_does_not_replace_a_member_in_a_partition(starts, cluster):
    first, second, _ = cluster.start(3)
    cluster.store(first)
    if starts == "during":
        part(cluster, first)
    clone = cluster.add(first.disk.copied_to(cluster.new_folder()))
    cluster.wait()
    part(cluster, first)
    assert cluster.delete(second) == KeyStatus.ABORTED
    assert "may serve from a copy" in clone.agent.causes()["blocks_withheld"]
    clone.agent.kill(loses_power=True)
    cluster.machines.remove(clone)
    heal(cluster)
    assert first.agent.serves
    assert cluster.delete(second) != KeyStatus.ABORTED


@pytest.mark.parametrize("proof", ["stop", "forget", "host name"])
def test_a_moved_disk_serves_its_blocks_once_its_former_run_has_ended(proof, cluster, monkeypatch):
    if proof == "host name":
        monkeypatch.setattr(VirtualEnvironment, "host_name", lambda _: "the same")
    first, second, _ = cluster.start(3)
    cluster.store(first)
    if proof == "stop":
        stop(first)
    else:
        first.agent.kill(loses_power=True)
    part(cluster, first)
    moved = cluster.add(first.disk)
    cluster.wait()
    if proof == "forget":
        assert not moved.agent.serves
        forget(second, first)
        cluster.wait()
    assert moved.agent.serves
    assert moved.disk.blocks
    assert cluster.delete(second) == KeyStatus.OK
