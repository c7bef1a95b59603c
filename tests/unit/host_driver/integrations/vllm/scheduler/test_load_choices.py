"""The scheduler side's use of the load rule: parts, handovers, shared prefixes and aborts."""

from __future__ import annotations

import pytest

from host_driver.integrations.vllm.load_rule.rule import EngineShape
from host_driver.integrations.vllm.scheduler.request_params import SAVED_TOKENS
from tests.support.engines.vllm_requests import (
    BLOCK_TOKENS,
    PLAIN,
    FakeLink,
    FakeRequest,
    FakeStep,
    new_side,
    store_names,
)
from tests.unit.host_driver.integrations.vllm.scheduler.test_hybrid_hits import GROUPS
from tests.unit.host_driver.integrations.vllm.scheduler.test_scheduler import ROOTS, loadable

HIT = 400
BLOCKS = list(range(1, 102))


@pytest.fixture
def measured():
    """Makes a side that computes a hit in about 0.4 s, and has seen a load of one take a time."""
    sides = []

    def make(load_s, *requests, groups=PLAIN, block_bytes=(1000,), loads_in_step=False):
        link, clock = FakeLink(), [0.0]
        for request in requests:
            for group in range(len(groups.each)):
                store_names(link, ROOTS, groups.names(request.block_hashes, b"", group, range(100)))
        side = new_side(
            link,
            ROOTS,
            groups=groups,
            block_bytes=block_bytes,
            shape=EngineShape(512, 1, BLOCK_TOKENS * groups.is_plain, loads_in_step),
            shares_loads=True,
            expected_tokens=lambda _: 0,
        )
        sides.append(side)
        side.gain.clock_s = lambda: clock[0]
        side.add(first := FakeRequest("first", HIT, text="first"))
        side.gain.begin_step({"first": HIT})
        clock[0] += 0.4
        side.gain.end_step()
        side.finished(first, ())
        side.gain.count_loads(100 * 1000, load_s)
        for request in requests:
            side.add(request)
        return side, clock

    yield make
    for side in sides:
        side.close()


@pytest.mark.parametrize("loads_in_step", [False, True])
@pytest.mark.parametrize(
    ("load_s", "block_bytes", "tokens"), [(0.3, (1000,), HIT), (0.5, (1000,), 0), (9, (), HIT)]
)
def test_a_slow_load_is_declined_unless_the_rule_is_off(
    measured, load_s, block_bytes, tokens, loads_in_step
):
    request = FakeRequest("a", HIT + 1)
    side, _ = measured(load_s, request, block_bytes=block_bytes, loads_in_step=loads_in_step)
    assert loadable(side, request) == tokens


def test_a_computed_hit_is_counted_once_and_not_saved_again(measured):
    side, _ = measured(0.5, request := FakeRequest("a", HIT + 1))
    assert loadable(side, request) == loadable(side, request) == 0
    for _ in range(2):
        assert not side.plan_step(FakeStep({"a": 200}, {"a": BLOCKS})).saves
        request.num_computed_tokens += 200
    figures = side.figures.take()
    assert (figures["declined_hits"], figures["declined_tokens"]) == (1, HIT)


def test_a_handover_is_loaded_over_any_link(measured):
    request = FakeRequest("a", HIT + 1, kv_transfer_params={SAVED_TOKENS: HIT})
    side, _ = measured(9, request)
    assert loadable(side, request) == HIT


def test_a_probe_loads_a_hits_beginning_and_the_rest_is_not_saved_again(measured):
    side, clock = measured(0.5, request := FakeRequest("a", HIT + 1))
    clock[0] += 60
    assert loadable(side, request) == 2 * BLOCK_TOKENS
    side.allocated(request, (BLOCKS,), 2 * BLOCK_TOKENS)
    assert [run.block_ids for run in side.plan_step(FakeStep()).loads] == [[1, 2]]
    side.worker_reported((), {"a"})
    request.num_computed_tokens = 2 * BLOCK_TOKENS
    assert not side.plan_step(FakeStep({"a": HIT - 7}, {"a": BLOCKS})).saves
    assert side.figures.take()["declined_tokens"] == HIT - 2 * BLOCK_TOKENS


@pytest.mark.parametrize(("idle_s", "tokens"), [(0, 0), (60, HIT)])
def test_a_hit_with_windows_and_states_is_never_cut(measured, idle_s, tokens):
    request = FakeRequest("a", HIT + 1)
    side, clock = measured(2, request, groups=GROUPS, block_bytes=(1000, 1000, 1000))
    clock[0] += idle_s
    assert loadable(side, request) == tokens


@pytest.mark.parametrize(("texts", "is_loaded"), [("abcdefgh", True), ("aaaaaaaa", False)])
def test_a_slow_load_helps_only_if_the_others_have_prompts_to_compute(measured, texts, is_loaded):
    requests = [FakeRequest(str(at), HIT + 1, text=text) for at, text in enumerate(texts)]
    side, _ = measured(1.0, *requests)
    assert loadable(side, requests[0]) == HIT * is_loaded


def test_the_workers_hear_of_a_request_that_leaves_while_it_loads(measured):
    requests = [FakeRequest(name, HIT + 1, text=name) for name in "ab"]
    side, _ = measured(0.03, *requests)
    for request in requests:
        side.allocated(request, (BLOCKS,), loadable(side, request))
    side.plan_step(FakeStep())
    side.worker_reported((), {"a"})
    for request in requests:
        side.finished(request, (BLOCKS,))
    assert side.plan_step(FakeStep()).aborted == ["b"]


def test_the_gain_is_the_time_to_compute_less_the_time_to_load(measured):
    side, _ = measured(2)
    side.gain.loaded_tokens = 5000
    assert list(side.gain.gauges().values()) == pytest.approx([50_000, 1000, 3])


@pytest.mark.parametrize("tokens", [1, 16, 105, 255])
def test_an_engine_without_a_long_prefill_has_a_low_estimate_of_its_gain(tokens):
    side, clock = new_side(FakeLink(), ROOTS), [0.0]
    side.gain.clock_s = lambda: clock[0]
    side.add(FakeRequest("a", HIT))
    side.gain.loaded_tokens = 1024
    assert side.gain.gauges() == {}
    for step_tokens in tokens, *[1] * 9:
        side.gain.begin_step({"a": step_tokens})
        clock[0] += step_tokens / 1000
        side.gain.end_step()
    assert side.gain.gauges() == {"saved_seconds": pytest.approx(1024 / 256 * tokens / 1000)}
    assert side.gain.gauges()["saved_seconds"] < 1024 / 1000
    side.close()
