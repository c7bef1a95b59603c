"""The sanitizer fails each program that a plain device fails, and no correct program."""

import pytest

from tests.support.rdma.races import WRONG_DATA
from tests.support.rdma.scripted_programs import outcome, program_of, runner


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    with runner(tmp_path_factory.mktemp("scripted")) as run:
        yield run


@pytest.mark.parametrize(
    "seeds", [range(24), pytest.param(range(24, 200), marks=pytest.mark.slow)], ids=str
)
def test_no_mistake_is_hidden_and_no_correct_program_is_blamed(run, seeds):
    verdicts = set()
    for seed in seeds:
        verdicts.add(verdict := outcome(run, seed))
        assert verdict not in ("hidden", "blamed"), (seed, program_of(seed))
    assert {"correct", "fails in both"} <= verdicts


@pytest.mark.slow
def test_the_seed_lets_some_writes_of_a_slow_loop_land_early(run):
    turn = ["fill b0 1", "write a0 0", "pause a0 1000", "expect b0 1", "poll a0 1"]
    assert run(["size a0 64", "fill a0 7", *turn * 100], sanitize=True) == (WRONG_DATA, [])
