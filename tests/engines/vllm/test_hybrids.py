"""Models with windows and states say the same with kvlane as without, by connector and by tier.

Most prompts end one token after a block: later, a zeroed state would have faded.
"""

from __future__ import annotations

import random
from contextlib import closing

import pytest

from host_driver.control import ControlClient
from tests.engines.hybrid_models import write_hybrid
from tests.engines.vllm.engines import Engine, connector_options, tier_options
from tests.support.agent_process import AgentProcess

OPTIONS = {
    "gemma3_text": {},
    "gpt_oss": {"dtype": "bfloat16"},
    "qwen3_next": {"dtype": "bfloat16"},
    "lfm2": {},
    # A longer step raises IndexError in vLLM's kernel for CPUs.
    "granitemoehybrid": {"max_num_batched_tokens": 64},
}
WAYS = [
    *((name, "connector") for name in OPTIONS),
    *((name, "tier") for name in ("gemma3_text", "lfm2", "qwen3_next")),
]
NEW_TOKENS = 12
_FAULTY = "tests.engines.vllm.faulty"


def clearest_prompt(plain, length, start=()):
    """The plain engine's own tokens change with its batch where two are nearly tied."""
    draws = (random.Random(100 * length + seed) for seed in range(12))
    prompts = [[*start, *rng.choices(range(256), k=length)] for rng in draws]
    return max(prompts, key=lambda p: plain.ask("least_lead", prompt=p, max_tokens=NEW_TOKENS))


class Trial:
    """One model, its prompts, and the plain engine's answers."""

    def __init__(self, name, folder):
        self._model, self._folder = write_hybrid(name, folder / "model"), folder
        self._options = {"max_model_len": 2048, **OPTIONS[name]}
        with self.engine("plain", one_process=True) as plain:
            self.size = size = plain.ask("block_tokens")
            # The first needs a new block while it generates, which preempts the last.
            lengths = [3 * size - 8, 6 * size + 1, 5 * size + 1]
            self.prompts = [clearest_prompt(plain, length) for length in lengths]
            self.hits = [2 * size, 6 * size, 5 * size]
            self.answers = [self.ask(plain, [each])["tokens"][0] for each in self.prompts]
            shared = self.prompts[1][: 3 * size]
            self.forks = [[*shared, *[1] * (size + 1)], clearest_prompt(plain, 1, shared)]
            plain.empty_cache()
            self.fork_answer = self.ask(plain, self.forks[1:])["tokens"]
            # In a tier's rows, vLLM pads each state to a block, whose size depends on the CPU.
            self.least_bytes = {
                way: plain.ask("least_bytes", tokens=self.hits[1], pads_states=way == "tier")
                for way in ("connector", "tier")
            }

    def engine(self, log, **options):
        return Engine(self._model, self._folder / f"{log}.log", **self._options, **options)

    def ask(self, engine, prompts=None):
        return engine.ask("generate", prompts=prompts or self.prompts, max_tokens=NEW_TOKENS)


@pytest.fixture(scope="module")
def trials(tmp_path_factory):
    made = {}
    return lambda name: (
        made.get(name) or made.setdefault(name, Trial(name, tmp_path_factory.mktemp(name)))
    )


def retrieved_bytes(agent):
    with closing(ControlClient(agent.control)) as control:
        return control.stats().traffic.retrieved_bytes


def faulty(way, target):
    if way == "tier":
        options = tier_options(target, type="FaultyTier", module_path=_FAULTY)
        name = "SqueezedOffloading"
    else:
        options, name = connector_options(target), "FaultyConnector"
    options["kv_transfer_config"] |= {"kv_connector": name, "kv_connector_module_path": _FAULTY}
    return options


@pytest.mark.parametrize(("name", "way"), WAYS)
@pytest.mark.slow
def test_tokens_equal_those_of_the_plain_engine(trials, name, way, record_property):
    trial = trials(name)

    def run(faults="", chosen=slice(None)):
        """The cached tokens if the answers are right, and else None."""
        second.empty_cache(reset_connector=way == "tier")
        second.set_faults(faults)
        outcome = trial.ask(second, trial.prompts[chosen])
        return outcome["cached"] if outcome["tokens"] == trial.answers[chosen] else None

    with AgentProcess("--capacity=1GiB") as agent:
        options = tier_options if way == "tier" else connector_options
        with trial.engine(f"{way}-first", one_process=True, **options(agent.control)) as first:
            cold = trial.ask(first)
            assert (cold["tokens"], cold["cached"]) == (trial.answers, [0, 0, 0])
            first.empty_cache()
        assert "Failed to close" not in first.log.read_text()

        with trial.engine(f"{way}-second", **faulty(way, agent.control)) as second:
            assert run(chosen=slice(1, 2)) == trial.hits[1:2]
            ratio = retrieved_bytes(agent) / trial.least_bytes[way]
            record_property("loaded_to_least", ratio)
            print(f"{name} by {way}: loaded / least = {ratio:.3f}")
            assert 1 <= ratio <= 1.05
            assert run("zero", slice(1, 2)) is None

            assert run() == trial.hits
            assert run("zero") is None

            preemptions = second.ask("figures")["num_preemptions"]
            assert run("squeeze") == trial.hits
            assert second.ask("figures")["num_preemptions"] > preemptions

            if way == "connector":  # the first fork stores the state at which prompts part
                for fork in trial.forks:
                    second.empty_cache()
                    outcome = trial.ask(second, [fork])
                assert outcome["cached"] == [3 * trial.size]
                assert outcome["tokens"] == trial.fork_answer

            assert run("evict", slice(2, 3))[0] < trial.hits[2]
            assert run(chosen=slice(2, 3)) == trial.hits[2:]  # the lost block is stored again
            assert run("squeeze zero") is None

            second.empty_cache(reset_connector=way == "tier")
            second.set_faults("")
            second.begin("generate", prompts=trial.prompts, max_tokens=NEW_TOKENS)
            agent.process.kill()
            assert second.answer()["tokens"] == trial.answers
            assert run("zero") == [0, 0, 0]
