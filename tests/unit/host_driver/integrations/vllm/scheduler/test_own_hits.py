"""Lookups and saves of a request whose first blocks are in the engine's own cache."""

import threading
from contextlib import closing

import pytest

from host_driver.integrations.vllm.scheduler import side as scheduler
from tests.support.engines.vllm_requests import AtOnce, FakeLink, FakeRequest, new_side, store_names
from tests.unit.host_driver.integrations.vllm.scheduler.test_scheduler import (
    ROOTS,
    loadable,
    run_prefill,
)


@pytest.fixture
def link(monkeypatch):
    monkeypatch.setattr(scheduler, "ThreadPoolExecutor", AtOnce)
    return FakeLink()


@pytest.mark.parametrize("expected", [0, 4, 8, 12, 24])
def test_a_hit_needs_no_block_that_the_engine_has_and_the_missing_ones_are_saved(link, expected):
    request = FakeRequest("a", 25)
    store_names(link, ROOTS, [request.block_hashes[n] for n in (0, 2, 3)])
    side = new_side(link, ROOTS, expected_tokens=lambda _: expected)
    assert loadable(side, request, local_tokens=8) == 8
    request.num_computed_tokens = 16
    assert run_prefill(side, request, [1, 2, 3, 4, 5, 6, 7]) == [2, 5, 6]


@pytest.mark.parametrize("fault", ["down", "lost during the call"])
def test_a_silent_agent_is_not_sent_the_blocks_of_the_engines_own_hit(link, fault):
    request = FakeRequest("a", 25)
    side = new_side(link, ROOTS, expected_tokens=lambda _: 16)
    link.is_up = fault != "down"
    link.call = lambda _, otherwise: otherwise
    assert loadable(side, request, local_tokens=16) == 0
    request.num_computed_tokens = 16
    assert run_prefill(side, request, [1, 2, 3, 4, 5, 6, 7]) == [5, 6]


def test_the_blocks_before_a_lookup_are_used_after_it(link):
    side = new_side(link, ROOTS, expected_tokens=lambda _: 8)
    loadable(side, FakeRequest("a", 25), local_tokens=8)
    assert (link.asked, link.hinted) == ([4, 2], [6])


def test_a_long_miss_is_asked_for_in_one_piece_and_then_ordered_whole(link):
    loadable(new_side(link, ROOTS), FakeRequest("a", 10_001))
    assert (link.asked, link.hinted) == ([1024], [2500])


def test_a_shrinking_local_hit_promises_no_missing_block_and_ends_its_lookups(link):
    request = FakeRequest("a", 41)
    store_names(link, ROOTS, request.block_hashes[7:])
    side = new_side(link, ROOTS, expected_tokens=lambda _: 32)
    assert [loadable(side, request, local) for local in (32, 28, 24, 20)] == [8, 12, 0, 0]
    link.asked.clear()
    assert (loadable(side, request, 16), link.asked) == (0, [])


@pytest.mark.parametrize("expected", [0, 24])
def test_a_prompt_that_the_engine_has_whole_waits_for_no_agent(expected):
    link = FakeLink()
    answered = threading.Event()
    link.match_each = lambda _: answered.wait(60) and [0]
    with closing(new_side(link, ROOTS, expected_tokens=lambda _: expected)) as side:
        tokens = side.loadable_tokens(FakeRequest("a", 25), 24)
        answered.set()
    assert tokens == 0
