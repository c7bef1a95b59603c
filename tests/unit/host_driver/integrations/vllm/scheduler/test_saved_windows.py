"""Windows are saved once, and only where a later prompt can resume."""

from dataclasses import replace

import pytest

from host_driver.integrations.vllm.protocol.groups import FULL, WINDOW, CacheGroup, CacheGroups
from host_driver.integrations.vllm.scheduler import side as scheduler
from tests.support.engines.vllm_requests import (
    AtOnce,
    FakeLink,
    FakeRequest,
    FakeStep,
    new_side,
    store_names,
)
from tests.unit.host_driver.integrations.vllm.scheduler.test_scheduler import ROOTS, loadable

GROUPS = CacheGroups((CacheGroup(FULL, 8), CacheGroup(WINDOW, 4, 23)), 4)


@pytest.fixture
def link(monkeypatch):
    monkeypatch.setattr(scheduler, "ThreadPoolExecutor", AtOnce)
    return FakeLink()


def serve(link, groups, prompt, answer=0, chunk=1000, local=0, **params):
    """Run a request as vLLM does, which frees the blocks before a window."""
    side = new_side(link, ROOTS, groups=groups, expected_tokens=lambda _: local)
    request = FakeRequest("a", prompt, num_prompt_tokens=prompt, kv_transfer_params=params)
    request.num_computed_tokens = local + loadable(side, request, local)

    def tables():
        freed = [group.needed(request.num_computed_tokens).start for group in groups.each]
        return tuple([0] * count + list(range(1, 200)) for count in freed)

    saves = []
    while request.num_computed_tokens < prompt + answer:
        tokens = min(chunk, request.num_tokens - request.num_computed_tokens)
        saves += side.plan_step(FakeStep({"a": tokens}, {"a": tables()})).saves
        request.num_computed_tokens += tokens
        request.num_tokens = max(request.num_tokens, request.num_computed_tokens + 1)
    side.finished(request, tables())
    names = [name for run in saves + side.plan_step(FakeStep()).saves for name in run.names]
    before = len(link.stored)
    store_names(link, ROOTS, names)
    assert len(link.stored) == before + len(ROOTS) * len(names), "a block was saved twice"


def hits(link, groups):
    side = new_side(link, ROOTS, groups=groups)
    return sorted({loadable(side, FakeRequest(str(n), n + 1)) for n in range(0, 400, 8)} - {0})


@pytest.mark.parametrize("chunk", [1, 7, 64, 1000])
@pytest.mark.parametrize(
    ("interval", "expected"),
    [
        (0, [184, 192, 200, 304]),
        (80, [80, 160, 168, 176, 184, 192, 200, 240, 304]),
        (None, range(8, 305, 8)),
    ],
)
def test_hits_end_near_the_prompts_end_at_the_answers_end_and_by_interval(
    link, chunk, interval, expected
):
    groups = replace(GROUPS, interval_tokens=interval)
    serve(link, groups, 203, 102, chunk)
    assert hits(link, groups) == list(expected)


def test_the_window_is_saved_where_a_prompt_parts_from_a_stored_one(link):
    store_names(link, ROOTS, GROUPS.names(FakeRequest("", 96).block_hashes, b"", 0, range(12)))
    serve(link, GROUPS, 203, chunk=50)
    assert hits(link, GROUPS) == [96, 184, 192, 200]


@pytest.mark.parametrize("local", [0, 96, 200])
def test_a_repeated_prompt_and_a_next_turn_add_only_their_new_blocks(link, local):
    serve(link, GROUPS, 203)
    serve(link, GROUPS, 203, local=local)
    serve(link, GROUPS, 219, local=local)
    assert hits(link, GROUPS) == [184, 192, 200, 208, 216]


def test_the_window_is_saved_at_a_requests_limit(link):
    serve(link, GROUPS, 203, max_offload_tokens=100)
    assert hits(link, GROUPS) == [96]


def test_a_model_without_full_attention_saves_all_windows(link):
    groups = CacheGroups(GROUPS.each[1:], 4)
    serve(link, groups, 203)
    assert hits(link, groups) == list(range(8, 201, 8))


def test_a_next_turn_restores_a_session_that_only_the_engine_has(link):
    serve(link, GROUPS, 219, local=200)
    assert hits(link, GROUPS) == [200, 208, 216]


@pytest.mark.parametrize("hashes_ahead", [0, 1, 4])
def test_a_prompt_hits_although_its_last_tokens_change(link, hashes_ahead):
    groups = replace(GROUPS, hashes_ahead=hashes_ahead)
    for prompt in range(200, 208):
        link.stored.clear()
        serve(link, groups, prompt)
        side = new_side(link, ROOTS, groups=groups)
        assert loadable(side, FakeRequest("a", prompt - 15)) > 150


def test_a_handover_with_a_load_limit_waits_for_no_window(link):
    serve(link, GROUPS, 203)
    params = {"kvlane_saved_tokens": 200, "max_load_tokens": 100}
    request = FakeRequest("a", 203, kv_transfer_params=params)
    side = new_side(link, ROOTS, groups=GROUPS, handover_s=60)
    assert side.loadable_tokens(request, 0) == 0
