"""With ``--prefix-match-unit``, a model with states resumes within a block."""

from __future__ import annotations

import random

import pytest

from tests.engines.hybrid_models import write_hybrid
from tests.engines.vllm.engines import Engine, connector_options

UNIT = 16
WITHOUT_KVLANE = {"max_load_tokens": 0, "max_offload_tokens": 0}


@pytest.mark.slow
def test_a_hit_ends_within_a_block_and_gives_the_answer_of_vllms_own_hit(agent, tmp_path):
    options = connector_options(agent.control, deadline_ms=60_000, compute_if_faster=False)
    options["kv_transfer_config"] |= {
        "kv_connector": "FaultyConnector",
        "kv_connector_module_path": "tests.engines.vllm.faulty",
    }
    options |= {"one_process": True, "max_model_len": 2048, "dtype": "bfloat16"}
    model, rng = write_hybrid("qwen3_next", tmp_path / "model"), random.Random(0)
    with Engine(model, tmp_path / "engine.log", prefix_match_unit=UNIT, **options) as engine:

        def generated(prompt, **params):
            told = engine.ask("generate", prompts=[prompt], max_tokens=8, **params)
            return told["cached"][0], told["tokens"]

        def served(prompt, **params):
            engine.empty_cache()
            return generated(prompt, **params)

        size = engine.ask("block_tokens")
        for end in (UNIT, 2 * size + UNIT):
            prompt = rng.choices(range(256), k=end + 1)
            _, answer = served(prompt)
            assert served(prompt) == (end, answer)

            next_turn = [*prompt, *answer[0], *rng.choices(range(256), k=size)]
            # bfloat16 rounds a resumed prompt otherwise than a whole one, so vLLM resumes it too.
            served(prompt, **WITHOUT_KVLANE)
            own_hits = [generated(next_turn, **WITHOUT_KVLANE) for _ in range(2)]
            assert [cached for cached, _ in own_hits] == [end, (len(next_turn) - 1) // UNIT * UNIT]
            assert [served(next_turn) for _ in range(2)] == own_hits

            assert served([*prompt[: end - 1], prompt[end - 1] ^ 1, 0])[0] < end
        engine.set_faults("zero")
        assert served(prompt)[1] != answer
        engine.set_faults("evict")
        assert served(prompt) == (0, answer)
