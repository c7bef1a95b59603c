"""A property test gets the same examples, whichever tests have run before it."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.repository import ROOT

_DRAW = """
from hypothesis import given, settings, strategies

@settings(derandomize=True, max_examples=200)
@given(strategies.integers())
def draw(number):
    print(number)

draw()
"""


def _examples(*modules: str) -> str:
    command = [sys.executable, "-c", f"import {', '.join(modules)}\n{_DRAW}"]
    return subprocess.check_output(command, cwd=ROOT, text=True)


@pytest.mark.slow
def test_an_import_does_not_change_the_examples() -> None:
    assert _examples("tests.conftest") == _examples("tests.conftest", "kvlane.limits")


@pytest.mark.slow
def test_control_without_our_settings_it_does() -> None:
    assert _examples("hypothesis") != _examples("hypothesis", "kvlane.limits")
