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
HANGS_AFTER_FAILURE = """
import ctypes
def test_that_hangs(request):
    request.addfinalizer(lambda: ctypes.PyDLL(None).sleep(200))
    assert False
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "frame"),
    [(HANGS, "line 4 in test_that_hangs"), (HANGS_AFTER_FAILURE, "line 4 in <lambda>")],
    ids=["in the test", "after its failure"],
)
def test_every_test_has_a_time_limit(
    pytestconfig: pytest.Config, tmp_path: Path, code: str, frame: str
) -> None:
    assert float(pytestconfig.getini("faulthandler_timeout")) > 0
    (tmp_path / "test_hang.py").write_text(code)
    options = ["-c", str(ROOT / "pyproject.toml"), "--rootdir=.", "-ofaulthandler_timeout=1"]
    plugin = ["-p", "tests.support.plugins.time_limit"]
    done = run_python(["-m", "pytest", *options, *plugin, "test_hang.py"], cwd=tmp_path)
    assert done.returncode == 1
    assert frame in done.stderr
