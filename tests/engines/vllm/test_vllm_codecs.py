"""vLLM with the calibrated steps: its blocks shrink only if it has told the right layout."""

import json

import pytest
from click.testing import CliRunner

from kvlane_tools.command_line.main import main
from tests.engines.make_model import make_tokenizer
from tests.engines.vllm.engines import BLOCK_TOKENS, connector_options
from tests.support.agent_process import AgentProcess
from tests.support.conversations.chats import stats

TOKENS = make_tokenizer()(json.__doc__).input_ids
PROMPTS = [TOKENS[100 * n :][: 8 * BLOCK_TOKENS + 1] for n in range(16)]


@pytest.fixture(scope="module")
def tables(model, tmp_path_factory):
    folder = tmp_path_factory.mktemp("tables")
    words = ["codec", "calibrate", str(model), f"--output={folder}/tiny.kvtables", "--tokens=256"]
    assert CliRunner().invoke(main, words, catch_exceptions=False).exit_code == 0
    return f"--set=offload.tables_directory={folder}"


@pytest.mark.parametrize(("step", "times"), [("fast", 3), ("strong", 5)])
def test_coded_blocks_give_mostly_the_same_tokens(new_engine, tables, step, times):
    with AgentProcess("--capacity=40MiB", tables) as agent:
        options = connector_options(agent.control, pipeline=step, deadline_ms=60_000)
        with new_engine(dtype="bfloat16", **options) as engine:
            cold = engine.ask("generate", prompts=PROMPTS, max_tokens=2)["tokens"]
            engine.empty_cache()
            warm = engine.ask("generate", prompts=PROMPTS, max_tokens=2)["tokens"]
            assert engine.ask("figures")["kvlane_loaded_blocks"] == 8 * len(PROMPTS)
        counters = stats(agent).device_counters
    assert counters["offload_plain_bytes"] >= times * counters["offload_encoded_bytes"]
    # Wrong blocks would give the same token once in 257 times.
    assert sum(one[0] == two[0] for one, two in zip(cold, warm, strict=True)) >= 4


def test_an_agent_without_the_tables_stops_the_engine_at_its_start(new_engine):
    with (
        AgentProcess("--capacity=40MiB") as agent,
        new_engine(dtype="bfloat16", **connector_options(agent.control, pipeline="fast")) as engine,
    ):
        engine.process.wait()
    assert "the agent has no tables for the model" in engine.log.read_text()
