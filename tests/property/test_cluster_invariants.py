"""The simulation runs each check of invariants that the cluster and the values have."""

import inspect
from importlib import import_module

import pytest

from dpu_agent.cluster.protocol.limits import SECOND
from tests.support.cluster.operated_cluster import ADDRESSES
from tests.support.repository import module_name, package_files
from tests.world.agents.story import run_seed

PACKAGES = "kvlane.cluster.", "dpu_agent.cluster.", "dpu_agent.nvmeof.values."


def checking_classes():
    names = [name for name in map(module_name, package_files()) if name.startswith(PACKAGES)]
    return {
        kind
        for module in map(import_module, names)
        for _, kind in inspect.getmembers(module, inspect.isclass)
        if "_assert_invariants" in vars(kind) and kind.__module__ in names
    }


def tie_and_leave(cluster, monkeypatch):
    """Few stories have a drain, and none has two Stores in one nanosecond."""
    agents = [each.agent for each in cluster.start(3)]
    clocks = [each.member.node.clock for each in agents]
    stamp = max(each.read() for each in clocks) + SECOND // 10
    with monkeypatch.context() as patch:
        for clock in clocks:
            clock.hear(stamp)
            patch.setattr(clock, "new_stamp", lambda: stamp)
        for number, agent in enumerate(agents):
            agent.loop.create_task(agent.nvme.store(b"key", b"%d" % number, 0))
        cluster.wait()
    assert agents[0].loop.wait_for(agents[0].leave())


@pytest.mark.slow
def test_the_simulation_runs_all_invariants(new_cluster, monkeypatch):
    unchecked = checking_classes()
    assert len(unchecked) > 10

    def noting(kind, check):
        def noted(*arguments, **named):
            unchecked.discard(kind)
            check(*arguments, **named)

        return noted

    for kind in unchecked:
        monkeypatch.setattr(kind, "_assert_invariants", noting(kind, kind._assert_invariants))
    tie_and_leave(new_cluster(ADDRESSES, 2), monkeypatch)
    for seed in range(10):
        if unchecked:
            assert run_seed(seed, is_dense=True).faults == []
    assert unchecked == set()
