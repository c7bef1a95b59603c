"""The simulated segments of an SSD tier: capacity, copies and wear."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dpu_agent.cache.policy.registry import POLICIES
from kvlane.trace import Request
from kvlane_tools.command_line.virtual_run import virtual_tiers
from kvlane_tools.planning.accesses import flatten
from kvlane_tools.planning.hierarchy import NO_PREFETCH, run_hierarchy, usable_blocks
from kvlane_tools.planning.sizing import capacity_for
from kvlane_tools.planning.wear import wear_of
from tests.support.policies.access_patterns import as_accesses, zipf_names

pytestmark = pytest.mark.slow

TIERS = virtual_tiers(["dram=4MiB", "nvme=200MiB"], [], 1 << 20)


@pytest.mark.parametrize("policy", sorted(POLICIES))
def test_a_log_of_any_size_accounts_for_every_block(policy: str) -> None:
    accesses = as_accesses(zipf_names(distinct=400, count=900, exponent=0.7, seed=5), per_request=3)
    for blocks in 1, 4, 5, 6, 9, 17, 40, 130:
        tiers = TIERS[0], replace(TIERS[1], capacity_blocks=blocks, policy=policy)
        outcome = run_hierarchy(accesses, tiers, detailed=True)
        present = outcome.total("present")
        missed = outcome.total("asked") - outcome.prefix_hits - outcome.total("stranded")
        assert missed <= present + outcome.total("dropped") <= outcome.of_tier(0, "stored")
        assert present + outcome.duplicated_blocks <= usable_blocks(tiers, 0) + blocks


def test_unread_blocks_fill_the_usable_capacity_and_are_never_copied() -> None:
    accesses = flatten(Request(at, 512, 1, (at,)) for at in range(1000))
    outcome = run_hierarchy(accesses, TIERS, detailed=True)
    assert outcome.of_tier(1, "copied") == outcome.duplicated_blocks == 0
    assert usable_blocks(TIERS, 1) <= outcome.total("present") < TIERS[1].capacity_blocks


def test_copies_count_as_wear_and_against_the_budget() -> None:
    names = zipf_names(distinct=1000, count=8641, exponent=0.7, seed=5)
    day = flatten(Request(10_000 * at, 512, 1, (int(name),)) for at, name in enumerate(names))
    outcome = run_hierarchy(day, TIERS)
    demoted = outcome.of_tier(1, "demoted")
    copied = outcome.of_tier(1, "copied")
    assert copied > demoted / 5
    wear = wear_of(day, outcome, NO_PREFETCH)
    assert wear is not None
    assert wear.replayed.drive_writes_per_day == pytest.approx((demoted + copied) / 200)
    assert all(each.drive_writes_per_day < 1.1 * each.budget for each in wear.learnt)


@pytest.mark.parametrize("blocks", [1, 7, 100, 3000])
def test_sizing_searches_up_to_a_capacity_that_drops_nothing(blocks: int) -> None:
    accesses = flatten(Request(at, 512, 1, (at,)) for at in range(blocks))
    tiers = TIERS[0], replace(TIERS[1], capacity_blocks=capacity_for(blocks, TIERS, 1))
    assert run_hierarchy(accesses, tiers).total("dropped") == 0
