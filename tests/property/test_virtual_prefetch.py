"""Prefetch in virtual time is the agent's own over plain tiers, for any conversations and limits;
and its counts add up."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dpu_agent.cache.policy.base import EvictionPolicy
from dpu_agent.tiers.movers.prefetch import PrefetchMode
from kvlane.trace import Request
from kvlane_tools.planning.accesses import Accesses, flatten
from kvlane_tools.planning.hierarchy import Outcome, VirtualPrefetch, VirtualTier, run_hierarchy
from tests.support.policies.plain_policies import PlainPolicy
from tests.support.storage.agent_guesses import AgentGuesses
from tests.support.storage.tier_model import PlainTier, PlainTiers

TIER_COUNTS = ("hits", "stored", "promoted", "demoted", "passed_by")
TOTALS = ("stranded", "refused", "dropped", "prefetched", "prefetch_useful", "prefetch_wasted")

User = tuple[float, list[float], int, bool]
"""When the first prompt comes, seconds between prompts, new blocks of each, and whether the last
block of a prompt is never full, so that another is there the next time."""

users = st.lists(
    st.tuples(
        st.floats(0, 60),
        st.lists(st.sampled_from([0.3, 4.0, 9.0, 10.0, 10.0, 11.0, 40.0]), max_size=8),
        st.integers(1, 4),
        st.booleans(),
    ),
    min_size=1,
    max_size=8,
)
tiers = st.tuples(
    st.tuples(st.integers(1, 24), st.booleans()),
    st.tuples(st.integers(1, 80), st.booleans()),
    st.tuples(st.integers(1, 80), st.booleans()),
).flatmap(lambda sizes: st.sampled_from([list(sizes), list(sizes[:2])]))
refusals = st.lists(st.integers(0, 8), min_size=3, max_size=3)
prefetches = st.builds(
    VirtualPrefetch,
    mode=st.just(PrefetchMode.NEXT_TURN),
    bytes_per_s=st.sampled_from([0, 0, 100, 1000, 3000]),
    block_bytes=st.just(1000),
    conversations=st.sampled_from([2, 5, 16]),
    kept_keys=st.sampled_from([3, 20, 1000]),
)


def conversations(users: list[User]) -> Accesses:
    timed: list[tuple[float, list[int]]] = []
    named = 1
    for start_s, gaps_s, growth, is_short in users:
        # All conversations share the first block.
        chain, at_s = [0], start_s
        for gap_s in (0.0, *gaps_s):
            at_s += gap_s
            kept = chain[:-1] if is_short and len(chain) > 1 else chain
            chain = [*kept, *range(named, named + growth)]
            named += growth
            timed.append((at_s, chain))
    timed.sort()
    return flatten(Request(at_s * 1000, 1, 1, tuple(chain)) for at_s, chain in timed)


def refusal(kind: int) -> Callable[[int], bool]:
    """Most refuse nothing, some one key in four."""
    return lambda key: kind in (1, 2) and key % 4 == kind


def run_compiled(
    accesses: Accesses,
    sizes: list[tuple[int, bool]],
    kinds: list[int],
    prefetch: VirtualPrefetch,
    windows: int,
) -> Outcome:
    made: list[PlainPolicy] = []

    def make(name: str, _slots: int) -> EvictionPolicy:
        made.append(PlainPolicy(renews=True, refuses=refusal(kinds[int(name)])))
        return made[-1]

    hierarchy = [
        VirtualTier(f"tier {at}", capacity, str(at), keeps)
        for at, (capacity, keeps) in enumerate(sizes)
    ]
    outcome = run_hierarchy(
        accesses, hierarchy, windows=windows, detailed=True, prefetch=prefetch, make=make
    )
    assert [policy.take_fault() for policy in made] == [None] * len(sizes)
    for (capacity, _), policy in zip(sizes, made, strict=True):
        assert len(policy.ordered()) <= capacity
    return outcome


@pytest.mark.slow
@settings(max_examples=150)
@given(
    users=users,
    sizes=tiers,
    kinds=refusals,
    prefetch=prefetches,
    windows=st.integers(1, 4),
)
def test_guesses_are_those_of_the_agent(
    users: list[User],
    sizes: list[tuple[int, bool]],
    kinds: list[int],
    prefetch: VirtualPrefetch,
    windows: int,
) -> None:
    accesses = conversations(users)
    keys = accesses.keys.tolist()
    plain = [
        PlainTier(
            capacity=capacity,
            keeps_copies=keeps,
            refuses=lambda block, kind=kind: refusal(kind)(keys[block]),
        )
        for (capacity, keeps), kind in zip(sizes, kinds, strict=False)
    ]
    model = PlainTiers(plain)
    guesses = AgentGuesses(model, keys, prefetch)
    served = []
    ends = [0, *accesses.request_ends.tolist()]
    for (first, end), now in zip(pairwise(ends), accesses.arrivals_ns.tolist(), strict=True):
        chain = accesses.blocks[first:end].tolist()
        guesses.advance(now)
        guesses.hear(chain)
        served.append(model.serve(chain))
        guesses.after_request()
    outcome = run_compiled(accesses, sizes, kinds, prefetch, windows)
    assert outcome.served.tolist() == served
    for number, tier in enumerate(model.tiers):
        found = {name: outcome.of_tier(number, name) for name in TIER_COUNTS}
        assert found == {name: tier.counts[name] for name in TIER_COUNTS}
    assert {name: outcome.total(name) for name in TOTALS} == {
        name: model.totals[name] for name in TOTALS
    }
    assert outcome.total("prefetch_skipped") == guesses.skipped
    assert outcome.prefetch_open == guesses.open
    check_limits(outcome, accesses, sizes[0][0], prefetch)


def check_limits(
    outcome: Outcome, accesses: Accesses, hottest: int, prefetch: VirtualPrefetch
) -> None:
    assert 0 <= outcome.prefetch_open <= max(1, hottest // 8)
    if prefetch.bytes_per_s:
        seconds = float(accesses.arrivals_ns.max()) / 1e9 + 1
        moved = (outcome.total("prefetched") - 1) * prefetch.block_bytes
        assert moved <= prefetch.bytes_per_s * seconds


@pytest.mark.slow
@given(users=users, sizes=tiers)
def test_without_guesses_from_think_times_nothing_is_prefetched(
    users: list[User], sizes: list[tuple[int, bool]]
) -> None:
    accesses = conversations(users)
    outcomes = [
        run_compiled(accesses, sizes, [0, 0, 0], VirtualPrefetch(mode), 1)
        for mode in (PrefetchMode.NONE, PrefetchMode.MATCH)
    ]
    assert outcomes[0].counts.tolist() == outcomes[1].counts.tolist()
    assert outcomes[0].totals.tolist() == outcomes[1].totals.tolist()
    assert outcomes[0].total("prefetched") == 0


@pytest.mark.slow
@given(users=users, size=st.integers(1, 24), prefetch=prefetches)
def test_one_tier_has_nothing_to_prefetch_from(
    users: list[User], size: int, prefetch: VirtualPrefetch
) -> None:
    accesses = conversations(users)
    outcomes = [
        run_compiled(accesses, [(size, False)], [0], each, 1)
        for each in (VirtualPrefetch(), prefetch)
    ]
    assert outcomes[0].counts.tolist() == outcomes[1].counts.tolist()
    assert outcomes[0].totals.tolist() == outcomes[1].totals.tolist()
