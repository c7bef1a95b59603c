"""The example of docs/engines.md: the second engine computes nothing of what the first has."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.engines.examples import run_example


@pytest.mark.slow
def test_the_second_engine_has_the_prompt_of_the_first(model: Path) -> None:
    said = run_example("vllm_two_engines.py", str(model))
    loaded = [int(tokens) for tokens in re.findall(r"(\d+) of them from the agent", said)]
    assert loaded[0] == 0
    assert loaded[1] > 1000
