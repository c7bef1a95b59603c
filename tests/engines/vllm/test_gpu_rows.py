"""The GPU's rows of ``kvlane bench gains`` drive real vLLM servers, here on the processor."""

import sys

import pytest

from kvlane.errors import ConfigError
from kvlane_tools.bench.gains import gpu
from kvlane_tools.bench.gains.claims import GainsInputs
from kvlane_tools.bench.peers.interface import PeerUnavailableError


def refuse(_starter):
    raise PeerUnavailableError("it needs a GPU")


@pytest.mark.slow
def test_a_hit_is_loaded_and_a_side_that_does_not_start_is_named(model, monkeypatch):
    monkeypatch.setitem(gpu._TIERS, gpu._OFFLOADING, refuse)
    inputs = GainsInputs(
        model=str(model),
        engine_python=sys.executable,
        gpu_options=("--enforce-eager", "--skip-tokenizer-init", "--block-size=32"),
        gpu_prompt_tokens=512,
        gpu_store_bytes=256 << 20,
    )
    with pytest.raises(ConfigError, match=r"sees no GPU \(.*Error"):
        gpu.gpu_of(inputs)
    hit, misses = gpu.gpu_claims(inputs, "a processor", 1, print)
    assert (hit.how, hit.holds, misses.how) == ("measured", "undecided", "measured"), hit
    assert "(94 % loaded)" in hit.found
    assert "vLLM's offloading not run" in hit.found
