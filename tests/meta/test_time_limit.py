"""Held: a test that hangs, even in compiled code, ends with its name and its stack."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.repository import ROOT, run_python

HANGS = """
import ctypes
def test_that_hangs():
    ctypes.PyDLL(None).sleep(200)
"""


@pytest.mark.slow
def test_every_test_has_a_time_limit(pytestconfig: pytest.Config, tmp_path: Path) -> None:
    assert float(pytestconfig.getini("faulthandler_timeout")) > 0
    (tmp_path / "test_hang.py").write_text(HANGS)
    options = ["-c", str(ROOT / "pyproject.toml"), "--rootdir=.", "-ofaulthandler_timeout=1"]
    done = run_python(["-m", "pytest", *options, "test_hang.py"], cwd=tmp_path)
    assert done.returncode == 1
    assert "line 4 in test_that_hangs" in done.stderr
