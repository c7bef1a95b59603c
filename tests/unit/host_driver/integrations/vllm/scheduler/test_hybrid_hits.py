"""Hits, loads and saves of a cache with full attention, a window and a state."""

from __future__ import annotations

import random
from functools import partial

import pytest

from host_driver.integrations.vllm.protocol.groups import (
    FULL,
    STATE,
    WINDOW,
    CacheGroup,
    CacheGroups,
)
from host_driver.integrations.vllm.scheduler.lookup import StoredParts, StoredPrompts
from tests.support.engines.vllm_requests import (
    FakeLink,
    FakeRequest,
    FakeStep,
    new_side,
    store_names,
)
from tests.unit.host_driver.integrations.vllm.scheduler.test_scheduler import ROOTS, loadable

GROUPS = CacheGroups((CacheGroup(STATE, 8, 1), CacheGroup(FULL, 8), CacheGroup(WINDOW, 4, 9)), 4)
TABLES = ([0, 0, 13, 14], [21, 22, 23, 24], [0, 0, 0, 34, 35, 36, 37])


def stored_link(request):
    link = FakeLink()
    for group in range(3):
        store_names(link, ROOTS, GROUPS.names(request.block_hashes, b"", group, range(99)))
    return link


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(200))
def test_the_hit_is_the_longest_whose_tokens_are_all_stored(seed):
    rng, link = random.Random(seed), FakeLink()
    kinds = {FULL: 0, STATE: 1, WINDOW: rng.randrange(1, 20)}
    each = [CacheGroup(k, rng.choice([4, 8, 12]), kinds[k]) for k in rng.choices([*kinds], k=3)]
    groups = CacheGroups(tuple(each), 4)
    names = partial(groups.names, FakeRequest("a", 96).block_hashes, b"")
    ends = [{n * group.block_tokens for n in range(1, 25) if rng.random() < 0.93} for group in each]
    for at, group in enumerate(each):
        for end in ends[at]:
            store_names(link, ROOTS, names(at, range(96)[end // group.block_tokens - 1 :][:1]))

    def is_hit(tokens):
        return all(
            tokens % group.block_tokens == 0
            and all(
                token - token % group.block_tokens + group.block_tokens in stored
                for token in range(tokens)[-group.reach_tokens :]
            )
            for group, stored in zip(each, ends, strict=True)
        )

    prompts = StoredPrompts([StoredParts([(link, ROOTS)])] * 3, groups)
    assert prompts.longest_hit(names, 0, 96).tokens == max(filter(is_hit, range(97)))
    for group, stored in zip(each, ends, strict=True):
        stored.update(range(49 * (group.kind == FULL)))
    found = prompts.longest_hit(names, 48, 96).tokens
    assert max(found, 48) == max([48, *filter(is_hit, range(97))])


@pytest.mark.parametrize(
    ("local", "loaded"), [(0, [[13], [21, 22, 23], [34, 35, 36]]), (16, [[13], [23], [35, 36]])]
)
def test_a_load_has_all_attention_the_tail_of_the_window_and_one_state(local, loaded):
    request = FakeRequest("a", 25)
    side = new_side(stored_link(request), ROOTS, groups=GROUPS)
    side.allocated(request, TABLES, loadable(side, request, local))
    assert [run.block_ids for run in side.plan_step(FakeStep()).loads] == loaded
    assert side.plan_step(FakeStep(states={"a": [(0, 13, 24)]})).saves == []
    side.close()


def test_vllm_is_asked_to_keep_the_state_where_stored_attention_ends():
    request, link = FakeRequest("a", 25), FakeLink()
    store_names(link, ROOTS, GROUPS.names(request.block_hashes, b"", 1, range(2)))
    side = new_side(link, ROOTS, groups=GROUPS)
    assert (loadable(side, request), request.shared_prefix_boundary) == (0, 16)
    side.close()


def test_a_failed_load_is_computed_and_saved_from_the_start():
    request, announced = FakeRequest("a", 25, num_prompt_tokens=25), []
    side = new_side(
        stored_link(request),
        ROOTS,
        groups=GROUPS,
        announce=lambda *told: announced.append(told[2:]),
    )
    side.allocated(request, TABLES, loadable(side, request))
    side.worker_reported((), {"a"}, failed={"a"})
    assert (loadable(side, request), side.gain.loaded_tokens) == (0, 0)
    offers = {"a": [(0, 15, 20), (0, 16, 24)]}
    saves = side.plan_step(FakeStep({"a": 24}, {"a": TABLES}, states=offers)).saves
    assert {run.group: run.block_ids for run in saves} == {
        0: [16],
        1: [21, 22, 23],
        2: [34, 35, 36],
    }
    announced.clear()
    side.saves_ended([saves[0].ticket] * 2)
    side.forget_all()
    side.saves_ended([saves[1].ticket] * 2)
    assert announced == [(1, range(3))]
    side.close()


def test_window_blocks_that_no_hit_needs_are_not_saved():
    groups = CacheGroups((CacheGroup(FULL, 16), CacheGroup(WINDOW, 4, 5)), 4, interval_tokens=None)
    side, request = new_side(FakeLink(), ROOTS, groups=groups), FakeRequest("a", 33)
    loadable(side, request)
    saves = side.plan_step(FakeStep({"a": 33}, {"a": ([1, 2, 3], list(range(11, 20)))})).saves
    assert [run.block_ids for run in saves] == [[1, 2], [13, 14], [17, 18]]


@pytest.mark.parametrize(
    ("local", "failed", "saved"), [(0, (), 24), (8, (), 16), (0, {"a"}, 0), (8, {"a"}, 0)]
)
def test_the_workers_share_a_loads_tokens_once_it_has_ended(local, failed, saved):
    request = FakeRequest("a", 25)
    side = new_side(stored_link(request), ROOTS, groups=GROUPS)
    side.allocated(request, TABLES, loadable(side, request, local))
    parts = [side.plan_step(FakeStep()).saved_tokens]
    side.worker_reported((), {"a"}, failed)
    parts += [side.plan_step(FakeStep()).saved_tokens for _ in range(2)]
    assert parts == [0, saved / len(ROOTS), 0]
    side.close()
