"""The study of gains: each claim has a row, and its verdict follows from its figures."""

import json

import numpy as np
import pytest
from click.testing import CliRunner

from kvlane.errors import ConfigError
from kvlane.kernels.jit import JIT_ENABLED
from kvlane.trace import Request
from kvlane_tools.bench.gains import agents, engine
from kvlane_tools.command_line.bench import bench


def request(at_ms, *blocks):
    return Request(at_ms, 512 * len(blocks), 1, blocks)


@pytest.mark.slow
@pytest.mark.skipif(not JIT_ENABLED, reason="plain Python would take minutes")
def test_every_claim_has_a_row_and_a_name_stays_text(tmp_path):
    line = {"timestamp": 0, "input_length": 1024, "output_length": 1, "hash_ids": [1, 2]}
    (trace := tmp_path / "<b>.jsonl").write_text(f"{json.dumps(line)}\n" * 100)
    (inputs := tmp_path / "inputs.yaml").write_text(
        "{context_tokens: 300, dram_usd_per_gb: 1, nvme_usd_per_gb: 0.4375}"
    )
    options = [f"--trace={trace}", f"--inputs={inputs}", f"--html={tmp_path / 'gains.html'}"]
    result = CliRunner().invoke(bench, ["gains", "--rounds=1", "--json", *options])
    assert result.exit_code == 0, (result.output, result.exception)
    claims = json.loads(result.stdout)["claims"]
    assert [claim["how"] for claim in claims].count("not run") == 8
    hits, capacity, contexts, _, price = claims[3:8]
    assert (hits["holds"], capacity["holds"], len(claims)) == ("yes", "undecided", 15)
    assert hits["found"].endswith("unbounded 99.0 %")
    assert (contexts["holds"], "damaged" in contexts["found"]) == ("undecided", False)
    assert price["found"].startswith("$1.00 a GB; a hit costs 10 % as much")
    page = (tmp_path / "gains.html").read_text()
    assert ("<b>" in page, "&lt;b&gt;" in page, "<svg" in page) == (False, True, True)


def test_the_engine_gets_whole_conversations_that_fit_it():
    long = [request(1, 0, 7), request(6, 0, 7, *range(100, 150))]
    first, second = [request(0, 0, 1), request(4, 0, 1, 2)], [request(2, 0, 3)]
    third = [request(3, 0, 4), request(5, 0, 4, 5)]
    every = sorted([*long, *first, *second, *third], key=lambda each: each.timestamp_ms)
    assert engine.whole_conversations(every, 4) == [first[0], *second, first[1]]


@pytest.mark.parametrize(("seconds", "holds"), [(1, "yes yes yes"), (5, "no yes no")])
def test_the_engines_figures_decide_their_claims(seconds, holds):
    sums = {"no tier": np.array([10, 10, 0]), "kvlane": np.array([seconds, seconds, 32])}
    claims = engine.claims_of(sums, "a trace", [request(0, 1, 2)])
    assert [claim.holds for claim in claims] == holds.split()


def test_the_step_that_saves_most_at_the_accuracy_counts(tmp_path):
    rows = [("int8", 0.48, 0.996), ("strong", 0.84, 0.993), ("sensing", 0.9, 0.7)]
    listed = [
        {"step": step, "saved": saved, "equal_tokens": equal, "tokens": 1, "contexts": 1}
        for step, saved, equal in rows
    ]
    (path := tmp_path / "codec.json").write_text(json.dumps(listed))
    claim = agents.compression(str(path))
    assert (claim.holds, claim.found.split()[0]) == ("yes", "strong")


@pytest.mark.parametrize("text", ["", "[]", "{}", "[1]", '[{"saved": "x", "equal_tokens": 1}]'])
def test_unusable_codec_figures_are_refused(tmp_path, text):
    (path := tmp_path / "codec.json").write_text(text)
    with pytest.raises(ConfigError, match="codec_figures"):
        agents.compression(str(path))
