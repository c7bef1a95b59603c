"""The manual names every policy, and its figures are what ``kvlane plan`` prints."""

from __future__ import annotations

import json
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
TITLES, *ROWS = json.loads((ROOT / "docs/results/hit-rates.json").read_text())["tables"][0]
RATES = {policy.strip("`"): rates for policy, *rates in ROWS}
CAPACITIES_BLOCKS = [int(re.sub(r"\D", "", title)) for title in TITLES[1:]]


def first_cells(text: str) -> list[str]:
    return re.findall(r"^\| `(\w+)` \|", text, re.M)


def test_every_policy_is_explained() -> None:
    assert sorted(first_cells(LIST)) == sorted(POLICIES)
    assert sorted(RATES) == sorted([*POLICIES, BELADY])


def test_the_bytes_of_a_slot_are_those_of_the_code() -> None:
    stated = re.findall(r"^\| `(\w+)` \|.*\| (\d+)[^|]*\|$", LIST, re.M)
    assert {policy: int(nbytes) for policy, nbytes in stated} == SLOT_BYTES


@pytest.mark.skipif(not JIT_ENABLED, reason="16 million accesses take the interpreter hours")
@pytest.mark.slow
def test_the_figures_are_those_of_plan() -> None:
    accesses = flatten(read_trace(conversation_trace()))
    rates = plan_rates(accesses, list(RATES), CAPACITIES_BLOCKS)
    saved = [cell for row in RATES.values() for cell in row]
    assert [f"{100 * rate.prefix_hit_rate:.1f}" for rate in rates] == saved
