"""The parts of the paced rows that need no engine: paces, workloads, the search and verdicts."""

from __future__ import annotations

from itertools import islice
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvlane.errors import ConfigError
from kvlane_tools.bench.gains.claims import Gains, GainsInputs
from kvlane_tools.bench.gains.sessions import TracedSession, TracedTurn
from kvlane_tools.bench.paced import pace, workloads
from kvlane_tools.bench.paced.pace import LLAMA_8B, LLAMA_70B, Pace, measured_model
from kvlane_tools.bench.paced.rates import RateSearch, rate_claim, rate_ladder
from kvlane_tools.bench.paced.study import burst_claim
from kvlane_tools.bench.paced.workloads import ChatTraffic, CodingTraffic, Trial, distinct_tokens
from kvlane_tools.command_line.bench import bench
from kvlane_tools.replay.chat import chat_requests

GPU = Pace(fixed_s=0.003, token_s=2e-5, pair_s=1e-9, weights_s=0.006)
HEADER = "tokens,context_tokens,step_ms\n"
STEPS = HEADER + "".join(
    f"{tokens},{context},{1e3 * GPU.step_s([(context, context + tokens)]):.4f}\n"
    for tokens, context in [(1, 0), (1024, 0), (8192, 0), (2048, 30_000), (8192, 57_344)]
)
RATES = rate_ladder(LLAMA_8B)


def fitted(text: str, folder: Path) -> Pace:
    (path := folder / "steps.csv").write_text(text)
    return measured_model(path, 1).pace


def new_pieces(trial: Trial) -> set[int]:
    asked = {piece for _, prompt in trial.arrivals for piece in prompt.pieces}
    return asked - {piece for prompt in trial.stored for piece in prompt.pieces}


def test_the_models_have_their_published_sizes() -> None:
    assert (LLAMA_8B.token_bytes, LLAMA_70B.token_bytes) == (128 << 10, 320 << 10)
    assert LLAMA_8B.pace.weights_s * 0.8 * 3.35e12 == pytest.approx(2 * 8.03e9, rel=1e-3)
    assert LLAMA_70B.pace.weights_s * 4 * 0.8 * 3.35e12 == pytest.approx(2 * 70.55e9, rel=1e-3)
    assert LLAMA_8B.pace.step_s([]) == 0


@pytest.mark.parametrize("real", [GPU, LLAMA_8B.pace])
@pytest.mark.parametrize("spans", [[(0, 8)], [(65_536, 65_544)], [(0, 4096), (40_000, 44_096)]])
def test_a_shrunk_step_stands_for_the_real_one(real: Pace, spans: list[pace.Span]) -> None:
    shrunk = [(start // 8, end // 8) for start, end in spans]
    assert 8 * real.shrunk(8).step_s(shrunk) == pytest.approx(real.step_s(spans))


@pytest.mark.parametrize(
    "text",
    [
        STEPS,
        STEPS.replace(",", ";"),
        STEPS.replace(",", "\t").replace("\n", "\r\n"),
        "\ufeffOur GPU\n\n" + STEPS.replace("step_ms", '"Step ms"') + ",,\n# the end\n",
        "".join(f"note,{line}\n" for line in STEPS.splitlines()),
    ],
    ids=["plain", "semicolons", "tabs", "title", "another column"],
)
def test_a_fit_predicts_steps_that_were_not_measured(text: str, tmp_path: Path) -> None:
    found = fitted(text, tmp_path)
    for spans in [(0, 16)], [(0, 3000)], [(100_000, 104_000), (0, 500)]:
        assert found.step_s(spans) == pytest.approx(GPU.step_s(spans), rel=1e-3)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "has no header"),
        (HEADER, "too few steps"),
        (HEADER + "1,0,5\n" + "8192,0,200\n" * 3, "too few steps"),
        (STEPS + "8.192,0,200", "line 7: tokens is '8.192'"),
        (STEPS + "8192,0,200,5", "line 7 has more cells"),
        (STEPS + "8192,0", "line 7: step_ms is ''"),
        (STEPS + "8192,0,nan", "line 7: step_ms is 'nan'"),
        (STEPS + "0,0,5", "line 7: tokens is '0'"),
        (STEPS + "4096,0,90000", "line 7: the step takes 90000 ms"),
        (STEPS + "1,0,6\n" * 16, "keep at most 20"),
        ("\0PAR1", "paced_steps"),
    ],
    ids=lambda text: text[-20:],
)
def test_a_bad_file_of_steps_is_refused(
    text: str, cause: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pace, "MAX_STEPS", 20)
    with pytest.raises(ConfigError, match=cause):
        fitted(text, tmp_path)


def test_a_missing_file_is_refused_before_anything_starts(tmp_path: Path) -> None:
    (inputs := tmp_path / "inputs.yaml").write_text(f"paced_steps: {tmp_path / 'none.csv'}")
    (trace := tmp_path / "trace").write_text(
        '{"timestamp": 0, "input_length": 512, "output_length": 8, "hash_ids": [0]}\n'
    )
    words = ["gains", "--only-paced=all", f"--inputs={inputs}", f"--trace={trace}"]
    with pytest.raises(ConfigError, match="cannot be read"):
        CliRunner().invoke(bench, words, catch_exceptions=False)


