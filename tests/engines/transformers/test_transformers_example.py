"""The example of docs/engines.md: the second process reads nothing again."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.engines.examples import run_example
from tests.engines.make_model import main as make_model


def test_a_second_process_goes_on(tmp_path: Path) -> None:
    make_model(tmp_path)
    said = run_example("transformers_resume.py", str(tmp_path))
    loaded = [int(tokens) for tokens in re.findall(r"(\d+) of \d+ tokens from the agent", said)]
    assert loaded[0] == 0
    assert loaded[1] > 1000


@pytest.mark.slow
def test_codecs_are_compared_by_their_text(tmp_path: Path) -> None:
    make_model(tmp_path)
    said = run_example("codec_quality.py", str(tmp_path), "--tokens=4")
    forced = dict(re.findall(r"(?m)^ *(\S+) +\S+ % +(\S+) %", said))
    assert float(forced["int4"]) < float(forced["int8"]) <= float(forced["zstd"]) == 100
