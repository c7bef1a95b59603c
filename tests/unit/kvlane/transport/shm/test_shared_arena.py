"""Kernels never use memory that is freed: another thread would write into it."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from kvlane.kernels.jit import JIT_ENABLED
from tests.support.repository import ROOT


@pytest.mark.slow
def test_copies_are_right_while_threads_share_an_arena() -> None:
    rounds = 2000 if JIT_ENABLED else 20
    environment = {
        **os.environ,
        "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'proto'}",
        "MALLOC_ARENA_MAX": "1",
        "MALLOC_PERTURB_": "165",
    }
    command = [sys.executable, "-m", "tests.support.storage.shared_arena", str(rounds)]
    done = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout.strip()) == (0, "0"), done.stderr