def test_only_the_mix_depends_on_the_seed() -> None:
    first, second = ([*workloads.bursts(seed).values()] for seed in (1, 2))
    assert first == [*workloads.bursts(1).values()]
    assert first[:-1] == second[:-1]
    assert first[-1] != second[-1]
    assert [distinct_tokens(each.stored) // 8192 for each in first[:-1]] == [1, 8, 12, 6]


def test_runs_share_only_the_stored_pieces() -> None:
    trial = workloads.bursts(1)["6 hits, 6 misses"]
    first, second = trial.renewed(0), trial.renewed(1)
    assert len(new_pieces(first)) == len(new_pieces(trial)) > 0
    assert not new_pieces(first) & new_pieces(second)


def test_chat_stores_the_prefixes_that_came_before() -> None:
    trace = [*islice(chat_requests(1), 400)]
    traffic = ChatTraffic("chat", trace, 512, 20, seed=1)
    slow, fast = traffic.trial(0.5), traffic.trial(2)
    assert (slow.arrivals[-1].due_s, fast.arrivals[-1].due_s) == pytest.approx((40, 10))
    before, asked = (
        {block for each in part for block in each.block_ids}
        for part in (trace[:200], trace[200:220])
    )
    assert distinct_tokens(slow.stored) == 512 * len(before & asked) > 0
    with pytest.raises(ConfigError, match="name a longer trace"):
        ChatTraffic("chat", trace, 512, 201, seed=1)


def test_a_higher_coding_rate_has_more_users() -> None:
    turns = [TracedTurn(tuple(range(10 + number)), 1, 20.0 * number) for number in range(51)]
    traffic = CodingTraffic("coding", [TracedSession("", turns)], 20, seed=1)
    slow, fast = traffic.trial(0.1), traffic.trial(1)
    assert (len(slow.earlier), len(fast.earlier)) == (3, 22)
    assert (slow.arrivals[-1].due_s, fast.arrivals[-1].due_s) == pytest.approx((200, 20))
    assert len(new_pieces(fast)) < distinct_tokens(fast.stored) // 64 // 4


def test_the_search_finds_every_rate_in_five_trials() -> None:
    for highest in 0, *RATES:
        search, trials = RateSearch(RATES), 0
        while rate := search.next_rate:
            search.record(has_passed=rate <= highest)
            trials += 1
        assert (search.highest, trials) == (highest, 5)


@pytest.mark.parametrize(
    ("link", "highest", "holds", "found"),
    [
        (1.3, {"kvlane": RATES[16], "a": RATES[10], "b": 0}, "yes", "2.00 times"),
        (1.3, {"kvlane": RATES[15], "a": 0, "b": RATES[10]}, "no", "1.78 times"),
        (12, {"kvlane": RATES[9], "a": RATES[9]}, "yes", "1.00 times"),
        (12, {"kvlane": 0, "a": RATES[9]}, "no", "kvlane under"),
        (1.3, {"kvlane": RATES[6], "a": 0}, "yes", "over 2.00 times"),
        (1.3, {"kvlane": RATES[1], "a": 0}, "undecided", "over 1.12 times"),
        (12, {"kvlane": 0, "a": 0}, "undecided", "kvlane under"),
        (12, {"kvlane": RATES[-1], "a": RATES[-1]}, "undecided", "kvlane at least"),
        (12, {"kvlane": RATES[3]}, "undecided", "kvlane 0."),
        (12, {"a": RATES[3]}, "", ""),
    ],
)
def test_a_rate_is_judged_against_the_better_peer(
    link: float, highest: dict[str, float], holds: str, found: str
) -> None:
    claim = rate_claim("chat", link, highest, RATES)
    assert (claim.holds, claim.found[: len(found)]) == (holds, found)


@pytest.mark.parametrize(
    ("link", "default_s", "holds"),
    [(1.3, 2.1, "yes"), (1.3, 2.2, "no"), (3.1, 1.6, "yes"), (3.1, 1.7, "no")],
)
def test_a_burst_is_judged_against_the_better_rule(
    link: float, default_s: float, holds: str
) -> None:
    for loading_s, computing_s in (2, 4), (4, 2):
        rounds_s = {"default": [0, default_s, 9], "always loading": [loading_s]}
        claim = burst_claim("8B", "12 hits", link, rounds_s | {"no cache": [computing_s]})
        assert (claim.holds, claim.how) == (holds, "paced")


def test_every_form_states_the_assumptions_once() -> None:
    gains = Gains(GainsInputs(), [rate_claim("chat", 12, {}, RATES)] * 2, assumptions="Assumed.")
    for text in gains.as_text(), gains.as_json(), gains.as_markdown(), gains.as_page():
        assert text.count("Assumed.") == 1
