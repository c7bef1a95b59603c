"""The manual names every policy, and its figures are what ``kvlane plan`` prints."""

from __future__ import annotations

import re

import pytest

from dpu_agent.cache.policy.registry import POLICIES
from dpu_agent.core.block_memory import SLOT_BYTES
from kvlane.kernels.jit import JIT_ENABLED
from kvlane.trace import read_trace
from kvlane_tools.planning.accesses import flatten
from kvlane_tools.planning.planner import BELADY, plan_rates
from tests.support.conversation_trace import conversation_trace
from tests.support.documents import section
from tests.support.repository import ROOT

LIST = section((ROOT / "docs/reference/storage.md").read_text(), "All eviction policies")
RATES = section((ROOT / "docs/reference/sizing.md").read_text(), "Hit rates of the policies")
CAPACITIES_BLOCKS = [1_000, 3_000, 10_000, 30_000, 50_000]


def first_cells(text: str) -> list[str]:
    return re.findall(r"^\| `(\w+)` \|", text, re.M)


def test_every_policy_is_explained() -> None:
    assert sorted(first_cells(LIST)) == sorted(POLICIES)
    assert sorted(first_cells(RATES)) == sorted([*POLICIES, BELADY])


def test_the_bytes_of_a_slot_are_those_of_the_code() -> None:
    stated = re.findall(r"^\| `(\w+)` \|.*\| (\d+)[^|]*\|$", LIST, re.M)
    assert {policy: int(nbytes) for policy, nbytes in stated} == SLOT_BYTES


@pytest.mark.skipif(not JIT_ENABLED, reason="17 million accesses take the interpreter hours")
@pytest.mark.slow
def test_the_figures_are_those_of_plan() -> None:
    accesses = flatten(read_trace(conversation_trace()))
    wanted = first_cells(RATES)
    rates = plan_rates(accesses, wanted, CAPACITIES_BLOCKS)
    cells = [f"{rate.hit_rate:.4f}" for rate in rates]
    width = len(CAPACITIES_BLOCKS)
    rows = [cells[at : at + width] for at in range(0, len(cells), width)]
    for policy, row in zip(wanted, rows, strict=True):
        assert f"| `{policy}` | {' | '.join(row)} |" in RATES
