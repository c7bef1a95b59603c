"""A property test gets the same examples, whichever tests have run before it."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.repository import ROOT

_DRAW = """
from hypothesis import core, given, settings, strategies

core.global_force_seed = {seed}

@settings(derandomize=not {seed}, database=None, max_examples=200)
@given(strategies.integers())
def draw(number):
    print(number)

draw()
"""


def _examples(seed: int | None, *modules: str) -> str:
    """A ``seed`` stands for ``--hypothesis-seed``, and None for the default profile."""
    command = [sys.executable, "-c", f"import {', '.join(modules)}\n{_DRAW.format(seed=seed)}"]
    return subprocess.check_output(command, cwd=ROOT, text=True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [None, 7])
def test_an_import_does_not_change_the_examples(seed: int | None) -> None:
    assert _examples(seed, "tests.conftest") == _examples(seed, "tests.conftest", "kvlane.limits")


@pytest.mark.slow
def test_control_without_our_settings_it_does() -> None:
    """Without a seed, Hypothesis fixes its constants by itself."""
    assert _examples(7, "hypothesis") != _examples(7, "hypothesis", "kvlane.limits")
