"""Prefetch in virtual time, in small examples: which block is promoted when, and is it used.

Everywhere a conversation has blocks 1 and 2 at 0 s and 1, 2, 3 at 100 s, so its next turn is taken
to be near at 150 s. At 120 s others push all of that out of memory.
"""

from __future__ import annotations

import numpy as np
import pytest

from dpu_agent.tiers.movers.prefetch import PrefetchMode
from kvlane.trace import Request
from kvlane_tools.planning.accesses import flatten
from kvlane_tools.planning.hierarchy import Outcome, VirtualPrefetch, VirtualTier, run_hierarchy

BLOCK_BYTES = 1000
DRAM_BLOCKS = 24
"""Three of these slots may hold an open guess."""
REMEMBERED = 64
"""Conversations; more take the interpreter long."""
Timed = tuple[float, tuple[int, ...]]
THIRD_TURN: Timed = (200, (1, 2, 3, 4))


def others(at_s: float, blocks: int, base: int = 100) -> Timed:
    return at_s, tuple(range(base, base + blocks))


def run(
    *later: Timed,
    dram: int = DRAM_BLOCKS,
    mode: PrefetchMode = PrefetchMode.NEXT_TURN,
    bytes_per_s: int = 0,
    windows: int = 1,
) -> Outcome:
    tiers = [VirtualTier("dram", dram, "lru", False), VirtualTier("nvme", 200, "lru", True)]
    timed: list[Timed] = [(0, (1, 2)), (100, (1, 2, 3)), others(120, dram), *later]
    requests = (Request(at_s * 1000, 512, 1, chain) for at_s, chain in timed)
    prefetch = VirtualPrefetch(mode, bytes_per_s, BLOCK_BYTES, REMEMBERED)
    return run_hierarchy(
        flatten(requests), tiers, windows=windows, detailed=True, prefetch=prefetch
    )


def guesses(outcome: Outcome) -> dict[str, int]:
    return {
        "prefetched": outcome.total("prefetched"),
        "useful": outcome.total("prefetch_useful"),
        "wasted": outcome.total("prefetch_wasted"),
        "open": outcome.prefetch_open,
        "skipped": outcome.total("prefetch_skipped"),
    }


NONE = {"prefetched": 0, "useful": 0, "wasted": 0, "open": 0, "skipped": 0}


def test_half_a_think_time_after_a_prompt_its_blocks_come_up_and_the_next_turn_finds_them() -> None:
    outcome = run(THIRD_TURN, windows=10)
    assert guesses(outcome) == NONE | {"prefetched": 3, "useful": 3}
    assert outcome.served[-1].tolist() == [3, 0]
    assert outcome.prefetch_accuracy == 1
    # Windows of 20 s: between 140 and 160 s.
    assert np.flatnonzero(np.diff(outcome.totals["prefetched"])).tolist() == [6]
    assert np.flatnonzero(np.diff(outcome.totals["prefetch_useful"])).tolist() == [8]
    # They are read from files, and three others go there for them.
    assert outcome.of_tier(0, "promoted") == 0
    assert outcome.of_tier(1, "promoted") == 3


@pytest.mark.parametrize("mode", [PrefetchMode.NONE, PrefetchMode.MATCH])
def test_without_think_times_they_are_read_from_files_when_they_are_asked_for(
    mode: PrefetchMode,
) -> None:
    outcome = run(THIRD_TURN, mode=mode)
    assert guesses(outcome) == NONE
    assert outcome.served[-1].tolist() == [0, 3]
    assert outcome.prefetch_accuracy is None


def test_what_leaves_memory_again_before_it_is_asked_for_was_wasted() -> None:
    outcome = run(others(160, DRAM_BLOCKS, base=300), THIRD_TURN)
    assert guesses(outcome) == NONE | {"prefetched": 3, "wasted": 3}
    assert outcome.served[-1].tolist() == [0, 3]
    assert outcome.prefetch_accuracy == 0


