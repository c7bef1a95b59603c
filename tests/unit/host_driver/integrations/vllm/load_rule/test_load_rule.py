"""The load rule against always loading and no cache, in an engine with virtual time."""

from __future__ import annotations

from random import Random
from statistics import mean, quantiles

import pytest

from host_driver.integrations.vllm.load_rule.link_rate import LinkRate
from tests.support.engines.virtual_engine import (
    LLAMA_8B,
    LLAMA_70B,
    SMALL_ON_A_CPU,
    Request,
    VirtualEngine,
    poisson,
)

PREFIX = 8192
BURSTS = [[PREFIX], [65536], [PREFIX] * 12, [PREFIX, -PREFIX] * 6]
LENGTHS = [512, 2048, 8192, 8192, 20_000]
LINKS = [1.3, 3.1, 12]
PACES = [pytest.param(LLAMA_8B, id="8B"), pytest.param(LLAMA_70B, id="70B")]
WHOLE_OR_PARTS = [pytest.param(0, id="hybrid"), pytest.param(16, id="plain")]


def ratios(pace, gb_per_s, bursts, **shape):
    """Each burst's mean time to the first token, divided by that of the better fixed policy."""
    engines = [VirtualEngine(pace, gb_per_s, each, **shape) for each in ("rule", "load", "none")]
    ruled, *fixed = ([each.burst(burst) for burst in bursts] for each in map(warm, engines))
    return [seconds / min(others) for seconds, *others in zip(ruled, *fixed, strict=True)]


def warm(engine):
    return engine.warm_up()


def loaded(engine, count, tokens=PREFIX, new=64):
    """Serve hits one by one, and return the tokens that each has loaded."""
    return [engine.serve([Request(0, tokens, tokens + new)])[0].loaded for _ in range(count)]


def test_twelve_hits_use_both_link_and_device():
    assert ratios(LLAMA_8B, 3.1, [[PREFIX] * 12])[0] < 0.8


@pytest.mark.slow
@pytest.mark.parametrize("pace", PACES)
@pytest.mark.parametrize("gb_per_s", LINKS)
@pytest.mark.parametrize(
    "shape",
    [{}, {"overlap": 1}, {"step_tokens": 2048}, {"part_tokens": 0}, {"polls": True}],
    ids=str,
)
def test_no_burst_is_slower_than_the_better_fixed_policy(pace, gb_per_s, shape):
    assert max(ratios(pace, gb_per_s, BURSTS, **shape)) < 1.05


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_random_mixes_of_lengths_are_no_slower_either(seed):
    rng = Random(seed)
    bursts = [
        [16 * int(2 ** rng.uniform(3, 11.5)) * rng.choice([1, 1, -1]) for _ in range(count)]
        for count in (1, 2, 3, 6, 12, 30)
    ]
    assert max(ratios(rng.choice([LLAMA_8B, LLAMA_70B]), LINKS[seed % 3], bursts)) < 1.05


@pytest.mark.slow
@pytest.mark.parametrize("shares_link", [False, True])
@pytest.mark.parametrize(
    ("gb_per_s", "per_s", "most"), [(1.3, 1, 1.05), (1.3, 3.5, 0.5), (3.1, 4.5, 0.7), (12, 7, 1.05)]
)
def test_under_load_even_a_slow_link_adds_throughput(gb_per_s, per_s, most, shares_link):
    def waits(policy):
        engine = VirtualEngine(LLAMA_8B, gb_per_s, policy, shares_link=shares_link).warm_up()
        firsts = [each.first_s for each in engine.serve(poisson(Random(1), 150, per_s, LENGTHS))]
        return mean(firsts), quantiles(firsts, n=10)[-1]

    for ruled, *fixed in zip(*map(waits, ("rule", "load", "none")), strict=True):
        assert ruled < most * min(fixed)


def test_a_long_hit_is_loaded_only_while_computing_it_would_hold_up_others():
    engine = VirtualEngine(LLAMA_8B, 1.3).warm_up()
    assert loaded(engine, 3, tokens=65536)[-1] < 1024
    misses = poisson(Random(1), 30, 2, [PREFIX], hit_share=0)
    hit = Request(misses[-1].arrived_s + 2, 65536, 65600)
    engine.serve([*misses, hit])
    assert hit.loaded >= 49152
    engine.now_s += 300
    assert loaded(engine, 1, tokens=65536)[0] < 1024


@pytest.mark.slow
@pytest.mark.parametrize("gb_per_s", LINKS)
def test_rare_long_hits_in_steady_traffic_are_no_slower_than_a_fixed_policy(gb_per_s):
    def mean_wait_s(policy):
        requests = poisson(Random(1), 500, 1, [2048] * 8 + [PREFIX] * 8 + [98304])
        engine = VirtualEngine(LLAMA_8B, gb_per_s, policy).warm_up()
        return mean(each.first_s for each in engine.serve(requests))

    assert mean_wait_s("rule") < 1.05 * min(map(mean_wait_s, ("load", "none")))


