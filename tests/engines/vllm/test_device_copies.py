"""Loads and saves on a simulated asynchronous device, on which a missing wait always fails."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.repository import ROOT


def test_the_cases_hold_on_a_simulated_device() -> None:
    # vLLM must not see the device, so the cases have a process without this folder's conftest.py.
    cases = Path(__file__).with_name("device_cases.py")
    ended = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--noconftest", str(cases)],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert ended.returncode == 0, ended.stdout
