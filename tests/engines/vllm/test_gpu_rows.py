"""The GPU's rows of ``kvlane bench gains`` drive real vLLM servers, here on the processor."""

import sys

import pytest

from kvlane_tools.bench.gains.claims import GainsInputs
from kvlane_tools.bench.gains.gpu import gpu_claims, gpu_of


@pytest.mark.slow
def test_a_hit_is_loaded_and_the_offloading_that_needs_a_gpu_is_named(model):
    inputs = GainsInputs(
        model=str(model),
        engine_python=sys.executable,
        gpu_options=("--enforce-eager", "--skip-tokenizer-init", "--block-size=32"),
        gpu_prompt_tokens=512,
        gpu_store_bytes=256 << 20,
    )
    assert not gpu_of(inputs)
    hit, misses = gpu_claims(inputs, "a processor", 1, print)
    assert (hit.how, hit.holds, misses.how) == ("measured", "undecided", "measured"), hit
    assert "(94 % loaded)" in hit.found
    assert "vLLM's offloading not run" in hit.found
