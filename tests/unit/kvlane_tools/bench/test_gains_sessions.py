"""The workload of AI agents: the rule of choice, the scaling and the order of turns."""

import json

import pytest

from kvlane.errors import ConfigError, TraceFormatError
from kvlane_tools.bench.gains.sessions import (
    SessionPlan,
    SessionText,
    TracedSession,
    TracedTurn,
    nearest_to_median,
    read_traced_sessions,
    scaled,
)


def session(name, *blocks, out=64):
    return TracedSession(name, [TracedTurn(tuple(range(count)), out) for count in blocks])


def test_the_sessions_nearest_to_the_median_sum_of_prompts_are_chosen():
    lengths = {"a": [1], "b": [900], "c": [4, 4, 4], "d": [8], "e": [5, 5], "f": [13], "g": [2]}
    sessions = [session(name, *blocks) for name, blocks in lengths.items()]
    assert [each.name for each in nearest_to_median(sessions, 4)] == ["e", "c", "d", "f"]


def test_a_trace_with_too_few_sessions_is_refused():
    with pytest.raises(ConfigError, match="session_count is 3, but the trace has 1"):
        nearest_to_median([session("a", 1)], 3)


@pytest.mark.parametrize("scale", [1, 16, 64, 80, 128, 640])
def test_prompt_and_answer_shrink_alike(scale):
    turn = scaled("a", TracedTurn(tuple(range(100)), 3200), scale)
    assert (len(turn.marks), turn.answer_tokens) == (6400 // scale, 3200 // scale)


def test_a_prompt_and_an_answer_keep_one_token():
    assert scaled("a", TracedTurn((7,), 0), 4096) == ("a", (7,), 1)


@pytest.mark.parametrize("scale", [16, 64, 128])
def test_a_prompt_continues_the_last_prompt_and_its_answer(scale):
    first, second = (scaled("a", turn, scale) for turn in session("a", 20, 40).turns)
    text = SessionText("seed")
    before = text.prompt(first)
    text.last_answer = [1, 2, 3]
    assert text.prompt(second)[: len(before) + 3] == [*before, 1, 2, 3]


def test_a_rewritten_prompt_shares_only_what_the_trace_shares():
    first, rewritten = TracedTurn((1, 2, 3, 4), 64), TracedTurn((1, 2, 8, 9), 64)
    text = SessionText("seed")
    before = text.prompt(scaled("a", first, 64))
    text.last_answer = [1, 2]
    assert text.prompt(scaled("a", rewritten, 64)) == [*before[:2], 1, 2]
    assert text.prompt(scaled("a", first, 64)) == before


def test_the_seed_decides_the_tokens():
    turn = scaled("a", session("a", 40).turns[0], 64)
    first, again, other = (SessionText(seed).prompt(turn) for seed in "aab")
    assert first == again != other


def test_a_short_session_is_spread_over_the_waves():
    plan = SessionPlan.of([session("a", 1, 2, 3, 4), session("a", 5, 6)], 64)
    assert [[len(turn.marks) for turn in wave] for wave in plan.waves] == [[1, 5], [2], [3, 6], [4]]
    assert len({turn.session for turn in plan.turns}) == 2


def test_the_own_cache_holds_a_batch_and_the_ideal_one_also_what_was_rewritten():
    rewriting = TracedSession("c", [TracedTurn(tuple(range(n, n + 95)), 64) for n in (0, 100)])
    plan = SessionPlan.of([session("a", 31, 63), session("b", 31, 127), rewriting], 64)
    assert (plan.own_blocks, plan.context_blocks) == (4 + 3, 2 + 4 + 3)
    assert plan.ideal_blocks >= plan.context_blocks + 3


def test_the_distinct_blocks_count_a_shared_prefix_once_and_a_rewritten_prompt_again():
    rewriting = TracedSession("c", [TracedTurn(tuple(range(n, n + 95)), 64) for n in (0, 100)])
    long_answer = session("b", 31, out=2 * 64)
    plan = SessionPlan.of([session("a", 40, 70, 100), long_answer, rewriting], 64)
    assert plan.distinct_blocks == 3 + 1 + 2 * 2


def test_subagents_empty_prompts_and_empty_lines_are_left_out(tmp_path):
    requests = [{"hash_ids": [1], "out": 5, "t": 7}, {"requests": []}, {"hash_ids": [], "out": 1}]
    (path := tmp_path / "trace").write_text(f"\n{json.dumps({'requests': requests})}\n")
    assert read_traced_sessions(path) == [("line 2", [((1,), 5, 7)])]


@pytest.mark.parametrize(
    "line", ["x", "[]", "{}", '{"requests": [1]}', '{"requests": [{"hash_ids": [[]], "out": 1}]}']
)
def test_a_line_that_is_no_session_is_refused(tmp_path, line):
    (path := tmp_path / "trace").write_text(line)
    with pytest.raises(TraceFormatError, match="line 1 is no session"):
        read_traced_sessions(path)


def test_a_missing_trace_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="No such file"):
        read_traced_sessions(tmp_path / "none")
