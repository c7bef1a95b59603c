"""The verdicts on AI agents follow from the figures of the sides."""

import pytest

from kvlane_tools.bench.gains.claims import Gains, GainsInputs
from kvlane_tools.bench.gains.session_claims import session_claims
from kvlane_tools.bench.gains.session_figures import (
    IDEAL,
    LMCACHE,
    MOONCAKE,
    NO_TIER,
    ON_PCIE,
    ON_UDP,
    RoundFigures,
    SessionFigures,
)

SECONDS = {NO_TIER: 400, IDEAL: 100, ON_PCIE: 104, ON_UDP: 114, LMCACHE: 120, MOONCAKE: 105}


def one_round(seconds):
    counts = {"tokens": 1000, "computed_tokens": 100}
    return RoundFigures([seconds], {"engine": seconds}, answers=[[1], [2]], **counts)


def figures_of(changed=None):
    workload = {"session_count": 4, "trace": "t", "scale": 1, "requests": 2}
    workload |= {"context_blocks": 9, "own_blocks": 5, "distinct_blocks": 12}
    seconds = SECONDS | (changed or {})
    return SessionFigures(workload, {side: [one_round(s)] for side, s in seconds.items()})


def verdicts(figures):
    return [claim.holds or claim.how for claim in session_claims(figures)]


@pytest.mark.parametrize(
    ("changed", "holds"),
    [
        ({}, ["yes", "yes", "yes"]),
        ({ON_PCIE: 106}, ["yes", "in part", "in part"]),
        ({ON_PCIE: 108}, ["no", "in part", "in part"]),
        ({ON_PCIE: 125, ON_UDP: 116, NO_TIER: 601}, ["yes", "no", "no"]),
        ({ON_PCIE: 125, ON_UDP: 116, NO_TIER: 599}, ["no", "no", "no"]),
    ],
)
def test_the_ratios_decide_the_claims(changed, holds):
    assert verdicts(figures_of(changed)) == [*holds, "yes"]


@pytest.mark.parametrize(("computed", "holds"), [(90, "yes"), (100, "in part"), (101, "no")])
def test_the_computed_tokens_are_compared_with_each_peer(computed, holds):
    figures = figures_of()
    figures.rounds[MOONCAKE][0].computed_tokens = 90
    figures.rounds[ON_PCIE][0].computed_tokens = computed
    claim = session_claims(figures)[-1]
    assert claim.holds == holds
    assert f"{computed / 100:.3f} times LMCache's" in claim.found


def test_the_stores_processor_time_counts():
    figures = figures_of()
    figures.rounds[ON_PCIE][0].processor_s |= {"engine: core": 1, "agent": 5}
    assert figures.processor_ratio(ON_PCIE, IDEAL) == pytest.approx(1.1)
    assert [*figures.table()][2] == [ON_PCIE, "10", "105.0", "5.00", "100", "0", "2 of 2"]


def test_a_ratio_is_the_median_of_rounds_or_that_of_medians_if_a_side_has_fewer():
    figures = figures_of()
    figures.rounds[IDEAL] = [*map(one_round, (100, 200, 50))]
    figures.rounds[ON_PCIE] = [*map(one_round, (160, 220, 55))]
    assert figures.processor_ratio(ON_PCIE, IDEAL) == pytest.approx(1.1)
    assert figures.speed_ratio(ON_PCIE, NO_TIER) == pytest.approx(2.5)


@pytest.mark.parametrize(("side", "holds"), [(ON_PCIE, "no no no no"), (ON_UDP, "yes no yes yes")])
def test_a_differing_answer_fails_the_claims_about_its_side(side, holds):
    figures = figures_of()
    figures.rounds[side][0].answers[1] = [3]
    assert verdicts(figures) == holds.split()


def test_sessions_that_fit_the_own_cache_decide_nothing():
    figures = figures_of()
    figures.workload["own_blocks"] = 9
    assert verdicts(figures) == ["undecided"] * 4


@pytest.mark.parametrize(
    ("side", "holds"),
    [
        (NO_TIER, ["not run", "yes", "yes", "yes"]),
        (IDEAL, ["not run", "not run", "yes", "yes"]),
        (ON_PCIE, ["not run"] * 4),
        (ON_UDP, ["yes", "not run", "yes", "yes"]),
        (MOONCAKE, ["yes", "yes", "undecided", "undecided"]),
    ],
)
def test_a_side_that_was_not_run_is_named_with_its_remedy(side, holds):
    figures = figures_of()
    del figures.rounds[side]
    figures.not_run[side] = "install it"
    assert verdicts(figures) == holds
    assert f"{side} not run: install it" in repr(session_claims(figures))


@pytest.mark.slow
@pytest.mark.parametrize("form", [Gains.as_text, Gains.as_markdown, Gains.as_page, Gains.as_json])
def test_every_form_shows_the_sides(form):
    assert MOONCAKE in form(Gains(GainsInputs(), sessions=figures_of()))
