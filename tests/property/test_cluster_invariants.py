"""The simulation runs each check of invariants that the cluster and the values have."""

import inspect
from importlib import import_module

import pytest

from kvlane_tools.world.agents.story import run_seed
from tests.support.repository import module_name, package_files

PACKAGES = "kvlane.cluster.", "dpu_agent.features.cluster.", "dpu_agent.features.values."


def checking_classes():
    names = [name for name in map(module_name, package_files()) if name.startswith(PACKAGES)]
    return {
        kind
        for module in map(import_module, names)
        for _, kind in inspect.getmembers(module, inspect.isclass)
        if "_assert_invariants" in vars(kind) and kind.__module__ in names
    }


@pytest.mark.slow
def test_the_first_dense_seeds_run_all_invariants(monkeypatch):
    unchecked = checking_classes()
    assert len(unchecked) > 10

    def noting(kind, check):
        def noted(*arguments, **named):
            unchecked.discard(kind)
            check(*arguments, **named)

        return noted

    for kind in unchecked:
        monkeypatch.setattr(kind, "_assert_invariants", noting(kind, kind._assert_invariants))
    for seed in range(20):
        if unchecked:
            assert run_seed(seed, is_dense=True).faults == []
    assert unchecked == set()
