"""Engines that users could have started, except that the stand-in runs their model."""

from __future__ import annotations

import os
import random
import threading
from unittest.mock import patch

from vllm import LLM, SamplingParams, TokensPrompt, envs

from kvlane_tools.bench.paced.arguments import stand_in_arguments
from kvlane_tools.bench.paced.stamps import StampedText
from kvlane_tools.bench.paced.stand_in import StandInWorker
from tests.engines.vllm.engines import BLOCK_TOKENS, connector_options, tier_options

STORED_TOKENS = 4 * BLOCK_TOKENS
_PATIENT = {"deadline_ms": 60_000, "driver": {"spin_us": 0}}
_rng = random.Random(0)


class TrainedWorker(StandInWorker):
    """Has the methods that tests call with ``collective_rpc``."""

    def update_weights(self, weight):
        self.get_model().weight.fill_(weight)

    def count_threads(self):
        return threading.active_count()


def engine_arguments(folder, target, kind):
    """Return the arguments of an engine with the ``connector`` or the ``tier``."""
    if kind == "connector":
        options = connector_options(target, weights_version="stamps", **_PATIENT)
    else:
        options = tier_options(
            target, weights_version="stamps", cpu_bytes_to_use=16 << 20, **_PATIENT
        )
        options["kv_transfer_config"].update(
            kv_connector="SqueezedOffloading", kv_connector_module_path="tests.engines.vllm.faulty"
        )
    sizes = {"max_model_len": 1024, "max_num_seqs": 8, "max_num_batched_tokens": 256}
    return stand_in_arguments(folder, 400, TrainedWorker) | sizes | options


def start(arguments, *, is_server):
    """Return an ``LLM`` whose core has a process of its own, as in a server, or has this one."""
    envs.disable_envs_cache()  # an earlier core in this process has frozen them
    with patch.dict(os.environ, VLLM_ENABLE_V1_MULTIPROCESSING=str(int(is_server))):
        return LLM(**arguments)


def new_prompt(tokens=STORED_TOKENS + 5):
    """Return a prompt that no engine has seen."""
    return _rng.choices(range(1, 30_000), k=tokens)


def greedy(tokens):
    return SamplingParams(temperature=0, max_tokens=tokens, ignore_eos=True, detokenize=False)


def check_answer(output):
    """Fail if an answer has built on wrong KV, such as that of other weights."""
    (answer,) = output.outputs
    assert answer.finish_reason == "length"
    right = StampedText(output.prompt_token_ids, len(answer.token_ids)).answer
    assert list(answer.token_ids) == right, "the answer has built on wrong KV"


def cached_tokens(engine, *prompts, tokens=1):
    """Generate, check the answers, and count the tokens that were not computed."""
    given = [TokensPrompt(prompt_token_ids=each) for each in prompts]
    outputs = engine.generate(given, greedy(tokens), use_tqdm=False)
    for output in outputs:
        check_answer(output)
    return sum(output.num_cached_tokens for output in outputs)
