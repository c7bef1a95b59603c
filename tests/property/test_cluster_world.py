"""Held: the cluster keeps its promises under every mix of faults, and the checkers can tell."""

from __future__ import annotations

from typing import Any

import pytest
from click.testing import CliRunner

from dpu_agent.cluster.protocol.directory import search
from kvlane.capsule import KeyStatus
from kvlane.kernels.jit import JIT_ENABLED
from tests.world import experiments
from tests.world.__main__ import main
from tests.world.fault_mix import run_seed

SEEDS = 30 if JIT_ENABLED else 4
LIKELY_SEEDS = {"after its DELETE": 21, "a confirmed DELETE has left a copy": 13}
"""These have found a rare planted bug before, and are tried first."""


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_promises_hold(seed: int) -> None:
    verdict = run_seed(seed)
    assert not verdict.faults, str(verdict)
    assert verdict.calls > 0


@pytest.mark.slow
def test_a_seed_is_the_same_story_each_time() -> None:
    assert run_seed(1) == run_seed(1) != run_seed(2)


def nothing(*_: Any, **__: Any) -> None:
    pass


def believe_every_fetch(request: Any, answers: Any = search._answers) -> Any:
    believed = [(position, KeyStatus.OK) for position in request.positions]
    return believed if request.packet.fetch else answers(request)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "bug", "complaint"),
    [
        (
            "membership.roster.Roster.judge",
            lambda self, now: setattr(self, "verdict_at", 1 << 62),
            "membership",
        ),
        ("directory.home.Directory._retire", nothing, "are stale"),
        ("directory.stream.Outbox._repeat", nothing, "directory has not converged"),
        ("membership.requests.Requests.due_at", 1 << 62, "beyond its deadline"),
        ("directory.search._answers", believe_every_fetch, "wrong bytes"),
        ("directory.lookup.Lookup._look_up_here", nothing, "longest prefix"),
        (
            "directory.publisher.Publisher.may_be_listed",
            lambda _, keys: keys < 0,
            "after its DELETE",
        ),
        ("directory.stream.Outbox.mark_complete", nothing, "still awaits entries"),
        ("membership.roster.Roster.away", lambda _: [], "a confirmed DELETE has left a copy"),
    ],
)
def test_a_planted_bug_is_found_and_its_command_replays_it(
    part: str, bug: object, complaint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"dpu_agent.cluster.protocol.{part}", bug)
    seeds = sorted(range(200), key=LIKELY_SEEDS.get(complaint, 0).__ne__)
    told = next(text for text in map(str, map(run_seed, seeds)) if complaint in text)
    replayed = CliRunner().invoke(main, told.rpartition("tests.world ")[2])
    assert replayed.exit_code == 1
    assert told in replayed.output


@pytest.mark.slow
@pytest.mark.parametrize(("loss", "most_s"), [(0, 1.5), (0.25, 2.0)])
def test_an_update_reaches_all_within_its_budget(loss: float, most_s: float) -> None:
    figures = experiments.spread(0, 100, loss, updates=10)
    assert figures["p99_s"] <= most_s
    assert figures["highest_kb_per_s"] <= 42


@pytest.mark.slow
def test_lifeguard_spares_healthy_members() -> None:
    plain, ours = (experiments.false_deaths(0, 40, 180, lifeguard=on) for on in (False, True))
    assert 20 * ours < plain


def test_a_small_cluster_asks_no_home_and_a_large_one_few() -> None:
    small, large = (experiments.directory_costs(0, nodes, 64) for nodes in (8, 40))
    assert small["found_part"] == large["found_part"] == 1
    assert (small["matches_that_ask_a_home"], small["round_trips_per_match"]) == (0, 0)
    assert 1 <= large["round_trips_per_match"] <= 3
