"""A request's lacked blocks count once for each admission, and include all that it loads."""

import pytest

from host_driver.integrations.vllm.protocol.groups import (
    FULL,
    STATE,
    WINDOW,
    CacheGroup,
    CacheGroups,
)
from tests.support.engines.vllm_requests import (
    PLAIN,
    FakeLink,
    FakeRequest,
    FakeStep,
    new_side,
    store_names,
)

ROOTS = [bytes(32)]
HYBRID = CacheGroups((CacheGroup(STATE, 8, 1), CacheGroup(FULL, 8), CacheGroup(WINDOW, 4, 8)), 4)
TABLE = list(range(1, 30))


def queried(groups, stored_tokens, local_tokens, **fields):
    """Return a side, a request of 65 tokens that has waited for some steps, and its hit."""
    request, link = FakeRequest("a", 65, **fields), FakeLink()
    for at, group in enumerate(groups.each):
        stored = range(stored_tokens // group.block_tokens)
        store_names(link, ROOTS, groups.names(request.block_hashes, b"", at, stored))
    side = new_side(link, ROOTS, groups=groups)
    for local in 0, local_tokens:
        while (tokens := side.loadable_tokens(request, local)) is None:
            pass
        assert not side.plan_step(FakeStep()).lacks
    return side, request, tokens


def run(side, groups):
    return side.plan_step(FakeStep({"a": 1}, {"a": (TABLE,) * len(groups.each)}))


@pytest.mark.parametrize(
    ("groups", "local_tokens", "loaded_tokens", "lacked"),
    [
        (PLAIN, 0, 32, [16]),
        (PLAIN, 16, 16, [12]),
        (PLAIN, 16, 8, [12]),
        (HYBRID, 0, 32, [1, 8, 4]),
        (HYBRID, 24, 8, [1, 5, 4]),
    ],
)
def test_a_loading_request_counts_once(groups, local_tokens, loaded_tokens, lacked):
    side, request, tokens = queried(groups, 32, local_tokens)
    assert tokens == 32 - local_tokens
    side.allocated(request, (TABLE,) * len(groups.each), loaded_tokens)
    plan = side.plan_step(FakeStep())
    assert [len(each.names) for each in plan.lacks] == lacked
    assert all(set(each.names) <= set(plan.lacks[each.group].names) for each in plan.loads)
    side.worker_reported((), {"a"})
    assert not run(side, groups).lacks
    figures, size = side.figures.take(), groups.hit_tokens
    assert figures["asked_blocks"] == (64 - local_tokens) // size
    assert figures["found_blocks"] == tokens // size


@pytest.mark.parametrize(
    ("groups", "local_tokens", "lacked"),
    [(PLAIN, 16, [12]), (PLAIN, 64, []), (HYBRID, 0, [1, 8, 2])],
)
def test_a_computing_request_counts_in_its_first_step(groups, local_tokens, lacked):
    side, _, _ = queried(groups, 0, local_tokens)
    assert [len(each.names) for each in run(side, groups).lacks] == lacked
    assert not run(side, groups).lacks


def test_a_preempted_request_counts_again():
    side, request, _ = queried(PLAIN, 0, 0)
    run(side, PLAIN)
    side.plan_step(FakeStep(preempted_req_ids={"a"}))
    while side.loadable_tokens(request, 8) is None:
        pass
    assert [len(each.names) for each in run(side, PLAIN).lacks] == [14]


def test_a_request_that_may_not_load_does_not_count():
    side, _, _ = queried(PLAIN, 32, 0, kv_transfer_params={"max_load_tokens": 0})
    assert not run(side, PLAIN).lacks
