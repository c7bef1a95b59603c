"""The study of policies on a full tier, with traces whose hits are known."""

import json

import numpy as np
import pytest
from click.testing import CliRunner

from kvlane.errors import ConfigError
from kvlane.trace import Request
from kvlane_tools.bench.agent_sessions import AgentTurn
from tests.studies.command import bench
from tests.studies.full_tier import hits, prompts


def test_the_ideal_cache_evicts_a_prompt_from_its_end():
    assert prompts.lru_hits([[0, 1, 2], [3], [0, 1, 2], [4, 1]], 3) == [0, 0, 2, 0]


def test_each_pass_has_new_blocks():
    requests = [Request(0, 0, 0, blocks) for blocks in [(7, 9), (), (7,)]]
    assert prompts.of_requests(requests, 2) == [[0, 1], [0], [2, 3], [2]]
    with pytest.raises(ConfigError, match="lower --passes"):
        prompts.of_requests(requests, prompts.MAX_ACCESSES)


def test_sessions_overlap_and_end_with_the_starts():
    turns = [AgentTurn(at_s, 0, 0, np.arange(count), False) for at_s, count in [(0, 9), (30, 16)]]
    assert prompts.of_sessions([turns], 2) == [[0], [2], [0, 1]]
    with pytest.raises(ConfigError, match="raise --passes"):
        prompts.of_sessions([turns[1:]], 1)


@pytest.mark.slow
@pytest.mark.parametrize(("engine_blocks", "engine_hit_rate"), [(0, 0), (128, 0.5)])
def test_a_full_tier_hits_each_prompt_that_returns_soon(tmp_path, engine_blocks, engine_hit_rate):
    lines = [json.dumps({"hash_ids": [*range(at, at + 16)]}) for at in range(0, 128, 16)]
    (trace := tmp_path / "trace.jsonl").write_text("\n".join(lines * 2))
    sizes = f"--block-kib=16 --memory-blocks=96 --ssd-blocks=512 --engine-blocks={engine_blocks}"
    command = f"hits --trace={trace} --passes=28 --policies=lru --json {sizes}"
    told = json.loads(CliRunner().invoke(bench, command).stdout.splitlines()[-1])
    (row,) = told["rows"]
    assert told["engine_hit_rate"] == engine_hit_rate
    assert row["hit_rate"] == told["ideal_hit_rate"] == 0.5
    assert row["turnovers"] >= 3
    assert 0.5 < row["readable_over_capacity"] < 1
    assert 0.9 < row["written_over_stored"] < 2
    assert "fewer" not in str(told["remarks"])


def test_each_form_tells_of_too_few_turnovers():
    row = hits.PolicyHits("lru", 0, None, None, 0.5, 0, 0, turnovers=2.9)
    table = hits.HitsTable(hits.HitsSize(4096, 16, 256, 0), 0, 0, [row])
    for text in table.as_text(), table.as_markdown(), table.as_json():
        assert "fewer than 3 turnovers with lru" in text


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("exist --passes=1", "--passes is for hits only"),
        ("hits --part=mixed", "--part is for ssd only"),
        ("hits --trace={0} --sessions={0}", "takes one file"),
        ("hits --trace={0} --policies=lru,fast/lru", "unknown policy 'fast'"),
        ("hits --sessions={0}", "is no session"),
        ("hits --block-kib=16384 --memory-blocks=10000000", "lower --block-kib"),
    ],
)
def test_bad_options_are_refused(tmp_path, arguments, message):
    (trace := tmp_path / "trace.jsonl").write_text('{"hash_ids": [1]}')
    result = CliRunner().invoke(bench, arguments.format(trace))
    assert result.exit_code
    assert message in " ".join(result.output.split())
