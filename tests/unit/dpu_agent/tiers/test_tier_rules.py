"""Changing one tier rule changes both the agent's mover and the simulator."""

from __future__ import annotations

import inspect
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from dpu_agent.tiers.movers import _rule_kernels as rules

RULES = [name for name, _ in inspect.getmembers(rules, inspect.isfunction)]


@pytest.fixture(scope="module")
def changed() -> dict[str, list[str]]:
    """Compiled code cannot be patched, so the experiment runs as plain Python."""
    output = subprocess.check_output(
        [sys.executable, "-m", "tests.support.storage.changed_rules"],
        cwd=Path(__file__).parents[4],
        env={**os.environ, "NUMBA_DISABLE_JIT": "1"},
    )
    return json.loads(output)


@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES)
def test_a_changed_rule_changes_agent_and_simulator(
    changed: dict[str, list[str]], rule: str
) -> None:
    assert changed[rule] == ["agent", "simulator"]


@pytest.mark.slow
def test_control_unchanged_rules_change_neither(changed: dict[str, list[str]]) -> None:
    assert changed["none"] == []