@pytest.mark.slow
@pytest.mark.parametrize("part_tokens", WHOLE_OR_PARTS)
@pytest.mark.parametrize(("slow_gb_per_s", "polls"), [(0.2, False), (1.3, True)])
def test_the_rule_follows_a_link_that_slows_and_recovers(part_tokens, slow_gb_per_s, polls):
    engine = VirtualEngine(LLAMA_8B, 12, part_tokens=part_tokens, polls=polls).warm_up()
    assert loaded(engine, 2) == [PREFIX] * 2
    engine.gb_per_s = slow_gb_per_s
    loaded(engine, 1)
    assert mean(engine.burst([PREFIX]) for _ in range(300)) < 1.1 * 0.275
    engine.gb_per_s = 12
    engine.now_s += 2 if part_tokens else 60
    assert min(loaded(engine, 5)[2:]) > 0.9 * PREFIX


@pytest.mark.parametrize("stall_s", [0.5, 5, 50])
def test_a_stall_is_forgotten_after_a_second_of_loading(stall_s):
    link = LinkRate()
    link.count(0, stall_s)
    for _ in range(50):
        link.count(20, 0.02)
    assert link.seconds(1000) == pytest.approx(1, rel=0.05)


def test_short_loads_do_not_make_a_fast_link_look_slow():
    engine = VirtualEngine(LLAMA_8B, 12).warm_up()
    loaded(engine, 300, tokens=64, new=1)
    assert loaded(engine, 1, tokens=65536) == [65536]


def test_short_prompts_do_not_displace_the_cost_of_long_ones():
    engine = VirtualEngine(LLAMA_8B, 3.1).warm_up()
    for prefix in [49152] + [4096] * 12:
        engine.burst([-prefix])
    assert loaded(engine, 1, tokens=65536) + loaded(engine, 1) == [65536, 0]


@pytest.mark.slow
@pytest.mark.parametrize("part_tokens", WHOLE_OR_PARTS)
@pytest.mark.parametrize("new", [1, 64])
def test_an_engine_that_gets_only_hits_learns_to_compute(part_tokens, new):
    engine = VirtualEngine(LLAMA_8B, 1.3, part_tokens=part_tokens)
    count = 8 if part_tokens or new > 1 else 300
    assert min(loaded(engine, count, new=new)[-2:]) == 0


@pytest.mark.slow
@pytest.mark.parametrize(("gb_per_s", "most"), [(1.3, 0.6), (3.1, 0.9), (12, 1.05)])
def test_a_burst_after_the_start_is_no_slower_than_loading(gb_per_s, most):
    ruled, fixed = (VirtualEngine(LLAMA_8B, gb_per_s, each) for each in ("rule", "load"))
    assert ruled.burst([PREFIX] * 12) < most * fixed.burst([PREFIX] * 12)


def test_loads_too_short_to_show_the_rate_do_not_wait_for_each_other():
    ruled, fixed = (VirtualEngine(SMALL_ON_A_CPU, 12, each).warm_up() for each in ("rule", "load"))
    assert ruled.burst([256] * 8, new=1) == pytest.approx(fixed.burst([256] * 8, new=1))


def test_one_load_shows_the_link_before_the_others_are_decided():
    engine = VirtualEngine(LLAMA_8B, 0.5)
    engine.burst([-2048])
    requests = engine.serve([Request(0, PREFIX, PREFIX + 64) for _ in range(4)])
    assert [each.loaded for each in requests] == [PREFIX, 0, 0, 0]


@pytest.mark.slow
def test_a_first_step_that_compiles_kernels_is_forgotten():
    engine = VirtualEngine(LLAMA_8B, 1.3)
    engine.delay_s = 20
    engine.burst([-1024])
    assert min(loaded(engine, 12)[-2:]) == 0


@pytest.mark.parametrize("is_warm", [False, True])
def test_a_model_on_a_processor_loads_every_hit(is_warm):
    engine = VirtualEngine(SMALL_ON_A_CPU, 1.3, overlap=1, step_tokens=2048)
    if is_warm:
        engine.warm_up()
    requests = engine.serve(poisson(Random(1), 60, 0.5, [32, 256, 2048, 4096]))
    assert all(each.loaded == each.hit for each in requests)


@pytest.mark.slow
def test_no_hit_is_computed_whose_step_would_hold_up_the_loaded_ones():
    engine = VirtualEngine(LLAMA_8B._replace(token_s=250e-6, pair_s=0), 3.1).warm_up()
    requests = engine.serve([Request(0, PREFIX, PREFIX + 1) for _ in range(8)])
    assert min(each.first_s for each in requests) < 0.3 * max(each.first_s for each in requests)