def test_what_nobody_has_asked_for_yet_is_open() -> None:
    assert guesses(run((170, (500,)))) == NONE | {"prefetched": 3, "open": 3}


def test_a_trace_that_ends_before_has_no_guess() -> None:
    assert guesses(run((149, (500,)))) == NONE


def test_a_turn_that_comes_before_it_is_expected_is_no_guess_any_more() -> None:
    outcome = run((140, (1, 2, 3, 4)), (155, (500,)))
    assert guesses(outcome) == NONE


def test_one_slot_in_eight_holds_a_guess_and_the_rest_is_given_up_after_five_seconds() -> None:
    outcome = run(THIRD_TURN, dram=16)
    assert guesses(outcome) == NONE | {"prefetched": 2, "useful": 2, "skipped": 1}
    assert outcome.served[-1].tolist() == [2, 1]


def test_what_waits_comes_as_soon_as_a_guess_is_settled() -> None:
    outcome = run((153, (1,)), (160, (500,)), dram=16)
    assert guesses(outcome) == NONE | {"prefetched": 3, "useful": 1, "open": 2}


def test_no_block_leaves_the_tiers_for_a_guess() -> None:
    # The files hold the conversation and 21 others, and memory 24 that lie nowhere else.
    tiers = [VirtualTier("dram", 24, "lru", False), VirtualTier("nvme", 24, "lru", True)]
    timed: list[Timed] = [(0, (1, 2)), (100, (1, 2, 3)), others(110, 45), (170, (500,))]
    requests = [Request(at_s * 1000, 512, 1, chain) for at_s, chain in timed]
    outcomes = [
        run_hierarchy(
            flatten(requests), tiers, prefetch=VirtualPrefetch(mode, 0, BLOCK_BYTES, REMEMBERED)
        )
        for mode in (PrefetchMode.NONE, PrefetchMode.NEXT_TURN)
    ]
    assert guesses(outcomes[1]) == NONE | {"skipped": 3}
    assert outcomes[0].counts.tolist() == outcomes[1].counts.tolist()
    assert outcomes[0].total("dropped") == outcomes[1].total("dropped")


def test_the_budget_is_a_seconds_worth_and_then_its_rate() -> None:
    # A block at once; the second 1 ns later, in debt; the third when a second has paid for that.
    fast = {
        end_s: run((end_s, (500,)), bytes_per_s=BLOCK_BYTES).total("prefetched")
        for end_s in (150, 150.5, 150.999, 151.001)
    }
    assert fast == {150: 1, 150.5: 2, 150.999: 2, 151.001: 3}
    # Nine seconds of debt after the first block, and guesses expire after five.
    slow = run(THIRD_TURN, bytes_per_s=BLOCK_BYTES // 10)
    assert guesses(slow) == NONE | {"prefetched": 1, "useful": 1, "skipped": 2}


def test_blocks_behind_a_gap_do_not_come() -> None:
    tiers = [VirtualTier("dram", 24, "lru", False), VirtualTier("nvme", 23, "lru", False)]
    # Block 2 is asked for meanwhile; so 4, 3 and 1 are the first to leave the files.
    timed: list[Timed] = [
        (0, (1, 2, 3)),
        (100, (1, 2, 3, 4)),
        others(110, 22),
        (115, (2,)),
        others(120, 24, base=200),
        (160, (1,)),
        (160, (2, 500)),
    ]
    requests = (Request(at_s * 1000, 512, 1, chain) for at_s, chain in timed)
    prefetch = VirtualPrefetch(PrefetchMode.NEXT_TURN, 0, BLOCK_BYTES, REMEMBERED)
    outcome = run_hierarchy(flatten(requests), tiers, detailed=True, prefetch=prefetch)
    assert outcome.served[-2:].tolist() == [[0, 0], [0, 1]]
    assert guesses(outcome) == NONE
