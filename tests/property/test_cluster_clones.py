"""A member's files at another address replace that member only if it cannot be running."""

import pytest

from kvlane.capsule import KeyStatus
from tests.support.cluster.operated_cluster import ADDRESSES, committed, forget, heal, part, stop
from tests.world.agents.loop import VirtualEnvironment

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(new_cluster):
    return new_cluster(ADDRESSES, 2)


@pytest.mark.parametrize("starts", ["before", "during"])
@pytest.mark.parametrize("restarts", [0, 2])
def test_a_clone_does_not_replace_a_member_in_a_partition(starts, restarts, cluster):
    first, second, _ = cluster.start(3)
    cluster.store(first)
    if starts == "during":
        part(cluster, first)
    clone = cluster.add(first.disk.copied_to(cluster.new_folder()))
    cluster.wait()
    part(cluster, first)
    for _ in range(restarts):
        for machine in cluster.machines[1:]:
            cluster.restart(machine)
        cluster.wait()
    assert cluster.delete(second) == KeyStatus.ABORTED
    cause = "may serve from a copy" if starts == "during" else "has a clone"
    assert cause in clone.agent.causes()["blocks_withheld"]
    stop(clone)
    cluster.machines.remove(clone)
    cluster.wait()
    forget(second, clone)
    assert cluster.delete(second) == KeyStatus.ABORTED
    heal(cluster)
    assert first.agent.serves
    assert cluster.delete(second) != KeyStatus.ABORTED


def test_a_clone_does_not_replace_a_member_that_restarts(new_cluster):
    first, *_ = committed(cluster := new_cluster(ADDRESSES, 1), 3)
    clone = cluster.add(first.disk.copied_to(cluster.new_folder()))
    cluster.wait()
    assert cluster.commit(first, skipped_tokens=1)
    stop(first)
    cluster.wait(2)
    cluster.restart(first)
    cluster.wait()
    assert (first.agent.serves, clone.agent.serves) == (True, False)
    assert cluster.count_tokens(first) == 3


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
