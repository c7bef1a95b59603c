"""``kvlane codec`` and ``PromptCache`` with the calibrated steps, on tiny models."""

import json

import pytest
import torch
import transformers
from click.testing import CliRunner

from host_driver import errors
from host_driver.integrations.transformers import PromptCache
from kvlane_tools.codec.model import TriedModel
from kvlane_tools.command_line.main import main
from tests.engines.make_model import main as make_model
from tests.engines.make_model import make_tokenizer
from tests.support.backup.backups import running
from tests.support.conversations.chats import stats

SMALL = "--contexts=8", "--tokens=256"


def codec(*words):
    result = CliRunner().invoke(main, ["codec", *map(str, words)], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    make_model((folder := tmp_path_factory.mktemp("codecs")) / "tiny")
    codec("calibrate", folder / "tiny", "-o", folder / "tiny.kvtables", *SMALL)
    return folder


@pytest.mark.slow
def test_compare_lists_each_step_and_draws_a_chart(folder):
    steps = "zstd,int4,fast,fast:9,strong,fast+strong,differences,sensing"
    options = f"--tables={folder}/tiny.kvtables", f"--chart={folder}/chart.svg", f"--steps={steps}"
    said = codec("compare", folder / "tiny", *options, "--contexts=2", "--tokens=256", "--json")
    rows = {row["step"]: row for row in json.loads(said)}
    assert ",".join(rows) == steps
    assert (rows["zstd"]["equal_tokens"], rows["zstd"]["kl"]) == (1, 0)
    assert rows["strong"]["saved"] == pytest.approx(0.84, abs=0.015)
    assert rows["fast"]["saved"] == pytest.approx(0.73, abs=0.015)
    assert 4 * rows["fast:9"]["kl"] < rows["fast"]["kl"] < rows["int4"]["kl"]
    assert rows["strong"]["kl"] < rows["sensing"]["kl"]
    assert "sensing" in (folder / "chart.svg").read_text()


@pytest.mark.slow
def test_compare_prints_only_a_table_as_markdown(folder):
    options = f"--tables={folder}/tiny.kvtables", "--steps=zstd", "--contexts=1", "--tokens=64"
    titles, _, row = codec("compare", folder / "tiny", *options, "--markdown").strip().splitlines()
    cells = dict(zip(titles.split(" | "), row.split(" | "), strict=True))
    assert (cells["| step"], cells["equal tokens"]) == ("| zstd", "100.00 %")


@pytest.mark.parametrize(("step", "times"), [("fast", 3), ("strong", 5)])
def test_prompt_cache_holds_several_times_the_tokens(folder, step, times):
    model = transformers.AutoModelForCausalLM.from_pretrained(folder / "tiny", dtype=torch.bfloat16)
    ids = make_tokenizer()(json.__doc__[:513], return_tensors="pt").input_ids
    with torch.no_grad():
        original = transformers.DynamicCache(config=model.config)
        model(ids[:, :-1], cache=original)
    with (
        running(f"--set=offload.tables_directory={folder}") as agent,
        PromptCache(agent.control, model, pipeline=step, deadline_ms=60_000) as prompts,
    ):
        assert prompts.save(original, ids) == 512
        loaded = prompts.load(ids)
        assert stats(agent).store.bytes * times <= 512 * 2048
    assert loaded.tokens == 512
    for own, other in zip(loaded.cache.layers, original.layers, strict=True):
        assert (own.keys - other.keys).norm() < 0.4 * other.keys.norm()


def test_prompt_cache_of_a_model_without_tables_fails_at_its_start(folder, tmp_path):
    make_model(tmp_path / "other")
    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "other", dtype=torch.half)
    refusal = pytest.raises(errors.ConfigError, match="no tables for the model 'other'")
    with running(f"--set=offload.tables_directory={folder}") as agent, refusal:
        PromptCache(agent.control, model, pipeline="fast")


@pytest.mark.parametrize(
    ("kind", "pairs", "adjacent"),
    [("llama", 8, False), ("cohere", 8, True), ("phi", 4, False), ("gpt2", 0, False)],
)
def test_the_rotation_is_found_in_the_model_itself(tmp_path, kind, pairs, adjacent):
    sizes = {"hidden_size": 32, "num_attention_heads": 2, "num_hidden_layers": 2, "vocab_size": 300}
    config = transformers.AutoConfig.for_model(kind, intermediate_size=32, **sizes)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path)
    make_tokenizer().save_pretrained(tmp_path)
    frequencies, are_adjacent = TriedModel(str(tmp_path)).rotation()
    assert (len(frequencies), are_adjacent) == (pairs, adjacent)
