"""The engine's metrics show whether loading pays, and a setting acts on them."""

from __future__ import annotations

import random

from tests.engines.vllm.engines import BLOCK_TOKENS, connector_options


def test_a_prefix_is_computed_once_loading_has_become_slower(new_engine, agent):
    prompt = random.Random(1).choices(range(256), k=1025)
    options = connector_options(
        agent.control, salt="gain", compute_if_faster=True, deadline_ms=60_000
    )
    options["kv_transfer_config"] |= {
        "kv_connector": "FaultyConnector",
        "kv_connector_module_path": "tests.engines.vllm.faulty",
    }
    with new_engine(**options) as engine:

        def run():
            outcome = engine.ask("generate", prompts=[prompt], max_tokens=4)
            engine.empty_cache()
            return outcome["tokens"], outcome["cached"][0]

        answer, _ = run()
        assert run() == run() == (answer, 1024)
        fast = engine.ask("figures")
        computing_s = 2048 / fast["kvlane_prefill_tokens_per_second"]
        assert 0 < fast["kvlane_saved_seconds"] < computing_s

        engine.set_faults("slow")
        assert run() == (answer, 1024)
        again, cached = run()
        assert again == answer
        assert cached <= BLOCK_TOKENS, "at most a block is loaded, to see the link recover"
        slow = engine.ask("figures")
        assert slow["kvlane_load_bytes_per_second"] < fast["kvlane_load_bytes_per_second"]
        assert slow["kvlane_saved_seconds"] < 0
        assert slow["kvlane_declined_tokens"] == 1024 - cached
        assert slow["kvlane_declined_hits"] == 1
