"""Hits that end within a block of a cache with full attention and states."""

from __future__ import annotations

from contextlib import closing

import pytest

from host_driver.integrations.vllm.protocol.groups import FULL, STATE, CacheGroup, CacheGroups
from kvlane.keys import adopted_key
from tests.support.engines.vllm_requests import (
    FakeLink,
    FakePool,
    FakeRequest,
    FakeStep,
    new_side,
    store_names,
)
from tests.unit.host_driver.integrations.vllm.scheduler.test_scheduler import ROOTS, loadable

STATES = CacheGroup(STATE, 16, 1)
GROUPS = CacheGroups((STATES, STATES, CacheGroup(FULL, 16)), 4, has_partial_hits=True)
TABLES = ([0, 0, 13], [0, 0, 23], [31, 32, 33])
OFFERS = [(0, 14, 40), (1, 24, 40)]


def saves_of_a_prompt(*, at_its_end=False, **params):
    """Compute 40 tokens of a prompt, and return the saves, which must hold their blocks."""
    request, pool = (
        FakeRequest("a", 41, num_prompt_tokens=41, kv_transfer_params=params),
        FakePool(),
    )
    with closing(new_side(FakeLink(), ROOTS, groups=GROUPS, pool=pool)) as side:
        assert loadable(side, request) == 0
        offers = {} if at_its_end else {"a": OFFERS}
        saves = side.plan_step(FakeStep({"a": 40}, {"a": TABLES}, states=offers)).saves
        request.num_computed_tokens = 40
        if at_its_end:
            side.save_states("a", OFFERS, lambda: TABLES)
        side.finished(request, TABLES)
        saves += side.plan_step(FakeStep()).saves
    assert pool.held == sorted(each for run in saves for each in run.block_ids)
    return saves


def link_with(saves):
    link = FakeLink()
    store_names(link, ROOTS, [name for run in saves for name in run.names])
    return link


@pytest.mark.parametrize("at_its_end", [False, True])
@pytest.mark.parametrize("tokens", [41, 47, 200])
@pytest.mark.parametrize(("local", "attention"), [(0, [31, 32, 33]), (32, [33])])
def test_a_later_prompt_loads_the_unfinished_blocks(at_its_end, tokens, local, attention):
    saves, request = saves_of_a_prompt(at_its_end=at_its_end), FakeRequest("b", tokens)
    assert [run.block_ids for run in saves] == [[31, 32], [14], [33], [24]]
    with closing(new_side(link_with(saves), ROOTS, groups=GROUPS)) as side:
        assert loadable(side, request, local) == 40 - local
        side.allocated(request, TABLES, 40 - local)
        loads = side.plan_step(FakeStep()).loads
        assert [run.block_ids for run in loads] == [[13], [23], attention]
        assert [run.names[-1:] for run in loads] == [saves[at].names for at in (1, 3, 2)]
        assert side.plan_step(FakeStep(states={"b": OFFERS})).saves == []


@pytest.mark.parametrize("lost", range(4))
def test_a_block_that_one_rank_lacks_prevents_the_hit(lost):
    saves = saves_of_a_prompt()
    link = link_with(saves)
    del link.stored[adopted_key(ROOTS[-1], saves[lost].names[-1])]
    with closing(new_side(link, ROOTS, groups=GROUPS)) as side:
        assert loadable(side, FakeRequest("b", 47)) == 0


def test_the_last_token_and_the_limits_of_a_request_hold_within_a_block():
    assert [run.block_ids for run in saves_of_a_prompt(max_offload_tokens=39)] == [[31, 32]]
    with closing(new_side(link_with(saves_of_a_prompt()), ROOTS, groups=GROUPS)) as side:
        assert loadable(side, FakeRequest("b", 40)) == 0
        assert loadable(side, FakeRequest("c", 47, kv_transfer_params={"max_load_tokens": 39})) == 0
